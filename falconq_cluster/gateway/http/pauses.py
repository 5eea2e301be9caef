"""Keeps a process that wakes from a long pause from carrying out the requests that have waited in its sockets (P31).

Their clients gave up long ago, and may since have done the opposite through another node. A request's deadline can't
help, because it begins only when the request is read.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog

from falconq_cluster.clock import Clock, Timer, until_tick_ms

log = structlog.get_logger(__name__)

PERIOD_MS = 200
PAUSE_MS_MIN = 2000
"""The shortest pause that closes connections, however short the request timeout is. Mere load causes shorter ones."""
NS_PER_MS = 1_000_000


class PauseGuard:
    """Detects that the process was paused for long, either when its timer fires or when the next request arrives."""

    def __init__(self, clock: Clock, request_timeout_ms: int, drop_connections: Callable[[], int]) -> None:
        self._clock, self._drop_connections = clock, drop_connections
        self._pause_ms = max(request_timeout_ms, PAUSE_MS_MIN)
        self._timer: Timer | None = None
        self.late_after_ns: int | None = None
        """A monotonic time beyond this value means that the process was paused, and `check` must be called.

        It is None while the gateway does not listen.
        """

    def check(self) -> None:
        """Drops all connections if the process was paused, and watches for the next pause."""
        now_ns, late_after_ns = self._clock.monotonic_ns(), self.late_after_ns
        self.stop()
        if late_after_ns is not None and now_ns > late_after_ns:
            paused_ms = (now_ns - late_after_ns) // NS_PER_MS + self._pause_ms
            log.warning("stale_connections_closed", paused_ms=paused_ms, count=self._drop_connections())
        self.late_after_ns = self._clock.monotonic_ns() + self._pause_ms * NS_PER_MS
        self._timer = self._clock.call_later(until_tick_ms(self._clock, PERIOD_MS), self.check)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.late_after_ns = None
