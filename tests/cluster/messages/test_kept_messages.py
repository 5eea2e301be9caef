"""With default settings, a message stays on real nodes until every consumer has finished it."""

import asyncio

from falconq_cluster import __version__
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.cluster.operations.test_upgrade import expect
from tests.cluster.support.clients import Http
from tests.cluster.support.faketime import FakedClock
from tests.cluster.support.queues import Queue
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import until
from tests.history import RELEASE_0_8_0

MIB = 1 << 20
JOB = "x" * 10_000


async def test_a_full_topic_delivers_all_that_it_has_accepted_and_finished_messages_refuse_nothing(http, tmp_path):
    with single_node(tmp_path) as node:
        log = Queue(http, node.url, "log")
        await log.put(retention="1MiB")
        accepted_count, code = await log.fill(JOB)
        assert (accepted_count, code) == (104, "topic_full")
        assert len(await log.finish(300)) == accepted_count
        # One job stays unfinished, so the messages behind it have to give way.
        await log.publish("straggler")
        await log.call("POST", "/consumers/c/pull", {"max": 1, "leaseMs": 600_000})
        for _ in range(300):
            await log.publish(JOB)
            assert await log.finish(1) == [JOB]

        async def is_within_limit():
            return MIB // 2 < (await log.stored())["bytes"] <= MIB

        await until("the log keeps its newest finished messages", is_within_limit)
        assert (await log.finish(1, "late")) == ["straggler"]


async def test_jobs_of_0_8_0_outlast_an_upgrade_and_then_a_year(make_cluster, tmp_path):
    old, clock = earlier_release(RELEASE_0_8_0, tmp_path), FakedClock(tmp_path)
    cluster = make_cluster()
    nodes = [cluster[name] for name in cluster.members]
    for node in nodes:
        node.start(**old.environment)
    async with Http(is_checked=False) as cluster.http:
        await cluster.wait_ready()
        unread, behind, ring = (Queue(cluster.http, nodes[0].url, name) for name in ("unread", "behind", "ring"))
        await unread.publish("job")
        await behind.publish("finished", "dead", "job")
        await behind.finish(1)
        await behind.reject(1)
        await behind.call("PATCH", "/consumers/c", {"ordering": "key"})
        await ring.put(retention="7d")
        await ring.publish("dropped")

        await cluster.terminate_all()
        for node in nodes:
            node.start(**clock.environment)
        await cluster.wait_ready()
        await expect(cluster, version=LATEST_VERSION, awaited=[], releases=[__version__] * 3)

        # A jump of the clocks can cause an election, and the time without a leader would not count as age.
        for node in nodes[1:]:
            removed = await asyncio.to_thread(cluster.cli, "cluster", "remove", node.name, "--url", nodes[0].url)
            assert removed.returncode == 0, removed
            await asyncio.to_thread(node.wait)
        await clock.jump(nodes[0], "+366d")
        await ring.until_stored(messages=0)
        await behind.until_stored(messages=1)
        assert (await behind.call("GET", "/consumers/c"))["ordering"] == "key"
        assert [await each.finish(10) for each in (unread, behind, unread, behind)] == [["job"], ["job"], [], []]
        assert await behind.beside("behind.dead").finish(10) == ["dead"]
