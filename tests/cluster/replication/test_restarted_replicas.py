"""A restarted node writes what the others write, while messages of a fair topic are pulled and cancelled.

Release 0.2.0 does not, so these tests also upgrade from it under that load, and bring back a node that it has stopped.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress

from falconq_cluster.client import AsyncClient, Nack, NewMessage
from falconq_cluster.client.errors import AlreadyDelivered
from falconq_cluster.errors import EXIT_BUG
from falconq_cluster.machine.versions import LATEST_VERSION
from tests.cluster.support.clients import Http
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import until
from tests.history import RELEASE_0_2_0

TOPIC, CONSUMERS, KEYS = "jobs", ("workers", "audit"), "abcde"
"""The consumers are not created in the order of their names."""
CLIENTS, CANCELLATIONS = 4, 100


class Load:
    """Cancels waiting messages while both consumers pull, so that the three often share a log entry."""

    def __init__(self, client):
        self.client = client

    async def declare(self):
        await self.client.put_topic(TOPIC, {"fairness": "key"})
        for name in CONSUMERS:
            await self.client.put_consumer(TOPIC, name)

    async def run(self):
        batch = [NewMessage(number, partition_key=key) for key in KEYS for number in range(200)]
        waiting = [each.id for each in await self.client.publish_batch(TOPIC, batch)][-CANCELLATIONS:]

        async def cancel():
            while waiting:
                with suppress(AlreadyDelivered):
                    await self.client.cancel_message(TOPIC, waiting.pop())

        async def work(name):
            while waiting:
                for message in await self.client.pull(TOPIC, name):
                    await message.ack()

        async with asyncio.TaskGroup() as group:
            for _ in range(CLIENTS):
                for job in (cancel(), *map(work, CONSUMERS)):
                    group.create_task(job)


@asynccontextmanager
async def running(cluster, release=None):
    """Starts the cluster, and yields its load."""
    for node in cluster.nodes.values():
        node.start(**release.environment if release else {})
    async with Http(is_checked=False) as cluster.http:
        await cluster.wait_ready()
        async with AsyncClient([node.url for node in cluster.nodes.values()]) as client:
            yield Load(client)


async def restart(cluster, node, release=None):
    if node.is_running:
        assert await asyncio.to_thread(node.terminate) == 0, node.log_tail()
    node.start(**release.environment if release else {})
    await cluster.wait_ready(node.name)


async def assert_all_agree(cluster, load):
    async def has_risen():
        return {view["clusterVersion"] for view in await cluster.views() or []} == {LATEST_VERSION}

    await until("the version has risen", has_risen)
    await load.run()
    assert len(cluster.running) == 3
    await cluster.compare_stores()


async def test_a_restarted_follower_keeps_running(make_cluster):
    async with running(cluster := make_cluster()) as load:
        await load.declare()
        await restart(cluster, (await cluster.followers())[0])
        await assert_all_agree(cluster, load)


async def test_a_rolling_upgrade_from_0_2_0_stops_no_node(make_cluster, tmp_path):
    async with running(cluster := make_cluster(), earlier_release(RELEASE_0_2_0, tmp_path)) as load:
        await load.declare()
        for node in [*await cluster.followers(), await cluster.leader()]:
            await load.run()
            assert len(cluster.running) == 3
            await restart(cluster, node)
        await assert_all_agree(cluster, load)


async def test_leased_and_failed_messages_of_0_2_0_carry_over_in_a_rolling_upgrade(make_cluster, tmp_path):
    async with running(cluster := make_cluster(), earlier_release(RELEASE_0_2_0, tmp_path)) as load:
        client = load.client
        await client.put_topic("old", {"fairness": "key", "retention": {"acked": True}})
        await client.publish_batch("old", [NewMessage(number, partition_key=KEYS[number % 5]) for number in range(300)])
        messages = await client.pull("old", "workers", count=300, lease_ms=3_600_000)
        leased, failed, done = messages[:10], messages[10:110], messages[110:]
        nacks = [Nack(each.lease.id, delay_ms=0) for each in failed]
        await client.settle("old", "workers", ack=[each.lease.id for each in done], nack=nacks)
        for node in [*await cluster.followers(), await cluster.leader()]:
            await restart(cluster, node)

        async def is_converted():
            return (await client.topic("old")).stored_count == len(leased) + len(failed)

        await until("the settled messages are gone", is_converted)
        again = await client.pull("old", "workers", count=300)
        assert sorted((each.id, each.delivery_count) for each in again) == sorted((each.id, 2) for each in failed)
        assert not (await client.settle("old", "workers", ack=[each.lease.id for each in [*leased, *again]])).failed
        await cluster.compare_stores()


async def test_an_upgraded_leader_stops_no_node_of_0_2_0_when_the_consumers_are_new(make_cluster, tmp_path):
    async with running(cluster := make_cluster(), earlier_release(RELEASE_0_2_0, tmp_path)) as load:
        await restart(cluster, cluster["n1"])
        async with AsyncClient(cluster["n1"].url) as client:
            await client.move_leader("n1")
        await load.declare()
        for name in ("n2", "n3"):
            await load.run()
            assert len(cluster.running) == 3
            await restart(cluster, cluster[name])
        await assert_all_agree(cluster, load)


async def test_a_node_that_0_2_0_has_stopped_comes_back_with_this_release(make_cluster, tmp_path):
    old = earlier_release(RELEASE_0_2_0, tmp_path)
    async with running(cluster := make_cluster(), old) as load:
        await load.declare()
        stopped, other = await cluster.followers()
        await restart(cluster, stopped, old)

        async def has_stopped():
            await load.run()
            return not stopped.is_running

        await until("the restarted node has stopped", has_stopped)
        assert stopped.wait() == EXIT_BUG
        await load.run()
        for node in (stopped, other, await cluster.leader()):
            await restart(cluster, node)
            await load.run()
        await assert_all_agree(cluster, load)
