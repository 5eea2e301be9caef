"""Pulls that run in threads, beside the event loop of a worker.

The loop must never wait for a pull. A worker without a loop blocks while all its processes are busy, and then neither
responds to `inspect` nor receives a `revoke`. A socket tells the loop when a request has ended.
"""

from __future__ import annotations

import os
import socket
import threading
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any


class Background:
    """Runs at most one request for each key. Its methods must be called in the loop's thread."""

    def __init__(self, hub: Any, *, on_tick: Callable[[], None], on_ended: Callable[[], None]) -> None:
        """`hub` is kombu's loop. It calls `on_tick` before it waits, and `on_ended` when requests have ended."""
        self._hub = hub
        self._on_tick, self._on_ended = on_tick, on_ended
        self._pid = os.getpid()
        self._reader, self._writer = socket.socketpair()
        self._threads: list[threading.Thread] = []
        self._requests: SimpleQueue[tuple[Hashable, Callable[[], None]] | None] = SimpleQueue()
        self._running: set[Hashable] = set()
        self._ended: deque[tuple[Hashable, Exception | None]] = deque()
        hub.add_reader(self._reader, self._report)
        hub.on_tick.add(on_tick)

    def __contains__(self, key: Hashable) -> bool:
        return key in self._running

    def start(self, key: Hashable, request: Callable[[], None]) -> None:
        assert key not in self
        self._running.add(key)
        self._requests.put((key, request))
        if len(self._threads) < len(self._running):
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
        for key, request in iter(self._requests.get, None):
            error = None
            try:
                request()
            except Exception as raised:  # noqa: BLE001 (the loop raises it)
                error = raised
            self._ended.append((key, error))
            with suppress(OSError):  # `leave_loop` has closed the socket.
                self._writer.send(b"!")

    def _report(self) -> None:
        self._reader.recv(1)
        key, error = self._ended.popleft()
        self._running.remove(key)
        if error is not None:
            raise error
        self._on_ended()
