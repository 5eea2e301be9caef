"""The threads that run a worker's plain handler.

A thread processes one message after the other. Another thread takes over the rest only while a handler blocks, so a
handler that returns at once causes no thread switch. The event loop is woken once for all handlers that have ended.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from falconq_cluster.client.workers.job import Job

Ended = tuple[Job, BaseException | None]
"""A message, and the exception of its handler if there was one."""


class HandlerThreads:
    """A pool of up to `count` threads.

    It needs no lock: each flag is cleared before its queue is read, and checked after that queue is appended to.
    """

    def __init__(self, function: Callable[[Job], Any], *, count: int, on_ended: Callable[[list[Ended]], None]) -> None:
        """The pool must be created in the event loop, where it also calls `on_ended`."""
        self._function = function
        self._on_ended = on_ended
        self._loop = asyncio.get_running_loop()
        self._threads = ThreadPoolExecutor(count, thread_name_prefix="falconq-handler")
        self._waiting: deque[Job] = deque()
        self._ended: deque[Ended] = deque()
        self._is_thread_called = False
        self._is_loop_called = False

    def begin(self, messages: Sequence[Job]) -> None:
        self._waiting.extend(messages)
        self._call_thread()

    def close(self) -> None:
        """Ends the threads once their handlers return. Waiting messages are not started."""
        self._waiting.clear()
        self._threads.shutdown(wait=False)

    def _call_thread(self) -> None:
        if self._waiting and not self._is_thread_called:
            self._is_thread_called = True
            self._threads.submit(self._work)

    def _work(self) -> None:
        """Runs the handler in this thread until no message is waiting."""
        self._is_thread_called = False
        while True:
            try:
                message = self._waiting.popleft()
            except IndexError:
                return
            if not self._is_thread_called:
                self._call_thread()
            error: BaseException | None = None
            try:
                self._function(message)
            except BaseException as raised:  # noqa: BLE001 (the loop decides)
                error = raised
            self._ended.append((message, error))
            if not self._is_loop_called:
                self._is_loop_called = True
                # A closed loop has given up on its messages.
                with contextlib.suppress(RuntimeError):
                    self._loop.call_soon_threadsafe(self._report)

    def _report(self) -> None:
        """Reports the ended handlers in the event loop, and raises `SystemExit` if one of them did."""
        self._is_loop_called = False
        ended = [self._ended.popleft() for _ in range(len(self._ended))]
        self._on_ended(ended)
        for _, error in ended:
            if error is not None and not isinstance(error, Exception):
                raise error
