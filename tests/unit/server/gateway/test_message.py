"""One message over HTTP: what is asked of the broker, what comes back, what is refused."""

from unittest.mock import ANY

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.broker.api.message import ChangeRequest, LookupRequest, MessageId
from tests.unit.server.gateway.observed_broker import TIME
from tests.unit.server.gateway.rig import Rig, ask

ONE = "/v1/topics/orders/messages/9.0"
NOTHING = ("endedAt", "nextTryAt", "error", "traceback", "reason", "startedAt", "runningMs", "worker", "deadLetter")
WAITING = dict.fromkeys((*NOTHING, "resultError", "durationMs", "earlierError", "forwarded", "finalJob"))
WAITING |= dict.fromkeys(("pause", "postponedFor", "replacedBy", "awaits", "question"))
WAITING |= {"abandoned": False, "cancelRequested": False}
WAITING |= {"status": "waiting", "ended": False, "tries": 0, "leaseExpired": False, "redrives": 0, "currentId": ANY}
RUNNING = WAITING | {"status": "running", "tries": 2, "startedAt": TIME, "runningMs": 0}
SHOWN = RUNNING | {
    "keepOutcomeMs": None,
    "resultCount": 0,
    "jobId": ANY,
    "uniqueKey": None,
    "hasMessage": True,
    "publishedAt": TIME,
    "forwardedBy": None,
    "firstJob": None,
    "flowKey": None,
    "asked": None,
    "topic": "orders",
    "message": {"a": [1, 2.5, "ä"]},
    "priority": "high",
    "level": 1,
    "offset": 7,
    "partitionID": 0,
    "timestamp": TIME,
    "headers": {"h": "v"},
    "partitionKey": "k",
    "state": "leased",
    "ahead": None,
    "waitsFor": None,
    "deliveries": 2,
    "dueAt": None,
    "expiresAt": "2023-11-14T22:14:21.000Z",
    "consumers": [
        RUNNING
        | {
            "consumer": "audit",
            "state": "leased",
            "ahead": None,
            "deliveries": 2,
            "dueAt": None,
            "leaseExpiresAt": "2023-11-14T22:13:51.000Z",
            "waitsFor": None,
        },
        WAITING
        | {
            "consumer": "billing",
            "state": "ready",
            "ahead": 7,
            "waitsFor": None,
            "deliveries": 0,
            "dueAt": None,
            "leaseExpiresAt": None,
        },
    ],
    "next": None,
}


DELAYED = SHOWN | WAITING | dict.fromkeys(("offset", "timestamp", "publishedAt", "expiresAt"))
DELAYED |= {"state": "delayed", "status": "delayed", "deliveries": 0, "consumers": []}
CONSUMERS = "/v1/topics/orders/consumers"
SENT = {"message": SHOWN["message"], "priority": "high", "partitionKey": "k", "headers": {"h": "v"}}


async def publish(rig: Rig, **options: int) -> tuple[str, str]:
    """Returns the path and the id of a new message."""
    _, shown, headers = await ask(rig, "POST", "/v1/topics/orders/messages", SENT | options)
    rig.service.requests.clear()
    return headers["Location"], shown["id"]


async def leased(rig: Rig) -> tuple[str, str]:
    """Publishes the message of `SHOWN`: `audit` has leased it for the second time, and `billing` has seven ahead."""
    await ask(rig, "POST", "/v1/topics/orders/messages:batch", [SENT] * 7)
    found = await publish(rig, ttlMs=60_000)
    await ask(rig, "PUT", f"{CONSUMERS}/billing")
    await ask(rig, "PUT", f"{CONSUMERS}/audit", {"start": {"offset": 7}})
    (delivery,) = (await ask(rig, "POST", f"{CONSUMERS}/audit/pull"))[1]["deliveries"]
    await ask(rig, "POST", f"{CONSUMERS}/audit/ack", {"nack": [{"id": delivery["lease"]["id"], "delayMs": 0}]})
    await ask(rig, "POST", f"{CONSUMERS}/audit/pull")
    rig.service.requests.clear()
    return found


