"""Reading a topic's stream through a real broker: pages, long polls, events, and their bounds."""

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import aiohttp
import pytest

from falconq_cluster.server.broker.following import followers, pages
from falconq_cluster.server.gateway.rendering import stream_pages
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.raft.ports import Unfit
from tests.unit.server.gateway.rig import Rig, ask, request, running_gateway, until
from tests.unit.server.gateway.test_events import parsed
from tests.unit.server.gateway.token_requests import ADMIN, SECRET

TOPIC = "/v1/topics/orders"
STREAM = f"{TOPIC}/stream"
OF_BROWSER = {"Accept": "text/event-stream", "Cache-Control": "no-cache"}


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    async with running_gateway() as running:
        yield running


def append(rig: Rig, *values: object, partition: int = 0, level: int = 0, headers: bytes | None = None) -> None:
    records = b"".join(pack_record(json.dumps(value).encode(), None, headers) for value in values)
    rig.service.apply(Append(0, "orders", partition, level, len(values), records, True))


async def read(rig: Rig, query: str = "") -> tuple[Any, str, bool]:
    """Returns a page's messages, its next offset, and whether it is up to date."""
    status, body, headers = await ask(rig, "GET", f"{STREAM}?{query}")
    assert status == 200, body
    return body, headers["Stream-Next-Offset"], "Stream-Up-To-Date" in headers


async def read_all(rig: Rig, offset: str = "-1", query: str = "") -> list[list[Any]]:
    found, is_up_to_date = [], False
    while not is_up_to_date:
        messages, following, is_up_to_date = await read(rig, f"offset={offset}&{query}")
        assert following > offset
        found.append(messages)
        offset = following
    return found


async def next_event(response: aiohttp.ClientResponse) -> dict[str, str]:
    async with asyncio.timeout(60):
        return parsed((await response.content.readuntil(b"\n\n")).decode())[0]


async def test_pages_have_each_message_once_in_its_partitions_order_and_resume_after_a_new_partition(rig: Rig) -> None:
    await ask(rig, "PATCH", TOPIC, {"partitions": 2})
    for number in range(6):
        append(rig, number, partition=number % 2, level=int(number % 3 == 0))
    messages, offset, is_up_to_date = await read(rig)
    assert (messages, is_up_to_date) == ([0, 1, 2, 3, 4, 5], True)
    assert await read_all(rig, query="max=2") == [[0, 1], [2, 3], [4, 5]]
    await ask(rig, "PATCH", TOPIC, {"partitions": 3})
    assert await read(rig, f"offset={offset}") == await read(rig, "offset=now") == ([], offset, True)
    append(rig, "new", partition=2)
    assert await read_all(rig, offset) == [["new"]]


async def test_head_names_the_end_and_responses_are_private(rig: Rig) -> None:
    append(rig, 1, 2)
    status, _, headers = await ask(rig, "HEAD", f"{STREAM}?offset=-1&max=1&live=sse")
    assert (status, headers["Content-Type"]) == (200, "application/json")
    assert headers["Stream-Next-Offset"] == (await read(rig))[1]
    private = [headers[name] for name in ("Cache-Control", "X-Content-Type-Options", "Cross-Origin-Resource-Policy")]
    assert private == ["no-store", "nosniff", "same-origin"]
    assert (await ask(rig, "HEAD", "/v1/topics/nowhere/stream"))[0] == 404
    assert (await ask(rig, "GET", STREAM, Sec_Fetch_Site="cross-site"))[1]["code"] == "foreign_page"


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_creating_and_deleting_a_stream_are_refused_with_the_remedy(rig: Rig, method: str) -> None:
    status, body, _ = await ask(rig, method, STREAM)
    assert (status, f"use {method} /v1/topics/" in body["detail"]) == (405, True)


@pytest.mark.parametrize(
    "query",
    [
        *("offset=", "offset=17", "offset=0000000000000000002_1-1_1", "until=now", "live=yes", "header=type"),
        *("waitMs=5", "max=0", "cursor=x", "fromTime=today", "live=sse&until=0000000000000000001_1-1_1"),
    ],
)
async def test_a_bad_parameter_is_refused_by_its_name(rig: Rig, query: str) -> None:
    status, body, _ = await ask(rig, "GET", f"{STREAM}?{query}")
    assert (status, body["details"]["field"]) == (400, query.rpartition("&")[2].partition("=")[0])


async def test_envelopes_and_a_header_filter_work_alone_and_together(rig: Rig) -> None:
    await ask(rig, "POST", f"{TOPIC}/messages", {"message": "a", "partitionKey": "k", "headers": {"type": "x:paid"}})
    append(rig, "b", headers=b'{"type":"x"}')
    append(rig, "c")
    assert (await read(rig, "header=type:x:paid"))[0] == ["a"]
    assert [each["offset"] for each in (await read(rig, "envelope=true"))[0]] == [0, 1, 2]
    ((found,), _, _) = await read(rig, "envelope=true&header=type:x:paid")
    assert (found["message"], found["partitionKey"], found["headers"]) == ("a", "k", {"type": "x:paid"})


