"""How long the relay stays with a silent member of another shard, and which silences it does not act on."""

import asyncio

import pytest

from falconq_cluster.server.shards.transport.links import Link
from falconq_cluster.server.shards.transport.pool import AVOID_MS
from tests.sim.profiles import QUIET
from tests.sim.shards.groups import Groups, begin
from tests.sim.shards.ledger import Ledger
from tests.sim.world.cluster import Host
from tests.sim.world.loop import AsyncWorld
from tests.sim.world.time import US_PER_S

PULL = "/v1/topics/far/consumers/c/pull"


@pytest.fixture
def groups() -> Groups:
    return Groups(AsyncWorld("silent members/1"), QUIET)


def now_s() -> float:
    return asyncio.get_running_loop().time()


async def relay_to_leader(groups: Groups) -> tuple[Host, Host]:
    """Returns a node of shard 0, and the leader of the topic `far`, to which that node has an idle link."""
    await groups.form(1, 3)
    await groups.until_ok("PUT", "/v1/families/far", {"shard": "shard-1"})
    await groups.until_ok("PUT", "/v1/topics/far", {})
    relay = groups["shard-0"].leader()
    for _ in range(3):
        await groups.until_ok("PUT", "/v1/topics/far/consumers/c", {})
        await asyncio.sleep(0.2)
    return relay, groups["shard-1"].leader()


def test_all_requests_leave_a_paused_leader_within_a_second(groups: Groups) -> None:
    async def story() -> None:
        relay, leader = await relay_to_leader(groups)
        pulls = [begin(groups.request(relay, "POST", PULL, {"waitMs": 20_000})) for _ in range(20)]
        await asyncio.sleep(3)
        links = [each for each in groups.serving[relay.name].loop.sockets if isinstance(each.protocol, Link)]
        assert len(links) <= len(pulls) + 3  # Each member has at most one link for probes.
        groups["shard-1"].pause(leader, 30 * US_PER_S)
        began_s = now_s()
        await asyncio.sleep(0.5)
        read = begin(groups.request(relay, "GET", "/v1/topics/far"))
        assert {reply.status for reply in await asyncio.gather(*pulls)} == {504}
        assert (await read).status == 200
        assert now_s() - began_s < 1

    groups.run(story())


def test_one_client_that_leaves_is_enough_and_the_relay_does_not_return_unasked(groups: Groups) -> None:
    """The member still leads, because only the relay's links to it are silent."""

    async def story() -> None:
        ledger = Ledger(groups)
        relay, leader = await relay_to_leader(groups)
        loops = groups.serving[leader.name].loop, groups.serving[relay.name].loop
        groups.world.passes = lambda socket, _: drop(socket) if (socket.loop, socket.peer.loop) == loops else None

        def drop(socket) -> None:
            socket.peer._receive = lambda _data: None

        assert (await groups.request(relay, "GET", "/v1/topics/far", patience_s=0.01)).is_abandoned
        await asyncio.sleep(1)
        until_s = now_s() + 2 * AVOID_MS / 1000
        while (began_s := now_s()) < until_s:
            assert (await ledger.publish(relay, "far")).status == 201
            assert now_s() - began_s < 0.2
            await asyncio.sleep(0.5)
        assert groups["shard-1"].leader() is leader

    groups.run(story())


@pytest.mark.parametrize("paused", ["shard-0", "shard-1"], ids=["the relaying node", "all members"])
def test_a_pause_that_no_other_member_escapes_ends_no_request(groups: Groups, paused: str) -> None:
    async def story() -> None:
        relay, _ = await relay_to_leader(groups)
        pull = begin(groups.request(relay, "POST", PULL, {"waitMs": 8000}))
        await asyncio.sleep(1)
        for number, host in enumerate(groups[paused].live_hosts()):
            groups[paused].pause(host, 3 * US_PER_S + number * 100_000)
        assert (await pull).status == 204

    groups.run(story())


@pytest.mark.parametrize(("path", "body"), [(PULL, {}), ("/v1/pull", {"topics": ["far", "near"], "consumer": "c"})])
def test_a_long_poll_that_an_unfit_member_refuses_waits_for_the_rest_of_its_time(groups: Groups, path, body) -> None:
    async def story() -> None:
        relay, leader = await relay_to_leader(groups)
        began_s = now_s()
        pull = begin(groups.request(relay, "POST", path, body | {"waitMs": 20_000}))
        await asyncio.sleep(12)
        groups["shard-1"].isolate(leader)
        assert (await pull).is_done
        assert 19.9 < now_s() - began_s < 20.5

    groups.run(story())


def test_an_unfit_member_does_not_say_that_no_topic_matches(groups: Groups) -> None:
    async def story() -> None:
        relay, leader = await relay_to_leader(groups)
        groups["shard-1"].isolate(leader)
        await asyncio.sleep(3)
        assert (await Ledger(groups).publish(groups["shard-1"].leader(), "far.new")).is_done
        reply = await groups.request(relay, "POST", "/v1/pull", {"topics": ["far.n*"], "consumer": "c"})
        assert [each["topic"] for each in reply.body["deliveries"]] == ["far.new"]

    groups.run(story())
