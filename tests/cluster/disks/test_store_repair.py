"""Real members find damage in their stores and repair it from each other, without a supervisor or a person.

Single bits are flipped in old messages that no client reads, so that no test depends on how soon the check comes.
"""

import asyncio
import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from subprocess import PIPE

import pytest

from falconq_cluster.client import AsyncClient
from falconq_cluster.server.raft.repair.notes import DAMAGE_FILE, SET_ASIDE
from falconq_cluster.server.storage.held import HELD
from falconq_cluster.server.storage.manifest import current_manifest
from tests.cluster.support.harness import Cluster
from tests.cluster.support.operated_shards import invoke, sharded
from tests.cluster.support.processes import Node
from tests.cluster.support.shard_load import SETTINGS, judged
from tests.cluster.support.waiting import DEADLINE_SECONDS, until, wait_for
from tests.table_damage import PARTS, flip, flip_in, hide_all_keys, hide_all_rows, manifest_records

pytestmark = pytest.mark.slow

FAST = {"store_check_bytes_per_s": 1 << 30}
MESSAGES = 400


async def store_old_messages(cluster: Cluster, *names: str) -> None:
    """These members restart, which puts the messages into a table."""
    messages = [{"message": os.urandom(3_000).hex()} for _ in range(MESSAGES // 4)]
    for _ in range(4):
        url = f"{cluster['n1'].url}/v1/topics/f0.old/messages:batch"
        assert (await cluster.http.call("POST", url, json=messages)).status == 200
    await cluster.converge()
    for name in names:
        assert await asyncio.to_thread(cluster[name].terminate) == 0
        cluster.start(name)
        await cluster.wait_ready()


async def check_of(cluster: Cluster, node: Node) -> dict | None:
    view = await cluster.view(node)
    return view and next(each["report"]["check"] for each in view["nodes"] if each["id"] == node.name)


async def wait_repaired(cluster: Cluster, node: Node, before: str | None = None) -> None:
    async def is_repaired() -> bool:
        assert node.is_running, node.log_tail()
        check = await check_of(cluster, node)
        return check is not None and check["repairedAt"] != before and check["percent"] is None

    await until(f"{node.name} has repaired its store", is_repaired)
    await cluster.wait_ready()


async def test_each_member_repairs_its_data_index_and_filter_under_load(tmp_path, http):
    with sharded(tmp_path, http, store_repair_interval_ms=0, **FAST, **SETTINGS) as shards:
        await shards.form(3, 1)
        cluster = shards["shard-0"]
        await shards.place(f0="shard-0")
        await store_old_messages(cluster, *cluster.members)
        identities = [(node.data / "identity").read_bytes() for node in cluster.running]
        async with judged(shards, {"f0": "shard-0"}) as load:
            for turn, part in enumerate(PARTS):
                for number, node in enumerate(cluster.running):
                    if number == turn:
                        await shards.until_ok("POST", "/v1/cluster/leader?shard=shard-0", {"to": node.name})
                    await load.progress()
                    before = (await check_of(cluster, node))["repairedAt"]
                    with load.fault(f"a bit flips in the {part} of {node.name}"):
                        table = flip_in(node.store, part)
                        await shards.until_ok("POST", "/v1/cluster/data:check?shard=shard-0")
                        await wait_repaired(cluster, node, before)
                    assert (node.data / SET_ASIDE / table.name).exists()
                    await load.progress()
        assert [(node.data / "identity").read_bytes() for node in cluster.running] == identities
        await cluster.compare_stores()


@pytest.mark.rule("P26")
async def test_a_move_does_not_lose_the_rows_that_a_damaged_index_hides(tmp_path, http):
    with sharded(tmp_path, http) as shards:
        await shards.form(1, 1)
        await shards.place(f0="shard-0")
        cluster, source = shards["shard-0"], shards.node()
        await store_old_messages(cluster, "n1")
        assert len(await cluster.read_all(source, "f0.old")) == MESSAGES  # LevelDB has opened the table now.
        for table in source.store.glob("*.ldb"):
            hide_all_rows(table)
        await shards.run("shard", "move", "f0", "shard-1", "--no-wait", "--force")
        assert await asyncio.to_thread(source.wait) == 74
        assert "the index has a wrong checksum" in source.log_tail()
        assert "families_moved" not in shards.node("shard-1").log.read_text()


@pytest.mark.rule("P26")
async def test_a_member_whose_merge_has_lost_rows_is_repaired(make_cluster):
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    node = cluster["n3"]
    await store_old_messages(cluster, node.name)
    assert len(await cluster.read_all(node, "f0.old")) == MESSAGES  # LevelDB has opened the table now.
    table = max(node.store.glob("*.ldb"), key=lambda path: path.stat().st_size)
    await asyncio.to_thread(wait_for, "the table is held", (node.store / HELD / table.stem).exists)
    hide_all_rows(table)
    other = f"{cluster['n1'].url}/v1/topics/other"
    for _ in range(3):
        assert (await cluster.http.call("POST", f"{other}/messages", json={"message": "x" * 500_000})).status == 201
    assert (await cluster.http.call("DELETE", other)).status < 300  # Each node compacts its store then.
    await wait_repaired(cluster, node)
    assert f"held/{table.stem}: the index has a wrong checksum" in node.log.read_text()
    await cluster.compare_stores()


async def test_a_member_under_repair_sends_clients_of_a_sharded_cluster_to_the_others(tmp_path, http):
    with sharded(tmp_path, http) as shards:
        await shards.form(3, 1)
        cluster, node = shards["shard-0"], shards["shard-0"]["n1"]
        await store_old_messages(cluster)
        await cluster.terminate_all()
        max(node.store.glob("*.ldb"), key=lambda path: path.stat().st_size).unlink()
        node.start()
        await cluster.readiness(node)

        async def refusal() -> dict | None:
            body = (await http.get(node, "/v1/topics")).body
            return body if "repairing its store" in body["detail"] else None

        assert (await until("the member has begun its repair", refusal))["code"] == "not_ready"
        assert (await http.get(node, "/v1/shards")).body["code"] == "not_ready"
        words = ["cluster", "check", "--shard", "shard-0", "--url", node.url]
        checking = await asyncio.create_subprocess_exec(sys.executable, "-m", "falconq_cluster", *words, stderr=PIPE)
        try:
            assert b"n1: its store is damaged" in await asyncio.wait_for(checking.stderr.readline(), DEADLINE_SECONDS)
        finally:
            checking.terminate()
            await checking.wait()
        assert "n1 was not checked: it has not finished" in (await invoke([*words, "--max-wait", "1s"], 69)).stderr


@pytest.mark.rule("P27")
async def test_a_damaged_leader_and_a_replaced_disk_heal_and_a_second_damage_stops_the_member(make_cluster):
    cluster = make_cluster(journal_keep_entries=1, **FAST)
    cluster.start()
    await cluster.wait_ready()
    await store_old_messages(cluster, *cluster.members)
    damaged, (wiped, intact) = await cluster.leader(), await cluster.followers()
    flip_in(damaged.store, "data")
    wiped.kill()
    wiped.wipe()
    wiped.start()
    await wait_repaired(cluster, damaged)  # The snapshot for the empty disk was the first reader.

    flip_in(intact.store, "filter")
    done = await invoke(["cluster", "check", "--url", wiped.url], 0)
    assert f"{intact.name}: its store was damaged, and has been repaired" in done.stdout
    assert f"{damaged.name}: intact" in done.stdout
    status = (await invoke(["cluster", "status", "--url", wiped.url], 0)).stdout
    assert f"{damaged.name} last repaired its store at" in status
    assert "never" not in status
    assert await cluster.metric(damaged, "falconq_store_repaired_timestamp_seconds") > 0
    assert await cluster.metric(intact, "falconq_store_checked_timestamp_seconds") > 0
    await cluster.wait_ready()
    assert len(await cluster.read_all(damaged, "f0.old")) == MESSAGES

    flip_in(damaged.store, "index")
    await invoke(["cluster", "check", "--no-wait", "--url", intact.url], 0)
    assert await asyncio.to_thread(damaged.wait) == 74
    assert "the last repair was less than store_repair_interval_ms ago" in damaged.log_tail()
    assert (damaged.data / DAMAGE_FILE).exists()


@pytest.mark.rule("P26")
async def test_a_follower_whose_damaged_filter_hides_rows_repairs_instead_of_blaming_a_bug(make_cluster):
    cluster = make_cluster(**FAST)
    cluster.start()
    await cluster.wait_ready()
    leader, (node, _) = await cluster.leader(), await cluster.followers()

    async def publish_with_keys() -> None:
        async with AsyncClient(leader.url, timeout_s=DEADLINE_SECONDS) as client:
            await asyncio.gather(*(client.publish("t", key, idempotency_key=key) for key in map(str, range(50))))
        await cluster.converge()

    await publish_with_keys()
    assert await asyncio.to_thread(node.terminate) == 0
    node.start()
    await cluster.wait_ready()
    for table in node.store.glob("*.ldb"):
        hide_all_keys(table)
    await publish_with_keys()
    await wait_repaired(cluster, node)
    # Either the check that the dispute starts or the one before the exit finds the damage, whichever comes first.
    assert "replicas_differ" in leader.log.read_text()
    assert len(await cluster.read_all(node, "t")) == 50
    await cluster.compare_stores()


async def test_a_member_that_lost_a_table_waits_for_a_leader_and_repairs(make_cluster):
    cluster = make_cluster()
    node = cluster["n1"]
    cluster.start()
    await cluster.wait_ready()
    await store_old_messages(cluster)
    await cluster.terminate_all()
    max(node.store.glob("*.ldb"), key=lambda path: path.stat().st_size).unlink()
    node.start()
    assert "its store is damaged" in (await cluster.readiness(node)).body["reasons"][0]
    for path in ("/v1/topics/f0.old", "/v1/topics"):
        assert (await cluster.http.get(node, path)).status == 503
    cluster.start("n2")  # It needs the damaged member's vote.
    await wait_repaired(cluster, node)
    await cluster.converge()
    assert len(await cluster.read_all(node, "f0.old")) == MESSAGES


def lengthen_last_record(store: Path) -> None:
    manifest = current_manifest(str(store))
    flip(manifest, manifest_records(manifest)[-1] + 5)


SMALL_FILE_HARMS: list[Callable[[Path], object]] = [
    lambda store: (store.parent / "CURRENT").write_bytes(b"\xb0"),
    lambda store: (store.parent / "CURRENT").write_bytes(b""),
    lambda store: (store.parent / "CURRENT").unlink(),
    lambda store: (store.parent / "CURRENT").write_text(str(int(store.name) + 1)),
    lambda store: (store / "CURRENT").unlink(),
    lambda store: (store / "CURRENT").write_bytes(b"LOG/MANIFEST\n"),
    lambda store: current_manifest(str(store)).unlink(),
    lengthen_last_record,
]


@pytest.mark.rule("P27")
async def test_a_member_repairs_its_store_after_damage_to_any_of_its_small_files(make_cluster):
    cluster = make_cluster(store_repair_interval_ms=0, **FAST)
    cluster.start()
    await cluster.wait_ready()
    node = cluster["n3"]
    await store_old_messages(cluster, node.name)
    for harm in SMALL_FILE_HARMS:
        before = (await check_of(cluster, node))["repairedAt"]
        assert await asyncio.to_thread(node.terminate) == 0
        tables = {table.name for table in node.store.glob("*.ldb")}
        harm(node.store)
        node.start()
        await wait_repaired(cluster, node, before)
        assert {table.name for table in (node.data / SET_ASIDE).glob("*.ldb")} == tables
    assert len(await cluster.read_all(node, "f0.old")) == MESSAGES
    await cluster.compare_stores()


@pytest.mark.rule("P27")
async def test_all_members_drop_damaged_entries_of_their_journals_without_a_restart(make_cluster):
    cluster = make_cluster(**FAST)
    cluster.start()
    await cluster.wait_ready()
    await store_old_messages(cluster)
    segments = [min((node.data / "journal").glob("*.seg")) for node in cluster.running]
    for segment in segments:
        flip(segment, 200_000)
    await invoke(["cluster", "check", "--url", cluster["n1"].url], 0)
    await asyncio.to_thread(wait_for, "the segments are gone", lambda: not any(map(Path.exists, segments)))
    assert [node.log.read_text().count("node_started") for node in cluster.running] == [1, 1, 1]
    await store_old_messages(cluster)
    cluster.kill_all()
    cluster.start()
    await cluster.wait_ready()
    await cluster.compare_stores()
    assert len(await cluster.read_all(cluster["n1"], "f0.old")) == 2 * MESSAGES


@pytest.mark.rule("P27")
@pytest.mark.needs("mount", "umount")
async def test_a_repair_deletes_the_damaged_store_only_if_that_makes_enough_room(make_cluster, mounted):
    cluster = make_cluster(disk_low_bytes=0, store_repair_interval_ms=0, **FAST)
    node = cluster["n3"]
    mounted(node.data, 256)
    cluster.start()
    await cluster.wait_ready()
    url = f"{cluster['n1'].url}/v1/topics/t/messages"
    for _ in range(52):  # The store takes 26 MB.
        assert (await cluster.http.call("POST", url, json={"message": os.urandom(250_000).hex()})).status == 201
    await cluster.converge()
    filler = node.data / "filler"

    async def lacks_room() -> bool:
        assert node.is_running, node.log_tail()
        answer = await cluster.http.ask(node, "/readyz")
        return answer is not None and "the disk lacks" in str(answer.body)

    # A store that has lost its tables says nothing about the size of the next one.
    for lost in ("MANIFEST-*", "*.ldb"):
        before = (await check_of(cluster, node))["repairedAt"]
        assert await asyncio.to_thread(node.terminate) == 0
        for file in node.store.glob(lost):
            file.unlink()
        filler.write_bytes(b"")
        tables, filler_bytes = set(node.store.glob("*.ldb")), shutil.disk_usage(node.data).free + node.store_bytes()
        with filler.open("wb") as file:  # Without the damaged store, 35 MB would be free.
            os.posix_fallocate(file.fileno(), 0, filler_bytes - 35_000_000)
        node.start()
        await until("the member says that its disk is too small", lacks_room)
        assert set(node.store.glob("*.ldb")) == tables
        os.truncate(filler, filler_bytes - 75_000_000)
        await wait_repaired(cluster, node, before)
    assert "damaged_store_deleted" in node.log.read_text()
    await cluster.compare_stores()
