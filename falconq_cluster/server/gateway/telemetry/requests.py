"""Counts every completed request, logs the slow ones, and traces some.

Rules:
- A request that is neither slow nor traced costs only a few comparisons besides being counted.
"""

from collections.abc import Callable
from functools import cached_property, partial
from typing import Protocol

import structlog
from multidict import istr

from falconq_cluster.server.broker.api.entry_times import EntryTimes
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.gateway.http.connections import ClientConnection
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.publish import TRACEPARENT
from falconq_cluster.server.gateway.rendering.problems import NO_ROUTE
from falconq_cluster.server.gateway.telemetry.completed import CompletedRequest, taken_of
from falconq_cluster.server.gateway.telemetry.slow_log import SlowLog
from falconq_cluster.server.telemetry import Metrics
from falconq_cluster.server.telemetry.collectors import Durations, Tally

log = structlog.get_logger(__name__)

NEVER_NS = 1 << 62
TIMED_EVERY_NS = 100_000_000
"""One publish per such interval has its stages timed. Timing every publish would cost more than all other metrics."""
FAST, GENERAL = "fast", "general"
"""The values of the label `lane`: the lane parsed the request, or aiohttp did."""
RELAYED = "relayed"
"""The label `lane` of a request that another node has relayed. Only the relaying node exports metrics for it."""

_TRACEPARENT = istr(TRACEPARENT.name)
_Key = tuple[str, str, int, str]
"""The method, route, status and lane of a request."""
_Counted = tuple[Tally, Durations]


class RequestTracing(Protocol):
    """Traces requests. `tracing.Tracing` implements it."""

    rests_until_ns: int
    """Sampling has reached its limit per second until this time. Requests with a `traceparent` are still traced."""

    def begin(self, request: Request) -> str:
        """Decides now whether a request is traced. Returns the `traceparent` that its span will have, or ""."""

    def end(self, request: Request, response: Response, described: Callable[[], CompletedRequest]) -> str | None:
        """Returns the id of the request's trace, or None if it is not traced."""

    def stop(self, within_s: float) -> None:
        """Exports the remaining spans, and blocks for at most `within_s`."""


class Recorder:
    """Records the completed requests of a node."""

    def __init__(
        self,
        *,
        metrics: Metrics,
        clock: Clock,
        entry_times: Callable[[int], EntryTimes | None],
        slow_ms: int,
        tracing: RequestTracing | None,
    ) -> None:
        """A `slow_ms` of 0 turns the slow log off."""
        self._metrics = metrics
        self._clock = clock
        self._entry_times = entry_times
        self._slow_log = SlowLog(clock, slow_ms) if slow_ms else None
        self._tracing = tracing
        self._slow_ns = slow_ms * 1_000_000 or NEVER_NS
        self._counted: dict[_Key, _Counted] = {}
        self._next_timed_ns = 0
        self._quiet_until_ns = 0
        """Until this time, no publish has its stages timed or is sampled for a trace, so `record` can return early."""

    def span_of(self, request: Request) -> str:
        """Returns the `traceparent` of the request's span, or "" if it is not traced.

        It is chosen before the request is relayed, so that the span in the home shard can be its child.
        """
        if request.span is None:
            request.span = "" if self._tracing is None else self._tracing.begin(request)
        return request.span

    def count(
        self, connection: ClientConnection, route: Route | None, method: str, status: int, started_ns: int
    ) -> None:
        """Counts a request that never reached the pipeline. `route` is None if no route matched."""
        # Without a route the method can be any text, and metric labels must be bounded.
        names = (NO_ROUTE, NO_ROUTE) if route is None else (method, route.pattern)
        key = *names, status, GENERAL if connection.hop is None else RELAYED
        requests, latency = self._counted.get(key) or self._begin_to_count(key)
        requests.value += 1
        latency.add(self._clock.monotonic_ns() - started_ns)

    def record(self, request: Request, response: Response, lane: str) -> None:
        """Records a request whose response is ready, or has just been sent."""
        ended_ns = self._clock.monotonic_ns()
        took_ns = ended_ns - request.started_ns
        key = request.method, request.route.pattern, response.status, lane if request.hop is None else RELAYED
        requests, latency = self._counted.get(key) or self._begin_to_count(key)
        requests.value += 1
        latency.add(took_ns)
        is_publish = request.operation.publishes
        if took_ns < self._slow_ns:
            if self._tracing is None:
                if not is_publish or ended_ns < self._quiet_until_ns:
                    return
            elif is_publish and ended_ns < self._quiet_until_ns and not _names_trace(request):
                return
        described = partial(self._describe, request, response, ended_ns)
        trace_id = self._trace(request, response, described)
        if trace_id is not None:
            latency.set_exemplar(took_ns, trace_id, at_ms=self._clock.wall_ms())
        if is_publish and ended_ns >= self._next_timed_ns:
            self._next_timed_ns = ended_ns + TIMED_EVERY_NS
            for stage, stage_ns in described().stages_ns().items():
                self._metrics.publish_stages.labels(stage).add(stage_ns)
        rests_until_ns = NEVER_NS if self._tracing is None else self._tracing.rests_until_ns
        self._quiet_until_ns = min(self._next_timed_ns, rests_until_ns)
        if took_ns >= self._slow_ns and self._slow_log is not None:
            self._slow_log.add(described(), trace_id)

    @cached_property
    def _uncounted(self) -> Metrics:
        return self._metrics.unexported()

    def _begin_to_count(self, key: _Key) -> _Counted:
        method, pattern, status, lane = key
        metrics = self._uncounted if lane == RELAYED else self._metrics
        counted = self._counted[key] = (
            metrics.http_requests.labels(method, pattern, str(status), lane),
            metrics.http_latency.labels(method, pattern),
        )
        return counted

    def _trace(self, request: Request, response: Response, described: Callable[[], CompletedRequest]) -> str | None:
        if self._tracing is None:
            return None
        try:
            return self._tracing.end(request, response, described)
        except Exception:
            log.exception("request_not_traced")
            return None

    def _describe(self, request: Request, response: Response, ended_ns: int) -> CompletedRequest:
        settled_entry = self._entry_times(response.settlements[-1][1].index) if response.settlements else None
        return CompletedRequest(request, response, ended_ns, self._entry_of(request, response), settled_entry)

    def _entry_of(self, request: Request, response: Response) -> EntryTimes | None:
        """Returns the log entry that carried the request.

        A retry's response may have the log index of the first try, and an empty pull's may have any index. In both
        cases this returns None.
        """
        taken = taken_of(response.about)
        is_empty = taken is not None and not any(each.slices for each in taken)
        if response.index is None or is_empty or not request.operation.changes:
            return None
        times = self._entry_times(response.index)
        return times if times is not None and times.made_ns >= request.started_ns else None


def _names_trace(request: Request) -> bool:
    return bool(_TRACEPARENT in request.all_headers or request.span or (request.hop and request.hop.traceparent))
