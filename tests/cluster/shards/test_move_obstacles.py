"""A move keeps all of a family's data, or reports why it is impossible. Backups and restores account for moves."""

import asyncio
import json
import os
import shutil
from unittest.mock import patch
from urllib.request import urlopen

import pytest
import pytest_asyncio

from falconq_cluster.cli.backups import backups
from falconq_cluster.client import AsyncClient, Client
from tests.cluster.support.clients import Http
from tests.cluster.support.held_moves import held_move, restart_with_held_moves
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with Http() as http:
        with sharded(tmp_path_factory.mktemp("shards"), http, topics_max=40) as made:
            await made.form(1, 1, 1)
            restart_with_held_moves(made)
            await asyncio.gather(*(shard.wait_ready() for shard in made))
            yield made


@pytest_asyncio.fixture(loop_scope="module")
async def client(cluster):
    async with AsyncClient(cluster.node().url, timeout_s=DEADLINE_SECONDS, direct=False) as made:
        yield made


async def messages(client, topic, **options):
    return [each.message for each in await client.pull(topic, "reader", count=100, **options)]


async def wait_listed(cluster, text, *, at="shard-0", is_listed=True):
    async def probe():
        return (text in (await cluster.run("shard", "list", at=at)).stdout) == is_listed

    await until(f"the list of shards has {text!r}: {is_listed}", probe)


async def test_a_placed_or_joined_family_keeps_its_schedules_and_gets_later_delayed_messages(cluster, client):
    await client.publish("busy", 1)
    await client.publish("trial", "purged", delay_ms=60_000)
    await client.purge_topic("trial", delayed=True)
    await client.put_schedule("trial", "nightly", "digest", cron="0 3 * * *")
    await cluster.run("shard", "place", "trial", "shard-1")
    await client.put_topic("busy", {"deadLetterTopic": "trial.failed"})
    assert (await client.home("trial")).shard == "shard-0"
    assert (await client.schedule("trial", "nightly")).cron == "0 3 * * *"
    await client.delete_topic("busy")
    await cluster.run("shard", "place", "trial", "shard-2")
    await client.publish("trial", "delayed", delay_ms=1)
    assert await messages(client, "trial", wait_ms=20_000) == ["delayed"]
    await client.delete_topic("trial")


async def test_two_families_that_join_each_other_concurrently_end_up_in_one_shard(cluster, client):
    await cluster.place(x="shard-1", y="shard-2")
    for topic in "xy":
        await client.put_topic(topic)
    asked = (
        cluster.call(cluster.node(), "PATCH", f"/v1/topics/{topic}", {"deadLetterTopic": f"{other}.failed"})
        for topic, other in ("xy", "yx")
    )
    assert [reply.status for reply in await asyncio.gather(*asked)] == [200, 200]
    for topic in "xy":
        await client.delete_topic(topic)


async def test_no_family_is_placed_in_a_shard_that_is_down(cluster, client):
    await client.put_topic("idle")
    cluster["shard-1"].kill_all()
    for family in ("idle", "unknown"):
        reply = await cluster.call(cluster.node(), "PUT", f"/v1/families/{family}", {"shard": "shard-1"})
        assert (reply.status, reply.body["code"], (await client.home(family)).shard) == (
            503,
            "shard_unavailable",
            "shard-0",
        )
    await client.publish("idle", 1)
    cluster["shard-1"].start()
    await cluster["shard-1"].wait_ready()


@pytest.mark.parametrize(
    ("command", "home"),
    [(["shard-1", "--abort"], "shard-0"), (["shard-0"], "shard-0"), (["shard-2"], "shard-2")],
    ids=["abort", "present home", "another shard"],
)
async def test_the_last_command_wins_although_the_target_is_dead(cluster, client, command, home):
    family = f"late-{len(command)}-{home}"
    await client.publish(family, 1)
    async with held_move(cluster, family, "shard-1", "copy"):
        cluster["shard-1"].kill_all()
    await wait_listed(cluster, f"Move of {family}: shard-0 -> shard-1", at="shard-2")
    assert "is moving to shard-1" in (await cluster.run("shard", "place", family, at="shard-2")).stdout
    assert [move.error for move in await client.moves("shard-1")] == ["shard-1 has no leader that responds"]
    assert "goes to shard-1" in (await cluster.run("shard", "move", family, "shard-2", "--abort", code=65)).stderr
    assert f"is in {home}" in (await cluster.run("shard", "move", family, *command)).stdout
    cluster["shard-1"].start()
    await cluster["shard-1"].wait_ready()
    await client.publish(marker := f"after-{family}", 1)
    await cluster.run("shard", "move", marker, "shard-1")  # The target would carry out an earlier move first.
    assert ((await client.home(family)).shard, await client.moves("shard-1")) == (home, [])
    assert "too late" in (await cluster.run("shard", "move", marker, "shard-1", "--abort")).stderr
    for topic in (family, marker):
        await client.delete_topic(topic)


async def test_a_move_that_can_not_succeed_is_refused_or_ends_with_its_reason(cluster, client):
    for number in range(21):
        await client.publish(f"many.{number}", number)
        await client.publish(f"f1.{number}", number)
    assert "topics_max" in (await cluster.run("shard", "move", "many", "shard-1", code=65)).stderr
    for number in range(21):
        await client.delete_topic(f"f1.{number}")

    async with held_move(cluster, "many", "shard-1", "copy"):
        await client.put_topic("idle", {"deadLetterTopic": "many.dead"})
    await wait_listed(cluster, "failed: topic 'idle' sends its dead letters to 'many.dead'", at="shard-2")
    assert ((await client.home("many")).shard, await client.moves("shard-1")) == ("shard-0", [])
    metrics = await asyncio.to_thread(lambda: urlopen(cluster.node().url + "/metrics").read().decode())
    assert 'falconq_family_moves{shard="shard-0",state="failed"} 1' in metrics
    events = (await cluster.until_ok("GET", "/v1/cluster/events")).body["events"]
    assert any("the move of many to shard-1 has failed" in each["text"] for each in events)
    assert "too late" not in (await cluster.run("shard", "move", "many", "shard-1", "--abort")).stderr
    await wait_listed(cluster, "Move of", is_listed=False)


