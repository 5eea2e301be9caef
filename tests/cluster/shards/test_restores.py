"""Restores of shards that go wrong, and the commands that recover from them, on real processes."""

import json

from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.processes import free_ports
from tests.cluster.support.shard_topics import publish, stored
from tests.cluster.support.shards import FIRST
from tests.cluster.support.waiting import until


async def wait_refusal(cluster, node, advice):
    """Waits until the node is not ready for this one reason."""

    async def probe():
        answer = await cluster[FIRST].readiness(node)
        reasons = answer.body.get("reasons", [])
        return len(reasons) == 1 and advice in reasons[0]

    await until(f"the node advises {advice}", probe)


async def start_first(cluster, backup, *, moves=False):
    """Starts shard-0 from a backup, and waits until it asks for its adoption."""
    node = cluster.make(FIRST, backup=backup)["n1"]
    if moves:
        node.settings["shard_address"] = f"127.0.0.1:{free_ports(1)[0]}"
    node.start()
    await wait_refusal(cluster, node, "falconq shard adopt")
    return node


async def test_only_one_shard_0_serves_whatever_its_backup_and_its_address(tmp_path, http):
    with sharded(tmp_path, http) as cluster:
        await cluster.form(1)
        await publish(cluster, "mail", 1)
        unsharded = await cluster.backup(FIRST)
        cluster.make("shard-1").start()
        await cluster.add("shard-1", is_open=False)
        await cluster.place(billing="shard-1")
        await publish(cluster, "billing", "real")

        # A backup from before there were shards serves only until one of them calls.
        for shard in cluster:
            shard.kill_all()
        cluster.make(FIRST, backup=unsharded).start()
        await cluster.until_ok("POST", "/v1/topics/billing/messages", {"message": "stray"})
        cluster["shard-1"].start()
        await cluster["shard-1"].wait_ready()
        await wait_refusal(cluster, cluster.node(), "falconq shard adopt")
        assert (await publish(cluster, "billing", "refused")).status == 503
        listed = (await cluster.run("shard", "list")).stdout
        assert ("shard adopt" in listed, "shard add" in listed) == (True, False)
        loss = "deletes its 1 message of 1 family (billing)"
        assert loss in (await cluster.run("shard", "adopt", code=65)).stderr
        assert loss in (await cluster.run("shard", "adopt", "--force")).stderr
        assert (await stored(cluster, "billing"), await stored(cluster, "mail")) == (["real"], [1])

        # A restore drill beside the running cluster is refused.
        real = cluster[FIRST]
        await start_first(cluster, await cluster.backup(FIRST), moves=True)
        for words in ((), ("--without", "shard-1", "--force")):
            assert "on record as shard-0 runs" in (await cluster.run("shard", "adopt", *words, code=65)).stderr
        assert (await cluster.call(cluster.node(), "POST", "/v1/topics/billing/purge")).status == 503

        # Once the real one is gone, the copy takes over, and tells the other shard its address.
        real.kill_all()
        await cluster.run("shard", "adopt")
        assert await stored(cluster, "mail", through="shard-1") == [1]
        await cluster.until_ok("PUT", "/v1/families/later", {"shard": "shard-1"}, shard="shard-1")

        # The replaced one can't reach the other shard's topics, and stops for good.
        real.start()

        async def purge():
            return await http.ask(real["n1"], "/v1/cluster") and await cluster.call(
                real["n1"], "POST", "/v1/topics/billing/purge"
            )

        assert (await until("the replaced shard-0 responds", purge)).status == 503
        await wait_refusal(cluster, real["n1"], "was restored or replaced")
        assert (await cluster.call(real["n1"], "POST", "/v1/topics/mail/messages", {"message": 2})).status == 503
        assert await stored(cluster, "billing") == ["real"]


async def test_a_shard_that_has_lost_its_data_is_named_and_can_be_replaced_or_removed(tmp_path, http):
    with sharded(tmp_path, http) as cluster:
        await cluster.form(1, 3)
        await publish(cluster, "f1", 1)

        # Two of three members lose their disks.
        cluster["shard-1"].kill_all()
        for name in ("n1", "n2"):
            cluster["shard-1"][name].wipe()
        cluster["shard-1"].start()
        await until("all members respond", cluster["shard-1"].views)
        refusal = await cluster.run("shard", "accept", "shard-1", code=65)
        assert "falconq node recover" in refusal.stderr
        for node in (cluster.node(), *cluster["shard-1"].running[:2]):
            detail = (await cluster.call(node, "GET", "/v1/topics/f1?consistency=linearizable")).body["detail"]
            assert "shard add" not in detail

        # An empty group replaces it.
        cluster["shard-1"].close()
        assert "shard remove shard-1 --force" in (await cluster.run("shard", "list")).stdout
        cluster.make("shard-1").start()
        await cluster.wait_pending("shard-1")
        await wait_refusal(cluster, cluster.node("shard-1"), "falconq shard accept shard-1")
        assert "falconq shard accept shard-1" in (await cluster.run("shard", "add", "shard-1", code=65)).stderr
        assert "1 family (f1) without" in (await cluster.run("shard", "accept", "shard-1", code=65)).stderr
        await cluster.run("shard", "accept", "shard-1", "--force")

        # It dies too, and is abandoned.
        cluster["shard-1"].close()
        assert "pass --force" in (await cluster.run("shard", "remove", "shard-1", "--yes", code=65)).stderr
        assert "(f1)" in (await cluster.run("shard", "remove", "shard-1", "--force")).stderr
        assert (await publish(cluster, "f1", "anew")).status == 201
        assert [each["name"] for each in json.loads((await cluster.run("topic", "list", "--json")).stdout)] == ["f1"]
