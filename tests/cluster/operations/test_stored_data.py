"""The data directories and backups of every release open whole, on real nodes that the real release has written."""

import asyncio

import pytest

from falconq_cluster.common.errors import EXIT_CONFIGURATION
from falconq_cluster.server.machine.commands.consumers import EXPIRE_AFTER_MS
from falconq_cluster.server.machine.format.keys import META
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.cluster.backups.test_lost_ids import restore
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import applied_index, store_dump
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import until
from tests.stored.legacy import HOUR_MS, KEYED, contents, first_half, second_half, send
from tools.release import RELEASES

WITHOUT_ROLLING_UPGRADE = [f"0.{minor}.0" for minor in range(1, 10)]
FAIR_COUNT = 90
FAIR_PULL = "fair/consumers/workers/pull"


async def start(cluster, release):
    for node in cluster.nodes.values():
        node.start(**release.environment)
    await cluster.wait_ready()


async def take_some_fair_jobs(node, release):
    """Returns the jobs that are left. Releases differ in their turns, so a replay by other rules would leave others."""
    await send(node, "PUT", "fair", {} if release == "0.1.0" else {"fairness": "key"})
    jobs = [{"message": number, "partitionKey": f"k{number % 7 % 4}"} for number in range(FAIR_COUNT)]
    await send(node, "POST", "fair/messages:batch", jobs)
    taken = set()
    for count in (1, 20, 3, 35):
        pulled = await send(node, "POST", FAIR_PULL, {"max": count, "autoCommit": True})
        taken |= {each["message"] for each in pulled["deliveries"]}
    assert 0 < len(taken) < FAIR_COUNT
    return sorted(set(range(FAIR_COUNT)) - taken)


def without_default_expiry(topics):
    """The rise to cluster version 14 ends the default expiry of consumers."""
    for consumer in (each for topic in topics.values() for each in topic["consumers"]):
        if consumer["expireAfterMs"] == EXPIRE_AFTER_MS:
            consumer["expireAfterMs"] = 0
    return topics


async def expect_whole(cluster, expected, held, left):
    async def has_risen():
        return {view["clusterVersion"] for view in await cluster.views() or []} == {LATEST_VERSION}

    await until("the version has risen", has_risen)
    node = cluster["n1"]
    for path, body, headers in KEYED:  # None of these retries stores anything.
        await send(node, "POST", path, body, headers)
    assert [await contents(each) for each in cluster.running] == [expected] * len(cluster.nodes)
    assert (await send(node, "POST", "jobs/consumers/workers/ack", {"ack": held}))["ok"] == len(held)
    pulled = await send(node, "POST", FAIR_PULL, {"max": FAIR_COUNT, "leaseMs": HOUR_MS})
    assert sorted(each["message"] for each in pulled["deliveries"]) == left
    await cluster.compare_stores()


@pytest.mark.parametrize("release", RELEASES)
async def test_a_killed_cluster_and_its_backup_open_with_all_that_was_answered(make_cluster, tmp_path, release):
    cluster, backup = make_cluster(), tmp_path / "backup"
    node = cluster["n1"]
    async with Http(is_checked=False) as cluster.http:
        await start(cluster, earlier_release(RELEASES[release], tmp_path))
        await first_half(node)
        held, left = await second_half(node, is_legacy=False), await take_some_fair_jobs(node, release)
        expected = without_default_expiry(await contents(node))
        backup.write_bytes(await send(node, "GET", "/v1/cluster/backup"))
        last_index = await cluster.converge()
        cluster.kill_all()
        for each in cluster.nodes.values():
            for log in each.store.glob("*.log"):  # A power loss takes LevelDB's log, which is never synced.
                log.write_bytes(b"")
            stored = store_dump(each)
            assert META not in stored or applied_index(stored) < last_index - 4, "the journal alone has the pulls"

        cluster.start()
        await cluster.wait_ready()
        await expect_whole(cluster, expected, held, left)

        await restore(cluster, backup)
        await expect_whole(cluster, expected, held, left)


@pytest.mark.parametrize("release", WITHOUT_ROLLING_UPGRADE)
async def test_a_node_exits_beside_a_release_before_version_15_which_starts_again(make_cluster, tmp_path, release):
    cluster, old = make_cluster(), earlier_release(RELEASES[release], tmp_path)
    first, second, third = cluster.nodes.values()

    async def expect_exit(node):
        assert await asyncio.to_thread(node.wait) == EXIT_CONFIGURATION, node.log_tail()
        assert f"runs release {release}, from which there is no rolling upgrade: stop all nodes" in node.log_tail()

    async def waits_for_the_third():
        return "start n3 with this release" in str((await cluster.readiness(first)).body)

    async with Http(is_checked=False) as cluster.http:
        await start(cluster, old)
        await first_half(first)
        expected = await contents(first)
        await cluster.converge()
        assert await asyncio.to_thread(third.terminate) == 0
        before = store_dump(third)
        third.start()
        await expect_exit(third)
        assert store_dump(third) == before
        third.start(**old.environment)
        await cluster.wait_ready()
        assert await contents(third) == expected

        # A majority with this release elects a leader, but serves nothing. So it is still not too late to go back.
        cluster.kill_all()
        cluster.start("n1", "n2")
        await cluster.leader()
        await until("the cluster says for whom it waits", waits_for_the_third)
        publish = await cluster.http.call("POST", f"{first.url}/v1/topics/jobs/messages", json={"message": "refused"})
        assert (publish.status, (await cluster.http.get(first, "/v1/topics")).status) == (503, 503)
        third.start(**old.environment)
        for node in (first, second):
            await expect_exit(node)
            node.start(**old.environment)
        await cluster.wait_ready()
        assert [await contents(node) for node in cluster.running] == [expected] * 3

        # A member whose data is lost starts empty.
        cluster.kill_all()
        third.wipe()
        cluster.start()
        await cluster.wait_ready()
        assert {view["clusterVersion"] for view in await cluster.views()} == {LATEST_VERSION}
        assert await contents(third) == without_default_expiry(expected)
        await cluster.compare_stores()
