"""Which requests are traced, and what their spans say; a collector gets them over OTLP."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from structlog.testing import capture_logs

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.assembly import open_tracing
from falconq_cluster.server.broker.api.entry_times import EntryTimes
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.api.settlements import ActionKind, FailedAction, LeaseAction, Settled, SettleRequest
from falconq_cluster.server.clock import LoopClock
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.gateway.telemetry.tracing import _actions_of
from tests.collector import Collector, running_collector
from tests.unit.server.gateway.observed_broker import LEASE, ObservedBroker
from tests.unit.server.gateway.rig import Rig, running_gateway, until

TRACE, SPAN = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
RECORDED = {"traceparent": f"00-{TRACE}-{SPAN}-01"}
NOT_RECORDED = {"traceparent": f"00-{TRACE}-{SPAN}-00"}
PUBLISH, PULL, ACK = "/v1/topics/t/messages", "/v1/topics/t/consumers/c/pull", "/v1/topics/t/consumers/c/ack"
SEEK = "/v1/topics/t/consumers/c/seek"


@asynccontextmanager
async def traced(
    ratio: float = 0, *, has_lane: bool = True, has_times: bool = False
) -> AsyncIterator[tuple[Rig, Collector]]:
    """All spans are there once the inner block is left."""
    async with running_collector() as collector:
        clock = LoopClock(asyncio.get_running_loop())
        tracing = open_tracing(Settings(traces_url=collector.url, traces_ratio=ratio), clock)
        assert tracing is not None
        now_ns = time.monotonic_ns() + 10**12

        def entry_times(_broker: object, index: int) -> EntryTimes | None:
            """No time passes in the broker's cluster, so its own times would give empty spans."""
            return EntryTimes(index, *range(now_ns, now_ns + 5)) if has_times else None

        with patch.object(ObservedBroker, "entry_times", entry_times):
            async with running_gateway(tracing=tracing, has_lane=has_lane) as rig:
                yield rig, collector
        await asyncio.to_thread(tracing.stop, 60)


def store(rig: Rig, *headers: dict[str, str], topic: str = "t") -> None:
    for each in headers:
        rig.service.store(headers=json.dumps(each).encode(), topic=topic)


async def post(rig: Rig, path: str, body: object = None, **headers: str) -> int:
    async with rig.session.post(rig.url + path, json=body or {"message": 1}, headers=headers) as response:
        await response.read()
        return response.status


@pytest.mark.parametrize("has_lane", [True, False])
async def test_a_publish_has_a_span_for_each_part_of_its_time_and_shares_one_with_others_of_its_log_entry(
    has_lane: bool,
):
    async with traced(has_lane=has_lane, has_times=True) as (rig, collector):
        index = rig.service.next_index
        rig.service.hold = lambda: until(lambda: len(rig.service.requests) == 2)
        assert await asyncio.gather(*(post(rig, PUBLISH, **RECORDED) for _ in range(2))) == [201, 201]
    one = ["POST /v1/topics/{topic}/messages", "  queue", "  replicate", "    sync", "  apply"]
    assert collector.tree(TRACE, SPAN) == one * 2
    [entry] = collector.named("log entry")
    assert (entry.parent, entry.attributes) == ("", {"falconq.log.index": index})
    requests = collector.named("POST /v1/topics/{topic}/messages")
    assert entry.links == [span.id for span in requests]
    assert [span.links for span in collector.named("replicate")] == [[entry.id]] * 2
    assert min((each.attributes for each in requests), key=lambda each: each["messaging.message.id"]) == {
        "http.request.method": "POST",
        "http.route": "/v1/topics/{topic}/messages",
        "http.response.status_code": 201,
        "url.path": PUBLISH,
        "url.scheme": "http",
        "messaging.system": "falconq",
        "messaging.destination.name": "t",
        "messaging.operation.name": "publish",
        "messaging.operation.type": "send",
        "messaging.message.id": f"{index}.0",
        "messaging.destination.partition.id": "0",
    }


async def test_the_publisher_decides_for_its_trace_and_the_ratio_for_requests_without_one():
    async with traced(ratio=0) as (rig, collector):
        await post(rig, PUBLISH)
        await post(rig, PUBLISH, **NOT_RECORDED)
        await post(rig, PUBLISH, **RECORDED)
    assert [span.parent for span in collector.named("POST /v1/topics/{topic}/messages")] == [SPAN]
    async with traced(ratio=1) as (rig, collector):
        await post(rig, PUBLISH)
        await post(rig, PUBLISH, **NOT_RECORDED)
    assert [span.parent for span in collector.named("POST /v1/topics/{topic}/messages")] == [""]


async def test_a_message_of_a_recorded_trace_shows_its_delivery_and_settlement_there_whoever_asks():
    async with traced() as (rig, collector):
        store(rig, RECORDED, NOT_RECORDED, {})
        assert await post(rig, PULL, {"max": 3}) == 200
        assert [await post(rig, ACK, {"ack": [LEASE]}) for _ in range(2)] == [200, 409]
    assert collector.tree(TRACE, SPAN) == ["deliver t", "  ack t"]
    assert len(collector.spans) == 2


async def test_an_id_of_several_leases_settles_each_but_those_that_are_named_alone():
    async with traced() as (rig, collector):
        store(rig, RECORDED, {}, RECORDED, {})
        await post(rig, PULL, {"max": 2})
        failing = {"id": LEASE, "priority": "unknown"}
        assert await post(rig, ACK, {"ack": [LEASE.replace(".4.", ".4-5.")], "nack": [failing]}) == 200
        await post(rig, PULL, {"max": 2})
        assert await post(rig, ACK, {"ack": [LEASE.replace(".4.", ".6-7.")]}) == 200
    assert collector.tree(TRACE, SPAN) == ["deliver t", "deliver t", "  ack t"]


