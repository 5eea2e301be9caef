"""Dead letters over HTTP: a list in pages that says why, and the redrive."""

from __future__ import annotations

from unittest.mock import ANY

import pytest

from falconq_cluster.broker.api.dead_letters import DeadLettersRequest
from tests.unit.gateway.rig import Rig, ask

PATH = "/v1/topics/orders/dead-letters"
PUBLISHED = {
    "id": "9.1",
    "message": 1,
    "priority": "low",
    "partitionKey": None,
    "headers": None,
    "reason": None,
    "error": None,
    "consumer": None,
    "deliveryCount": None,
    "diedAt": "2026-01-01T00:00:00.123Z",
    "origin": None,
    "storedIn": "orders.dead",
}
DIED = {
    "id": "9.0",
    "message": {"a": 1},
    "priority": "high",
    "partitionKey": "k",
    "headers": {"h": "v"},
    "reason": "no such address",
    "error": None,
    "consumer": "billing",
    "deliveryCount": 3,
    "diedAt": "2026-01-01T00:00:00.123Z",
    "origin": {"topic": "orders", "id": "5.0", "partitionID": 2, "offset": 17},
    "storedIn": "orders.dead",
}


async def test_dead_letters_are_listed_with_why_for_whom_and_from_where(rig: Rig) -> None:
    status, shown, headers = await ask(rig, "GET", f"{PATH}?consistency=linearizable")
    assert (status, headers["FalconQ-Index"], "Link" in headers) == (200, "24", False)
    assert shown == {
        "topic": "orders",
        "deadLetterTopic": "orders.dead",
        "deadLetters": [DIED, PUBLISHED],
        "next": None,
        "deadLetterQueue": None,
        "redriveFailure": None,
    }
    assert rig.service.confirmed_count == 1


async def test_a_page_says_where_the_next_one_begins(rig: Rig) -> None:
    _, shown, headers = await ask(rig, "GET", f"{PATH}?max=1")
    assert shown["next"] == "4-1"
    assert headers["Link"] == f'<{PATH}?max=1&after=4-1>; rel="next"'
    await ask(rig, "GET", f"{PATH}?max=5&after=4-1")
    assert rig.service.asked[-1] == DeadLettersRequest(topic="orders", after=(4, 1), limit=5, may_read=ANY)


@pytest.mark.parametrize("after", ["", "4", "4-", "-1", "a-b", "4-1-1", "1" * 19 + "-1"])
async def test_a_place_that_no_page_named_is_refused(rig: Rig, after: str) -> None:
    status, shown, _ = await ask(rig, "GET", f"{PATH}?after={after}")
    assert (status, shown["details"]["field"]) == (400, "after")


async def test_a_redrive_says_how_many_go_back(rig: Rig) -> None:
    for body, asked in ((None, (None, 0)), ({"max": 5}, (5, 0)), ({"rate": 10}, (None, 10)), ({"max": 0}, (0, 0))):
        status, shown, headers = await ask(rig, "POST", f"{PATH}:redrive", body)
        assert (status, headers["FalconQ-Index"]) == (200, "23")
        assert shown == {
            "status": "dead letters redriven",
            "topic": "orders",
            "deadLetterTopic": "orders.dead",
            "count": 7,
        }
        assert rig.service.asked[-1] == ("redrive", "orders", *asked)


@pytest.mark.parametrize(("body", "field"), [({"max": -1}, "max"), ({"rate": 0}, "rate"), ({"rate": 10_001}, "rate")])
async def test_a_redrive_out_of_bounds_is_refused(rig: Rig, body: object, field: str) -> None:
    status, shown, _ = await ask(rig, "POST", f"{PATH}:redrive", body)
    assert (status, shown["details"]["field"]) == (400, field)
