"""Forwarding over HTTP: results are published exactly once, whatever is repeated or refused."""

import asyncio
from typing import Any

import pytest

from tests.unit.server.gateway.real_broker import PULL, Http, Sent, without_marks

FORWARD = "/v1/topics/t/consumers/c/forward"


async def leased(http: Http, count: int = 2) -> list[str]:
    """Ids of the leases of so many new messages."""
    for number in range(count):
        await http.ask(Sent("POST", "/v1/topics/t/messages", {"message": number}))
    return [each["lease"]["id"] for each in (await http.ask(Sent("POST", PULL, {"max": count})))["deliveries"]]


async def stored(http: Http) -> list[Any]:
    return [each["message"] for each in (await http.ask(Sent("GET", "/topic/results/peek?max=9")))["messages"]]


def test_a_repeat_through_another_node_publishes_nothing_again() -> None:
    async def check() -> None:
        http = Http()
        leases = await leased(http)
        sent = Sent(
            "POST", FORWARD, {"ack": leases, "topic": "results", "messages": [{"message": "a"}, {"message": 2}]}
        )
        first = await http.ask(sent)
        assert [result["topic"] for result in first["results"]] == ["results"] * 2
        again = await http.ask(sent, node=1)
        assert without_marks(again) == without_marks(first)
        assert [result["duplicate"] for result in again["results"]] == [True] * 2
        other = sent._replace(body=sent.body | {"messages": [{"message": "b"}]})
        assert await http.ask(other) == "lease_lost"
        assert await http.ask(sent._replace(body=sent.body | {"ack": leases[:1]})) == "lease_lost"
        assert await stored(http) == ["a", 2]

    asyncio.run(check())


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({"messages": [{"message": 1}, {"message": 2, "priority": "none"}]}, "unknown_priority"),
        ({"messages": [{"message": 1, "producer": {"id": "p", "sequence": 1}}]}, "bad_request"),
        ({"messages": [{"message": 1, "partitionKey": "a", "partitionID": 0}]}, "bad_request"),
        ({"messages": []}, "bad_request"),
        ({"ack": []}, "bad_request"),
        ({"ack": ["0.0.x"]}, "bad_request"),
        ({"topic": "a b"}, "bad_request"),
        ({"also": 1}, "unknown_field"),
    ],
)
def test_a_refused_request_changes_nothing(change: dict[str, Any], code: str) -> None:
    async def check() -> None:
        http = Http()
        body = {"ack": await leased(http), "topic": "results", "messages": [{"message": 1}]}
        assert await http.ask(Sent("POST", FORWARD, body | change)) == code
        assert len((await http.ask(Sent("POST", FORWARD, body)))["results"]) == 1

    asyncio.run(check())