async def test_a_filter_that_matches_nothing_reads_one_page_for_each_request(rig: Rig) -> None:
    for _ in range(3):
        append(rig, *range(900))
    assert await read_all(rig, query="header=type:none") == [[], [], []]
    assert (await read(rig, "header=type:none&live=long-poll"))[::2] == ([], False)


async def test_until_ends_a_read_where_the_topic_ended(rig: Rig) -> None:
    append(rig, 1, 2, 3)
    _, end, _ = await read(rig, "offset=now")
    append(rig, 4)
    assert await read_all(rig, query=f"until={end}&max=2") == [[1, 2], [3]]


async def test_a_busy_partition_starves_no_other_and_a_page_reads_few_partitions(rig: Rig) -> None:
    await ask(rig, "PATCH", TOPIC, {"partitions": 40})
    append(rig, *[0] * 1000)
    append(rig, 39, partition=39)
    assert 39 in (await read(rig, "max=10"))[0]
    for partition in range(1, 39):
        append(rig, partition, partition=partition)
    found = await read_all(rig)
    assert len(set(found[0])) == pages.PARTITIONS_MAX
    assert Counter(number for page in found for number in page) == Counter([0] * 1000 + [*range(1, 40)])


async def test_large_messages_make_short_pages(rig: Rig) -> None:
    for _ in range(3):
        append(rig, "x" * 300_000)
    assert [len(page) for page in await read_all(rig)] == [1, 1, 1]


async def test_a_position_before_removed_messages_is_gone_and_the_beginning_stays_silent(rig: Rig) -> None:
    append(rig, 1, 2)
    _, offset, _ = await read(rig, "max=1")
    await ask(rig, "POST", f"{TOPIC}/purge")
    append(rig, 3, 4)
    for query in (f"offset={offset}", f"offset={offset}&live=long-poll", f"offset={offset}&live=sse"):
        status, body, _ = await ask(rig, "GET", f"{STREAM}?{query}")
        assert (status, body["code"]) == (410, "offset_gone")
    assert await read_all(rig, body["details"]["resumeOffset"]) == [[3, 4]]
    assert (await ask(rig, "GET", f"{STREAM}?fromTime=1970-01-01T00:00:00Z"))[0] == 410
    assert await read_all(rig, query="max=1") == [[3], [4]]
    _, offset, _ = await read(rig, "max=1")
    await ask(rig, "POST", f"{TOPIC}/purge")
    assert (await ask(rig, "GET", f"{STREAM}?offset={offset}"))[0] == 410


async def test_a_successor_of_the_name_refuses_the_offset(rig: Rig) -> None:
    append(rig, "old")
    _, offset, _ = await read(rig)
    await ask(rig, "DELETE", TOPIC)
    assert (await ask(rig, "GET", f"{STREAM}?offset={offset}"))[0] == 404
    rig.service.add_topic("orders")
    append(rig, "new", "newer")
    status, body, _ = await ask(rig, "GET", f"{STREAM}?offset={offset}")
    assert (status, "deleted" in body["detail"]) == (410, True)
    assert await read_all(rig, body["details"]["resumeOffset"]) == [["new", "newer"]]
    await ask(rig, "PUT", f"{TOPIC}/consumers/c", {})
    assert (await ask(rig, "POST", f"{TOPIC}/consumers/c/seek", {"to": {"streamOffset": offset}}))[0] == 410


async def test_a_long_poll_waits_past_other_messages_and_ends_empty_when_the_node_stops(rig: Rig) -> None:
    append(rig, "earlier", headers=b'{"type":"paid"}')
    polling = asyncio.create_task(
        ask(rig, "GET", f"{STREAM}?offset=now&live=long-poll&header=type:paid&cursor=9999999")
    )
    await until(lambda: rig.service.followers.count == 1)
    append(rig, "other")
    await read(rig)
    append(rig, "paid", headers=b'{"type":"paid"}')
    status, body, headers = await polling
    assert (status, body, int(headers["Stream-Cursor"]) > 9999999) == (200, ["paid"], True)
    poll = f"{STREAM}?offset={headers['Stream-Next-Offset']}&live=long-poll"
    status, _, empty = await ask(rig, "GET", f"{poll}&waitMs=1")
    assert (status, empty["Stream-Next-Offset"]) == (204, headers["Stream-Next-Offset"])
    polling = asyncio.create_task(ask(rig, "GET", poll))
    await until(lambda: rig.service.followers.count == 1)
    rig.service.end_waits()
    assert (await polling)[0] == 204


async def test_events_carry_their_offset_and_the_last_id_wins_over_the_address(rig: Rig) -> None:
    async with rig.session.get(f"{rig.url}{STREAM}?offset=now&live=sse") as response:
        first = await next_event(response)
        assert (first["event"], json.loads(first["data"])["upToDate"]) == ("control", True)
        await ask(rig, "POST", f"{TOPIC}/messages", b'{"message": {"a":\r\n\n1}}')
        data, control = await next_event(response), await next_event(response)
        assert (data["event"], json.loads(data["data"])) == ("data", [{"a": 1}])
        assert json.loads(control["data"])["streamNextOffset"] == data["id"]
    async with rig.session.get(response.url, headers={"Last-Event-ID": first["id"]}) as response:
        assert (await next_event(response))["data"] == data["data"]
        await next_event(response)
        await ask(rig, "DELETE", TOPIC)
        assert json.loads((await next_event(response))["data"]) == {"reason": "deleted"}
    await until(lambda: not rig.service.followers.count)


