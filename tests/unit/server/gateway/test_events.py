"""Event streams over HTTP: how deliveries become events, and what a client goes on with."""

import asyncio
import json
from collections.abc import AsyncIterator

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.streams import SeenDelivery, StreamEnd, StreamFull, StreamPart, StreamRequest
from tests.unit.server.gateway.observed_broker import LEASE, NONCE
from tests.unit.server.gateway.rig import Rig, until

EVENTS = "/v1/topics/orders/consumers/billing/events"
STREAM = NONCE[:8].hex()
SHARED_ID = f"7-{NONCE.hex()}"


def parsed(text: str) -> list[dict[str, str]]:
    """The fields of each event, with the lines before it, as a client reads them (WHATWG HTML, section 9.2.6)."""
    events = []
    for block in text.split("\n\n")[:-1]:
        event: dict[str, str] = {}
        for line in block.split("\n"):
            name, _, value = line.partition(": ")
            event[name] = f"{event[name]}\n{value}" if name in event else value
        events.append(event)
    return events


def insert_parts(rig: Rig, *more: StreamPart) -> None:
    """The next stream has two messages, then these parts, and then ends because the node drains."""
    rig.service.store(count=2)
    rig.service.end_waits()
    open_stream = rig.service.open_stream

    async def with_more(parts: AsyncIterator[StreamPart]) -> AsyncIterator[StreamPart]:
        for part in (await anext(parts), *more, await anext(parts)):
            yield part

    async def open_once(request: StreamRequest) -> AsyncIterator[StreamPart]:
        rig.service.open_stream = open_stream
        return with_more(await open_stream(request))

    rig.service.open_stream = open_once


async def test_deliveries_are_numbered_events_and_the_last_event_is_a_goodbye(rig: Rig) -> None:
    insert_parts(rig, Deliveries(topic="orders", index=0))
    async with rig.session.get(rig.url + EVENTS) as response:
        assert response.status == 200
        assert response.headers["Content-Type"] == "text/event-stream"
        assert response.headers["Cache-Control"] == "no-store"
        events = parsed(await response.text())
    first, second, goodbye = events
    assert first["retry"] == "1000"
    assert (first["id"], second["id"], first["event"]) == (f"1-{STREAM}", f"2-{STREAM}", "message")
    delivery = json.loads(first["data"])
    assert (delivery["message"], delivery["offset"], delivery["priority"]) == ({"a": [1, 2.5, "ä"]}, 4, "high")
    assert delivery["lease"]["id"] == LEASE
    assert goodbye[""] == "heartbeat"
    assert (goodbye["event"], json.loads(goodbye["data"])) == ("goodbye", {"reason": "draining"})
    assert "id" not in goodbye


async def test_a_message_of_several_lines_is_still_one_event(rig: Rig) -> None:
    rig.service.store(b'{\r\n"a":\n1\r}')
    rig.service.end_waits()
    async with rig.session.get(rig.url + EVENTS) as response:
        events = parsed(await response.text())
    assert json.loads(events[0]["data"])["message"] == {"a": 1}


@pytest.mark.parametrize(
    ("query", "header", "seen", "is_shared", "level"),
    [
        ("", None, None, False, None),
        ("", "", None, False, None),
        ("?leaseMs=30000&minLevel=high", "17", SeenDelivery(17, b""), False, "high"),
        ("?ack=auto", f"17-{STREAM}", SeenDelivery(17, NONCE[:8]), False, None),
        ("?shared=true&minLevel=1", SHARED_ID, SeenDelivery(7, NONCE), True, 1),
    ],
)
async def test_a_stream_resumes_from_last_event_id(
    rig: Rig, query: str, header: str | None, seen: SeenDelivery | None, *, is_shared: bool, level: str | int | None
) -> None:
    rig.service.store(count=20)
    rig.service.end_waits()
    await (await rig.session.get(rig.url + EVENTS + query)).read()
    rig.service.requests.clear()
    headers = {} if header is None else {"Last-Event-ID": header}
    async with rig.session.get(rig.url + EVENTS + query, headers=headers) as response:
        assert parsed(await response.text())
    request = rig.service.requests[0]
    assert isinstance(request, StreamRequest)
    assert (request.topic, request.consumer) == ("orders", "billing")
    assert request.lease_ms == (30_000 if "leaseMs" in query else None)
    assert request.is_auto_acked is ("ack=auto" in query)
    assert (request.seen, request.is_shared, request.level_min) == (seen, is_shared, level)


