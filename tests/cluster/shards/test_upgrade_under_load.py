"""Two real shards of an earlier release are upgraded, and get all the work done that they had begun."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import pairwise

import pytest

from falconq_cluster.client import AsyncClient
from falconq_cluster.client.errors import TopicFull
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.cluster.support import upgrade_load
from tests.cluster.support.clients import Http
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tools.release import RELEASES

HOMES = {"f1": "shard-1", "f0": "shard-0"}
"""The manual upgrades the first shard last."""
QUEUES = ("orders", "parts", "drafts", "slow", "reminders")


class Application:
    def __init__(self, directory):
        self._output, self._stop = directory / "events", directory / "stop"

    @contextmanager
    def running(self, number, release, urls):
        command = [sys.executable, upgrade_load.__file__, number, ",".join(urls), self._stop, *HOMES]
        with (
            self._output.open("w") as output,
            subprocess.Popen(command, stdout=output, env=os.environ | release.environment) as self._process,
        ):
            try:
                yield self
            finally:
                self._process.kill()

    def events(self, kind, family):
        assert self._process.poll() is None, "the application has failed"
        events = map(json.loads, self._output.read_text().split("\n")[:-1])
        return [tuple(each[2:]) for each in events if each[:2] == [kind, family]]

    async def goes_on(self):
        kinds = [(kind, family) for kind in ("order", "step", "saved") for family in HOMES]
        await self._until_more({each: len(self.events(*each)) + 2 for each in kinds})

    async def stop_publishing(self):
        self._stop.touch()
        await self._until_more({("stopped", family): 0 for family in HOMES})

    async def _until_more(self, counts):
        async def has_more():
            return all(len(self.events(*each)) > count for each, count in counts.items())

        await until(f"there are more events than {counts}", has_more)


async def until_version(shard, version):
    async def has_it():
        return [view["clusterVersion"] for view in await shard.views() or ()] == [version] * len(shard.nodes)

    await until(f"all members have version {version}", has_it)


async def begin_slow_work(client, family):
    """Leaves a leased step, a waiting step and a unique job. Returns a function that finishes and checks them."""
    slow, reminders = f"{family}.slow", f"{family}.reminders"
    first = await client.publish(slow, "first", keep_outcome_ms="1h")
    (job,) = await client.pull(slow, "c", wait_ms=20_000)
    await client.forward(slow, "c", [job.lease.id], slow, ["leased", "waiting"])
    (leased,) = await client.pull(slow, "c", count=1, wait_ms=20_000, lease_ms="1h")
    unique = await client.publish(reminders, "old", unique_key="k", delay_ms="1h")

    async def finish():
        await client.forward(slow, "c", [leased.lease.id], slow, ["later"])
        replaced = await client.publish(reminders, "new", unique_key="k", if_waiting="replace")
        assert (replaced.id, replaced.unique) == (unique.id, "replaced")
        for topic, message in ((slow, "waiting"), (slow, "later"), (reminders, "new")):
            (job,) = await client.pull(topic, "c", count=1, wait_ms=20_000)
            assert job.message == message
            await job.ack()
        assert [step.status for step in (await client.steps(slow, first.id)).steps] == ["acked"] * 4

    return finish


async def begin_open_flow(client, family, **options):
    """Leaves a flow with a succeeded, a dead and a waiting step, whose final job has not run."""
    albums, photos, zips = topics = [f"{family}.{name}" for name in ("albums", "photos", "zips")]
    for topic in topics:
        await client.put_topic(topic, {"workQueue": True})
    album = await client.publish(albums, "summer", keep_outcome_ms="1h")
    job = await next_job(client, albums)
    await client.forward(albums, "c", [job.lease.id], photos, ["a", "b", "c"], final_job=(zips, "zip"), **options)
    await (await next_job(client, photos)).ack("small")
    await (await next_job(client, photos)).reject("it is no photo")

    async def finish():
        flow = await client.flow_progress(albums, album.id)
        assert (flow.flow_status, flow.dead) == ("running", 1)
        await (await next_job(client, photos)).ack("smaller")
        final = await next_job(client, zips)
        steps = (await client.steps(zips, final.id, awaited=True)).steps
        assert [step.failure or step.result for step in steps] == ["small", "it is no photo", "smaller"]
        await final.ack("summer.zip")
        flow = await client.flow_progress(albums, album.id, wait_ms=20_000)
        assert (flow.flow_status, flow.result) == ("succeeded", "summer.zip")

    return finish


async def begin_paused_key(client, family):
    """Leaves a job whose key is paused."""
    topic = f"{family}.tenants"
    await client.put_topic(topic, {"workQueue": True, "fairness": "key"})
    await client.put_consumer(topic, "c")
    await client.pause(topic, "c", partition_key="acme", for_ms="1h")
    await client.publish(topic, "held", partition_key="acme")

    async def finish():
        await client.publish(topic, "free", partition_key="birch")
        assert [job.message for job in await client.pull(topic, "c", count=2, wait_ms=20_000)] == ["free"]
        await client.resume(topic, "c", partition_key="acme")
        assert (await next_job(client, topic)).message == "held"

    return finish


async def begin_full_queue(client, family):
    """Leaves a work queue that has reached its limit."""
    topic = f"{family}.full"
    await client.put_topic(topic, {"workQueue": True, "retention": {"messages": 20}})
    for number in range(20):
        await client.publish(topic, number)

    async def finish():
        with pytest.raises(TopicFull):
            await client.within("2s").publish(topic, "refused")
        jobs = await client.pull(topic, "c", count=100, wait_ms=20_000)
        assert [job.message for job in jobs] == [*range(20)]
        await asyncio.gather(*(job.ack() for job in jobs))
        await client.publish(topic, "accepted")
        assert (await next_job(client, topic)).message == "accepted"

    return finish


async def next_job(client, topic):
    (job,) = await client.pull(topic, "c", count=1, wait_ms=20_000)
    return job


async def check_work(client, application, family):
    async def is_drained():
        topics = [await client.topic(f"{family}.{name}") for name in QUEUES]
        assert not any(each.dead_letter_count for each in topics)
        return not any(each.stored_count or each.delayed_count for each in topics)

    await until("the work queues are empty", is_drained)
    orders, steps, drafts, saved = (application.events(kind, family) for kind in ("order", "step", "draft", "saved"))
    for number, order_id, _ in orders:
        flow = await client.wait_for_steps(f"{family}.orders", order_id)
        assert flow.results == [f"{number}{part}" for part in "abc"]
    assert len(set(steps)) == 3 * len(orders), "a step was stored twice"
    assert dict(drafts).items() <= set(saved), "the last content of a unique job has not run"
    gaps = [later - earlier for (*_, earlier), (*_, later) in pairwise(orders)]
    print(
        f"{family}: {len(orders)} flows, {len(set(steps))} steps in {len(steps)} runs, "
        f"{len(drafts)} publishes of {len(dict(drafts))} unique keys in {len(saved)} runs, "
        f"at most {max(gaps):.1f} s between two flows in {sum(gaps):.0f} s"
    )


OLD = "0.10.0"
OLD_VERSION = 15
BEGINNINGS = begin_slow_work, begin_paused_key, begin_full_queue
"""This work stays unfinished during the upgrade, beside an open flow."""

pytestmark = pytest.mark.usefixtures("client_for_any_release")


@asynccontextmanager
async def old_shards(directory, release, version):
    """Yields two shards of this release, which has this cluster version, and the URLs of their nodes."""
    async with Http(is_checked=False) as http:
        with sharded(directory, http) as cluster:
            for name in sorted(HOMES.values()):
                for node in cluster.make(name, count=3).nodes.values():
                    node.start(**release.environment)
            await cluster.until_ok("POST", "/v1/shards", {"name": "shard-1"})
            await cluster.wait_members()
            await cluster.place(f1="shard-1")
            for shard in cluster:
                await until_version(shard, version)
            yield cluster, [node.url for shard in cluster for node in shard.running]
            for shard in cluster:
                await shard.compare_stores()


async def begin_work(client, open_flow):
    """Returns the functions that finish and check it."""
    for family, home in HOMES.items():
        for name in QUEUES:
            await client.put_topic(f"{family}.{name}", {"workQueue": True, "retention": "100MB"})
        assert (await client.home(family)).shard == home
    return [await begin(client, family) for family in HOMES for begin in (*BEGINNINGS, open_flow)]


@pytest.mark.parametrize(("release", "version"), [("0.7.0", 13), ("0.8.0", 13), ("0.9.0", 14)])
async def test_shards_before_version_15_stop_all_nodes_and_then_get_all_their_work_done(tmp_path, release, version):
    async with (
        old_shards(tmp_path, earlier_release(RELEASES[release], tmp_path), version) as (cluster, urls),
        AsyncClient(urls, timeout_s=DEADLINE_SECONDS) as client,
    ):
        # Before version 14, final jobs always ran despite failures.
        finishers = await begin_work(client, partial(begin_open_flow, despite_failures=version >= 14))
        for shard in cluster:
            await shard.terminate_all()
        for shard in cluster:
            shard.start()
        for shard in cluster:
            await shard.wait_ready()
            await until_version(shard, LATEST_VERSION)
        for finish in finishers:
            await finish()


async def test_shards_upgrade_one_node_at_a_time_under_the_load_of_the_old_client(tmp_path):
    old = earlier_release(RELEASES[OLD], tmp_path)
    async with (
        old_shards(tmp_path, old, OLD_VERSION) as (cluster, urls),
        AsyncClient(urls, timeout_s=DEADLINE_SECONDS) as client,
    ):
        finishers = await begin_work(client, partial(begin_open_flow, despite_failures=True))
        with Application(tmp_path).running(OLD, old, urls) as application:
            await application.goes_on()
            for family, home in HOMES.items():
                await upgrade(cluster[home], application)
                for name in QUEUES:
                    declared = await client.put_topic(f"{family}.{name}", {"workQueue": True})
                    assert declared.settings["workQueue"]
            await application.goes_on()
            await application.stop_publishing()
            for finish in finishers:
                await finish()
            for family in HOMES:
                await check_work(client, application, family)


async def upgrade(shard, application):
    for node in shard.nodes.values():
        await until_version(shard, OLD_VERSION)
        assert await asyncio.to_thread(node.terminate) == 0
        node.start()
        await shard.wait_ready()
        await application.goes_on()
    await until_version(shard, LATEST_VERSION)
