"""Pull and ack over HTTP: what is asked of the broker, what is answered, and what is refused with its name."""

from typing import Any
from unittest.mock import ANY

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.settlements import AS_RETRIED, ActionKind, LeaseAction, SettleRequest
from tests.unit.server.gateway.observed_broker import LEASE
from tests.unit.server.gateway.rig import Rig

BILLING = "/v1/topics/orders/consumers/billing"
PULL, ACK = f"{BILLING}/pull", f"{BILLING}/ack"
LOST = [LEASE.replace("0.4.", f"0.{offset}.") for offset in (8, 9)]


async def post(rig: Rig, path: str, body: Any = None, *, data: bytes | None = None) -> tuple[int, Any]:
    arguments = {"json": body} if data is None and body is not None else {"data": data}
    async with rig.session.post(rig.url + path, **arguments) as response:
        return response.status, None if response.status == 204 else await response.json(content_type=None)


async def test_a_pull_asks_for_what_its_body_says_and_shows_each_message_with_its_lease(rig: Rig) -> None:
    rig.service.store()
    wanted = {"max": 7, "maxBytes": 99, "waitMs": 40, "leaseMs": 5000, "minLevel": "high", "autoCommit": False}
    status, answer = await post(rig, PULL, wanted)
    assert status == 200
    (delivery,) = answer["deliveries"]
    assert delivery["lease"] == {"id": LEASE, "expiresAt": "2023-11-14T22:13:26.000Z"}
    assert (delivery["offset"], delivery["priority"], delivery["deliveryCount"]) == (4, "high", 1)
    (request,) = rig.service.requests
    assert isinstance(request, PullRequest)
    assert (request.topic, request.consumer, request.count, request.bytes_max) == ("orders", "billing", 7, 99)
    assert (request.wait_ms, request.lease_ms, request.level_min, request.auto_commit) == (40, 5000, "high", False)


async def test_a_pull_without_a_body_asks_for_one_message_now(rig: Rig) -> None:
    rig.service.store()
    assert (await post(rig, PULL))[0] == 200
    (request,) = rig.service.requests
    assert isinstance(request, PullRequest)
    assert (request.count, request.wait_ms, request.lease_ms, request.level_min) == (1, 0, None, None)


async def test_a_pull_that_gets_nothing_is_204_with_the_index_that_it_saw(rig: Rig) -> None:
    async with rig.session.post(rig.url + PULL) as response:
        assert (response.status, response.headers["FalconQ-Index"]) == (204, str(rig.service.index))
        assert "Content-Length" not in response.headers
    # The connection is still in step.
    assert (await post(rig, PULL))[0] == 204


async def test_auto_commit_returns_no_lease(rig: Rig) -> None:
    rig.service.store()
    _, answer = await post(rig, PULL, {"autoCommit": True})
    assert answer["deliveries"][0]["lease"] is None


async def test_a_pull_that_settles_at_once_may_have_an_attempt_of_a_worker(rig: Rig) -> None:
    await post(rig, PULL, {"autoCommit": True, "attempt": "17", "worker": "w-1"})
    await post(rig, PULL, {"autoCommit": True, "attempt": "a-1"})
    named, alone = rig.service.requests
    assert isinstance(named, PullRequest)
    assert isinstance(alone, PullRequest)
    assert [(r.attempt, r.worker) for r in (named, alone)] == [("17", "w-1"), ("a-1", "")]


@pytest.mark.parametrize("reason", ["empty", "paused", "in_flight_full"])
async def test_an_empty_pull_says_why(rig: Rig, reason: str) -> None:
    await rig.session.put(rig.url + BILLING, json={"maxInFlight": 1})
    if reason != "empty":
        rig.service.store(count=2)
        await post(rig, f"{BILLING}/pause" if reason == "paused" else PULL)
    async with rig.session.post(rig.url + PULL) as response:
        assert (response.status, response.headers["FalconQ-Reason"]) == (204, reason)


async def test_an_ack_of_which_nothing_succeeded_is_409_with_the_same_list(rig: Rig) -> None:
    rig.service.store()
    await post(rig, PULL)
    status, answer = await post(rig, ACK, {"ack": LOST})
    assert (status, answer["code"], answer["details"]["ok"]) == (409, "lease_lost", 0)
    assert [failed["id"] for failed in answer["details"]["failed"]] == LOST


async def test_an_ack_of_nothing_is_200(rig: Rig) -> None:
    assert await post(rig, ACK, {}) == (200, {"ok": 0, "failed": []})


