"""New topics get `topic_defaults` in whichever shard they are created, and `apply` foresees that."""

from falconq_cluster.client import AsyncClient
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
