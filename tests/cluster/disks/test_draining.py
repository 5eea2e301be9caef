"""With default settings, nodes refuse what their disks can't hold, and workers can drain all that was accepted."""

from collections.abc import Callable

import pytest

from tests.cluster.support.backlog import BATCH_JOBS, JOB_BYTES, MIB, Backlog, on_small_disks
from tests.cluster.support.harness import Cluster

pytestmark = pytest.mark.root


@pytest.mark.parametrize(("mebibytes", "count"), [(64, 1), (64, 3), (256, 1)])
async def test_small_disks_refuse_publishers_at_full_speed_and_are_drained(
    make_cluster: Callable[..., Cluster], mounted: Callable[..., None], mebibytes: int, count: int
) -> None:
    cluster = make_cluster(count=count)
    async with on_small_disks(cluster, mounted, mebibytes) as space:
        jobs = Backlog(cluster, "jobs")
        await jobs.create(workQueue=True)
        await jobs.fill()
        assert len(jobs.unfinished) * JOB_BYTES > mebibytes * MIB // 8
        await jobs.drain()
        await jobs.publish_when_there_is_room(1)
        print(f"\n{jobs.finished_count} jobs were drained, and at least {space.take_lowest_mib()} MiB were free")


async def test_finished_messages_of_a_default_topic_give_way_to_new_ones(
    make_cluster: Callable[..., Cluster], mounted: Callable[..., None]
) -> None:
    cluster, mebibytes = make_cluster(count=1), 128
    async with on_small_disks(cluster, mounted, mebibytes) as space:
        events = Backlog(cluster, "events")
        while events.finished_count * JOB_BYTES < 3 * mebibytes * MIB:
            await events.publish_when_there_is_room(BATCH_JOBS)
            await events.drain()
        print(f"\n{events.finished_count} messages were finished, and at least {space.take_lowest_mib()} MiB were free")