async def test_an_ack_is_200_and_tells_what_failed_one_by_one(rig: Rig) -> None:
    rig.service.store()
    await post(rig, PULL)
    body = {
        "extend": [{"id": "e", "leaseMs": 700}],
        "nack": [{"id": "n", "delayMs": 5, "priority": 1}, {"id": "m"}],
        "ack": [LEASE, LOST[0]],
        "reject": [{"id": "r", "reason": "not an order"}, {"id": "q"}],
        "release": ["u"],
    }
    status, answer = await post(rig, ACK, body)
    assert status == 200
    assert answer["ok"] == 1
    assert answer["failed"][0] == {"id": LOST[0], "code": "lease_lost", "detail": ANY}
    assert "lease" in answer["failed"][0]["detail"]
    _, request = rig.service.requests
    assert isinstance(request, SettleRequest)
    assert request.actions == [
        LeaseAction(kind=ActionKind.ACK, lease_id=LEASE),
        LeaseAction(kind=ActionKind.ACK, lease_id=LOST[0]),
        LeaseAction(kind=ActionKind.NACK, lease_id="n", ms=5, priority=1),
        LeaseAction(kind=ActionKind.NACK, lease_id="m", ms=AS_RETRIED),
        LeaseAction(kind=ActionKind.REJECT, lease_id="r", reason="not an order"),
        LeaseAction(kind=ActionKind.REJECT, lease_id="q"),
        LeaseAction(kind=ActionKind.EXTEND, lease_id="e", ms=700),
        LeaseAction(kind=ActionKind.RELEASE, lease_id="u"),
    ]


@pytest.mark.parametrize(
    ("path", "body", "field", "code"),
    [
        (PULL, {"max": 401}, "max", "bad_request"),
        (PULL, {"max": 0}, "max", "bad_request"),
        (PULL, {"leaseMs": 99}, "leaseMs", "bad_request"),
        (PULL, {"waitMs": 20_001}, "waitMs", "bad_request"),
        (PULL, {"count": 1}, "count", "unknown_field"),
        (PULL, {"attempt": "a"}, "attempt", "bad_request"),
        (PULL, {"autoCommit": True, "worker": "w"}, "worker", "bad_request"),
        (PULL, {"autoCommit": True, "worker": "w", "attempt": "a"}, "attempt", "bad_request"),
        (PULL, {"minLevel": 1.5}, "minLevel", "bad_request"),
        (ACK, {"ack": [7]}, "ack[0]", "bad_request"),
        (ACK, {"nack": [{"delayMs": 1}]}, "id", "bad_request"),
        (ACK, {"nack": [{"id": "a", "delay": 1}]}, "delay", "unknown_field"),
        (ACK, {"extend": [{"id": "a"}]}, "leaseMs", "bad_request"),
        (ACK, {"reject": [{"id": "a", "reason": "x" * 1025}]}, "reject[0].reason", "bad_request"),
        (ACK, {"ack": ["a"] * 401}, "ack", "bad_request"),
        (ACK, {"ack": ["a"] * 300, "nack": [{"id": "a"}] * 101}, "body", "bad_request"),
    ],
)
async def test_an_invalid_field_is_named_and_never_reaches_the_broker(
    rig: Rig, path: str, body: dict[str, Any], field: str, code: str
) -> None:
    status, answer = await post(rig, path, body)
    assert (status, answer["code"], answer["details"]["field"]) == (400, code, field)
    assert field.partition("[")[0] in answer["detail"]
    assert not rig.service.requests


@pytest.mark.parametrize(
    ("path", "data", "words"),
    [
        (PULL, b"{", "not valid JSON"),
        (PULL, b"[]", "expected object"),
        (PULL, b'{"max": 1, "max": 2}', "more than once"),
        (ACK, b'{"nack": [{"id": "a", "id": "b"}]}', "'id' appears more than once"),
        (ACK, b'{"ack": ["\xff"]}', "not UTF-8"),
        (ACK, b"", "the body is empty"),
        (ACK, b'{"ack": ' + b"[" * 200 + b"]" * 200 + b"}", "'ack"),
    ],
)
async def test_a_body_that_is_not_of_its_shape_is_refused_with_what_to_send(
    rig: Rig, path: str, data: bytes, words: str
) -> None:
    async with rig.session.post(rig.url + path, data=data, headers={"Content-Type": "application/json"}) as response:
        answer = await response.json(content_type=None)
        assert (response.status, words in answer["detail"]) == (400, True), answer
    assert not rig.service.requests


async def test_a_pull_at_the_limit_of_leases_may_be_retried(rig: Rig) -> None:
    rig.service.error = FalconQError("leases_full", "the consumer has 50000 messages in hand")
    async with rig.session.post(rig.url + PULL) as response:
        assert (response.status, response.headers["Retry-After"]) == (429, "1")


async def test_an_invalid_consumer_name_is_refused(rig: Rig) -> None:
    status, answer = await post(rig, "/v1/topics/orders/consumers/.b/pull")
    assert (status, answer["details"]["field"]) == (400, "consumer")