async def test_a_message_is_shown_with_its_state_for_each_consumer(rig: Rig) -> None:
    path, name = await leased(rig)
    status, shown, headers = await ask(rig, "GET", path, FalconQ_Min_Index="3")
    assert (status, shown, headers["FalconQ-Index"], "Link" in headers) == (
        200,
        SHOWN | {"id": name},
        str(rig.service.index),
        False,
    )
    (request,) = rig.service.requests
    assert isinstance(request, LookupRequest)
    assert (request.topic, str(request.id), request.consumer) == ("orders", name, None)
    assert (request.after, request.limit) == ("", 100)
    assert rig.service.waited_for == [3]
    async with rig.session.head(rig.url + path) as response:
        assert (response.status, await response.read()) == (200, b"")


async def test_a_delayed_message_has_a_due_time_and_no_offset(rig: Rig) -> None:
    path, name = await publish(rig, delayMs=60_000)
    status, shown, _ = await ask(rig, "GET", path)
    assert status == 200
    assert shown == DELAYED | {"id": name} | dict.fromkeys(("dueAt", "nextTryAt"), "2023-11-14T22:14:21.000Z")


async def test_consumers_come_page_by_page_and_each_page_names_the_next(rig: Rig) -> None:
    path, _ = await leased(rig)
    status, shown, headers = await ask(rig, "GET", f"{path}?max=1&consistency=linearizable")
    assert (status, [each["consumer"] for each in shown["consumers"]], shown["next"]) == (200, ["audit"], "audit")
    assert headers["Link"] == f'<{path}?max=1&after=audit&consistency=linearizable>; rel="next"'
    assert rig.service.confirmed_count == 1
    status, shown, headers = await ask(rig, "GET", f"{path}?max=1&after=audit")
    assert (status, [each["consumer"] for each in shown["consumers"]], shown["next"]) == (200, ["billing"], None)
    assert "Link" not in headers


async def test_a_message_is_shown_as_one_consumer_sees_it(rig: Rig) -> None:
    path, _ = await leased(rig)
    assert (await ask(rig, "GET", f"{path}?consumer=billing"))[0] == 200
    (request,) = rig.service.requests
    assert isinstance(request, LookupRequest)
    assert request.consumer == "billing"
    status, problem, _ = await ask(rig, "GET", f"{path}?consumer=billing&after=audit")
    assert (status, problem["details"]["field"]) == (400, "after")


@pytest.mark.parametrize(
    ("body", "priority", "delay_ms", "due_ms"),
    [
        ({"priority": "high"}, "high", None, None),
        ({"priority": 1, "delayMs": 0}, 1, 0, None),
        ({"delayMs": 31_536_000_000, "dueAt": None}, None, 31_536_000_000, None),
        ({"dueAt": "2023-11-15T01:00:00.5+01:00"}, None, None, 1_700_006_400_500),
    ],
)
async def test_a_change_returns_the_changed_message(
    rig: Rig, body: object, priority: str | int | None, delay_ms: int | None, due_ms: int | None
) -> None:
    path, name = await publish(rig, delayMs=60_000, priority=0)
    index = rig.service.next_index
    status, shown, headers = await ask(rig, "PATCH", path, body, FalconQ_Min_Index="4")
    assert (status, headers["FalconQ-Index"]) == (200, str(index))
    (request,) = rig.service.requests
    assert isinstance(request, ChangeRequest)
    assert (request.topic, str(request.id)) == ("orders", name)
    assert (request.priority, request.delay_ms, request.due_ms) == (priority, delay_ms, due_ms)
    assert rig.service.waited_for == [4]
    due_at = rfc3339(due_ms or rig.service.cluster.clock.wall_ms() + (60_000 if delay_ms is None else delay_ms))
    level = {"priority": "low", "level": 0} if priority is None else {}
    assert shown == DELAYED | level | {"id": name, "dueAt": due_at, "nextTryAt": due_at}


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({}, "body"),
        ({"priority": None, "delayMs": None}, "body"),
        ({"delayMs": 1, "dueAt": "2026-01-01T00:00:00Z"}, "dueAt"),
        ({"dueAt": "tomorrow"}, "dueAt"),
        ({"dueAt": 5}, "dueAt"),
        ({"delayMs": -1}, "delayMs"),
        ({"delayMs": 31_536_000_001}, "delayMs"),
        ({"priority": -1}, "priority"),
        ({"priority": ["high"]}, "priority"),
        ({"message": "other"}, "message"),
    ],
)
async def test_an_empty_or_invalid_change_is_refused_with_its_field(rig: Rig, body: object, field: str) -> None:
    status, problem, _ = await ask(rig, "PATCH", ONE, body)
    assert (status, problem["details"]["field"]) == (400, field), problem
    assert not rig.service.requests


