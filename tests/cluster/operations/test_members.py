"""A member is replaced while the cluster serves: real processes, the commands of the guide."""

import asyncio
import time
from collections.abc import Callable

import pytest

from tests.cluster.support.clients import Http, Publishers
from tests.cluster.support.harness import Cluster
from tests.cluster.support.ledger import Ledger
from tests.cluster.support.waiting import until


async def test_a_new_node_replaces_a_member_while_clients_publish_and_the_old_one_ends(
    make_cluster: Callable[..., Cluster], http: Http, ledger: Ledger
) -> None:
    cluster = make_cluster(spare=1)
    cluster.start()
    await cluster.wait_ready()
    leader = await cluster.leader()
    asked = (await cluster.followers())[0]

    async def members() -> list[str] | None:
        views = await cluster.views(node for node in cluster.running if node is not leader)
        found = {tuple(node["id"] for node in view["nodes"] if node["state"] != "learner") for view in views or []}
        return list(found.pop()) if len(found) == 1 else None

    async with Publishers(http, [asked], ledger, topic="t", count=4, pace_seconds=0.01) as publishers:
        new = cluster["n4"]
        done = await asyncio.to_thread(
            cluster.cli,
            "cluster",
            "add",
            f"n4=127.0.0.1:{new.raft_port}",
            "--replaces",
            leader.name,
            "--url",
            asked.url,
        )
        assert done.returncode == 0, done
        cluster.set_members([*cluster.members, "n4"])
        new.start()
        assert await asyncio.to_thread(leader.wait) == 78, leader.log_tail()
        assert f"{leader.name} was removed from the cluster" in leader.log_tail()
        await publishers.acknowledged_after(time.monotonic())
    cluster.members = [name for name in cluster.members if name != leader.name]
    assert await until("all see the new members", members) == cluster.members
    # The others find each other again without their settings, which name three members of whom one is gone.
    asked.kill()
    asked.start()
    await cluster.wait_ready()
    await cluster.verify(ledger, "t")


async def test_a_node_that_began_alone_grows_to_three_which_then_survive_its_loss(
    make_cluster: Callable[..., Cluster], http: Http, ledger: Ledger
) -> None:
    cluster = make_cluster(count=1, spare=2)
    first = cluster["n1"]
    url = f"{first.url}/v1/cluster/members"
    added = [{"id": name, "address": f"127.0.0.1:{cluster[name].raft_port}"} for name in ("n2", "n3")]
    first.peers = {}
    first.start()
    await cluster.wait_ready()
    assert (await http.publish(first, "t", "alone", ledger=ledger)).kind == "acknowledged"
    refused = await http.call("POST", url, json=added[0])
    assert (refused.status, "its own name and address in peers" in refused.body["detail"]) == (412, True)
    assert await asyncio.to_thread(first.terminate) == 0

    cluster.set_members(["n1"])
    first.start()
    await cluster.wait_ready()
    refused = await http.call("POST", url, json=added[0] | {"replaces": "n1"})
    assert (refused.status, "add n2 first" in refused.body["detail"]) == (412, True)
    assert [node["id"] for node in (await cluster.view(first) or {})["nodes"]] == ["n1"]
    async with Publishers(http, [first], ledger, topic="t", count=2, pace_seconds=0.02) as publishers:
        for member in added:
            answer = await http.call("POST", url, json=member)
            assert answer.status == 200, answer
        cluster.set_members(["n1", "n2", "n3"])
        cluster.start("n2", "n3")
        await cluster.wait_ready()
        await publishers.acknowledged_after(time.monotonic())
    first.kill()
    async with Publishers(http, [cluster["n3"]], ledger, topic="t", count=1, pace_seconds=0.02) as publishers:
        await publishers.acknowledged_after(time.monotonic())
    # On an empty disk, and with the settings of its days alone, it must not begin another cluster.
    first.wipe()
    first.peers = {"n1": first.raft_port}
    first.start()
    await cluster.wait_ready()
    await cluster.verify(ledger, "t")


@pytest.mark.parametrize("members", [["n1"], ["n1", "n2", "n3"]], ids=len)
async def test_a_survivor_whose_journal_has_a_change_of_members_forms_with_those_of_its_settings(
    members: list[str], make_cluster: Callable[..., Cluster], http: Http, ledger: Ledger
) -> None:
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    survivor = cluster["n1"]

    async def is_removed() -> bool:
        view = await cluster.view(survivor)
        return view is not None and [node["id"] for node in view["nodes"]] == ["n1", "n2"]

    assert (await http.publish(survivor, "t", "before", ledger=ledger)).kind == "acknowledged"
    removed = await asyncio.to_thread(cluster.cli, "cluster", "remove", "n3", "--url", survivor.url)
    assert removed.returncode == 0, removed
    await until("n3 is removed", is_removed)
    cluster.kill_all()
    for name in ("n2", "n3"):
        cluster[name].wipe()
    done = cluster.cli("node", "recover", "--sole-survivor", "--data-dir", str(survivor.data), typed="n1\n")
    assert done.returncode == 0, done
    cluster.set_members(members)
    cluster.start()
    await cluster.wait_ready()
    assert (await http.publish(cluster[members[-1]], "t", "after", ledger=ledger)).kind == "acknowledged"
    await cluster.verify(ledger, "t")
