"""A real cluster of a build before 0.1.0 refuses a rolling upgrade, and has everything after a stop of all nodes."""

import asyncio

from falconq_cluster.common.errors import EXIT_CONFIGURATION
from falconq_cluster.server.machine.commands.consumers import EXPIRE_AFTER_MS
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import store_dump
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import until
from tests.history import BEFORE_0_1_0
from tests.stored.legacy import CONSUME, KEYED, contents, first_half, second_half, send

NO_ROLLING = "runs an unreleased build, from which there is no rolling upgrade"
AGED = {"levels": ["a", "b", "c"], "scheduler": {"policy": "aged", "maxWaitMs": {"a": 60_000}}}


async def test_the_cluster_is_whole_on_every_node_after_a_stop_of_all(make_cluster, tmp_path):
    old = earlier_release(BEFORE_0_1_0, tmp_path)
    cluster = make_cluster()
    nodes = first, second, third = list(cluster.nodes.values())
    async with Http(is_checked=False) as cluster.http:
        for node in nodes:
            node.start(**old.environment)
        await cluster.wait_ready()
        await first_half(first)
        await send(first, "PUT", "aged", AGED)
        await cluster.converge()

        assert await asyncio.to_thread(third.terminate) == 0
        before = store_dump(third)
        third.start()
        assert await asyncio.to_thread(third.wait) == EXIT_CONFIGURATION, third.log_tail()
        assert NO_ROLLING in third.log_tail()
        assert store_dump(third) == before

        await cluster.leader()
        held = await second_half(first)
        expected, consumed = await contents(first), await send(first, "POST", CONSUME)
        cluster_id = (await cluster.view(first))["clusterID"]

        second.kill()
        second.wipe()
        second.start()
        assert await asyncio.to_thread(second.wait) == EXIT_CONFIGURATION, second.log_tail()
        assert NO_ROLLING in second.log_tail()
        cluster.kill_all()

        cluster.start()
        await cluster.wait_ready()

        async def is_upgraded():
            return [view["clusterVersion"] for view in await cluster.views() or []] == [LATEST_VERSION] * 3

        await until("every node has the latest cluster version", is_upgraded)
        for consumer in (each for topic in expected.values() for each in topic["consumers"]):
            if consumer["expireAfterMs"] == EXPIRE_AFTER_MS:
                consumer["expireAfterMs"] = 0  # The upgrade ends the default expiry.
        assert [await contents(node) for node in nodes] == [expected] * 3
        assert (await cluster.view(third))["clusterID"] == cluster_id
        for path, body, headers in KEYED:
            await send(third, "POST", path, body, headers)
        retried = await send(third, "POST", CONSUME)
        assert [each["id"] for each in retried["messages"]] == [each["id"] for each in consumed["messages"]]
        assert await contents(third) == expected
        assert (await send(third, "POST", "jobs/consumers/workers/ack", {"ack": held}))["ok"] == len(held)
        assert (await send(third, "POST", "mail/dead-letters:redrive"))["count"] == 2
        back = await send(second, "POST", "mail/consumers/sender/pull", {"max": 10})
        assert [each["message"] for each in back["deliveries"] if each["offset"] >= 6] == ["mail0", "mail1", "mail2"]
        assert (await send(second, "POST", "jobs/purge?delayed=true"))["count"] == len(expected["jobs"]["messages"]) + 1
        assert (await send(first, "GET", "aged"))["scheduler"] == {"policy": "aged", "overdueAfterMs": {"a": 60_000}}
        await cluster.compare_stores()
