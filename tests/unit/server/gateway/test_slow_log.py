"""Slow requests are logged with where their time went, and never too many of them."""

from types import SimpleNamespace
from typing import Any

import pytest
from multidict import CIMultiDict
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from falconq_cluster.server.broker.api.deliveries import DeliveredSlice, Deliveries
from falconq_cluster.server.broker.api.entry_times import EntryTimes
from falconq_cluster.server.broker.api.publish import Published
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.http.heads import Head
from falconq_cluster.server.gateway.http.lane import LaneRequest
from falconq_cluster.server.gateway.http.routing import NO_VARIABLES, Route
from falconq_cluster.server.gateway.rendering.answers import published_response
from falconq_cluster.server.gateway.routes.consuming.ack import ACK
from falconq_cluster.server.gateway.routes.consuming.pull import PULL
from falconq_cluster.server.gateway.routes.publish import BASIC_PUBLISH
from falconq_cluster.server.gateway.telemetry.requests import FAST, Recorder
from falconq_cluster.server.gateway.telemetry.slow_log import LINES_MAX
from falconq_cluster.server.gateway.telemetry.tracing import Tracing
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.views.reading import RecordSlice
from falconq_cluster.server.telemetry import Metrics
from tests.unit.server.broker.manual_clock import ManualClock

MS = 1_000_000
SLOW_MS = 500


async def unused(_: object) -> Response:
    raise AssertionError("nothing is routed here")


PUBLISHING = Route(("POST",), "/topic/{topic}/publish", unused, BASIC_PUBLISH)
PULLING = Route(("POST",), "/v1/topics/{topic}/consumers/{consumer}/pull", unused, PULL)
PUBLISHED = published_response(
    Published(topic="t", partition=0, offset=0, priority="low", id="9.0", index=9, timestamp_ms=1)
)


def request_to(route, started_ns, headers, variables=NO_VARIABLES):
    (method,) = route.methods
    head = Head(method, route, route.operation(method), variables, "", headers, 0, False)
    return LaneRequest(SimpleNamespace(hop=None, wait=None), head, b"", started_ns, 5_000)


class Rig:
    """Requests that begin when the clock shows a second."""

    def __init__(self, slow_ms: int = SLOW_MS) -> None:
        self.clock = ManualClock()
        self.entries: dict[int, EntryTimes] = {}
        self.registry = CollectorRegistry()
        self.requests = Recorder(
            metrics=Metrics(self.registry),
            clock=self.clock,
            entry_times=self.entries.get,
            slow_ms=slow_ms,
            tracing=None,
        )

    def entry(self, index: int, *times_ms: int) -> None:
        """An entry with these times since the beginning of the requests."""
        self.entries[index] = EntryTimes(index, *((1_000 + each) * MS for each in times_ms))

    def answer(self, route: Route, answer: Response, *, took_ms: int, **variables: str) -> list[Any]:
        self.clock.now_ms = 1_000 + took_ms
        with capture_logs() as logs:
            self.requests.record(request_to(route, 1_000 * MS, CIMultiDict(), variables), answer, FAST)
        return logs


def test_a_slow_publish_says_where_its_time_went():
    rig = Rig()
    rig.entry(9, 100, 110, 310, 700, 720)
    [line] = rig.answer(PUBLISHING, PUBLISHED, took_ms=725, topic="t")
    assert line == {
        "event": "request_slow",
        "log_level": "warning",
        "request": "publish",
        "topic": "t",
        "status": 200,
        "took_ms": 725.0,
        "queue_ms": 100.0,
        "sync_ms": 200.0,
        "replication_ms": 400.0,
        "apply_ms": 20.0,
        "answer_ms": 5.0,
    }


@pytest.mark.parametrize(("slow_ms", "took_ms"), [(SLOW_MS, SLOW_MS - 1), (0, 60_000)])
def test_what_is_not_slow_is_not_logged_and_nothing_is_with_a_mark_of_0(slow_ms: int, took_ms: int):
    assert Rig(slow_ms).answer(PUBLISHING, PUBLISHED, took_ms=took_ms) == []


def test_a_repeat_that_is_answered_with_the_entry_of_the_first_request_does_not_take_its_times():
    rig = Rig()
    rig.entry(9, -100, -90, -80, -70, -60)
    [line] = rig.answer(PUBLISHING, PUBLISHED, took_ms=600)
    assert "queue_ms" not in line


