"""Clusters from before cluster version 14 stop all their nodes for the upgrade, and then move families."""

from falconq_cluster.client import AsyncClient
from falconq_cluster.server.machine.format.keys import ARRIVAL
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import store_dump
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.history import RELEASE_0_1_0, RELEASE_0_3_0
from tests.stored.legacy import lease, send


async def test_messages_leases_keys_and_dead_letters_of_0_1_0_survive_an_upgrade_and_a_move(tmp_path, http):
    old = earlier_release(RELEASE_0_1_0, tmp_path)
    with sharded(tmp_path, http) as cluster:
        first = cluster.make("shard-0", count=3)
        upgraded = {name: node.settings for name, node in first.nodes.items()}
        for node in first.nodes.values():
            node.settings = {}
            node.start(**old.environment)
        await first.wait_ready()
        await send(node, "POST", "mail/messages", {"message": "stays"})
        keyed = await send(node, "POST", "shop.orders/messages", {"message": "leased"}, {"Idempotency-Key": "order-1"})
        await send(node, "POST", "shop.orders/messages:batch", [{"message": "rejected"}, {"message": "waiting"}])
        leased, rejected = await lease(node, "shop.orders/consumers/packer", 2)
        rejection = {"id": rejected, "reason": "no such article"}
        await send(node, "POST", "shop.orders/consumers/packer/ack", {"reject": [rejection]})

        await first.terminate_all()
        for name, node in first.nodes.items():
            node.settings = upgraded[name]
        first.start()
        await first.wait_ready()
        async with AsyncClient([node.url for node in first.running], timeout_s=DEADLINE_SECONDS) as client:
            await client.publish("shop.orders", "later")
            cluster.make("shard-1").start()
            await cluster.add("shard-1", is_open=True)
            await cluster.run("shard", "close", "shard-0")
            await client.publish("new", 1)

            await cluster.move_to_new("shard-2", "shop")

            homes = [(await client.home(topic)).shard for topic in ("mail", "new", "shop.orders.dead")]
            assert homes == ["shard-0", "shard-1", "shard-2"]
            again = await client.publish("shop.orders", "leased", idempotency_key="order-1")
            assert (again.id, again.duplicate) == (keyed["id"], True)
            assert not (await client.settle("shop.orders", "packer", ack=[leased])).failed
            pulled = await client.pull_topics(["shop.*", "mail"], "packer", count=10)
            while more := await client.pull_topics(["shop.*", "mail"], "packer", count=10):
                pulled += more
            assert [each.message for each in pulled] == ["waiting", "later", "stays"]
            (letter,) = (await client.dead_letters("shop.orders")).dead_letters
            assert (letter.message, letter.reason) == ("rejected", "no such article")


async def test_an_unfinished_move_of_0_3_0_is_aborted_without_loss_and_can_be_made_again(tmp_path):
    old, topics = earlier_release(RELEASE_0_3_0, tmp_path), ("shop.mails", "shop.bills")
    async with Http(is_checked=False) as http:
        with sharded(tmp_path, http) as cluster:
            source = cluster.make("shard-0")["n1"]
            target = cluster.make("shard-1", topics_max=1)["n1"]  # So each copy fails at its end, and begins again.
            for node in (source, target):
                node.start(**old.environment)
            await cluster.until_ok("POST", "/v1/shards", {"name": "shard-1"})
            await cluster.wait_members()
            for topic in topics:
                await send(source, "POST", f"{topic}/messages", {"message": topic})
            await send(source, "POST", "/v1/shards/shard-1/moves", {"families": ["shop"]})

            async def moves():
                return (await cluster.until_ok("GET", "/v1/shards/shard-1/moves")).body["moves"]

            async def has_copied():
                return any(move.get("error") for move in await moves())

            def is_expected():
                return any(key.startswith(ARRIVAL) for key in store_dump(target))

            async def is_forgotten():
                target.pause()
                try:
                    return not is_expected()
                finally:
                    target.resume()

            await until("a copy has failed", has_copied)
            for shard in cluster:
                shard.kill_all()
            assert is_expected()
            source.start()
            target.start(FALCONQ_TOPICS_MAX="100")
            for shard in cluster:
                await shard.wait_ready()
            await until("the target has forgotten the move", is_forgotten)
            async with AsyncClient(source.url, timeout_s=DEADLINE_SECONDS) as client:
                for topic in topics:
                    await client.publish(topic, "later")
                assert (await moves(), (await client.home("shop")).shard) == ([], "shard-0")
                await cluster.run("shard", "move", "shop", "shard-1")
                assert (await client.home("shop")).shard == "shard-1"
                for topic in topics:
                    assert [each.message for each in await client.pull(topic, "reader", count=9)] == [topic, "later"]
