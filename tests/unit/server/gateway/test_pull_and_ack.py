"""A pull that acknowledges the messages of the previous one."""

import asyncio
from typing import Any

import pytest

from tests.unit.server.gateway.real_broker import PULL, Http, Sent

SETTINGS = "/v1/topics/t/consumers/c"


async def pulled(http: Http, body: dict[str, Any]) -> tuple[list[Any], list[str], Any]:
    """(messages, leases, leases that were not settled)."""
    answer = await http.ask(Sent("POST", PULL, body)) or {"deliveries": []}
    deliveries = answer["deliveries"]
    return [each["message"] for each in deliveries], [each["lease"]["id"] for each in deliveries], answer.get("failed")


def test_a_worker_needs_one_request_for_each_batch() -> None:
    async def check() -> None:
        http = Http()
        for number in range(3):
            await http.ask(Sent("POST", "/v1/topics/t/messages", {"message": number}))
        await http.ask(Sent("PUT", SETTINGS, {"maxInFlight": 1}))
        seen: list[Any] = []
        leases: list[str] = []
        for _ in range(4):
            # The consumer may hold one message, so the ack takes effect before the pull.
            messages, leases, failed = await pulled(http, {"ack": leases, "max": 5})
            assert failed is None
            seen.append(messages)
        assert seen == [[0], [1], [2], []]
        assert (await http.ask(Sent("GET", SETTINGS)))["inFlight"] == 0

    asyncio.run(check())


def test_one_id_settles_all_messages_of_a_pull_but_those_that_are_named() -> None:
    async def check() -> None:
        http = Http()
        for number in range(4):
            await http.ask(Sent("POST", "/v1/topics/t/messages", {"message": number}))
        answer = await http.ask(Sent("POST", PULL, {"max": 4}))
        (every,) = answer["leases"]
        failed = answer["deliveries"][1]["lease"]["id"]
        settled = await http.ask(Sent("POST", f"{SETTINGS}/ack", {"ack": [every], "release": [failed]}))
        assert settled == {"ok": 4, "failed": []}
        again = await http.ask(Sent("POST", PULL, {"max": 4, "ack": [every]}))
        assert [each["message"] for each in again["deliveries"]] == [1]
        assert {each["code"] for each in again["failed"]} == {"lease_lost"}

    asyncio.run(check())


def test_leases_that_were_lost_are_listed_also_when_there_is_no_message() -> None:
    async def check() -> None:
        http = Http()
        await http.ask(Sent("POST", "/v1/topics/t/messages", {"message": 1}))
        _, leases, _ = await pulled(http, {})
        assert (await pulled(http, {"ack": leases}))[2] is None
        messages, _, failed = await pulled(http, {"ack": [*leases, "x"]})
        assert messages == []
        assert [each["code"] for each in failed] == ["lease_lost", "bad_request"]

    asyncio.run(check())


@pytest.mark.parametrize("form", ["application/x-ndjson", "application/octet-stream"])
def test_without_a_message_other_forms_say_why_whatever_became_of_the_leases(form: str) -> None:
    async def check() -> None:
        http = Http()
        await http.ask(Sent("POST", "/v1/topics/t/messages", {"message": 1}))
        await http.ask(Sent("PUT", SETTINGS, {}))
        await http.ask(Sent("POST", f"{SETTINGS}/pause"))
        answer = await http.whole_answer(Sent("POST", PULL, {"ack": ["x"]}, {"Accept": form}))
        assert (answer.status, answer.headers["FalconQ-Reason"]) == (204, "paused")

    asyncio.run(check())