@pytest.mark.parametrize(
    ("query", "headers", "field"),
    [
        ("?leaseMs=99", {}, "leaseMs"),
        ("?shared=yes", {}, "shared"),
        ("?ack=always", {}, "ack"),
        ("", {"Last-Event-ID": "x"}, "Last-Event-ID"),
        ("", {"Last-Event-ID": "1-2"}, "Last-Event-ID"),
    ],
)
async def test_an_invalid_request_opens_no_stream(rig: Rig, query: str, headers: dict[str, str], field: str) -> None:
    async with rig.session.get(rig.url + EVENTS + query, headers=headers) as response:
        answer = await response.json(content_type=None)
    assert (response.status, answer["details"]["field"]) == (400, field)
    assert not rig.service.requests


@pytest.mark.parametrize(("code", "status"), [("no_leader", 503), ("unknown_outcome", 504)])
async def test_a_node_without_a_leader_sends_clients_on_and_lets_no_browser_give_up(
    rig: Rig, code: str, status: int
) -> None:
    rig.service.error = FalconQError(code, "this node reaches no majority of the members")
    async with rig.session.get(rig.url + EVENTS, headers={"Accept": "text/event-stream"}) as response:
        assert (response.status, response.headers["Connection"]) == (status, "close")
    of_browser = {"Accept": "text/event-stream", "Cache-Control": "no-cache"}
    async with rig.session.get(rig.url + EVENTS, headers=of_browser) as response:
        assert (response.status, response.content_type) == (200, "text/event-stream")
        assert response.headers["Connection"] == "close"
        assert parsed(await response.text()) == [{"retry": "1000", "event": "goodbye", "data": '{"reason":"draining"}'}]
    rig.service.error = FalconQError("topic_not_found", "there is no such topic")
    async with rig.session.get(rig.url + EVENTS, headers=of_browser) as response:
        assert response.status == 404


async def test_no_blank_line_stands_without_an_event_since_libraries_take_it_for_an_empty_one(rig: Rig) -> None:
    insert_parts(rig, StreamFull(5, 5, is_new=True), StreamFull(5, 5, is_new=False))
    async with rig.session.get(rig.url + EVENTS) as response:
        events = parsed(await response.text())
    assert [event["event"] for event in events] == ["message", "message", "full", "goodbye"]
    assert all(event["data"] for event in events)


async def test_a_stream_that_waits_for_acknowledgements_says_so_in_a_comment_and_once_in_an_event(rig: Rig) -> None:
    insert_parts(rig, StreamFull(5, 5, is_new=True), StreamFull(5, 5, is_new=False))
    async with rig.session.get(rig.url + EVENTS) as response:
        text = await response.text()
    assert text.count(": 5 messages are leased and maxInFlight is 5: acknowledge some to continue\n") == 2
    assert text.count('event: full\ndata: {"inFlight":5,"maxInFlight":5}\n\n') == 1


async def test_a_replaced_stream_gets_its_last_id_and_cannot_resume(rig: Rig) -> None:
    rig.service.store(count=2)
    async with rig.session.get(rig.url + EVENTS) as response:
        rig.service.cluster.lead.engine.random_bytes = bytes  # Another client's stream has another nonce.
        async with rig.session.get(rig.url + EVENTS):
            goodbye = parsed(await response.text())[2]
    assert (goodbye["id"], json.loads(goodbye["data"])) == (f"2-{STREAM}", {"reason": "replaced"})
    async with rig.session.get(rig.url + EVENTS, headers={"Last-Event-ID": goodbye["id"]}) as response:
        assert (response.status, await response.read()) == (204, b"")


async def test_an_auto_acked_stream_ends_without_a_goodbye_and_its_client_is_back_soon(rig: Rig) -> None:
    insert_parts(rig, StreamEnd("resume"))
    async with rig.session.get(rig.url + EVENTS + "?ack=auto") as response:
        text = await response.text()
    assert text.startswith("retry: 100\n")
    assert "acknowledges the events up to it\n" in text


async def test_a_disconnect_ends_the_stream(rig: Rig) -> None:
    rig.service.store()
    response = await rig.session.get(rig.url + EVENTS)
    await response.content.readuntil(b"\n\n")
    await until(lambda: rig.service.polls_count == 1)
    assert rig.gateway.inflight_count == 1
    response.close()
    await until(lambda: rig.service.polls_count == 0 and rig.gateway.inflight_count == 0)


async def test_a_stream_is_not_cut_off_while_the_node_drains_in_time(rig: Rig) -> None:
    release = asyncio.Event()

    async def hold() -> None:
        await release.wait()

    rig.service.hold = hold
    asking = asyncio.create_task(rig.session.get(rig.url + EVENTS))
    await until(lambda: bool(rig.service.requests))
    draining = asyncio.create_task(rig.gateway.drain(5_000))
    release.set()
    async with await asking as response:
        assert parsed(await response.text())[-1]["event"] == "goodbye"
    await draining