async def test_a_browser_is_told_of_removed_messages_and_then_stops(rig: Rig) -> None:
    _, offset, _ = await read(rig)
    append(rig, 1)
    await ask(rig, "POST", f"{TOPIC}/purge")
    url = f"{rig.url}{STREAM}?offset={offset}&live=sse"
    async with rig.session.get(url, headers=OF_BROWSER) as response:
        (last,) = parsed(await response.text())
    assert (last["event"], json.loads(last["data"])["reason"]) == ("goodbye", "gone")
    async with rig.session.get(url, headers={**OF_BROWSER, "Last-Event-ID": last["id"]}) as response:
        assert response.status == 410


@pytest.mark.parametrize("path", [f"{STREAM}?live=sse", f"{TOPIC}/consumers/c/events"])
async def test_a_node_that_is_catching_up_lets_no_browser_give_up(
    rig: Rig, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(rig.service), "unfit", Unfit("catching up"))
    assert (await ask(rig, "GET", path))[0] == 503
    async with rig.session.get(rig.url + path, headers=OF_BROWSER) as response:
        assert (response.status, parsed(await response.text())[0]["data"]) == (200, '{"reason":"draining"}')


async def test_followers_share_one_read_and_one_encoding(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    reads = []
    monkeypatch.setattr(followers, "read_page", lambda *a, **k: reads.append(a) or pages.read_page(*a, **k))
    async with AsyncExitStack() as stack:
        responses = [await stack.enter_async_context(rig.session.get(f"{rig.url}{STREAM}?live=sse")) for _ in range(20)]
        for response in responses:
            await next_event(response)
        reads.clear()
        encoded_count = stream_pages.json_page.cache_info().misses
        append(rig, "news")
        assert {(await next_event(response))["data"] for response in responses} == {'["news"]'}
        assert (len(reads), stream_pages.json_page.cache_info().misses - encoded_count) == (1, 1)


async def test_many_followers_get_a_burst_together_after_the_node_has_rested(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(followers, "WAKES_PER_MS", 1)
    async with rig.session.get(f"{rig.url}{STREAM}?live=sse") as response:
        await next_event(response)
        for number in range(3):
            append(rig, number)
            await read(rig)  # A follower that was woken has had its turn by now.
        rig.service.cluster.clock.now_ms += 1
        rig.service.cluster.clock.run_due()
        events = [await next_event(response) for _ in range(3)]
        assert [each["data"] for each in events if each["event"] == "data"] == ["[0]", "[1,2]"]


async def test_a_slow_follower_holds_one_page_and_is_told_when_the_rest_was_removed(rig: Rig) -> None:
    reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
    writer.write(request("GET", f"{STREAM}?live=sse"))
    await reader.readuntil(b"upToDate")
    for _ in range(20):
        append(rig, "x" * 400_000)
    await until(lambda: rig.gateway.unread_bytes > 0)
    assert rig.gateway.unread_bytes < 2_000_000
    await ask(rig, "POST", f"{TOPIC}/purge")
    text = await reader.read()
    writer.close()
    assert json.loads(parsed(text.decode())[-1]["data"])["reason"] == "gone"


@pytest.mark.parametrize("limit", ["followers_max", "token_polls_max"])
async def test_followers_are_bounded_and_pages_still_work(limit: str) -> None:
    async with running_gateway(admin_tokens=[SECRET], **{limit: 1}) as rig:
        token = rig.tokens.give("reader-secret", "consume:orders")
        async with rig.session.get(f"{rig.url}{STREAM}?live=sse", headers=token) as response:
            await next_event(response)
            statuses = [(await ask(rig, "GET", STREAM + q, **token))[0] for q in ("?live=sse", "?live=long-poll", "")]
            assert statuses == [429, 429, 200]
        await until(lambda: not rig.service.followers.count)
        assert (await ask(rig, "GET", f"{STREAM}?live=long-poll&waitMs=1", **token))[0] == 204


async def test_a_token_reads_only_its_topics_and_nothing_after_its_revocation() -> None:
    async with running_gateway(admin_tokens=[SECRET]) as rig:
        token = rig.tokens.give("reader-secret", "consume:orders", "publish:a")
        assert (await ask(rig, "GET", STREAM))[0] == 401
        assert (await ask(rig, "GET", "/v1/topics/a/stream", **token))[0] == 403
        polling = asyncio.create_task(ask(rig, "GET", f"{STREAM}?live=long-poll", **token))
        async with rig.session.get(f"{rig.url}{STREAM}?live=sse", headers=token) as response:
            await next_event(response)
            await until(lambda: rig.service.followers.count == 2)
            await ask(rig, "DELETE", "/v1/tokens/reader", **ADMIN)
            append(rig, "secret")
            assert (await response.read(), (await polling)[0]) == (b"", 401)
