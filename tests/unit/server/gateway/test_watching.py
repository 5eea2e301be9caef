"""Streams that watch the cluster show what the token may see, are bounded, and end."""

import asyncio
import json
from functools import partial
from typing import Any

import aiohttp
import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.auth.caller import ANYONE
from falconq_cluster.server.gateway.ports import ClusterEvent
from falconq_cluster.server.gateway.routes.operating.overview import Overviews
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.gateway.node_status import SetStatus
from tests.unit.server.gateway.observed_broker import ObservedBroker
from tests.unit.server.gateway.rig import Rig, ask, running_gateway, until

STREAM = {"Accept": "text/event-stream"}


async def next_data(response: aiohttp.ClientResponse) -> Any:
    return json.loads((await response.content.readuntil(b"\n\n")).partition(b"data: ")[2])


@pytest.mark.parametrize(
    ("query", "last", "past"), [("", "", ["e1", "e2"]), ("?max=1", "gone", ["e2"]), ("", "e1", ["e2"]), ("", "e2", [])]
)
async def test_a_stream_has_the_past_events_and_then_each_new_one_even_if_it_is_late(
    rig: Rig, query: str, last: str, past: list[str]
) -> None:
    async with rig.session.get(
        f"{rig.url}/v1/cluster/events{query}", headers=STREAM | {"Last-Event-ID": last}
    ) as stream:
        assert [(await next_data(stream))["id"] for _ in past] == past
        rig.node.seen.append(ClusterEvent(5, "n3", 0, "late", "member_lost", "n3 can't reach n1"))
        assert (await next_data(stream))["id"] == "late"


async def test_tokens_that_watch_together_each_see_their_own_share() -> None:
    async with running_gateway(admin_tokens=["of-admins"]) as rig:
        rig.tokens.give("app-1", "publish:orders")
        rig.tokens.give("other-2", "consume:other")
        await ask(rig, "PUT", "/v1/topics/orders/consumers/billing", Authorization="Bearer of-admins")
        streams = [
            await rig.session.get(
                f"{rig.url}/v1/cluster/overview?topic=orders", headers=STREAM | {"Authorization": f"Bearer {token}"}
            )
            for token in ("of-admins", "app-1", "other-2")
        ]
        for _ in range(2):
            admin, publisher, stranger = [await next_data(stream) for stream in streams]
            assert admin["topics"][0]["consumers"]
            assert publisher["topics"][0]["consumers"] is None
            assert stranger["topics"] == []
            assert {event["topic"] for event in stranger["events"]} == {None}
            rig.node.seen.append(rig.node.seen[0])
        for stream in streams:
            stream.close()


async def test_the_stream_of_a_token_ends_so_that_the_token_is_checked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("falconq_cluster.server.gateway.routes.operating.watching.TOKEN_CHECK_MS", 1)
    async with running_gateway(admin_tokens=["of-admins"]) as rig:
        headers = STREAM | {"Authorization": "Bearer of-admins"}
        async with rig.session.get(f"{rig.url}/v1/cluster/events", headers=headers) as stream:
            assert (await stream.read()).startswith(b"retry")


async def test_streams_are_bounded_and_one_that_is_closed_makes_room() -> None:
    async with running_gateway(watchers_max=1) as rig:
        url = f"{rig.url}/v1/cluster/overview"
        for _ in range(2):
            async with (
                rig.session.get(url, headers=STREAM) as first,
                rig.session.get(url, headers=STREAM) as second,
                rig.session.get(url) as plain,
            ):
                assert (first.status, second.status, plain.status) == (200, 429, 200)
                assert "watchers_max" in await second.text()
            await until(lambda: rig.gateway.inflight_count == 0)


async def test_a_stream_takes_no_place_of_the_probes() -> None:
    async with running_gateway(connections_max=1) as rig:
        url = f"{rig.url}/v1/cluster/events"
        async with rig.session.get(url, headers=STREAM) as first, rig.session.get(url, headers=STREAM) as second:
            assert (first.status, second.content_type) == (200, "application/problem+json")


async def test_one_token_leaves_streams_for_others_and_gets_back_those_that_it_closes() -> None:
    async with running_gateway(admin_tokens=["of-admins"], watchers_max=4) as rig:
        greedy, other = rig.tokens.give("greedy-1", "publish"), rig.tokens.give("other-1", "publish")
        url = f"{rig.url}/v1/cluster/events"
        for _ in range(2):
            streams = [await rig.session.get(url, headers=STREAM | token) for token in (greedy, greedy, greedy, other)]
            assert [stream.status for stream in streams] == [200, 200, 429, 200]
            assert "token 'greedy' has 2 of this node's 4 streams" in await streams[2].text()
            for stream in streams:
                stream.close()
            await until(lambda: rig.gateway.inflight_count == 0)


async def test_an_overview_waits_for_another_one_only_until_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    service, clock, is_reading = ObservedBroker(), ManualClock(), asyncio.Event()
    read = partial(Overviews(service, SetStatus(), clock).read, ANYONE, after="", topic="orders")

    async def stuck(*_: object) -> None:
        is_reading.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(service, "consumers_after", stuck)
    first = asyncio.create_task(read(deadline_ms=clock.now_ms + 600_000))
    async with asyncio.timeout(60):
        await is_reading.wait()
        monkeypatch.undo()
        with pytest.raises(FalconQError, match="not read in time"):
            await read(deadline_ms=clock.now_ms + 1)
    first.cancel()
    assert json.loads(await read(deadline_ms=clock.now_ms + 60_000))["topics"]
