"""A family's new home issues no id that an earlier one has issued, however the family has come there."""

import pytest

from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.shards import FIRST

pytestmark = pytest.mark.rule("P14")


class Ids:
    """The ids that the topic `pdfs` has had."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.last = 0

    async def publish(self, count=1):
        """Each id must be above all earlier ones, or else the log would reach one of them sooner or later."""
        for _ in range(count):
            published = await self._cluster.until_ok("POST", "/v1/topics/pdfs/messages", {"message": 1})
            index = int(published.body["id"].partition(".")[0])
            assert index > self.last
            self.last = index

    async def delete_topic(self):
        await self._cluster.until_ok("DELETE", "/v1/topics/pdfs")


async def test_a_topic_that_is_created_again_in_another_shard_continues_above_its_ids(tmp_path, http):
    with sharded(tmp_path, http) as cluster:
        await cluster.form(1, 1, 1)
        ids = Ids(cluster)
        await ids.publish(40)
        await ids.delete_topic()
        for shard in ("shard-1", "shard-2", FIRST, "shard-1"):
            await cluster.run("shard", "place", "pdfs", shard)
            await ids.publish(40)
            await ids.delete_topic()
        for shard in ("shard-2", "shard-1"):
            await ids.publish(40)
            await cluster.run("shard", "move", "pdfs", shard)
        await ids.publish(40)
        assert ids.last < 1000, "ids stay short as long as no log is lost"
        await ids.delete_topic()
        await cluster.run("shard", "remove", "shard-1")
        await ids.publish()


async def test_a_family_that_existed_before_there_were_shards_continues_above_its_ids(tmp_path, http):
    with sharded(tmp_path, http) as cluster:
        await cluster.form(1)
        ids = Ids(cluster)
        await ids.publish(40)
        await ids.delete_topic()
        cluster.make("shard-1").start()
        await cluster.add("shard-1")
        await cluster.run("shard", "close", FIRST)
        await ids.publish()
        assert (await cluster.until_ok("GET", "/v1/families/pdfs")).body["shard"] == "shard-1"


@pytest.mark.parametrize("way", ["restored", "empty", "removed"])
async def test_whatever_replaces_a_lost_shard_continues_above_its_ids(tmp_path, http, way):
    with sharded(tmp_path, http) as cluster:
        await cluster.form(1, 1)
        await cluster.place(pdfs="shard-1")
        ids = Ids(cluster)
        await ids.publish()
        backup = await cluster.backup("shard-1")
        await ids.publish(40)
        cluster["shard-1"].kill_all()
        if way == "removed":
            await cluster.run("shard", "remove", "shard-1", "--force")
        else:
            cluster.make("shard-1", backup=backup if way == "restored" else None).start()
            await cluster.until_ok("POST", "/v1/shards/shard-1/accept", {"force": True})
        await ids.publish()


@pytest.mark.parametrize("way", ["restored", "empty"])
async def test_whatever_replaces_shard_0_continues_above_its_ids(tmp_path, http, way):
    with sharded(tmp_path, http) as cluster:
        await cluster.form(1, 1)
        ids = Ids(cluster)
        backup = await cluster.backup(FIRST)
        await ids.publish(40)
        cluster[FIRST].kill_all()
        cluster.make(FIRST, backup=backup if way == "restored" else None).start()
        await cluster.until_ok("POST", "/v1/shards:adopt", {"force": True})
        await ids.publish()


async def test_a_family_that_is_moved_away_and_back_continues_above_its_ids(tmp_path, http):
    with sharded(tmp_path, http) as cluster:
        await cluster.form(1)
        ids = Ids(cluster)
        await ids.publish(10)
        await cluster.move_to_new("shard-1", "pdfs")
        await ids.publish(10)
        await cluster.run("shard", "move", "pdfs", FIRST)
        await ids.publish()