async def test_a_drain_also_moves_families_without_topics_and_reports_when_no_shard_is_open(cluster, client):
    await cluster.run("shard", "close", "shard-0")
    drained = await cluster.run("shard", "drain", "shard-2", "--to", "shard-1")
    assert (await client.home("f2")).shard == "shard-1"
    assert "No shard is open" in drained.stderr
    await wait_listed(cluster, "No shard is open")
    await cluster.run("shard", "open", "shard-0")


async def test_a_backup_during_a_move_has_the_family_and_deletes_nothing_unless_complete(cluster, client, tmp_path):
    await client.publish_batch("shop", list(range(20)))
    save, targets = backups.save, ["shard-1"]

    def save_after_a_move(file, own_client, shard):
        if shard == "shard-0" and targets:
            with Client(cluster.node().url) as other:
                other.move_families(["shop"], targets.pop(0))
                while other.moves("shard-1") or other.moves("shard-0") or not is_swept(other):
                    pass
        return save(file, own_client, shard)

    def is_swept(other):
        return not any(shard.status.foreign_topics for shard in other.shards().shards)

    folder = f"{tmp_path}/backups/"
    with patch.object(backups, "save", save_after_a_move):
        written = (await cluster.run("cluster", "backup", folder, "--keep", "1", "--json")).stdout.splitlines()
        files = {each["shard"]: each["file"] for each in map(json.loads, written)}
        for file in files.values():
            shutil.move(file, file.replace("falconq-2", "falconq-1"))
        targets += ["shard-0", "shard-1"] * 2
        with patch.object(backups, "ROUNDS_MAX", 1):
            failed = await cluster.run("cluster", "backup", folder, "--keep", "1", code=69)
    assert "families keep moving" in failed.stderr
    for name, file in files.items():
        await cluster.restore(name, file.replace("falconq-2", "falconq-1"))
    await cluster.until_ok("POST", "/v1/shards:adopt", {})
    await cluster.run("shard", "accept", "shard-1", "shard-2")
    assert await messages(client, "shop") == list(range(20))


async def test_a_restore_names_a_family_that_moved_later_and_its_source_takes_it_back(cluster, client, tmp_path):
    await client.publish_batch("bills", list(range(20)))
    await client.put_topic("nightly")
    await client.put_schedule("nightly", "digest", 1, cron="0 3 1 1 *")
    files = {name: tmp_path / name for name in ("shard-0", "shard-1")}
    for name, file in files.items():
        await cluster.run("cluster", "backup", file, "--shard", name)
    await cluster.run("shard", "move", "bills", "nightly", "shard-1")

    async def has_deleted_its_copy():
        return "bills" not in [each.family for each in await client.families("shard-0")]

    await until("the source has deleted its copy", has_deleted_its_copy)
    events = (await cluster.until_ok("GET", "/v1/cluster/events")).body["events"]
    assert not [each for each in events if "bills was deleted" in each["text"]]
    await cluster.restore("shard-1", files["shard-1"])
    await cluster.wait_pending("shard-1")
    refused = await cluster.run("shard", "accept", "shard-0", "shard-1", code=65)  # One refusal lists all losses.
    assert "lacks all topics and messages of 2 families (bills, nightly)" in refused.stderr
    await cluster.run("shard", "accept", "shard-1", "--force")
    assert await messages(client, "bills") == []

    await cluster.restore("shard-0", files["shard-0"])
    await cluster.until_ok("POST", "/v1/shards:adopt", {})
    assert (await client.home("bills")).shard == "shard-0"
    assert await messages(client, "bills") == list(range(20))
    assert (await client.schedule("nightly", "digest")).cron == "0 3 1 1 *"


async def test_a_move_needs_consent_for_fewer_replicas_and_leaves_the_target_free_space(tmp_path, mounted):
    async with Http() as http:
        with sharded(tmp_path, http, journal_segment_bytes=1 << 20, disk_low_bytes=1 << 20) as cluster:
            cluster.make("shard-0", count=3).start()
            mounted((small := cluster.make("shard-1"))["n1"].data, 48)
            small.start()
            await cluster.add("shard-1", is_open=True)
            await cluster.place(own="shard-1", large="shard-0")
            async with AsyncClient(
                [node.url for node in cluster["shard-0"].running], timeout_s=DEADLINE_SECONDS
            ) as client:
                for _ in range(60):
                    await client.publish("large", os.urandom(680_000))
                refused = await cluster.run("shard", "drain", "shard-0", code=65)
                assert "would have 1 copy in shard-1" in refused.stderr
                assert "the families have 54 MB, and shard-1 can spare room for 6 MB" in refused.stderr
                assert (await client.shards()).named("shard-0").open

                moving = asyncio.create_task(cluster.run("shard", "move", "large", "shard-1", "--force", code=65))
                statuses = set()
                while not moving.done():
                    statuses.add(
                        (await cluster.call(small["n1"], "POST", "/v1/topics/own/messages", {"message": 1})).status
                    )
                    await asyncio.sleep(0.05)
                assert "shard-1 had no room to spare" in moving.result().stderr
                assert statuses == {201}

                async def has_room_again():
                    return shutil.disk_usage(small["n1"].data).free > 30e6

                await until("the target has erased its copy", has_room_again)
                assert (await client.home("large")).shard == "shard-0"
