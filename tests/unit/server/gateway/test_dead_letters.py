"""Dead letters over HTTP: a list in pages that says why, and the redrive."""

from unittest.mock import ANY

import pytest

from falconq_cluster.server.broker.api.dead_letters import DeadLettersRequest
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.format.records import pack_record
from tests.unit.server.gateway.observed_broker import LEASE, TIME
from tests.unit.server.gateway.rig import Rig, ask

PATH = "/v1/topics/orders/dead-letters"
PUBLISHED = {
    "id": ANY,
    "jobId": ANY,
    "message": 1,
    "priority": "low",
    "partitionKey": None,
    "headers": None,
    "reason": None,
    "error": None,
    "consumer": None,
    "deliveryCount": None,
    "diedAt": TIME,
    "origin": None,
    "storedIn": "orders.dead",
}
DIED = {
    "id": ANY,
    "jobId": ANY,
    "message": {"a": 1},
    "priority": "high",
    "partitionKey": "k",
    "headers": {"h": "v"},
    "reason": "no such address",
    "error": None,
    "consumer": "billing",
    "deliveryCount": 1,
    "diedAt": TIME,
    "storedIn": "orders.dead",
}


async def add_dead_letters(rig: Rig) -> list[dict[str, object]]:
    """Rejects one message, and appends another as a publish of release 0.8.0 did. Returns how they must be listed."""
    origin = {"topic": "orders", "id": rig.service.store(b'{"a":  1}'), "partitionID": 0, "offset": 4}
    billing = "/v1/topics/orders/consumers/billing"
    await ask(rig, "POST", f"{billing}/pull")
    await ask(rig, "POST", f"{billing}/ack", {"reject": [{"id": LEASE, "reason": "no such address"}]})
    published_id = f"{rig.service.next_index}.0"
    rig.service.apply(Append(0, "orders.dead", 0, 0, 1, pack_record(b"1"), False))
    return [DIED | {"origin": origin}, PUBLISHED | {"id": published_id}]


async def test_dead_letters_are_listed_with_reason_consumer_and_origin(rig: Rig) -> None:
    letters = await add_dead_letters(rig)
    status, shown, headers = await ask(rig, "GET", f"{PATH}?consistency=linearizable")
    assert (status, headers["FalconQ-Index"], "Link" in headers) == (200, str(rig.service.index), False)
    assert shown == {
        "topic": "orders",
        "deadLetterTopic": "orders.dead",
        "deadLetters": letters,
        "next": None,
        "deadLetterQueue": None,
        "redriveFailure": None,
        "redrive": None,
        "scanned": 2,
    }
    assert rig.service.confirmed_count == 1


async def test_a_page_says_where_the_next_one_begins(rig: Rig) -> None:
    _, second = await add_dead_letters(rig)
    _, shown, headers = await ask(rig, "GET", f"{PATH}?max=1")
    assert headers["Link"] == f'<{PATH}?max=1&after={shown["next"]}>; rel="next"'
    assert (await ask(rig, "GET", f"{PATH}?after={shown['next']}"))[1]["deadLetters"] == [second]
    await ask(rig, "GET", f"{PATH}?max=5&after=4-1")
    assert rig.service.requests[-1] == DeadLettersRequest(topic="orders", after=(4, 1), limit=5, may_read=ANY, end=ANY)


@pytest.mark.parametrize("after", ["", "4", "4-", "-1", "a-b", "4-1-1", "1" * 19 + "-1"])
async def test_a_malformed_page_token_is_refused(rig: Rig, after: str) -> None:
    status, shown, _ = await ask(rig, "GET", f"{PATH}?after={after}")
    assert (status, shown["details"]["field"]) == (400, "after")


@pytest.mark.parametrize(
    ("body", "asked", "count"),
    [(None, (None, 0), 2), ({"max": 1}, (1, 0), 1), ({"rate": 10}, (None, 10), 2), ({"max": 0}, (0, 0), 0)],
)
async def test_a_redrive_says_how_many_go_back(rig: Rig, body: object, asked: object, count: int) -> None:
    await add_dead_letters(rig)
    index = rig.service.next_index
    status, shown, headers = await ask(rig, "POST", f"{PATH}:redrive", body)
    assert (status, headers["FalconQ-Index"], shown.pop("count")) == (200, str(index), count)
    assert shown == {
        "status": "dead letters redriven",
        "topic": "orders",
        "deadLetterTopic": "orders.dead",
        "failed": [],
        "withheld": [],
        "exact": True,
        "stopped": 0,
    }
    assert (rig.service.requests[-1].count_max, rig.service.requests[-1].rate) == asked


@pytest.mark.parametrize(("body", "field"), [({"max": -1}, "max"), ({"rate": 0}, "rate"), ({"rate": 10_001}, "rate")])
async def test_a_redrive_out_of_bounds_is_refused(rig: Rig, body: object, field: str) -> None:
    status, shown, _ = await ask(rig, "POST", f"{PATH}:redrive", body)
    assert (status, shown["details"]["field"]) == (400, field)
