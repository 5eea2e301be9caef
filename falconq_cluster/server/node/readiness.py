"""Readiness log: one log line whenever the reasons why a node is not ready change.

Rules:
- A line has all current reasons. A change that is undone between two checks is not logged.
"""

from collections.abc import Callable

from falconq_cluster.server.clock import Clock, Periodic
from falconq_cluster.server.raft.ports import EventLog

PERIOD_MS = 500
"""Probes ask every 2 s, so they rarely see a shorter change."""


class ReadinessLog(Periodic):
    """Logs a node's readiness at the start, and from then on its changes."""

    def __init__(self, ready: Callable[[], tuple[bool, list[str]]], clock: Clock, log: EventLog) -> None:
        super().__init__(clock, PERIOD_MS)
        self._ready = ready
        self._log = log
        self._logged: list[str] | None = None

    def _run_once(self) -> None:
        is_ready, reasons = self._ready()
        if reasons != self._logged:
            self._logged = reasons
            self._log("readiness_changed", is_ready=is_ready, reasons=reasons)
