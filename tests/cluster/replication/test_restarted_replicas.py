"""A restarted node writes what the others write, while messages of a fair topic are pulled and cancelled.

Release 0.2.0 does not, so these tests also bring back a node that it has stopped.
"""

import asyncio
from contextlib import asynccontextmanager

from falconq_cluster.client import AsyncClient
from falconq_cluster.common.errors import EXIT_BUG
from tests.cluster.support.clients import Http
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import until
from tests.history import RELEASE_0_2_0
from tests.stored.legacy import lease, send

TOPIC, CONSUMERS, KEYS = "jobs", ("workers", "audit"), "abcde"
"""The consumers are not created in the order of their names."""
CLIENTS, CANCELLATIONS = 4, 100


async def declare(node):
    await send(node, "PUT", TOPIC, {"fairness": "key"})
    for name in CONSUMERS:
        await send(node, "PUT", f"{TOPIC}/consumers/{name}", {})


async def run_load(http, node):
    """Cancels waiting messages while both consumers pull, so that the three often share a log entry."""
    batch = [{"message": number, "partitionKey": key} for key in KEYS for number in range(200)]
    published = await send(node, "POST", f"{TOPIC}/messages:batch", batch)
    waiting = [each["id"] for each in published["results"]][-CANCELLATIONS:]

    async def cancel():
        while waiting:
            answer = await http.call("DELETE", f"{node.url}/v1/topics/{TOPIC}/messages/{waiting.pop()}")
            assert answer.status < 300 or answer.body["code"] == "already_delivered", answer

    async def work(name):
        while waiting:
            if leases := await lease(node, f"{TOPIC}/consumers/{name}", 1):
                await send(node, "POST", f"{TOPIC}/consumers/{name}/ack", {"ack": leases})

    async with asyncio.TaskGroup() as group:
        for _ in range(CLIENTS):
            for job in (cancel(), *map(work, CONSUMERS)):
                group.create_task(job)


@asynccontextmanager
async def running(cluster, release=None):
    """Starts the cluster, and yields its leader."""
    for node in cluster.nodes.values():
        node.start(**release.environment if release else {})
    async with Http(is_checked=False) as cluster.http:
        await cluster.wait_ready()
        yield await cluster.leader()


async def restart(cluster, node, release=None):
    assert await asyncio.to_thread(node.terminate) == 0, node.log_tail()
    node.start(**release.environment if release else {})
    await cluster.wait_ready(node.name)


async def upgrade(cluster):
    await cluster.terminate_all()
    cluster.start()
    await cluster.wait_ready()


async def assert_all_agree(cluster):
    await run_load(cluster.http, await cluster.leader())
    assert len(cluster.running) == 3
    await cluster.compare_stores()


async def test_a_restarted_follower_keeps_running(make_cluster):
    async with running(cluster := make_cluster()) as leader:
        await declare(leader)
        await restart(cluster, (await cluster.followers())[0])
        await assert_all_agree(cluster)


async def test_leased_and_failed_messages_of_0_2_0_carry_over(make_cluster, tmp_path):
    async with running(cluster := make_cluster(), earlier_release(RELEASE_0_2_0, tmp_path)) as node:
        await send(node, "PUT", "old", {"fairness": "key", "retention": {"acked": True}})
        batch = [{"message": number, "partitionKey": KEYS[number % 5]} for number in range(300)]
        await send(node, "POST", "old/messages:batch", batch)
        pulled = await send(node, "POST", "old/consumers/workers/pull", {"max": 300, "leaseMs": 3_600_000})
        ids, leases = zip(*((each["id"], each["lease"]["id"]) for each in pulled["deliveries"]), strict=True)
        nacks = [{"id": each, "delayMs": 0} for each in leases[10:110]]
        await send(node, "POST", "old/consumers/workers/ack", {"ack": leases[110:], "nack": nacks})
        await upgrade(cluster)
        async with AsyncClient(node.url) as client:

            async def is_converted():
                return (await client.topic("old")).stored_count == 110

            await until("the settled messages are gone", is_converted)
            again = await client.pull("old", "workers", count=300)
            assert sorted((each.id, each.delivery_count) for each in again) == sorted((each, 2) for each in ids[10:110])
            held = [*leases[:10], *(each.lease.id for each in again)]
            assert not (await client.settle("old", "workers", ack=held)).failed
        await cluster.compare_stores()


async def test_a_node_that_0_2_0_has_stopped_comes_back_with_this_release(make_cluster, tmp_path):
    old = earlier_release(RELEASE_0_2_0, tmp_path)
    async with running(cluster := make_cluster(), old) as leader:
        await declare(leader)
        stopped, _ = await cluster.followers()
        await restart(cluster, stopped, old)

        async def has_stopped():
            await run_load(cluster.http, leader)
            return not stopped.is_running

        await until("the restarted node has stopped", has_stopped)
        assert stopped.wait() == EXIT_BUG
        await run_load(cluster.http, leader)
        await upgrade(cluster)
        await assert_all_agree(cluster)
