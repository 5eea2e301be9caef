"""The worker for asyncio. Its `async` handlers run in the caller's event loop."""

import asyncio
import signal
from collections.abc import Awaitable, Generator, Iterable, Sequence
from typing import Any

from falconq_cluster.client.connections.async_transport import AsyncTransport
from falconq_cluster.client.spread import Spread
from falconq_cluster.client.workers.base import BaseWorker, run_workers
from falconq_cluster.client.workers.engine.engine import Engine
from falconq_cluster.client.workers.engine.plan import Ask, Plan
from falconq_cluster.client.workers.handlers.middleware import Handling
from falconq_cluster.client.workers.options import WorkerOptions


class AsyncWorker[Body = Any](BaseWorker[Body]):
    """A worker that shares a consumer's messages with other workers."""

    def __init__(
        self,
        ask: Ask,
        topic: str | Spread,
        consumer: str | None,
        options: WorkerOptions,
        *,
        timeout_s: float,
        handling: Handling | None = None,
        cluster: str = "the cluster",
        transport: AsyncTransport | None = None,
    ) -> None:
        super().__init__(
            Plan(ask, cluster, topic, consumer, options, timeout_s, timeout_s, handling or Handling(), transport)
        )

    def stop(self) -> Awaitable[None]:
        """Ends `run` or `drain` once the running handlers finish. Awaiting the result waits until all is settled.

        In a handler, which would wait for itself, awaiting it returns at once.
        """
        return _Stop(self._stop())

    async def drain(self) -> int:
        """Works until nothing is left to deliver, and returns how many messages were handled successfully.

        It waits for a rate limit, but not for delays, for pauses, for retries that are not due, or for messages that
        other workers hold. A job that finds no room within the client's timeout is postponed, and counts no failure.
        Raises: ProblemError, also when the cluster can't be reached within the client's timeout.
        """
        return await run_workers([self], is_draining=True, heeds_earlier_stop=False)

    async def run(self, *, signals: Iterable[signal.Signals] = ()) -> None:
        """Runs until `stop` or one of the signals. A second signal ends the process.

        Raises: ProblemError for an error that a retry can't fix, and HandlersStuck.
        """
        await run_workers([self], signals)


class _Stop:
    """The awaitable that `AsyncWorker.stop` returns.

    A coroutine would warn if it is not awaited. Like a future, it would fail a plain handler that returns it.
    """

    def __init__(self, engines: Sequence[Engine]) -> None:
        self._engines = engines

    def __await__(self) -> Generator[Any]:
        for engine in self._engines:
            if not engine.is_in_handler():
                yield from asyncio.wrap_future(engine.ended).__await__()
