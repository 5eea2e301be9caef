"""The worker for programs without asyncio."""

import signal
import threading
from collections.abc import Iterable
from typing import Any

from falconq_cluster.client.connections.async_transport import AsyncTransport
from falconq_cluster.client.connections.exchange import TIMEOUT_S
from falconq_cluster.client.spread import Spread
from falconq_cluster.client.workers.base import BaseWorker, run_workers
from falconq_cluster.client.workers.engine.plan import Plan
from falconq_cluster.client.workers.handlers.event_loop import run_in_new_loop
from falconq_cluster.client.workers.handlers.middleware import Handling
from falconq_cluster.client.workers.options import WorkerOptions


class Worker[Body = Any](BaseWorker[Body]):
    """A worker that shares a consumer's messages with other workers."""

    def __init__(
        self,
        transport: AsyncTransport,
        topic: str | Spread,
        consumer: str | None,
        options: WorkerOptions,
        *,
        timeout_s: float = TIMEOUT_S,
        handling: Handling | None = None,
    ) -> None:
        names, handling = transport.nodes.names, handling or Handling()
        plan = Plan(transport.ask, names, topic, consumer, options, timeout_s, TIMEOUT_S, handling, transport)
        super().__init__(plan)

    def stop(self, *, wait: bool = False) -> None:
        """Ends `run` or `drain` once the running handlers finish. Any thread may call it, also before `run`.

        With `wait`, it returns when all is settled. In a handler, which would wait for itself, it returns at once.
        """
        for engine in self._stop():
            if wait and not engine.is_in_handler():
                engine.ended.result()

    def run(self) -> None:
        """Runs until `stop`, Ctrl-C or SIGTERM. A second signal ends the process.

        Raises: ProblemError for an error that a retry can't fix, and HandlersStuck.
        """
        self._work(stop_signals(), is_draining=False)

    def drain(self) -> int:
        """Works until nothing is left to deliver, and returns how many messages were handled successfully.

        It waits for a rate limit, but not for delays, for pauses, for retries that are not due, or for messages that
        other workers hold. A job that finds no room within the client's timeout is postponed, and counts no failure.
        Raises: ProblemError, also when the cluster can't be reached within the client's timeout.
        """
        return self._work((), is_draining=True)

    def _work(self, signals: Iterable[signal.Signals], *, is_draining: bool) -> int:
        return run_in_new_loop(run_workers([self], signals, is_draining=is_draining))


def stop_signals() -> tuple[signal.Signals, ...]:
    """Returns the signals that stop a blocking run. Python delivers signals to the main thread only."""
    return (signal.SIGINT, signal.SIGTERM) if threading.current_thread() is threading.main_thread() else ()
