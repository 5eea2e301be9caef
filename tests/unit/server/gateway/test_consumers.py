"""Consumers and dead letters over HTTP: what is asked of the broker, what comes back, what is refused."""

import pytest

from falconq_cluster.server.broker.api.consumers import ConsumerRequest, SeekRequest
from falconq_cluster.server.broker.api.settlements import ActionKind, SettleRequest
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Ordering, Start, StartKind
from tests.unit.server.gateway.observed_broker import LEASE, TIME
from tests.unit.server.gateway.rig import Rig, ask

ONE = "/v1/topics/orders/consumers/billing"
SHOWN = {
    "topic": "orders",
    "consumer": "billing",
    "start": "earliest",
    "leaseMs": None,
    "maxInFlight": None,
    "ordering": "none",
    "messagesPerKey": 1,
    "batchSize": 1,
    "rate": None,
    "ratePerKey": None,
    "expireAfterMs": 0,
    "paused": False,
    "pause": None,
    "createdAt": TIME,
    "usedAt": TIME,
    "lag": {"low": 0, "high": 0},
    "oldestAgeMs": {"low": None, "high": None},
    "inFlight": 0,
    "returned": 0,
    "lost": {"low": 0, "high": 0},
    "failed": 0,
    "lastErrors": [],
    "workload": 0,
}


async def test_a_put_makes_a_consumer_with_its_settings(rig: Rig) -> None:
    body = {"start": {"offset": 5}, "leaseMs": 500, "maxInFlight": 7, "expireAfterMs": 0, "ordering": "key"}
    status, shown, headers = await ask(rig, "PUT", ONE, body, FalconQ_Min_Index="3")
    assert (status, headers["Location"], headers["FalconQ-Index"]) == (201, ONE, str(rig.service.index))
    assert shown == SHOWN | body
    (request,) = rig.service.requests
    assert isinstance(request, ConsumerRequest)
    assert request.given == ConsumerSettings(Start(StartKind.OFFSET, 5), 500, 7, 0, Ordering.KEY)
    assert rig.service.waited_for == [3]
    status, shown, headers = await ask(rig, "PUT", ONE)
    assert (status, shown, "Location" in headers) == (200, SHOWN | body, False)


async def test_a_patch_names_what_it_changes_and_null_is_the_topics_value(rig: Rig) -> None:
    await ask(rig, "PUT", ONE, {"leaseMs": 500})
    rig.service.requests.clear()
    status, shown, headers = await ask(rig, "PATCH", ONE, {"leaseMs": None, "maxInFlight": 7})
    assert (status, "Location" in headers) == (200, False)
    assert shown == SHOWN | {"maxInFlight": 7}
    (request,) = rig.service.requests
    assert isinstance(request, ConsumerRequest)
    assert (request.is_change, request.given) == (True, ConsumerSettings(lease_ms=0, in_flight_max=7))


@pytest.mark.parametrize(
    ("place", "start", "told"),
    [
        ("earliest", Start(), "earliest"),
        ("latest", Start(StartKind.LATEST), "latest"),
        ({"offset": 0}, Start(StartKind.OFFSET), {"offset": 0}),
        (
            {"time": "2026-01-01T01:00:00.5+01:00"},
            Start(StartKind.TIME, 1_767_225_600_500),
            {"time": "2026-01-01T00:00:00.500Z"},
        ),
    ],
)
async def test_a_position_is_a_word_an_offset_or_a_time(rig: Rig, place: object, start: Start, told: object) -> None:
    status, shown, _ = await ask(rig, "PUT", ONE, {"start": place})
    assert (status, shown["start"]) == (201, told)
    assert (await ask(rig, "POST", f"{ONE}/seek", {"to": place}))[0] == 200
    made, moved = rig.service.requests
    assert isinstance(made, ConsumerRequest)
    assert isinstance(moved, SeekRequest)
    assert made.given.start == moved.to == start


async def test_a_consumer_is_shown_paused_resumed_and_deleted(rig: Rig) -> None:
    await ask(rig, "PUT", ONE)
    rig.service.store(count=6)  # This purges four earlier messages.
    await ask(rig, "POST", f"{ONE}/pull", {"max": 3})
    await ask(rig, "POST", f"{ONE}/ack", {"release": [LEASE]})
    rig.service.cluster.advance(5_000, grain_ms=5_000)
    counts = {"lag": {"low": 0, "high": 3}, "oldestAgeMs": {"low": None, "high": 5_000}, "lost": {"low": 0, "high": 4}}
    wanted = SHOWN | counts | {"inFlight": 2, "returned": 1, "workload": 6}
    assert (await ask(rig, "GET", ONE))[:2] == (200, wanted)
    for action in ("pause", "resume"):
        status, shown, headers = await ask(rig, "POST", f"{ONE}/{action}")
        assert (status, headers["FalconQ-Index"]) == (200, str(rig.service.index))
        assert shown == wanted | {"paused": action == "pause"}
    status, shown, headers = await ask(rig, "DELETE", ONE)
    assert (status, headers["FalconQ-Index"]) == (200, str(rig.service.index))
    assert shown == {"status": "consumer deleted", "topic": "orders", "consumer": "billing"}
    assert (await ask(rig, "GET", ONE))[0] == 404


