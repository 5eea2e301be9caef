"""The worker for programs without asyncio. It runs an `AsyncWorker` in an event loop in the caller's thread."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar, overload

from falconq_cluster.client.async_client import TIMEOUT_S, AsyncClient
from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.spread import Spread
from falconq_cluster.client.workers.async_worker import AsyncWorker, BatchHandler, Handler, Middleware, WorkerOptions
from falconq_cluster.client.workers.job import Body, Job
from falconq_cluster.client.workers.middleware import Handle, Handling

T = TypeVar("T")
R = TypeVar("R")


class Worker(Generic[Body]):
    """A worker that shares a consumer's messages with other workers."""

    def __init__(
        self,
        urls: Sequence[str],
        topic: str | Spread,
        consumer: str,
        options: WorkerOptions,
        credentials: Credentials,
        *,
        direct: bool = True,
        timeout_s: float = TIMEOUT_S,
        handling: Handling | None = None,
    ) -> None:
        self._urls, self._direct = urls, direct
        self._credentials = credentials
        self._topic, self._consumer = topic, consumer
        self._options = options
        self._timeout_s = timeout_s
        self._handling = handling or Handling()
        self._is_stopped = threading.Event()
        self._wake: Callable[[], object] = lambda: None

    @overload
    def handler(self, function: Handler) -> Handler: ...
    @overload
    def handler(self, function: Callable[[Job[Body]], T]) -> Callable[[Job[Body]], T]: ...
    def handler(self, function: Handle) -> Handle:
        """Registers the function that processes each message. It runs in `concurrency` threads."""
        self._handling.set_handler(function)
        return function

    def batch_handler(self, function: BatchHandler) -> BatchHandler:
        """Registers a function that processes a list of jobs, in place of a handler for single ones.

        If it returns, the jobs are acknowledged, unless it has called their `fail`. An exception fails them all.
        """
        self._handling.set_handler(function, takes_batches=True)
        return function

    def middleware(self, function: Middleware) -> Middleware:
        """Registers a function that is called with each message and with the next middleware or the handler."""
        self._handling.middleware.append(function)
        return function

    def stop(self) -> None:
        """Ends `run` or `drain` once the running handlers finish. Any thread may call it, also before `run`."""
        self._is_stopped.set()
        self._wake()

    def run(self) -> None:
        """Runs until `stop`, Ctrl-C or SIGTERM. Raises `ProblemError` for an error that a retry can't fix."""
        # Python delivers signals to the main thread only.
        is_main = threading.current_thread() is threading.main_thread()
        signals = (signal.SIGINT, signal.SIGTERM) if is_main else ()
        asyncio.run(self._work(lambda worker: worker.run(signals=signals), TIMEOUT_S))

    def drain(self) -> int:
        """Works until nothing is left to deliver, and returns how many messages were handled successfully.

        It does not wait for delayed messages, for retries that are not due, or for messages that other workers hold.
        Raises: ProblemError, also when the cluster can't be reached within the client's timeout.
        """
        return asyncio.run(self._work(AsyncWorker.drain, self._timeout_s))

    async def _work(self, work: Callable[[AsyncWorker], Awaitable[T]], timeout_s: float) -> T:
        loop = asyncio.get_running_loop()
        credentials = self._credentials
        async with AsyncClient(
            self._urls, token=credentials.token, ca_file=credentials.ca_file, direct=self._direct
        ) as client:

            async def ask(call: Call[R], timeout_s: float) -> R:
                return await client.within(timeout_s).ask(call)

            worker: AsyncWorker = AsyncWorker(
                ask, self._topic, self._consumer, self._options, timeout_s=timeout_s, handling=self._handling
            )
            self._wake = lambda: loop.call_soon_threadsafe(worker.stop)
            if self._is_stopped.is_set():
                worker.stop()
            try:
                return await work(worker)
            finally:
                self._wake = lambda: None
                self._is_stopped.clear()