async def test_a_pull_from_several_topics_is_a_delivery_of_each():
    async with traced() as (rig, collector):
        for topic in ("jobs", "mail"):
            store(rig, RECORDED, topic=topic)
        assert await post(rig, "/v1/pull", {"topics": ["jobs", "mail"], "consumer": "c", "max": 2}) == 200
    assert {span.name for span in collector.spans} == {"deliver jobs", "deliver mail"}


async def test_a_traced_pull_links_to_the_publishers_of_its_messages_and_they_to_it():
    own = "ab" * 16
    async with traced() as (rig, collector):
        store(rig, RECORDED)
        await post(rig, PULL, {"max": 3}, traceparent=f"00-{own}-{SPAN}-01")
        store(rig, RECORDED)
        await post(rig, "/topic/t/consume?consumerID=c", traceparent="none")
    [pull] = collector.named("POST /v1/topics/{topic}/consumers/{consumer}/pull")
    assert (pull.trace, pull.links) == (own, [SPAN])
    assert pull.attributes["messaging.batch.message_count"] == 1
    [deliver] = collector.named("deliver t")
    assert (deliver.trace, deliver.links) == (TRACE, [pull.id])


async def test_a_request_that_can_not_be_traced_is_answered(monkeypatch: pytest.MonkeyPatch):
    async with traced(ratio=1) as (rig, collector):
        monkeypatch.setattr("falconq_cluster.server.gateway.telemetry.tracing._of_request", None)
        with capture_logs() as logs:
            assert await post(rig, PUBLISH) == 201
    assert [line["event"] for line in logs] == ["request_not_traced"]
    assert collector.spans == []


async def test_an_exemplar_leads_from_the_latency_of_requests_to_one_of_their_traces():
    async with traced() as (rig, collector):
        await post(rig, PUBLISH, **RECORDED)
        headers = {"Accept": "application/openmetrics-text;version=1.0.0,text/plain;q=0.5"}
        async with rig.session.get(f"{rig.url}/metrics", headers=headers) as response:
            shown = await response.text()
    families = text_string_to_metric_families(shown)  # type: ignore[no-untyped-call]
    [metric] = [each for each in families if each.name == "falconq_http_latency_seconds"]
    [exemplar] = [sample.exemplar for sample in metric.samples if sample.exemplar]
    assert exemplar.labels == {"trace_id": TRACE}
    assert TRACE in {span.trace for span in collector.spans}


async def test_a_lost_lease_was_not_settled_and_an_error_is_one():
    async with traced() as (rig, collector):
        store(rig, RECORDED)
        await post(rig, PULL, {"max": 1})
        await post(rig, SEEK, {"to": "latest"})
        await post(rig, ACK, {"ack": [LEASE]})
        rig.service.error = FalconQError("no_leader", "nobody leads")
        assert await post(rig, PUBLISH, **RECORDED) == 503
    assert collector.tree(TRACE, SPAN) == ["deliver t", "POST /v1/topics/{topic}/messages"]
    [request] = collector.named("POST /v1/topics/{topic}/messages")
    assert request.attributes["error.type"] == "503"


@pytest.mark.parametrize(
    ("path", "more"),
    [(PULL, {}), ("/v1/topics/t/consumers/c/forward", {"topic": "results", "messages": [{"message": 1}]})],
    ids=["pull", "forward"],
)
async def test_an_ack_that_another_request_carries_is_a_settlement_unless_it_fails(path: str, more: dict[str, object]):
    async with traced() as (rig, collector):
        for offset, is_lost in ((4, False), (5, True)):
            store(rig, RECORDED)
            await post(rig, PULL, {"max": 1})
            if is_lost:
                await post(rig, SEEK, {"to": "latest"})
            await post(rig, path, {"ack": [LEASE.replace(".4.", f".{offset}.")]} | more)
    assert collector.tree(TRACE, SPAN) == ["deliver t", "  ack t", "deliver t"]
    [ack] = collector.named("ack t")
    assert (ack.attributes["messaging.operation.type"], ack.attributes["messaging.consumer.group.name"]) == (
        "settle",
        "c",
    )


async def test_the_span_of_an_ack_within_a_pull_ends_with_its_log_entry_and_not_with_the_wait():
    async with traced(has_times=True) as (rig, collector):
        store(rig, RECORDED)
        await post(rig, PULL, {"max": 1})
        await post(rig, PULL, {"ack": [LEASE]})
        await post(rig, PUBLISH, **RECORDED)
    [ack], [apply] = collector.named("ack t"), collector.named("apply")
    assert abs(ack.ended_ns - apply.ended_ns) < 10**11  # The entry is 1000 s ahead of all requests.


def test_an_id_of_several_leases_that_failed_as_a_whole_settles_none_of_them():
    joint = f"0.0-9.{'0' * 32}"
    asked = SettleRequest(
        topic="t", consumer="c", actions=[LeaseAction(kind=ActionKind.ACK, lease_id=joint)], deadline_ms=0
    )
    settled = Settled(ok_count=0, failed=[FailedAction(joint, "overloaded", "")], index=0)
    assert [each[1:] for each in _actions_of(Response(b"", settlements=[(asked, settled)]))] == [([], {joint})]
