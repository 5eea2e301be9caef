"""Real nodes whose wall clocks jump, and waits that outlast restarts."""

import asyncio
import struct
import time
from datetime import UTC, datetime, timedelta

import pytest

from chaos.cluster.pods import CLOCK_POSITION, build_shim
from falconq_cluster.client import AsyncClient
from tests.cluster.support.faketime import FakedClock
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.deploy.tools import need

HOUR_S, YEAR_S = 3600, 365 * 86_400
HOUR_MS = 1000 * HOUR_S


class Clocks:
    """Starts nodes with wall clocks that can be set."""

    def __init__(self, cluster, shim):
        self._cluster, self._shim = cluster, shim
        for name in cluster.members:
            self._file(name).write_bytes(bytes(64))

    def _file(self, name):
        return self._cluster.directory / f"{name}.clock"

    async def start(self):
        for name in self._cluster.members:
            self._cluster[name].start(LD_PRELOAD=str(self._shim), DISK_SHIM_CONTROL=str(self._file(name)))
        await self._cluster.wait_ready()

    def set(self, ahead_s, *names):
        for name in names or self._cluster.members:
            with self._file(name).open("r+b") as file:
                file.seek(CLOCK_POSITION)
                file.write(struct.pack("<q", ahead_s * 10**9))


@pytest.fixture(scope="module")
def shim(tmp_path_factory):
    need("gcc")
    return build_shim(tmp_path_factory.mktemp("shim"), "clock")


async def hours_ahead(http, node):
    """Returns how far the timestamp of a new message is ahead of the true time, or None if it was refused."""
    answer = await http.call("POST", f"{node.url}/v1/topics/probes/messages", json={"message": 1})
    if answer.status >= 500:
        return None
    return round((datetime.fromisoformat(answer.body["timestamp"]).timestamp() - time.time()) / HOUR_S)


async def test_log_time_follows_a_majority_and_no_lease_ends_and_no_message_is_removed(make_cluster, http, shim):
    cluster = make_cluster()
    clocks = Clocks(cluster, shim)
    await clocks.start()
    leader, (follower, _) = await cluster.leader(), await cluster.followers()
    async with AsyncClient([node.url for node in cluster.running]) as client:
        await client.put_topic("jobs", {"retention": {"ms": HOUR_MS}, "overflow": "drop-oldest"})
        await client.publish_batch("jobs", ["leased", "waiting"])
        await client.publish("jobs", "delayed", delay_ms=2 * HOUR_MS)
        [leased] = await client.pull("jobs", "c", count=1, lease_ms=600_000)
        clocks.set(8 * HOUR_S, leader.name)

        async def is_alone():
            return await cluster.metric(leader, "falconq_raft_log_time_skew_seconds") < -HOUR_S

        await until("the leader's clock is ahead", is_alone)
        assert await hours_ahead(http, leader) == 0
        clocks.set(8 * HOUR_S, follower.name)

        async def has_followed():
            return await hours_ahead(http, follower) == 8

        await until("log time follows", has_followed)
        received = []
        while len(received) < 2:
            received += await client.pull("jobs", "c", wait_ms=10_000)
            assert received
        assert [each.message for each in received] == ["waiting", "delayed"]
        await leased.ack()


async def test_a_node_that_started_a_year_ahead_keeps_its_messages_and_is_set_back(make_cluster, http, shim):
    cluster = make_cluster(count=1)
    node, clocks = cluster["n1"], Clocks(cluster, shim)
    await clocks.start()
    async with AsyncClient(node.url) as client:
        await client.publish("jobs", "before")
        node.kill()
        clocks.set(YEAR_S)
        await clocks.start()
        await client.publish("jobs", "ahead")
        await client.publish("jobs", "delayed", delay_ms=3000)
        node.kill()
        clocks.set(0)
        await clocks.start()
        assert await hours_ahead(http, node) == YEAR_S // HOUR_S
        for said in ("now follows the members' clocks", "nothing was changed"):
            done = await asyncio.to_thread(cluster.cli, "cluster", "reset-clock", "--yes", "--url", node.url)
            assert said in done.stdout, done.stderr
        node.kill()
        await clocks.start()
        assert await hours_ahead(http, node) == 0

        async def are_all_there():
            return [each["message"] for each in await cluster.read_all(node, "jobs")] == ["before", "ahead", "delayed"]

        await until("the delayed message has entered", are_all_there)


