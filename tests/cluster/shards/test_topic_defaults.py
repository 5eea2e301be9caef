"""In whichever shard they are created, new topics get `topic_defaults`, and those of a `Queue` are work queues."""

import pytest

from falconq_cluster.client import AsyncClient, Handlers, Queue
from falconq_cluster.client.errors import PreconditionFailed
from tests.cluster.support.shards import running_shards
from tests.cluster.support.waiting import DEADLINE_SECONDS

DEFAULTS = "workQueue=true retention=1MiB levels=low,normal,high defaultPriority=normal keepOutcomeMs=1h"


async def test_a_publish_a_forward_and_a_declaration_create_topics_with_the_defaults_in_each_shard(tmp_path, http):
    async with (
        running_shards(tmp_path, http, 1, 1, topic_defaults=DEFAULTS) as shards,
        AsyncClient(shards.node().url, timeout_s=DEADLINE_SECONDS) as client,
    ):
        await shards.place(a="shard-0", also="shard-0", b="shard-1")
        for first in "ab":
            worker = client.worker(first)

            @worker.handler
            async def split(job):
                job.forward(f"{job.message}-steps", [1])
                job.set_final_job(f"{job.message}-steps.final", 2)

            await client.publish(first, first)
            assert await worker.drain() == 1
        assert "move_finished" not in shards.logs()
        for topic in "cd":
            assert (await client.publish(topic, 0)).priority == "normal"
        schedules = {"daily": {"everyMs": "1d", "message": 1, "priority": "normal"}}
        await client.apply({"topics": {topic: {"schedules": schedules} for topic in "ef"}})
        for topic in (*"abcdef", "a-steps", "a-steps.final", "b-steps", "b-steps.final"):
            found = await client.topic(topic)
            assert (found.settings["workQueue"], found.settings["defaultPriority"]) == (True, "normal"), topic
            assert found.stored_count == 1 or not topic.endswith("steps"), topic


async def test_a_subscriber_of_a_log_creates_one_and_refuses_a_work_queue_in_each_shard(tmp_path, http):
    async def drain(name):
        handlers = Handlers(consumer="billing")
        handlers.on(Queue(name, int, log=True))(print)
        return await handlers.drain(client)

    async with (
        running_shards(tmp_path, http, 1, 1, topic_defaults=DEFAULTS) as shards,
        AsyncClient(shards.node().url, timeout_s=DEADLINE_SECONDS) as client,
    ):
        await shards.place(a="shard-0", b="shard-1")
        for family in "ab":
            assert await drain(f"{family}.log") == 0
            assert not (await client.topic(f"{family}.log")).settings.get("workQueue")
            await client.publish(f"{family}.jobs", 1)
            with pytest.raises(PreconditionFailed):
                await drain(f"{family}.jobs")
            assert (await client.pause(f"{family}.jobs")).consumer == "default"


async def test_a_publish_a_forward_and_a_pull_of_a_queue_create_work_queues_in_each_shard(tmp_path, http):
    async with running_shards(tmp_path, http, 1, 1) as shards:
        await shards.place(a="shard-0", b="shard-1", c="shard-1")
        for number in (0, 1):
            async with AsyncClient(shards.node(f"shard-{number}").url, timeout_s=DEADLINE_SECONDS) as client:
                for family in ("a", "b", f"unplaced{number}"):
                    first = Queue(f"{family}.first{number}", int, keep_outcome_ms="1h")
                    steps, final = (Queue(f"{family}{number}-{name}", int) for name in ("steps", "steps.final"))
                    handlers = Handlers()

                    @handlers.on(first)
                    async def split(job, steps=steps, final=final):
                        steps.forward(job, [1])
                        final.set_final_job(job, 2)

                    await first.publish(client, 0)
                    assert await handlers.drain(client) == 1
                    assert (await client.topic(steps.name)).stored_count == 1
                handlers = Handlers()
                for name in ("a.pulled", "c.pulled", "one", "other"):
                    handlers.on(Queue(f"{name}{number}", int))(print)
                assert await handlers.drain(client) == 0
                topics = await client.topics(fresh=True)
                assert [each.settings.get("workQueue") for each in topics] == [True] * 13 * (number + 1)
