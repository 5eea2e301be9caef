"""Readiness log: one log line whenever the reasons why a node is not ready change.

Rules:
- A line has all current reasons. A change that is undone between two checks is not logged.
"""

from __future__ import annotations

from collections.abc import Callable

from falconq_cluster.clock import Clock, Timer, until_tick_ms
from falconq_cluster.raft.ports import EventLog

PERIOD_MS = 500
"""Probes ask every 2 s, so they rarely see a shorter change."""


class ReadinessLog:
    """Logs changes of a node's readiness, from `start` to `stop`."""

    def __init__(self, ready: Callable[[], tuple[bool, list[str]]], clock: Clock, log: EventLog) -> None:
        self._ready = ready
        self._clock = clock
        self._log = log
        self._logged: list[str] | None = None
        self._timer: Timer | None = None

    def start(self) -> None:
        """Logs the current readiness, and from then on its changes."""
        is_ready, reasons = self._ready()
        if reasons != self._logged:
            self._logged = reasons
            self._log("readiness_changed", is_ready=is_ready, reasons=reasons)
        self._timer = self._clock.call_later(until_tick_ms(self._clock, PERIOD_MS), self.start)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