def test_the_wait_for_messages_is_not_slowness():
    rig = Rig()
    empty = Deliveries(topic="t", consumer="c", index=9)
    leased = DeliveredSlice(RecordSlice(0, 1, 4, 1, 9, 0, 0, pack_record(b"1")), "high", 1, expires_ms=1)
    full = Deliveries(topic="t", consumer="c", slices=[leased], index=9)
    rig.entry(9, 19_000, 19_001, 19_002, 19_003, 19_004)
    assert rig.answer(PULLING, Response(b"", index=9, about=empty), took_ms=20_000) == []
    assert rig.answer(PULLING, Response(b"", index=9, about=[empty, empty]), took_ms=20_000) == []
    assert rig.answer(PULLING, Response(b"", index=9, about=full), took_ms=19_499) == []
    [line] = rig.answer(PULLING, Response(b"", index=9, about=full), took_ms=19_600, consumer="c")
    assert (line["took_ms"], line["consumer"], "queue_ms" in line) == (600.0, "c", False)


def test_of_many_slow_requests_some_are_logged_and_the_rest_is_counted():
    rig = Rig()
    lines = [line for _ in range(LINES_MAX + 5) for line in rig.answer(PUBLISHING, PUBLISHED, took_ms=600)]
    assert len(lines) == LINES_MAX
    [line] = rig.answer(PUBLISHING, PUBLISHED, took_ms=1_600)
    assert line["unlogged_count"] == 5
    assert "unlogged_count" not in rig.answer(PUBLISHING, PUBLISHED, took_ms=1_601)[0]


def test_the_stages_of_one_of_the_publishes_that_end_together_are_counted():
    rig = Rig()
    rig.entry(9, 1, 2, 4, 10, 13)
    for _ in range(3):
        rig.answer(PUBLISHING, PUBLISHED, took_ms=17)
    wanted = {"queue": 0.001, "sync": 0.002, "replication": 0.007, "apply": 0.003, "answer": 0.004}
    value = rig.registry.get_sample_value
    assert {stage: value("falconq_publish_stage_seconds_sum", {"stage": stage}) for stage in wanted} == wanted
    labels = {"method": "POST", "route": PUBLISHING.pattern, "status": "200", "lane": "fast"}
    assert value("falconq_http_requests_total", labels) == 3


def test_a_node_samples_a_bounded_number_of_requests_a_second_and_all_that_name_a_recorded_trace():
    clock, exporter = ManualClock(), InMemorySpanExporter()
    tracing = Tracing(exporter, ratio=1, per_second_max=3, node="n1", clock=clock)
    metrics = Metrics(CollectorRegistry())
    requests = Recorder(metrics=metrics, clock=clock, entry_times=lambda _: None, slow_ms=0, tracing=tracing)
    named = CIMultiDict(traceparent=f"00-{'a' * 32}-{'b' * 16}-01")
    for _second in range(2):
        clock.now_ms += 1000
        for headers in [*[CIMultiDict[str]()] * 20, named]:
            requests.record(request_to(PUBLISHING, clock.monotonic_ns(), headers), PUBLISHED, FAST)
    tracing.stop(60)
    assert [span.parent is not None for span in exporter.get_finished_spans()] == [False, False, False, True] * 2


def test_publishes_with_the_same_head_are_counted_as_if_one_by_one():
    def scraped(heads: list[CIMultiDict[str]]) -> list[bytes]:
        clock, metrics = ManualClock(), Metrics(CollectorRegistry())
        requests = Recorder(metrics=metrics, clock=clock, entry_times=lambda _: None, slow_ms=0, tracing=None)
        for number, headers in enumerate(heads):
            clock.now_ms += 7
            answer = PUBLISHED if number % 9 else Response(b"", status=429)
            requests.record(request_to(PUBLISHING, clock.monotonic_ns() - number**2 * 10 * MS, headers), answer, FAST)
        return [line for line in b"".join(metrics.scrape()).splitlines() if line.startswith(b"falconq_http")]

    assert scraped([CIMultiDict()] * 70) == scraped([CIMultiDict() for _ in range(70)])


def test_what_stands_for_the_name_of_a_token_is_not_logged() -> None:
    rig, revoking = Rig(), Route(("DELETE",), "/v1/tokens/{token}", unused, ACK)
    started_ns = rig.clock.monotonic_ns()
    rig.clock.now_ms += SLOW_MS
    with capture_logs() as lines:
        request = request_to(revoking, started_ns, CIMultiDict(), {"token": "fq_secret"})
        rig.requests.record(request, Response(b"", status=404), FAST)
    assert [line["event"] for line in lines] == ["request_slow"]
    assert "fq_secret" not in str(lines)
