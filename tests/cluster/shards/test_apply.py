"""Any node applies a declaration whose topics live in several shards."""

import pytest

from falconq_cluster.client import AsyncClient
from tests.cluster.support.shards import running_shards
from tests.cluster.support.waiting import DEADLINE_SECONDS


def declared(*schedules, **more):
    yearly = {"cron": "@yearly", "message": 1}
    topic = {"partitions": 2, "consumer": {"ordering": "key"}, "schedules": dict.fromkeys(schedules, yearly)}
    return {"scheduleSet": "app", "topics": {"a": topic, "b": topic, **more}, "queues": {"q": {"DelaySeconds": 1}}}


async def test_a_declaration_is_checked_against_each_shard_and_applied_there(tmp_path, http):
    async with (
        running_shards(tmp_path, http, 1, 1) as shards,
        AsyncClient(shards.node().url, timeout_s=DEADLINE_SECONDS, direct=False) as client,
    ):
        await shards.place(a="shard-0", b="shard-1", q="shard-1")
        assert len(await client.apply(declared("old"))) == 7
        assert await client.apply(declared("old")) == []

        for topic in "ab":
            await client.publish(topic, 1)
            await client.pull(topic)
            for settings, reason in (({"partitions": 1}, "removed"), ({"consumer": {"ordering": "none"}}, "in flight")):
                with pytest.raises(ValueError, match=reason):
                    await client.apply({"topics": {"first": {}, topic: settings}})
        with pytest.raises(ValueError, match="an SQS queue"):
            await client.apply({"topics": {"first": {"deadLetterTopic": "q"}}})
        assert [each.name for each in await client.topics(fresh=True)] == ["a", "b", "q"]

        changes = await client.apply(declared("new"))
        assert [each["topic"] for each in changes if each.get("deleted")] == ["a", "b"]
        assert [each.schedule for topic in "ab" for each in await client.schedules(topic, fresh=True)] == ["new"] * 2
