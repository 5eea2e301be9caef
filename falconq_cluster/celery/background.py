"""Requests that wait in threads, beside the event loop of a worker.

Rules:
- The loop never waits for a pull. Without a loop, Celery blocks while all its processes are busy, and then neither
  answers `inspect` nor hears of a `revoke`.
- The end of a request, and what it raised, reach the loop through a socket, as a frame of any other broker does.
"""

from __future__ import annotations

import os
import socket
import threading
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Any


class Background:
    """At most one request for each key; to be used in the loop's thread."""

    def __init__(self, hub: Any, *, on_tick: Callable[[], None], on_ended: Callable[[], None]) -> None:
        """`hub` is kombu's loop. It calls `on_tick` before it waits, and `on_ended` when requests have ended."""
        self._hub = hub
        self._on_tick, self._on_ended = on_tick, on_ended
        self._pid = os.getpid()
        self._reader, self._writer = socket.socketpair()
        self._threads: dict[Hashable, threading.Thread] = {}
        self._ended: deque[tuple[Hashable, Exception | None]] = deque()
        hub.add_reader(self._reader, self._report)
        hub.on_tick.add(on_tick)

    def __contains__(self, key: Hashable) -> bool:
        return key in self._threads

    def start(self, key: Hashable, request: Callable[[], None]) -> None:
        assert key not in self
        thread = threading.Thread(target=self._run, args=(key, request), name="falconq-pull", daemon=True)
        thread.start()
        self._threads[key] = thread

    def leave_loop(self) -> None:
        self._hub.on_tick.discard(self._on_tick)
        # A forked process shares its parent's poller, and would remove the socket for both.
        if os.getpid() == self._pid and self._reader.fileno() in self._hub.readers:
            self._hub.remove(self._reader)
        self._reader.close()
        self._writer.close()

    def join(self, timeout_s: float) -> None:
        for thread in self._threads.values():
            thread.join(timeout_s)

    def _run(self, key: Hashable, request: Callable[[], None]) -> None:
        error = None
        try:
            request()
        except Exception as raised:  # noqa: BLE001 (the top of a thread: the loop raises it)
            error = raised
        self._ended.append((key, error))
        with suppress(OSError):  # The loop was left.
            self._writer.send(b"!")

    def _report(self) -> None:
        self._reader.recv(1)
        key, error = self._ended.popleft()
        del self._threads[key]
        if error is not None:
            raise error
        self._on_ended()
