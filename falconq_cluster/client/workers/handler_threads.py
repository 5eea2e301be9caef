"""Threads that run a worker's plain function.

Rules:
- A thread takes one message after the other. Only while its function takes time does another thread go on with the
  rest: a function that returns at once costs no change of threads.
- The loop is told of all that ended since it last looked.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from falconq_cluster.client.answers import Message

OnEnded = Callable[[Message, BaseException | None], None]
"""Takes a message and what the function raised for it."""


class HandlerThreads:
    """Up to `count` threads. Both flags are lowered before, and read after, the messages that they are about."""

    def __init__(self, function: Callable[[Message], Any], *, count: int, on_ended: OnEnded) -> None:
        """`on_ended` is called in the loop. To be created in the loop."""
        self._function = function
        self._on_ended = on_ended
        self._loop = asyncio.get_running_loop()
        self._threads = ThreadPoolExecutor(count, thread_name_prefix="falconq-handler")
        self._waiting: deque[Message] = deque()
        self._ended: deque[tuple[Message, BaseException | None]] = deque()
        self._is_thread_called = False
        self._is_loop_called = False

    def begin(self, messages: Sequence[Message]) -> None:
        self._waiting.extend(messages)
        self._call_thread()

    def close(self) -> None:
        """Ends the threads when their functions have returned; messages that wait are not begun."""
        self._waiting.clear()
        self._threads.shutdown(wait=False)

    def _call_thread(self) -> None:
        if self._waiting and not self._is_thread_called:
            self._is_thread_called = True
            self._threads.submit(self._work)

    def _work(self) -> None:
        """Runs the function for messages until none waits; in a thread."""
        self._is_thread_called = False
        while True:
            try:
                message = self._waiting.popleft()
            except IndexError:
                return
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
        """Raises: SystemExit if a function did, since it wants to end the program."""
        self._is_loop_called = False
        fatal: BaseException | None = None
        while self._ended:
            message, error = self._ended.popleft()
            self._on_ended(message, error)
            if error is not None and not isinstance(error, Exception):
                fatal = error
        if fatal is not None:
            raise fatal
