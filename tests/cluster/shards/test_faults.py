"""Kills and partitions of real shards, under the clients and the judge of the chaos experiments.

Each family has its own clients and history, and its clients send to the nodes of all shards. `.ci/run shard-faults`
repeats the faults for longer.
"""

import asyncio

from falconq_cluster.client import AsyncClient
from tests.cluster.support.operated_shards import Sharded, sharded
from tests.cluster.support.shard_load import ROUNDS, SETTINGS, judged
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