async def test_a_change_without_a_body_is_refused(rig: Rig) -> None:
    assert (await ask(rig, "PATCH", ONE))[0] == 400
    async with rig.session.patch(rig.url + ONE, data=b"{}", headers={"Content-Type": "text/plain"}) as response:
        assert response.status == 415
    assert not rig.service.requests


async def test_a_message_is_cancelled_without_a_body(rig: Rig) -> None:
    path, name = await publish(rig)
    status, shown, headers = await ask(rig, "DELETE", path, FalconQ_Min_Index="5")
    assert (status, headers["FalconQ-Index"]) == (200, str(rig.service.index))
    assert shown == {"status": "message cancelled", "topic": "orders", "id": name}
    assert rig.service.requests == [("cancel_message", "orders", MessageId(*map(int, name.split("."))))]
    assert rig.service.waited_for == [5]
    assert (await ask(rig, "DELETE", path, {"why": "so"}))[0] == 400


@pytest.mark.parametrize("method", ["GET", "PATCH", "DELETE"])
@pytest.mark.parametrize(
    "name",
    [
        "x",
        "1",
        "1.",
        ".1",
        "1.2.3",
        "-1.0",
        "+1.0",
        "01.0",
        "1.00",
        "1_0.0",
        "1.0 ",
        "%201.0",
        "1.0%0A",
        "\u0661.\u0660",
        "9223372036854775808.0",
        "1.9223372036854775808",
        "99999999999999999999.0",
        "1e3.0",
    ],
)
async def test_a_malformed_id_is_refused_with_an_example(rig: Rig, method: str, name: str) -> None:
    body = {"priority": "high"} if method == "PATCH" else None
    status, problem, _ = await ask(rig, method, f"/v1/topics/orders/messages/{name}", body)
    assert (status, problem["details"]) == (400, {"field": "id"})
    assert "such as 52.0" in problem["detail"]
    assert not rig.service.requests


async def test_the_largest_id_is_an_id(rig: Rig) -> None:
    most = 2**63 - 1
    assert (await ask(rig, "GET", f"/v1/topics/orders/messages/{most}.{most}"))[1]["code"] == "message_not_found"
    (request,) = rig.service.requests
    assert isinstance(request, LookupRequest)
    assert request.id == MessageId(most, most)


@pytest.mark.parametrize(
    ("method", "code", "status"),
    [
        ("GET", "topic_not_found", 404),
        ("GET", "message_not_found", 404),
        ("GET", "consumer_not_found", 404),
        ("PATCH", "message_not_found", 404),
        ("PATCH", "unknown_priority", 400),
        ("PATCH", "already_delivered", 409),
        ("PATCH", "delayed_full", 429),
        ("PATCH", "unknown_outcome", 504),
        ("DELETE", "message_not_found", 404),
        ("DELETE", "already_delivered", 409),
        ("DELETE", "expired", 503),
        ("DELETE", "unknown_outcome", 504),
    ],
)
async def test_a_refusal_is_answered_with_its_code(rig: Rig, method: str, code: str, status: int) -> None:
    rig.service.error = FalconQError(code, "it was refused")
    answered, problem, _ = await ask(rig, method, ONE, {"priority": "high"} if method == "PATCH" else None)
    assert (answered, problem["code"], problem["detail"]) == (status, code, "it was refused")


async def test_a_publish_says_where_its_message_is_found(rig: Rig) -> None:
    path = "/v1/topics/orders/messages"
    first, second = ({"message": 1, "producer": {"id": "p", "sequence": number}} for number in (1, 2))
    index = rig.service.next_index
    status, _, headers = await ask(rig, "POST", path, first)
    assert (status, headers["Location"]) == (201, f"{path}/{index}.0")
    await ask(rig, "POST", path, second)
    status, _, headers = await ask(rig, "POST", path, first)
    assert (status, "Location" in headers) == (200, False)
