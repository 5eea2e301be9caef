"""Splits that release 0.8.0 has begun or finished, in data directories and backups that this release opens."""

import aiohttp
import pytest

from tests.cluster.shards.test_restores import start_first
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.shard_topics import publish, stored, wait_topics
from tests.cluster.support.shards import FIRST
from tests.history import RELEASE_0_8_0


@pytest.fixture
async def splitting(tmp_path, http):
    """Yields shards of 0.8.0 whose split of `shop` lacks only its last step, and the split's backup."""
    old, file = earlier_release(RELEASE_0_8_0, tmp_path), tmp_path / "split.backup"
    with sharded(tmp_path, http) as cluster:
        cluster.make(FIRST)["n1"].start(**old.environment)
        await cluster[FIRST].wait_ready()
        for topic in ("mail", "shop"):
            await publish(cluster, topic, 1)
        async with aiohttp.ClientSession(raise_for_status=True) as session:  # `http` knows only this release's routes.
            url = f"{cluster.node().url}/v1/shards/shard-1/split"
            await session.post(url, json={"from": FIRST, "families": ["shop"]})
        file.write_bytes(await cluster.backup(FIRST))
        cluster.make("shard-1", backup=file.read_bytes())["n1"].start(**old.environment)
        await cluster["shard-1"].leader()
        yield cluster, file


async def test_an_unfinished_split_is_aborted_without_loss_and_a_move_takes_its_place(splitting):
    cluster, _ = splitting
    for shard in cluster:
        shard.kill_all()
    for shard in cluster:
        shard.start()
    await cluster[FIRST].wait_ready()
    await cluster["shard-1"].leader()
    await cluster.wait_pending("shard-1")
    assert (await publish(cluster, "shop", "refused")).body["code"] == "family_moving"
    assert (await publish(cluster, "shop", "refused", through="shard-1")).status == 503

    advice, listed = "'falconq shard remove shard-1'", (await cluster.run("shard", "list")).stdout
    assert "Paused in shard-0: shop" in listed
    assert advice in listed
    for words in (("accept", "shard-1", "--force"), ("move", "shop", "shard-1", "--abort")):
        assert advice in (await cluster.run("shard", *words, code=65)).stderr

    assert "aborted the split" in (await cluster.run("shard", "remove", "shard-1")).stdout
    assert (await publish(cluster, "shop", 2)).headers["FalconQ-Shard"] == FIRST
    await cluster.run("shard", "accept", "shard-1", "--force", code=65)  # Its copy lacks the second message.

    cluster["shard-1"].close()
    await cluster.move_to_new("shard-1", "shop")
    assert (await publish(cluster, "shop", 3)).headers["FalconQ-Shard"] == "shard-1"
    assert (await stored(cluster, "shop"), await stored(cluster, "mail")) == ([1, 2, 3], [1])


async def test_the_families_of_a_finished_split_survive_the_loss_of_either_side(splitting):
    cluster, file = splitting
    await cluster.until_ok("POST", "/v1/shards/shard-1/accept")
    await cluster["shard-1"].wait_ready()
    assert (await publish(cluster, "shop", 2)).status == 201

    # Shard 0 comes back from the split's file while the new shard is down.
    for shard in cluster:
        shard.kill_all()
    await start_first(cluster, file.read_bytes())
    assert "shard-1 did not respond" in (await cluster.run("shard", "adopt", code=65)).stderr
    await cluster.run("shard", "adopt", "--without", "shard-1")
    assert (await publish(cluster, "shop", "refused")).status == 503
    cluster["shard-1"].start()
    await cluster.wait_pending("shard-1")
    assert "runs with 2 messages" in (await cluster.run("shard", "remove", "shard-1", "--yes", code=65)).stderr
    await cluster.run("shard", "accept", "shard-1")
    assert await stored(cluster, "shop") == [1, 2]

    # The new shard loses its disk before its first backup.
    await cluster.restore("shard-1", file)
    await cluster.wait_pending("shard-1")
    refusal = (await cluster.run("shard", "accept", "shard-1", code=65)).stderr
    assert "lacks all later messages of 1 family (shop)" in refusal
    assert "deletes its 1 message of 1 family (mail)" in refusal
    await cluster.run("shard", "accept", "shard-1", "--force")
    assert await stored(cluster, "shop") == [1]
    await wait_topics(cluster, shard0=1, shard1=1)

    # Both are lost, and the only copy of the family is in shard 0's backup.
    for shard in cluster:
        shard.kill_all()
    await start_first(cluster, file.read_bytes())
    await cluster.run("shard", "adopt", "--without", "shard-1")
    await cluster.run("shard", "remove", "shard-1", "--yes")
    assert await stored(cluster, "shop") == [1]
