"""A cluster of the real release 0.1.0 becomes shard 0, gets another shard, and has a family split off."""

from __future__ import annotations

from falconq_cluster.client import AsyncClient
from falconq_cluster.machine.versions import LATEST_VERSION
from tests.cluster.releases import earlier_release
from tests.cluster.sharded import sharded
from tests.cluster.waiting import DEADLINE_SECONDS, until
from tests.history import RELEASE_0_1_0


async def test_messages_leases_keys_and_dead_letters_of_0_1_0_survive_an_upgrade_and_a_split(tmp_path, http):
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

            file = tmp_path / "shop.backup"
            paused = await cluster.run("shard", "split", "shard-2", "shop", "--file", file, "--wait", "0", code=75)
            assert "falconq shard remove shard-2" in paused.stderr
            assert "Paused in shard-0: shop" in (await cluster.run("shard", "list")).stdout
            cluster.make("shard-2")
            await cluster.restore("shard-2", file)
            await cluster.run("shard", "split", "shard-2", "--file", file)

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
