"""The relay leaves a member of another shard that is silent or unfit, and stays with one that is only far or busy.

No timeout of the nodes ends within a test, so only the relay's own verdict can end a wait for such a member.
tests/sim/test_silent_members.py checks how long that takes.
"""

import asyncio
from collections import Counter
from contextlib import contextmanager
from itertools import count

import pytest
import pytest_asyncio

from tests.cluster.support.clients import Http
from tests.cluster.support.impatient import impatient_clients, raw_request
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.shard_topics import publish, stored
from tests.cluster.support.sqs import Queue, sqs_client, sqs_url
from tests.cluster.support.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")
HOME = "shard-1"
NEVER_MS = 600_000
WAIT_MS = 60_000
_numbers = count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shards(tmp_path_factory):
    settings = {"request_timeout_ms": NEVER_MS, "connect_timeout_ms": NEVER_MS, "long_poll_ms_max": WAIT_MS}
    async with Http() as http:
        with sharded(tmp_path_factory.mktemp("shards"), http, is_proxied=True, has_sqs=True, **settings) as made:
            await made.form(1, 3)
            yield made


@pytest_asyncio.fixture(loop_scope="module")
async def topic(shards):
    """This is a new topic in the home, with the consumer `c`. The faults of the test are healed afterwards."""
    name = f"f1.topic{next(_numbers)}"
    await shards[HOME].wait_ready()
    for path in (name, f"{name}/consumers/c"):
        await shards.until_ok("PUT", f"/v1/topics/{path}", {})
    yield name
    shards.heal()


async def relayed_to(shards, topic):
    answer = await shards.until_ok("GET", f"/v1/topics/{topic}")
    return shards[HOME][answer.headers["FalconQ-Node"]]


async def leader_in_use(shards, topic):
    """Makes the member that gets the relayed requests the leader, so that the relay stays with it."""

    async def probe():
        member = await relayed_to(shards, topic)
        await shards.call(member, "POST", f"/v1/cluster/leader?shard={HOME}", {"to": member.name})
        return member is await shards[HOME].leader() is await relayed_to(shards, topic) and member

    return await until("the relay uses the leader", probe)


async def successor_of(shards, leader):
    async def probe():
        found = await shards[HOME].leader([node for node in shards[HOME].running if node is not leader])
        return found is not leader and found

    return await until("the other members have a new leader", probe)


async def waiting(shards, member, request):
    """Starts a request, and returns its task once it waits for messages in the member."""

    async def waits():
        return await shards[HOME].metric(member, "falconq_broker_waiting_polls") > before

    before = await shards[HOME].metric(member, "falconq_broker_waiting_polls")
    task = asyncio.create_task(request)
    await until("the request waits", waits)
    return task


def pull(shards, topic, **headers):
    path = f"/v1/topics/{topic}/consumers/c/pull"
    return shards.call(shards.node(), "POST", path, {"waitMs": WAIT_MS}, headers=headers, timeout=2 * WAIT_MS / 1000)


@contextmanager
def paused(_shards, member):
    member.pause()
    try:
        yield
    finally:
        member.resume()


@contextmanager
def unreachable(shards, member):
    shards.proxies.hold_all(f"{HOME}/{member.name}")
    shards[HOME].proxies.hold_all(member.name)
    yield
    shards.heal()


@pytest.mark.parametrize("fault", [paused, unreachable])
async def test_requests_leave_a_silent_leader_and_no_write_is_sent_twice(shards, topic, fault):
    leader = await leader_in_use(shards, topic)
    named = {"Pull-Id": "1" * 32}
    pulling = await waiting(shards, leader, pull(shards, topic, **named))
    await asyncio.gather(*(relayed_to(shards, topic) for _ in range(5)))  # This leaves links in the pool.
    with fault(shards, leader):
        reading = asyncio.create_task(shards.call(shards.node(), "GET", f"/v1/topics/{topic}"))
        writes = await asyncio.gather(*(publish(shards, topic, number) for number in range(20)))
        assert (await pulling).body["code"] == "unknown_outcome"
        assert (await reading).status == 200
        assert {each.status for each in writes} <= {201, 503, 504}
        await successor_of(shards, leader)
        await shards.until_ok("POST", f"/v1/topics/{topic}/messages", {"message": "later"})
        assert (await pull(shards, topic, **named, **{"Pull-Retry": "true"})).status == 200
        assert leader not in [await relayed_to(shards, topic) for _ in range(10)]
    await shards[HOME].converge()
    counts = Counter(await stored(shards, topic))
    allowed = {201: (1,), 503: (0,), 504: (0, 1)}
    assert [number for number, each in enumerate(writes) if counts[number] not in allowed[each.status]] == []


