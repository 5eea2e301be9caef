"""Real earlier releases are upgraded: 0.1.0 gets shards afterwards, and the later ones have them already."""

from __future__ import annotations

from falconq_cluster.client import AsyncClient, Spread
from falconq_cluster.machine.versions import LATEST_VERSION
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.history import RELEASE_0_1_0, RELEASE_0_2_0, RELEASE_0_3_0


async def test_messages_leases_keys_and_dead_letters_of_0_1_0_survive_an_upgrade_and_a_move(tmp_path, http):
    old = earlier_release(RELEASE_0_1_0, tmp_path)
    with sharded(tmp_path, http) as cluster:
        first = cluster.make("shard-0", count=3)
        upgraded = {name: node.settings for name, node in first.nodes.items()}
        for node in first.nodes.values():
            node.settings = {}
            node.start(**old.environment)
        await first.wait_ready()
        async with AsyncClient([node.url for node in first.running], timeout_s=DEADLINE_SECONDS) as client:
            assert {node.version for node in (await client.cluster()).nodes} <= {"0.1.0", None}
            await client.publish("mail", "stays")
            keyed = await client.publish("shop.orders", "leased", idempotency_key="order-1")
            await client.publish_batch("shop.orders", ["rejected", "waiting"])
            leased, rejected = await client.pull("shop.orders", "packer", count=2, lease_ms=3_000_000)
            await rejected.reject("no such article")

            for name, node in first.nodes.items():
                assert node.terminate() == 0
                node.settings = upgraded[name]
                node.start()
                await first.wait_ready()
                await client.publish("shop.orders", f"after {name}")

            async def is_upgraded():
                return (await client.cluster()).cluster_version == LATEST_VERSION

            await until("the cluster version has risen", is_upgraded)
            cluster.make("shard-1").start()
            await cluster.add("shard-1", is_open=True)
            await cluster.run("shard", "close", "shard-0")
            await client.publish("new", 1)

            await cluster.move_to_new("shard-2", "shop")

            homes = [(await client.home(topic)).shard for topic in ("mail", "new", "shop.orders.dead")]
            assert homes == ["shard-0", "shard-1", "shard-2"]
            again = await client.publish("shop.orders", "leased", idempotency_key="order-1")
            assert (again.id, again.duplicate) == (keyed.id, True)
            await leased.ack()
            pulled = await client.pull_topics(["shop.*", "mail"], "packer", count=10)
            while more := await client.pull_topics(["shop.*", "mail"], "packer", count=10):
                pulled += more
            assert [each.message for each in pulled] == ["waiting", "after n1", "after n2", "after n3", "stays"]
            (letter,) = (await client.dead_letters("shop.orders")).dead_letters
            assert (letter.message, letter.reason) == ("rejected", "no such article")


async def test_shards_of_0_2_0_and_of_this_release_relay_place_and_join_for_each_other(tmp_path, http):
    old, names = earlier_release(RELEASE_0_2_0, tmp_path), ("shard-0", "shard-1", "shard-2")
    with sharded(tmp_path, http) as cluster:
        for name in names:
            cluster.make(name)["n1"].start(**old.environment)
        for name in names[1:]:
            await cluster.add(name)
        for upgraded in ("shard-1", "shard-0"):
            assert cluster.node(upgraded).terminate() == 0
            cluster[upgraded].start()
            await cluster[upgraded].wait_ready()
            topics = Spread(f"after-{upgraded}", 3).topics
            for entrance in names:
                async with AsyncClient(cluster.node(entrance).url, direct=False, timeout_s=DEADLINE_SECONDS) as client:
                    for topic in topics:
                        await client.publish(topic, entrance)
                    assert {(await client.home(topic)).shard for topic in topics} == set(names)
                    pulled = await client.pull_topics([f"after-{upgraded}*"], "reader", count=9)
                    assert [each.message for each in pulled] == [entrance] * 3
                    await client.place_family(failed := f"failed-{upgraded}-{entrance}", "shard-2")
                    await client.put_topic(topics[names.index(entrance)], {"deadLetterTopic": failed})
            assert len((await cluster.run("shard", "list")).stdout.splitlines()) == 1 + len(names)
        assert (
            "which shard-2 does not have" in (await cluster.run("shard", "move", topics[0], "shard-2", code=69)).stderr
        )


async def test_shards_of_0_3_0_upgrade_one_node_at_a_time_while_a_family_moves(tmp_path, http):
    old = earlier_release(RELEASE_0_3_0, tmp_path)
    with sharded(tmp_path, http) as cluster:
        for name, count in (("shard-0", 3), ("shard-1", 1), ("shard-2", 1)):
            # This limit makes each copy fail at its end, so the move stays under way.
            for node in cluster.make(
                name, count=count, **{"topics_max": 1} if name == "shard-1" else {}
            ).nodes.values():
                node.start(**old.environment)
        for name in ("shard-1", "shard-2"):
            await cluster.until_ok("POST", "/v1/shards", {"name": name})
        await cluster.wait_members()

        async def upgrade(shard, name="n1"):
            assert cluster[shard][name].terminate() == 0
            cluster[shard][name].start(FALCONQ_TOPICS_MAX="100")
            await cluster[shard].wait_ready()
            sent.append((await client.publish("shop.orders", len(sent))).offset)

        async with AsyncClient([node.url for node in cluster["shard-0"].running], timeout_s=DEADLINE_SECONDS) as client:
            sent = []
            for topic in ("shop.mails", "shop.bills", "mail", *["filler"] * 20):
                await client.publish(topic, topic)
            await client.publish("trial", "purged", delay_ms=60_000)
            await client.purge_topic("trial", delayed=True)
            await client.place_family("trial", "shard-2")
            await client.publish("trial", "hidden", delay_ms=1)
            assert await client.pull("trial", "reader", wait_ms=500) == []
            await client.move_families(["shop"], "shard-1")

            await upgrade("shard-2")
            assert [each.message for each in await client.pull("trial", "reader", wait_ms=20_000)] == ["hidden"]
            await cluster.run("shard", "move", "mail", "shard-2")
            for name in cluster["shard-0"].nodes:
                await upgrade("shard-0", name)
                assert [move.families for move in await client.moves("shard-1")] == [["shop"]]
            await upgrade("shard-1")

            async def has_moved():
                return (await client.home("shop")).shard == "shard-1"

            await until("the move ends by itself", has_moved)
            for topic, expected in (("shop.orders", sent), ("shop.mails", ["shop.mails"]), ("mail", ["mail"])):
                assert [each.message for each in await client.pull(topic, "reader", count=10)] == expected
        await cluster["shard-0"].compare_stores()
