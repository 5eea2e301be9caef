"""Kills, partitions and splits of real shards, under the clients and the judge of the chaos experiments.

Each family has its own clients and history, and its clients send to the nodes of all shards. `.ci/run shard-faults`
repeats the faults for longer.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from falconq_cluster.client import AsyncClient
from tests.cluster.support.operated_shards import Sharded, sharded
from tests.cluster.support.processes import node_environment
from tests.cluster.support.shard_load import ROUNDS, SETTINGS, judged, kill_leader
from tests.cluster.support.waiting import DEADLINE_SECONDS


async def others_serve(cluster: Sharded, broken: str) -> None:
    """Publishes and pulls through the relay between the other two shards, while requests wait for the failed one."""
    healthy = [name for name in cluster.clusters if name != broken]
    for entrance, home in (healthy, healthy[::-1]):
        node = cluster[entrance].running[0]
        stuck = [
            asyncio.create_task(cluster.http.publish(node, f"f{broken[-1]}.stuck", str(number))) for number in range(20)
        ]
        topic = f"f{home[-1]}.while-{broken}-is-broken"
        async with AsyncClient(node.url, direct=False, timeout_s=DEADLINE_SECONDS) as client:
            await client.publish(topic, "served")
            pulled = await client.pull(topic, "reader", wait_ms=10_000, count=10)
            assert {message.message for message in pulled} == {"served"}
            await client.settle(topic, "reader", ack=[message.lease.id for message in pulled])
        assert "acknowledged" not in {outcome.kind for outcome in await asyncio.gather(*stuck)}


async def test_three_shards_lose_nothing_and_a_dead_or_hung_one_stops_no_other(tmp_path, http):
    with sharded(tmp_path, http, is_proxied=True, **SETTINGS) as cluster:
        await cluster.form(3, 3, 3)
        async with judged(cluster, {f"f{number}": f"shard-{number}" for number in range(3)}) as load:
            await load.progress()
            for turn in range(ROUNDS):
                one, other = ("shard-1", "shard-2") if turn % 2 == 0 else ("shard-2", "shard-1")
                with load.fault(f"{turn}: two leaders are killed and one is isolated"):
                    killed = [await cluster[name].leader() for name in ("shard-0", one)]
                    cluster[other].proxies.isolate((await cluster[other].leader()).name)
                    for node in killed:
                        node.kill()
                    await load.progress()
                    cluster.heal()
                    for node in killed:
                        node.start()
                with load.fault(f"{turn}: two shards are cut off from the others"):
                    cluster.cut_off("shard-0")
                    cluster.cut_off(one)
                    await load.progress()
                    cluster.heal()
                with load.fault(f"{turn}: shard 0 is dead, and another restarts meanwhile"):
                    cluster["shard-0"].kill_all()
                    cluster[other].kill_all()
                    cluster[other].start()
                    await others_serve(cluster, "shard-0")
                    await load.progress("f1", "f2")
                    cluster["shard-0"].start()
                    await load.progress("f0")
                with load.fault(f"{turn}: a shard hangs"):
                    hung = cluster[one].running
                    for node in hung:
                        node.pause()
                    await others_serve(cluster, one)
                    for node in hung:
                        node.resume()
                await load.progress()
        for shard in cluster.clusters.values():
            await shard.compare_stores()


@asynccontextmanager
async def split_command(cluster: Sharded, *words: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Runs `falconq shard split` as a process, and kills it at the end."""
    urls = ",".join(node.url for node in cluster["shard-0"].nodes.values())
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "falconq_cluster", "shard", "split", *words, "--url", urls, "--timeout", "2m"),
        *("--file", str(cluster.directory / f"{words[0]}.backup")),
        stderr=asyncio.subprocess.PIPE,
        env=node_environment({}),
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def reaches(process: asyncio.subprocess.Process, step: str) -> None:
    printed = b""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while step.encode() not in printed:
            line = await process.stderr.readline()
            assert line, printed
            printed += line


async def test_a_split_under_load_loses_and_duplicates_nothing_when_its_command_and_leaders_are_killed(tmp_path, http):
    with sharded(tmp_path, http, **SETTINGS) as cluster:
        await cluster.form(3)
        cluster.make("shard-1", count=3)
        # A session compares log indexes, which a family doesn't take along to its new shard.
        async with judged(cluster, {"stays": "shard-0", "moves": "shard-1"}, has_sessions=False) as load:
            await load.progress()
            for turn in range(ROUNDS):
                with load.fault(f"{turn}: a split is aborted"):
                    await cluster.run(
                        "shard", "split", "shard-1", "moves", "--file", tmp_path / f"{turn}", "--wait", "0", code=75
                    )
                    await cluster.run("shard", "remove", "shard-1")
                await load.progress()
            with load.fault("the split"):
                async with split_command(cluster, "shard-1", "moves") as command:
                    await reaches(command, "[2/4]")
                await kill_leader(cluster, "shard-0")
                await load.progress("stays")
                async with split_command(cluster, "shard-1") as command:
                    await reaches(command, "[3/4]")
                    await cluster.restore("shard-1", tmp_path / "shard-1.backup")
                    await kill_leader(cluster, "shard-0")
                    await reaches(command, "[4/4]")
                    await kill_leader(cluster, "shard-1")
                await cluster.run("shard", "split", "shard-1")
            await load.progress()
        async with AsyncClient(cluster.node().url) as client:
            for name, family in (("shard-0", "stays"), ("shard-1", "moves")):
                assert [each.family for each in await client.families(name)] == [family]
                await cluster[name].compare_stores()
        follower, _ = await cluster["shard-1"].followers()
        await cluster.run("cluster", "transfer", follower.name, "--shard", "shard-1")
        assert await cluster["shard-1"].leader() is follower
