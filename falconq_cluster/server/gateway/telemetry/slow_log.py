"""The slow log, which has a line for each slow request and says where its time went.

Rules:
- The time that a request waits for messages does not count.
- At most `LINES_MAX` lines are written per second. The next line says how many were left out.
"""

import structlog

from falconq_cluster.server.clock import Clock
from falconq_cluster.server.gateway.telemetry.completed import CompletedRequest

log = structlog.get_logger(__name__)

LINES_MAX = 10
"""The lines per second are limited, so that an overloaded node does not fill its disk with them."""
SECOND_MS = 1000


class SlowLog:
    """Logs the requests that took longer than a threshold."""

    def __init__(self, clock: Clock, slow_ms: int) -> None:
        self._clock = clock
        self._slow_ns = slow_ms * 1_000_000
        self._since_ms = -SECOND_MS
        self._lines_count = 0
        self._unlogged_count = 0

    def add(self, completed: CompletedRequest, trace_id: str | None) -> None:
        """Logs the request if it was slow."""
        if completed.took_ns < self._slow_ns:
            return
        now_ms = self._clock.monotonic_ms()
        if now_ms - self._since_ms >= SECOND_MS:
            self._since_ms, self._lines_count = now_ms, 0
        if self._lines_count >= LINES_MAX:
            self._unlogged_count += 1
            return
        self._lines_count += 1
        fields: dict[str, object] = {name: value[:200] for name, value in completed.shown_variables.items()}
        if trace_id is not None:
            fields["trace_id"] = trace_id
        if self._unlogged_count:
            fields["unlogged_count"], self._unlogged_count = self._unlogged_count, 0
        log.warning(
            "request_slow",
            request=completed.request.operation.id,
            status=completed.response.status,
            took_ms=_ms(completed.took_ns),
            **{f"{stage}_ms": _ms(stage_ns) for stage, stage_ns in completed.stages_ns().items()},
            **fields,
        )


def _ms(ns: int) -> float:
    return round(ns / 1_000_000, 1)
