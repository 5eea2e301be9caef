"""Pulls that run in threads, beside the event loop of a worker.

The loop must never wait for a pull. A worker without a loop blocks while all its processes are busy, and then neither
responds to `inspect` nor receives a `revoke`. A socket tells the loop when a request has ended.
"""

import os
import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

Ended = Callable[[int], None]


class Background:
    """Runs each request in a thread. Its methods must be called in the loop's thread."""

    def __init__(self, hub: Any, *, on_tick: Callable[[], None]) -> None:
        """`hub` is kombu's loop. It calls `on_tick` before it waits."""
        self._hub, self._on_tick = hub, on_tick
        self._pid = os.getpid()
        self._reader, self._writer = socket.socketpair()
        self._threads: list[threading.Thread] = []
        self._requests: SimpleQueue[tuple[Callable[[], int], Ended] | None] = SimpleQueue()
        self._running_count = 0
        self._ended: deque[tuple[Ended, int | Exception]] = deque()
        hub.add_reader(self._reader, self._report)
        hub.on_tick.add(on_tick)

    def tick_after(self, delay_s: float) -> None:
        """Wakes the loop after this delay.

        It doesn't work from `on_tick`, because the loop has already read its timers by then.
        """
        self._hub.call_later(delay_s, lambda: None)

    def start(self, request: Callable[[], int], on_ended: Ended) -> None:
        """The loop calls `on_ended` with the request's result, or with 0 before it raises the request's error."""
        self._running_count += 1
        self._requests.put((request, on_ended))
        if len(self._threads) < self._running_count:
            self._threads.append(threading.Thread(target=self._run, name="falconq-pull", daemon=True))
            self._threads[-1].start()

    def leave_loop(self) -> None:
        """Removes the callbacks from the loop, and lets each thread end after its request."""
        for _ in self._threads:
            self._requests.put(None)
        self._hub.on_tick.discard(self._on_tick)
        # A forked process shares its parent's poller, and would remove the socket for both.
        if os.getpid() == self._pid and self._reader.fileno() in self._hub.readers:
            self._hub.remove(self._reader)
        self._reader.close()
        self._writer.close()

    def join(self, timeout_s: float) -> None:
        for thread in self._threads:
            thread.join(timeout_s)

    def _run(self) -> None:
        for request, on_ended in iter(self._requests.get, None):
            try:
                self._ended.append((on_ended, request()))
            except Exception as error:  # noqa: BLE001 (the loop raises it)
                self._ended.append((on_ended, error))
            with suppress(OSError):  # `leave_loop` has closed the socket.
                self._writer.send(b"!")

    def _report(self) -> None:
        self._reader.recv(1)
        on_ended, outcome = self._ended.popleft()
        self._running_count -= 1
        on_ended(0 if isinstance(outcome, Exception) else outcome)
        if isinstance(outcome, Exception):
            raise outcome
