"""Quotas of tokens: who has used them up is told so, in the lane as beside it, and others are served."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from aiohttp import ClientSession

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.quotas.token_quotas import SHARE, STORED_MS, Usage, Usages
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS, Quotas
from tests.unit.server.gateway.rig import Rig, running_gateway, until

ADMIN = {"Authorization": "Bearer root-1"}
PUBLISH = "/v1/topics/orders/messages"
MESSAGE = {"message": 1}


@pytest.fixture(params=[True, False], ids=["lane", "aiohttp"])
async def guarded(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    async with running_gateway(admin_tokens=["root-1"], has_lane=request.param, requests_max=90) as running:
        yield running


async def test_who_publishes_too_much_is_told_how_long_to_wait(guarded: Rig) -> None:
    slow = guarded.tokens.give("slow-1", "publish", quotas=Quotas(publishes_per_second=1))
    async with guarded.session.post(f"{guarded.url}{PUBLISH}:batch", json=[MESSAGE] * 2001, headers=slow) as answer:
        assert answer.status == 200
    async with guarded.session.post(guarded.url + PUBLISH, json=MESSAGE, headers=slow) as answer:
        told = await answer.json()
        assert (answer.status, told["code"], told["details"]["publishesPerSecond"]) == (429, "quota_exceeded", 1)
        assert 1900 < int(answer.headers["Retry-After"]) <= 2001
        assert told["detail"].startswith("token 'slow' has used up its quota publishesPerSecond, which is 1: repeat in")
    async with guarded.session.post(guarded.url + PUBLISH, json=MESSAGE, headers=ADMIN) as answer:
        assert answer.status == 201
    async with guarded.session.get(guarded.url + "/metrics", headers=ADMIN) as answer:
        assert 'falconq_quota_refusals_total{quota="publishesPerSecond",shard="shard-0"} 1.0' in await answer.text()


async def test_a_token_has_no_more_requests_in_progress_than_its_quota(guarded: Rig) -> None:
    one = guarded.tokens.give("one-1", "publish", quotas=Quotas(requests=1))
    release = asyncio.Event()
    guarded.service.hold = release.wait  # type: ignore[assignment]
    first = asyncio.create_task(guarded.session.post(guarded.url + PUBLISH, json=MESSAGE, headers=one))
    await until(lambda: guarded.gateway.inflight_count == 1)
    async with guarded.session.post(guarded.url + PUBLISH, json=MESSAGE, headers=one) as answer:
        assert (answer.status, (await answer.json())["details"]) == (429, {"requests": 1})
    release.set()
    assert (await first).status == 201
    async with guarded.session.post(guarded.url + PUBLISH, json=MESSAGE, headers=one) as answer:
        assert answer.status == 201


async def test_a_full_node_refuses_the_token_that_uses_most_and_serves_others(guarded: Rig) -> None:
    busy, other = guarded.tokens.give("busy-1", "publish"), guarded.tokens.give("other-1", "publish")
    release = asyncio.Event()
    guarded.service.hold = release.wait  # type: ignore[assignment]

    def post(headers: dict[str, str]) -> asyncio.Task[int]:
        async def status() -> int:
            async with guarded.session.post(guarded.url + PUBLISH, json=MESSAGE, headers=headers) as answer:
                return answer.status

        return asyncio.create_task(status())

    held = [post(busy) for _ in range(80)]
    await until(lambda: guarded.gateway.inflight_count == 80)
    assert await post(busy) == 429
    held.append(post(other))
    await until(lambda: guarded.gateway.inflight_count == 81)
    release.set()
    assert set(await asyncio.gather(*held)) == {201}


async def test_quotas_are_given_with_a_token_and_shown(guarded: Rig) -> None:
    quotas = {"publishesPerSecond": 5, "storedBytes": 1000, "rememberedKeys": 7, "inFlight": 8}
    body = {"name": "app", "roles": ["publish"], "quotas": quotas}
    async with guarded.session.post(guarded.url + "/v1/tokens", json=body, headers=ADMIN) as answer:
        assert (answer.status, (await answer.json())["quotas"]) == (201, quotas)
    body["quotas"] = {"topics": 5}
    async with guarded.session.post(guarded.url + "/v1/tokens", json=body, headers=ADMIN) as answer:
        assert (answer.status, (await answer.json())["code"]) == (400, "unknown_field")


async def test_only_an_administrator_changes_the_quotas_of_a_topic(guarded: Rig) -> None:
    manager = guarded.tokens.give("manager-1", "manage")
    url = guarded.url + "/v1/topics/orders"
    async with guarded.session.get(url, headers=manager) as answer:
        assert (await answer.json())["quotas"] == {}
    for quotas, headers, status in (({}, manager, 200), ({"inFlight": 5}, manager, 403), ({"inFlight": 5}, ADMIN, 200)):
        async with guarded.session.put(url, json={"quotas": quotas}, headers=headers) as answer:
            assert answer.status == status
    asked = [request.later.quotas for request in guarded.service.requests]  # type: ignore[union-attr]
    assert asked == [None, Quotas(in_flight=5)]


class Connection:
    usage: Usage | None = None
    owner: Usage | None = None

    def dismiss(self) -> None:
        """It has no socket."""


def test_two_tokens_that_want_everything_get_equal_shares_and_leave_room() -> None:
    usages = Usages(NO_QUOTAS, 1000, lambda: 0, len)
    greedy, late = usages.of("greedy", NO_QUOTAS, ()), usages.of("late", NO_QUOTAS, ())
    held: dict[Usage, list[Connection]] = {greedy: [], late: []}

    def take_all(usage: Usage) -> None:
        while True:
            connection = Connection()
            usages.begin(connection, usage)
            held[usage].append(connection)

    def fill(usage: Usage) -> None:
        with pytest.raises(FalconQError, match="leaves little room for others"):
            take_all(usage)

    fill(greedy)
    assert greedy.requests == 1000 * SHARE // (SHARE + 1) + 1
    for _ in range(1000):  # Requests end one by one, and whoever may comes next.
        usages.end(held[max(held, key=lambda usage: usage.requests)].pop())
        fill(late)
        fill(greedy)
    assert abs(greedy.requests - late.requests) <= SHARE
    assert greedy.requests + late.requests < 1000


def test_a_token_stores_no_more_than_its_quota_in_all_its_topics() -> None:
    now_ms, stored = 0, {"a*": 500, "b": 300}
    usages = Usages(
        Quotas(stored_bytes=1000),
        9,
        lambda: now_ms,
        lambda t: (sum(stored[pattern] for pattern in t), 0, 0),
    )
    usage = usages.of("token 'app'", NO_QUOTAS, ("a*", "b"))
    usage.check(150)
    usage.take(1, 150)
    with pytest.raises(FalconQError, match="its quota storedBytes, which is 1000: 950 bytes are stored, and 100 more"):
        usage.check(100)
    stored["b"] = 0
    now_ms += STORED_MS
    usage.check(100)
    assert usages.of("admin", None, ("*",)).quotas == NO_QUOTAS


@pytest.mark.parametrize("has_lane", [True, False])
async def test_a_token_keeps_no_more_connections_open_than_its_quota(has_lane: bool) -> None:
    async with running_gateway(admin_tokens=["root-1"], has_lane=has_lane, token_connections_max=1) as rig:
        one, other = rig.tokens.give("one-1", "publish"), rig.tokens.give("other-1", "publish")

        async def post(session: ClientSession, headers: dict[str, str]) -> tuple[int, object]:
            async with session.post(rig.url + PUBLISH, json=MESSAGE, headers=headers) as answer:
                return answer.status, (await answer.json()).get("details")

        async with ClientSession() as first:
            assert [await post(first, one) for _ in range(2)] == [(201, None)] * 2
            assert await post(rig.session, one) == (429, {"connections": 1})
            assert await post(rig.session, other) == (201, None)
            reader, staying = await asyncio.open_connection(rig.address.host, rig.address.port)
            staying.write(b"GET /topics HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer one-1\r\n\r\n")
            assert b"Connection: close" in await asyncio.wait_for(reader.read(), 60), "and the node closes it"
            staying.close()
        await until(lambda: rig.gateway.connections_count == 1)
        assert await post(rig.session, one) == (201, None)