async def test_a_reset_makes_no_message_early_and_no_later_job_unknown(make_cluster, http, shim):
    cluster = make_cluster(count=1)
    node, clocks = cluster["n1"], Clocks(cluster, shim)
    await clocks.start()
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as client:
        next_year = datetime.now(UTC) + timedelta(days=350)
        earlier = [
            await client.publish("jobs", "fixed", due_at=next_year),
            await client.publish("jobs", "earlier", delay_ms=timedelta(days=350)),
        ]
        clocks.set(300 * 24 * HOUR_S)

        async def is_ahead():
            return await hours_ahead(http, node)

        await until("log time follows", is_ahead)
        await client.publish("jobs", "wrong", delay_ms=3000)
        clocks.set(0)

        async def has_noticed():
            return (await client.cluster()).log_time_ahead_ms

        await until("the node has read its corrected clock", has_noticed)
        await client.reset_clock()
        [wrong] = await client.pull("jobs", "c", wait_ms=20_000)
        await wrong.ack()
        for each in earlier:
            assert (await client.job("jobs", each.id)).due_at == each.due_at

        later = await client.publish("jobs", "later", ttl_ms=24 * HOUR_MS)
        [leased] = await client.pull("jobs", "c")
        await leased.ack()
        assert (await client.job("jobs", later.id)).status == "acked"


async def test_a_worker_that_was_off_for_eight_days_does_not_run_its_finished_jobs_again(make_cluster, tmp_path):
    cluster, clock = make_cluster(count=1), FakedClock(tmp_path)
    cluster["n1"].start(**clock.environment)
    await cluster.wait_ready()
    async with AsyncClient(cluster["n1"].url, timeout_s=DEADLINE_SECONDS) as client:
        await client.put_topic("jobs")
        await client.put_consumer("jobs", "idle", {"expireAfterMs": "7d"})
        await client.publish_batch("jobs", [1, 2, 3])
        for job in await client.pull("jobs", "worker", count=3):
            await job.ack()
        await clock.jump(cluster["n1"], "+8d")

        async def has_idle_expired():
            return "idle" not in [each.consumer for each in await client.consumers("jobs")]

        await until("the consumer with an expiry has expired", has_idle_expired)
        await client.publish("jobs", 4)
        assert [job.message for job in await client.pull("jobs", "worker", count=10)] == [4]


async def test_a_family_does_not_move_into_a_shard_whose_clock_is_far_ahead(tmp_path, http, shim):
    with sharded(tmp_path, http) as shards:
        await shards.form(1, 1)
        await shards.place(jobs="shard-0")
        target, clocks = shards["shard-1"], Clocks(shards["shard-1"], shim)
        target.kill_all()
        clocks.set(YEAR_S)
        await clocks.start()
        async with AsyncClient(shards.node().url, timeout_s=DEADLINE_SECONDS) as client:
            await client.publish("f1", "ahead")
            await client.publish("jobs", "for a day", ttl_ms=24 * HOUR_MS)
            await shards.run("shard", "move", "jobs", "shard-1", "--no-wait")

            async def error():
                listed = (await shards.run("shard", "list")).stdout
                return "failed: " in listed and listed

            assert "reset-clock" in await until("the move is refused", error)
            clocks.set(0)

            async def has_noticed():
                return (await client.cluster(shard="shard-1")).log_time_ahead_ms > HOUR_MS

            await until("the shard has read its corrected clock", has_noticed)
            await shards.run("cluster", "reset-clock", "--shard", "shard-1", "--yes")
            await shards.run("shard", "move", "jobs", "shard-1", "--no-wait")

            async def has_moved():
                return (await client.home("jobs")).shard == "shard-1"

            await until("the family has moved", has_moved)
            assert [each.message for each in await client.pull("jobs", "c")] == ["for a day"]


@pytest.mark.parametrize("stop", ["terminate", "kill"])
async def test_a_wait_ends_although_the_node_never_runs_for_as_long(make_cluster, stop):
    cluster = make_cluster(count=1)
    node = cluster["n1"]
    node.start()
    await cluster.wait_ready()
    async with AsyncClient(node.url) as client:
        await client.publish_batch("jobs", ["first", "second"])
        await client.put_consumer("jobs", "c", {"rate": {"messages": 1, "perMs": 5000}})
        [first] = await client.pull("jobs", "c")
        await first.ack()
        for _ in range(4):
            if received := await client.pull("jobs", "c", wait_ms=3500):
                break
            getattr(node, stop)()
            node.start()
            await cluster.wait_ready()
        assert [each.message for each in received] == ["second"]
