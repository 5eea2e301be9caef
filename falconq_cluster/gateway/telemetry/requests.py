"""Counts every completed request, logs the slow ones, and traces some.

Rules:
- A request that is neither slow nor traced costs only a few comparisons besides being counted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property, partial
from typing import Protocol

import structlog
from multidict import MultiMapping, istr

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.entry_times import EntryTimes
from falconq_cluster.clock import Clock
from falconq_cluster.gateway.http.routing import NO_VARIABLES, Response, Route
from falconq_cluster.gateway.parsing.publish import TRACEPARENT
from falconq_cluster.gateway.rendering.problems import NO_ROUTE
from falconq_cluster.gateway.telemetry.answered import AnsweredRequest, taken_of
from falconq_cluster.gateway.telemetry.slow_log import SlowLog
from falconq_cluster.telemetry import Metrics
from falconq_cluster.telemetry.collectors import Durations, Tally

log = structlog.get_logger(__name__)

NEVER_NS = 1 << 62
TIMED_EVERY_NS = 100_000_000
"""The stages of only one publish are measured in this time. Measuring all would cost more than all other metrics."""
FAST, GENERAL = "fast", "general"
"""The values of the label `lane`: the lane parsed the request, or aiohttp did."""
RELAYED = "relayed"
"""This stands in for the lane of a request that another node has relayed. Only that node counts it."""

_TRACEPARENT = istr(TRACEPARENT.name)
_Key = tuple[str, str, int, str]
"""The method, route, status and lane of a request."""
_Counted = tuple[Tally, Durations, bool]
"""The counter, the latency histogram, and whether the requests are publishes."""


class RequestTracing(Protocol):
    """Traces requests. `tracing.Tracing` implements it."""

    rests_until_ns: int
    """No request is sampled before this time. Requests that name a trace are still traced."""

    def answered(
        self, headers: MultiMapping[str], answer: Response, described: Callable[[], AnsweredRequest]
    ) -> str | None:
        """Returns the id of the request's trace, or None if it is not traced."""

    def stop(self, within_s: float) -> None:
        """Exports the remaining spans, and blocks for at most `within_s`."""


class AnsweredRequests:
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
        """No publish is timed or sampled before this time."""

    def add(
        self,
        route: Route | None,
        method: str,
        answer: Response,
        started_ns: int,
        headers: MultiMapping[str] | None = None,
        variables: Mapping[str, str] = NO_VARIABLES,
        *,
        lane: str = FAST,
    ) -> None:
        """Records a request whose response is about to be sent. `route` is None if no route matched."""
        ended_ns = self._clock.monotonic_ns()
        took_ns = ended_ns - started_ns
        # Without a route the method can be any text, and metric labels must be bounded.
        key = (
            (NO_ROUTE, NO_ROUTE, answer.status, lane) if route is None else (method, route.pattern, answer.status, lane)
        )
        requests, latency, is_publish = self._counted.get(key) or self._begin_to_count(key, route)
        requests.value += 1
        latency.add(took_ns)
        if route is None or headers is None:
            return
        if took_ns < self._slow_ns:
            if not is_publish:
                if self._tracing is None:
                    return
            elif ended_ns < self._quiet_until_ns and (self._tracing is None or _TRACEPARENT not in headers):
                return
        described = partial(self._describe, route, method, variables, answer, started_ns, ended_ns)
        trace_id = self._trace(headers, answer, described)
        if trace_id is not None:
            latency.set_exemplar(took_ns, trace_id, at_ms=self._clock.wall_ms())
        if is_publish and ended_ns >= self._next_timed_ns:
            self._next_timed_ns = ended_ns + TIMED_EVERY_NS
            for stage, stage_ns in described().stages_ns().items():
                self._metrics.publish_stages.labels(stage).add(stage_ns)
        rests_until_ns = NEVER_NS if self._tracing is None else self._tracing.rests_until_ns
        self._quiet_until_ns = min(self._next_timed_ns, rests_until_ns)
        if took_ns >= self._slow_ns and self._slow_log is not None:
            self._slow_log.answered(described(), trace_id)

    @cached_property
    def _uncounted(self) -> Metrics:
        return self._metrics.unexported()

    def _begin_to_count(self, key: _Key, route: Route | None) -> _Counted:
        method, pattern, status, lane = key
        is_publish = route is not None and method in route.methods and route.operation(method).role == Role.PUBLISH
        metrics = self._uncounted if lane == RELAYED else self._metrics
        counted = self._counted[key] = (
            metrics.http_requests.labels(method, pattern, str(status), lane),
            metrics.http_latency.labels(method, pattern),
            is_publish and method == "POST",
        )
        return counted

    def _trace(
        self, headers: MultiMapping[str], answer: Response, described: Callable[[], AnsweredRequest]
    ) -> str | None:
        if self._tracing is None:
            return None
        try:
            return self._tracing.answered(headers, answer, described)
        except Exception:
            log.exception("request_not_traced")
            return None

    def _describe(
        self,
        route: Route,
        method: str,
        variables: Mapping[str, str],
        answer: Response,
        started_ns: int,
        ended_ns: int,
    ) -> AnsweredRequest:
        entry = self._entry_of(route, method, answer, started_ns)
        settled_entry = None if answer.settlement is None else self._entry_times(answer.settlement[1].index)
        return AnsweredRequest(method, route, variables, answer, started_ns, ended_ns, entry, settled_entry)

    def _entry_of(self, route: Route, method: str, answer: Response, started_ns: int) -> EntryTimes | None:
        """Returns the log entry that carried the request.

        A retry may report the entry of the first request, and an empty pull may report any entry. Neither counts.
        """
        taken = taken_of(answer.about)
        is_empty = taken is not None and not any(each.slices for each in taken)
        if answer.index is None or is_empty or not route.operation(method).changes:
            return None
        times = self._entry_times(answer.index)
        return times if times is not None and times.made_ns >= started_ns else None