async def test_the_relay_learns_from_clients_that_leave_first(shards, topic):
    leader = await leader_in_use(shards, topic)
    other = next(node for node in shards[HOME].running if node is not leader)

    async def has_message():
        answer = await shards.call(other, "GET", f"/topic/{topic}/peek?offset=0&batch=1")
        return bool(answer.body.get("messages"))

    request = raw_request("POST", f"/v1/topics/{topic}/messages", {"message": 1})
    with paused(shards, leader):
        async with impatient_clients(shards.node(), request, 1, patience_s=0.3):
            await until("a publish has reached another member", has_message)


async def test_dead_links_are_dropped_together_and_their_member_is_used_again(shards, topic):
    leader = await leader_in_use(shards, topic)
    path = f"/v1/topics/{topic}/consumers/c/pull"  # While these wait, the relay opens the link of its probes too.
    await asyncio.gather(*(shards.call(shards.node(), "POST", path, {"waitMs": 1000}) for _ in range(20)))
    shards.proxies.strand(f"{HOME}/{leader.name}")
    assert (await publish(shards, topic, "lost")).status == 504
    assert {(await publish(shards, topic, number)).status for number in range(20)} == {201}
    for node in shards[HOME].running:
        if node is not leader:
            shards.proxies.isolate(f"{HOME}/{node.name}")
    assert await relayed_to(shards, topic) is leader


async def test_a_pull_over_several_shards_goes_on_waiting_at_another_member(shards, topic):
    leader = await leader_in_use(shards, topic)
    body = {"topics": ["own", topic], "consumer": "c", "waitMs": WAIT_MS}
    pulling = await waiting(shards, leader, shards.call(shards.node(), "POST", "/v1/pull", body, timeout=120))
    with paused(shards, leader):
        successor = await successor_of(shards, leader)
        assert (await shards.call(successor, "POST", f"/v1/topics/{topic}/messages", {"message": 1})).status == 201
        assert [each["message"] for each in (await pulling).body["deliveries"]] == [1]


async def test_waiting_pulls_and_sqs_requests_go_on_when_a_member_refuses_them_as_unfit(shards, topic):
    await shards.place(jobs=HOME)
    queue = await asyncio.to_thread(Queue, sqs_client(sqs_url(shards.node())), "jobs")
    leader = await leader_in_use(shards, topic)
    pulling = await waiting(shards, leader, pull(shards, topic))
    receiving = await waiting(shards, leader, asyncio.to_thread(queue.receive, WaitTimeSeconds=20))
    shards[HOME].proxies.isolate(leader.name)
    successor = await successor_of(shards, leader)
    assert (await shards.call(successor, "POST", f"/v1/topics/{topic}/messages", {"message": 1})).status == 201
    await asyncio.to_thread(sqs_client(sqs_url(successor)).send_message, QueueUrl=queue.url, MessageBody="m")
    assert [each["message"] for each in (await pulling).body["deliveries"]] == [1]
    assert [each["Body"] for each in await receiving] == ["m"]


@pytest.mark.parametrize(("far_count", "clients"), [(3, 5), (1, 5), (0, 100)], ids=["far shard", "far leader", "flood"])
async def test_slow_round_trips_and_overload_cause_no_error(shards, topic, far_count, clients):
    async def publish_some():
        return [(await publish(shards, topic, number)).status for number in range(3)]

    async def statuses_without_election():
        """A machine that is too busy may really stop the leader, which an election shows."""
        leader = await leader_in_use(shards, topic)
        term = (await shards[HOME].view(leader))["term"]
        for node in sorted(shards[HOME].running, key=lambda each: each is not leader)[:far_count]:
            shards.proxies.delay([HOME, f"{HOME}/{node.name}"], 0.25)
        idle = shards.call(shards.node(), "POST", "/v1/topics/f1.idle/consumers/c/pull", {"waitMs": 3000})
        waited, *published = await asyncio.gather(idle, *(publish_some() for _ in range(clients)))
        shards.heal()
        statuses = {waited.status, *(status for each in published for status in each)}
        return (await shards[HOME].view(await shards[HOME].leader()))["term"] == term and statuses

    assert await until("a round has had no election", statuses_without_election) == {201, 204}