async def test_the_length_of_a_pause_may_have_a_unit(rig: Rig) -> None:
    await ask(rig, "PUT", ONE)
    _, shown, _ = await ask(rig, "POST", f"{ONE}/pause", {"forMs": "1h"})
    assert shown["pause"]["until"] == TIME.replace("T22", "T23")


async def test_the_list_comes_in_pages(rig: Rig) -> None:
    for name in ("a", "b", "billing"):
        await ask(rig, "PUT", f"/v1/topics/orders/consumers/{name}")
    status, shown, headers = await ask(rig, "GET", "/v1/topics/orders/consumers?max=2")
    assert (status, [each["consumer"] for each in shown["consumers"]], shown["next"]) == (200, ["a", "b"], "b")
    assert headers["Link"] == '</v1/topics/orders/consumers?max=2&after=b>; rel="next"'
    status, shown, headers = await ask(rig, "GET", "/v1/topics/orders/consumers?after=b&consistency=linearizable")
    listed = {name: value for name, value in SHOWN.items() if name != "workload"}
    assert (shown["consumers"], shown["next"], "Link" in headers) == ([listed], None, False)
    assert rig.service.confirmed_count == 1


async def test_a_reject_is_passed_on_with_its_reason(rig: Rig) -> None:
    rig.service.store()
    await ask(rig, "POST", f"{ONE}/pull")
    rig.service.requests.clear()
    body = {"reject": [{"id": LEASE, "reason": "no such address"}, {"id": "b"}]}
    assert (await ask(rig, "POST", f"{ONE}/ack", body))[0] == 200
    (request,) = rig.service.requests
    assert isinstance(request, SettleRequest)
    actions = [(action.kind, action.lease_id, action.reason) for action in request.actions]
    assert actions == [(ActionKind.REJECT, LEASE, "no such address"), (ActionKind.REJECT, "b", "")]


@pytest.mark.parametrize(
    ("method", "path", "body", "field"),
    [
        ("PUT", ONE, {"start": "newest"}, "start"),
        ("PUT", ONE, {"start": {}}, "start"),
        ("PUT", ONE, {"start": {"offset": 1, "time": "2026-01-01T00:00:00Z"}}, "start"),
        ("PUT", ONE, {"start": {"time": "yesterday"}}, "start.time"),
        ("PUT", ONE, {"start": {"offset": -1}}, "start.offset"),
        ("PUT", ONE, {"start": 5}, "start"),
        ("PUT", ONE, {"leaseMs": 99}, "leaseMs"),
        ("PUT", ONE, {"maxInFlight": 0}, "maxInFlight"),
        ("PUT", ONE, {"expireAfterMs": 599_999}, "expireAfterMs"),
        ("PUT", ONE, {"colour": 1}, "colour"),
        ("PUT", ONE, {"ordering": "level"}, "ordering"),
        ("PUT", f"{ONE}?x=1", {}, "x"),
        ("PUT", "/v1/topics/orders/consumers/-x", {}, "consumer"),
        ("POST", f"{ONE}/seek", None, "to"),
        ("POST", f"{ONE}/seek", {}, "to"),
        ("POST", f"{ONE}/pause", {"a": 1}, "a"),
        ("POST", f"{ONE}/pause", {"partitionKey": "k"}, "forMs"),
        ("POST", f"{ONE}/pause", {"forMs": "366d"}, "forMs"),
        ("DELETE", ONE, {"a": 1}, "body"),
        ("GET", "/v1/topics/orders/consumers?max=0", None, "max"),
    ],
)
async def test_an_invalid_field_is_refused_by_name(rig: Rig, method: str, path: str, body: object, field: str) -> None:
    status, shown, _ = await ask(rig, method, path, body)
    assert (status, shown["details"]["field"]) == (400, field), shown
    assert rig.service.requests == []


async def test_a_missing_consumer_is_404(rig: Rig) -> None:
    for method, path in (("GET", ONE), ("DELETE", ONE), ("POST", f"{ONE}/pause"), ("POST", f"{ONE}/resume")):
        status, shown, _ = await ask(rig, method, path)
        assert (status, shown["code"]) == (404, "consumer_not_found")
