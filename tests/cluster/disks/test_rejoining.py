"""Full disks are drained out of order, and a follower rejoins although a snapshot does not fit beside its store."""

import asyncio
from collections.abc import Callable

import pytest

from tests.cluster.support.backlog import BATCH_JOBS, JOB_BYTES, MIB, RARE_EVERY, Backlog, on_small_disks
from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import stays

pytestmark = [pytest.mark.root, pytest.mark.rule("P27")]


async def drain_and_rejoin(cluster: Cluster, mount: Callable[..., None], *, mebibytes: int) -> None:
    """Fills three disks of this size, lets a follower miss more than the journal keeps, and drains all jobs."""

    async def all_run() -> bool:
        return len(cluster.running) == len(cluster.nodes)

    async with on_small_disks(cluster, mount, mebibytes) as space:

        def report(step: str) -> None:
            print(f"\n{step}: {len(jobs.unfinished)} jobs wait, and at least {space.take_lowest_mib()} MiB were free")

        jobs = Backlog(cluster, "jobs")
        await jobs.create(workQueue=True, fairness="key")
        await jobs.fill_completely(mebibytes * MIB * 55 // 100)
        report("filled")

        await jobs.finish(2 * (len(jobs.unfinished) // RARE_EVERY + 1))
        await stays("the nodes outlive the compaction of jobs that lay far apart", all_run, seconds=2)
        report("finished every rare job")

        follower = (await cluster.followers())[0]
        assert await asyncio.to_thread(follower.terminate) == 0
        half_count = mebibytes * MIB // 2 // JOB_BYTES
        await jobs.finish(len(jobs.unfinished) - half_count)
        missed_until = jobs.finished_count + half_count // 3
        while jobs.finished_count < missed_until:
            await jobs.publish_when_there_is_room(BATCH_JOBS)
            await jobs.finish(len(jobs.unfinished) - half_count)
        await jobs.fill()
        follower.start()
        await cluster.wait_ready()
        await cluster.converge()
        assert "damaged_store_deleted" in follower.log.read_text()
        assert await cluster.metric(follower, "falconq_store_repaired_timestamp_seconds") == 0
        report("rejoined")

        await jobs.drain()
        await jobs.publish_when_there_is_room(1)
        await cluster.compare_stores()
        report(f"drained {jobs.finished_count}")


async def test_full_disks_are_drained_out_of_order_and_a_follower_rejoins(
    make_cluster: Callable[..., Cluster], mounted: Callable[..., None]
) -> None:
    await drain_and_rejoin(make_cluster(), mounted, mebibytes=192)
