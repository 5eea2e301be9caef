"""The worker for programs without asyncio. It runs an `AsyncWorker` in an event loop in the caller's thread."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any, TypeVar

from falconq_cluster.client.answers import Message
from falconq_cluster.client.async_client import AsyncClient
from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.client.spread import Spread
from falconq_cluster.client.workers.async_worker import Handle, Middleware, WorkerOptions

Handler = TypeVar("Handler", bound=Callable[[Message], Any])


class Worker:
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
    ) -> None:
        self._urls, self._direct = urls, direct
        self._credentials = credentials
        self._topic, self._consumer = topic, consumer
        self._options = options
        self._handler: Handle | None = None
        self._middleware: list[Callable[[Message, Handle], Any]] = []
        self._is_stopped = threading.Event()
        self._wake: Callable[[], object] = lambda: None

    def handler(self, function: Handler) -> Handler:
        """Registers the function that processes each message. It runs in `concurrency` threads."""
        self._handler = function
        return function

    def middleware(self, function: Middleware) -> Middleware:
        """Registers a function that is called with each message and with the next middleware or the handler."""
        self._middleware.append(function)
        return function

    def stop(self) -> None:
        """Ends `run` once the running handlers finish. Any thread may call it, also before `run`."""
        self._is_stopped.set()
        self._wake()

    def run(self) -> None:
        """Runs until `stop`, Ctrl-C or SIGTERM. Raises `ProblemError` for an error that a retry can't fix."""
        asyncio.run(self._run())

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        credentials = self._credentials
        async with AsyncClient(
            self._urls, token=credentials.token, ca_file=credentials.ca_file, direct=self._direct
        ) as client:
            worker = client.worker(self._topic, self._consumer, **asdict(self._options))
            if self._handler is not None:
                worker.handler(self._handler)
            for each in self._middleware:
                worker.middleware(each)
            self._wake = lambda: loop.call_soon_threadsafe(worker.stop)
            if self._is_stopped.is_set():
                worker.stop()
            # Python delivers signals to the main thread only.
            is_main = threading.current_thread() is threading.main_thread()
            try:
                await worker.run(signals=(signal.SIGINT, signal.SIGTERM) if is_main else ())
            finally:
                self._wake = lambda: None
                self._is_stopped.clear()
