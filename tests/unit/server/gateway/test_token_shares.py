"""A token with many topics can't use up the keys, messages in flight and polls of all: gateways over real brokers."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import ClientSession

from falconq_cluster.common.addresses import Address
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.proposals.gathering import PAUSE_MS
from falconq_cluster.server.broker.quotas.token_holdings import SUM_MS
from falconq_cluster.server.machine.commands.capacity import Capacity
from falconq_cluster.server.machine.stored_settings import Quotas
from tests.unit.server.broker.loopback import Loopback
from tests.unit.server.gateway.node_status import SetStatus
from tests.unit.server.gateway.rig import make_gateway, until
from tests.unit.server.gateway.set_tokens import SetTokens

QUOTA = 4
EXCESS_MAX = 10
MESSAGE = {"message": 1}
TOPICS = [f"shop.{number}" for number in range(12)]
Reply = tuple[int, Any]


class Tenants:
    """Two nodes, whose default quotas bind the token `shop`; the token `bank` has larger ones."""

    def __init__(self, session: ClientSession) -> None:
        capacity = Capacity(held_max=20, held_per_consumer_max=EXCESS_MAX, dedupe_max=12)
        self.cluster = Loopback("n1", "n2", leader="n1", limits=BrokerLimits(capacity=capacity))
        self.cluster.settle()
        self.brokers = [Broker(node.engine, asyncio.get_running_loop()) for node in self.cluster.nodes.values()]
        self.tokens = SetTokens()
        self.tokens.give("shop", "publish:shop.*", "consume:shop.*")
        self.tokens.give("bank", "publish:bank", "consume:bank", quotas=Quotas(remembered_keys=99, in_flight=99))
        self.session = session
        self.urls: list[str] = []

    async def move(self) -> None:
        while True:
            self.cluster.turn()
            if any(node.engine._gathering.pause.is_set for node in self.cluster.nodes.values()):
                self.advance(PAUSE_MS)
            await asyncio.sleep(0)

    async def post(self, path: str, body: object, *, token: str = "shop", node: int = 0, **headers: str) -> Reply:
        sent = {name.replace("_", "-"): value for name, value in headers.items()} | {"Authorization": f"Bearer {token}"}
        url = self.urls[node] + (path if path.startswith("/") else f"/v1/topics/{path}")
        async with asyncio.timeout(30), self.session.post(url, json=body, headers=sent) as answer:
            return answer.status, json.loads(await answer.read() or "{}")

    async def patch(self, path: str, body: object, *, token: str) -> Reply:
        url, sent = f"{self.urls[0]}/v1/topics/{path}", {"Authorization": f"Bearer {token}"}
        async with asyncio.timeout(30), self.session.patch(url, json=body, headers=sent) as answer:
            return answer.status, json.loads(await answer.read())

    async def keyed(self, topic: str, key: str, *, token: str = "shop", node: int = 0) -> Reply:
        return await self.post(f"{topic}/messages", MESSAGE, token=token, node=node, Idempotency_Key=key)

    async def fill(self, *topics: str, count: int = 20) -> None:
        for topic in topics:
            assert (await self.post(f"{topic}/messages:batch", [MESSAGE] * count, token="root"))[0] == 200

    async def pull(self, topic: str, *, token: str = "shop", node: int = 0, **body: object) -> Reply:
        return await self.post(f"{topic}/consumers/c/pull", {"max": 10} | body, token=token, node=node)

    def advance(self, ms: int) -> None:
        self.cluster.advance(ms, grain_ms=ms)

    @property
    def held_count(self) -> int:
        return self.cluster.lead.machine.state.held_count.value


@pytest.fixture
async def tenants() -> AsyncIterator[Tenants]:
    async with ClientSession() as session:
        made = Tenants(session)
        gateways = [
            make_gateway(
                broker,
                SetStatus(),
                tokens=made.tokens,
                admin_tokens=["root"],
                clock=made.cluster.clock,
                token_remembered_keys_max=QUOTA,
                token_in_flight_max=QUOTA,
                token_polls_max=QUOTA,
            )
            for broker in made.brokers
        ]
        made.urls = [f"http://{await gateway.start(Address('127.0.0.1', 0))}" for gateway in gateways]
        moving = asyncio.create_task(made.move())
        yield made
    for gateway in gateways:
        await gateway.drain(0)
    assert moving.cancel()
    assert not [mistake for gateway in gateways for mistake in gateway.mistakes]


def leases(reply: Reply) -> list[str]:
    return [each["lease"]["id"] for each in reply[1].get("deliveries", [])]


def is_refused(reply: Reply, quota: str) -> bool:
    return reply[0] == 429 and reply[1]["details"][quota] == QUOTA and reply[1]["detail"].startswith("token 'shop'")


@pytest.mark.parametrize(("token", "status_of_others"), [("shop", 201), ("root", 429)])
async def test_only_a_token_without_the_quota_uses_up_the_keys_of_all(
    tenants: Tenants, token: str, status_of_others: int
) -> None:
    replies = await asyncio.gather(*(tenants.keyed(topic, "k", token=token) for topic in TOPICS))
    assert sum(status == 201 for status, _ in replies) == (QUOTA if token == "shop" else len(TOPICS))
    assert (await tenants.keyed("bank", "k", token="bank"))[0] == status_of_others
    assert (await tenants.post("shop.0/messages", MESSAGE, token=token))[0] == 201, "without a key"


KEY = {"Idempotency_Key": "k"}
DELAYED = {"message": 1, "delayMs": 1}
EVENT = {"specversion": "1.0", "id": "1", "source": "s", "type": "t"}


@pytest.mark.parametrize(
    ("path", "body", "headers", "count"),
    [
        ("/topic/{}/publish", MESSAGE, KEY, 1),
        ("{}/messages", MESSAGE, KEY, 1),
        ("{}/messages", MESSAGE | {"producer": {"id": "p", "sequence": 1}}, {}, 1),
        ("{}/sink", EVENT, {"Content_Type": "application/cloudevents+json"}, 1),
        ("{}/messages:batch", [MESSAGE] * 2, KEY, 2),
        ("{}/messages:batch", [DELAYED] * 2, KEY, 2),
        ("{}/messages:batch", [EVENT], {"Content_Type": "application/cloudevents-batch+json"}, 1),
        ("{}/stream", [1, 2], KEY, 1),
        ("{}/messages:batch?atomic=true", [MESSAGE] * 2, KEY, 1),
        ("{}/messages:batch?atomic=true", [DELAYED] * 2, KEY, 1),
    ],
)
async def test_each_way_to_publish_refuses_new_keys_and_answers_repeats(
    tenants: Tenants, path: str, body: object, headers: dict[str, Any], count: int
) -> None:
    await tenants.fill(*TOPICS[:5], count=1)
    replies = [await tenants.post(path.format(topic), body, **headers) for topic in TOPICS[: QUOTA // count]]
    assert all(status < 300 for status, _ in replies), replies
    for node in (0, 1):
        assert is_refused(await tenants.post(path.format("shop.4"), body, node=node, **headers), "rememberedKeys")
        status, again = await tenants.post(path.format("shop.0"), body, node=node, **headers)
        assert status < 300
        first = replies[0][1]
        assert again.get("results", [again])[0].get("id") == first.get("results", [first])[0].get("id")
    assert len(tenants.cluster.lead.machine.state.dedupe) == QUOTA


async def test_a_forward_needs_a_key_from_the_quota_or_its_reserve_and_its_repeat_does_not(tenants: Tenants) -> None:
    await tenants.fill("shop.0")
    await tenants.keyed("shop.2", "k")
    await tenants.keyed("shop.3", "k")
    bodies = [
        {"ack": [each], "topic": "shop.1", "messages": [MESSAGE]} for each in leases(await tenants.pull("shop.0"))
    ]
    statuses = [(await tenants.post("shop.0/consumers/c/forward", body))[0] for body in (*bodies, bodies[0])]
    assert statuses == [200, 200, 200, 429, 200]


async def test_a_known_producer_goes_on_and_new_keys_fit_after_the_announced_time(tenants: Tenants) -> None:
    for sequence in (1, 2):
        for topic in TOPICS[:QUOTA]:
            body = MESSAGE | {"producer": {"id": "p", "sequence": sequence}}
            assert (await tenants.post(f"{topic}/messages", body))[0] == 201
    _, problem = await tenants.keyed("shop.0", "k")
    tenants.advance(problem["details"]["retryAfterMs"] - 1)
    assert is_refused(await tenants.keyed("shop.0", "k"), "rememberedKeys")
    tenants.advance(1)
    assert (await tenants.keyed("shop.0", "k"))[0] == 201


async def test_keys_of_other_topics_through_another_node_count_after_a_second(tenants: Tenants) -> None:
    for number, topic in enumerate(TOPICS[:QUOTA]):
        assert (await tenants.keyed(topic, "k", node=min(number, 1)))[0] == 201
    tenants.advance(SUM_MS)
    assert is_refused(await tenants.keyed("shop.0", "new"), "rememberedKeys")


@pytest.mark.parametrize(("token", "held_count", "left_count"), [("shop", QUOTA, 10), ("root", 20, 0)])
async def test_only_a_token_without_the_quota_uses_up_the_leases_of_all(
    tenants: Tenants, token: str, held_count: int, left_count: int
) -> None:
    await tenants.fill("bank", *TOPICS)
    await asyncio.gather(*(tenants.pull(topic, token=token, max=3) for topic in TOPICS))
    assert tenants.held_count == held_count
    assert len(leases(await tenants.pull("bank", token="bank"))) == left_count
    assert len((await tenants.pull("shop.0", token=token, autoCommit=True))[1]["deliveries"]) == 10


async def test_a_worker_at_its_quota_goes_on_right_after_it_acknowledges(tenants: Tenants) -> None:
    await tenants.fill("shop.0", "shop.1")
    first = leases(await tenants.pull("shop.0"))
    assert is_refused(await tenants.pull("shop.1"), "inFlight")
    second = leases(await tenants.pull("shop.0", ack=first))
    assert len(second) == QUOTA
    status, answer = await tenants.pull("shop.0", ack=first)
    assert (status, answer["deliveries"], len(answer["failed"])) == (200, [], QUOTA), "the results of acks are shown"
    assert (await tenants.post("shop.0/consumers/c/ack", {"ack": second[:3]}, node=1))[0] == 200
    assert len(leases(await tenants.pull("shop.1"))) == 3


async def test_expired_leases_are_redelivered_at_the_quota(tenants: Tenants) -> None:
    await tenants.fill("shop.0", "shop.1", count=QUOTA)
    await tenants.pull("shop.0", leaseMs=1000)
    assert is_refused(await tenants.pull("shop.1"), "inFlight")
    tenants.advance(10_000)
    assert [each["deliveryCount"] for each in (await tenants.pull("shop.0"))[1]["deliveries"]] == [2] * QUOTA


async def test_new_messages_that_go_before_redeliveries_exceed_the_quota_by_a_bounded_number(tenants: Tenants) -> None:
    for topic in TOPICS[:QUOTA]:
        await tenants.fill(topic, count=1)
        await tenants.post(f"{topic}/consumers/c/ack", {"release": leases(await tenants.pull(topic))})
        await tenants.post(f"{topic}/messages:batch", [{"message": 1, "priority": "high"}] * 10)
    for topic in TOPICS[:QUOTA] * 5:
        await tenants.pull(topic)
    assert tenants.held_count == QUOTA + EXCESS_MAX


async def test_a_pull_over_several_topics_takes_what_the_quota_leaves(tenants: Tenants) -> None:
    await tenants.fill(*TOPICS[:3], count=3)
    body = {"topics": ["shop.*"], "consumer": "c", "max": 9}
    assert len(leases(await tenants.post("/v1/pull", body))) == QUOTA
    assert is_refused(await tenants.post("/v1/pull", body), "inFlight")


async def test_long_polls_reserve_nothing_while_they_wait_and_keep_the_quota_when_they_wake(tenants: Tenants) -> None:
    polls = [asyncio.create_task(tenants.pull(topic, waitMs=9000)) for topic in TOPICS[:3]]
    await until(lambda: tenants.brokers[0].polls_count == 3)
    await tenants.fill(*TOPICS[:3], count=QUOTA)
    assert sorted(status for status, _ in await asyncio.gather(*polls)) == [200, 429, 429]
    assert tenants.held_count <= QUOTA


async def test_a_pull_that_fails_returns_its_room(tenants: Tenants) -> None:
    await tenants.fill("shop.0")
    tenants.cluster.elect(None)
    tenants.advance(20_000)
    assert (await tenants.pull("shop.0"))[0] == 503
    tenants.cluster.elect("n1")
    assert len(leases(await tenants.pull("shop.0"))) == QUOTA


async def test_a_stream_that_acknowledges_by_resuming_ends_at_the_quota(tenants: Tenants) -> None:
    await tenants.fill("shop.0")
    url, headers = f"{tenants.urls[0]}/v1/topics/shop.0/consumers/c/events?ack=auto", {"Authorization": "Bearer shop"}
    for _ in range(2):
        async with asyncio.timeout(30), tenants.session.get(url, headers=headers) as stream:
            ids = [line[4:] for line in (await stream.text()).splitlines() if line.startswith("id: ")]
        assert len(ids) == tenants.held_count == QUOTA
        headers["Last-Event-ID"] = ids[-1]


async def test_each_topic_of_a_waiting_pull_counts_among_the_polls_of_its_token(tenants: Tenants) -> None:
    for topics in (TOPICS[:QUOTA], TOPICS[QUOTA : 2 * QUOTA]):
        body = {"topics": topics, "consumer": "c", "waitMs": 9000}
        waiting = asyncio.gather(tenants.post("/v1/pull", body), tenants.pull("bank", token="bank", waitMs=9000))
        await until(lambda: tenants.brokers[0].polls_count == QUOTA + 1)
        assert is_refused(await tenants.pull("shop.x", waitMs=9000), "longPolls")
        assert is_refused(await tenants.post("/topic/shop.x/consume?consumerID=c&waitMs=9000", None), "longPolls")
        await tenants.fill(topics[0], "bank", count=1)
        assert [len(leases(reply)) for reply in await waiting] == [1, 1]


async def test_a_node_that_lags_catches_up_before_it_refuses(tenants: Tenants, monkeypatch: pytest.MonkeyPatch) -> None:
    freshness = tenants.cluster["n2"].engine.freshness

    def catch_up(done: Any) -> None:
        monkeypatch.undo()
        freshness.try_briefly(done)

    def lag() -> None:
        monkeypatch.setattr(tenants.cluster["n2"], "apply", lambda: 0)
        monkeypatch.setattr(freshness, "try_briefly", catch_up)

    await tenants.fill("shop.0")
    held = leases(await tenants.pull("shop.0"))
    lag()
    await tenants.post("shop.0/consumers/c/ack", {"ack": held})
    assert len(leases(await tenants.pull("shop.0", node=1))) == QUOTA
    await tenants.post("shop.0/messages:batch", [MESSAGE] * QUOTA, Idempotency_Key="all")
    lag()
    _, first = await tenants.keyed("shop.0", "k", token="root")
    assert (await tenants.keyed("shop.0", "k", node=1))[1]["id"] == first["id"]


@pytest.mark.parametrize("end", ["revoked", "expired", "created again without the role"])
async def test_an_open_stream_delivers_nothing_after_its_token_has_ended(tenants: Tenants, end: str) -> None:
    headers = tenants.tokens.give("brief", "consume", ttl_ms=1000)
    await tenants.fill("bank", count=1)
    url = f"{tenants.urls[0]}/v1/topics/bank/consumers/c/events"
    async with asyncio.timeout(30), tenants.session.get(url, headers=headers) as stream:
        assert b"event: message" in await stream.content.readuntil(b"\n\n")
        if end == "revoked":
            await tenants.tokens.revoke_token("brief", deadline_ms=0)
        elif end == "expired":
            tenants.tokens.time_ms += 1000
        else:
            tenants.tokens.give("brief", "publish")
        await tenants.fill("bank", count=1)
        assert await stream.content.readline() == b""


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("bank/consumers/c/pull", {"waitMs": 20_000}),
        ("bank/consumers/c/pull", {"waitMs": 20_000, "autoCommit": True}),
        ("/v1/pull", {"waitMs": 20_000, "topics": ["bank"], "consumer": "c"}),
        ("/topic/bank/consume?consumerID=c&waitMs=20000", None),
    ],
)
async def test_a_poll_that_waits_while_its_token_is_revoked_leaves_the_next_message_to_others(
    tenants: Tenants, path: str, body: object
) -> None:
    tenants.tokens.give("brief", "consume")
    await tenants.fill("bank", count=1)
    await tenants.pull("bank", token="root", autoCommit=True)
    revoked = asyncio.create_task(tenants.post(path, body, token="brief"))
    await until(lambda: tenants.brokers[0]._pulls.waiting_count == 1)
    valid = asyncio.create_task(tenants.pull("bank", token="bank", waitMs=20_000))
    await until(lambda: tenants.brokers[0]._pulls.waiting_count == 2)
    await tenants.tokens.revoke_token("brief", deadline_ms=0)
    await tenants.fill("bank", count=1)
    assert (await revoked)[0] == 401
    assert len(leases(await valid)) == 1


async def test_a_consumer_whose_pulls_are_refused_does_not_expire_as_idle(tenants: Tenants) -> None:
    await tenants.fill("shop.0", "shop.1")
    url, root = f"{tenants.urls[0]}/v1/topics/shop.1/consumers/c", {"Authorization": "Bearer root"}
    async with tenants.session.put(url, json={"expireAfterMs": 600_000}, headers=root) as answer:
        assert answer.status == 201, await answer.text()
    assert len(leases(await tenants.pull("shop.0", leaseMs=3_600_000))) == QUOTA
    for _ in range(10):
        tenants.advance(100_000)
        assert is_refused(await tenants.pull("shop.1"), "inFlight")
    assert "c" in tenants.cluster.lead.machine.state.topics["shop.1"].consumers


async def test_a_batch_with_more_keys_than_the_quota_is_given_no_time_to_wait_for(tenants: Tenants) -> None:
    reply = await tenants.post("shop.0/messages:batch", [MESSAGE] * (QUOTA + 1), Idempotency_Key="k")
    assert is_refused(reply, "rememberedKeys")
    assert "retryAfterMs" not in reply[1]["details"]


async def test_a_token_can_not_make_the_dead_letters_of_others_its_own(tenants: Tenants) -> None:
    async def named(name: str, token: str) -> int:
        return (await tenants.patch("shop.0", {"deadLetterTopic": name}, token=token))[0]

    tenants.tokens.give("owner", "manage:shop.0", "consume:shop.0")
    tenants.tokens.give("reader", "manage", "consume:shop.*")
    await tenants.fill("shop.0", count=1)
    assert [await named("bank.failed", token) for token in ("owner", "reader", "root", "owner")] == [403, 403, 200, 200]
    assert tenants.cluster.lead.machine.state.topics["shop.0"].config.dead_letter_topic == "bank.failed"
    assert [await named("shop.failed", "reader"), await named("shop.0.dead", "owner")] == [200, 200]
    assert (await tenants.patch("bank", {"deadLetterTopic": "shop.failed"}, token="reader"))[0] == 403


@pytest.mark.parametrize("path", ["bank/messages", "/topic/bank/publish"])
@pytest.mark.parametrize("beside", [{"headers": {"h": "x" * 200}}, {"partitionKey": "x" * 200}])
async def test_headers_and_keys_count_as_bytes(tenants: Tenants, path: str, beside: dict[str, Any]) -> None:
    await tenants.fill("bank", count=1)
    tenants.tokens.give("small", "publish", quotas=Quotas(stored_bytes=100))
    assert (await tenants.post(path, MESSAGE | beside, token="small"))[0] == 429


async def test_a_change_shows_the_message_only_to_a_token_that_may_consume(tenants: Tenants) -> None:
    tenants.tokens.give("writer", "publish")
    secret = {"message": "secret", "headers": {"h": "secret"}, "partitionKey": "secret"}
    _, published = await tenants.post("bank/messages", secret, token="bank")
    for token, count in (("writer", 0), ("bank", 3)):
        status, shown = await tenants.patch(f"bank/messages/{published['id']}", {"priority": "high"}, token=token)
        assert (status, str(shown).count("secret")) == (200, count)


async def test_changes_of_a_message_count_for_the_bytes_that_a_token_stores(tenants: Tenants) -> None:
    tenants.tokens.give("small", "publish:q", quotas=Quotas(stored_bytes=25_000))
    _, published = await tenants.post("q/messages", {"message": "x" * 10_000}, token="small")
    changes = [{"priority": name} for name in ("high", "low", "high")]
    replies = [await tenants.patch(f"q/messages/{published['id']}", each, token="small") for each in changes]
    assert [status for status, _ in replies] == [200, 200, 429]
