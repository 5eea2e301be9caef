"""`falconq shard balance` evens out the leaders of the hosts with few transfers."""

from collections import Counter

from falconq_cluster.cli.cluster.shards import plan_transfers
from falconq_cluster.client.calls.shards import Shard, ShardMember, ShardStatus


def plan(leaders, reachable="abc"):
    members = [ShardMember(host, f"{host}:7001") for host in "abc"]
    shards = [
        Shard(f"s{number}", "active", open=True, families=0, members=members, status=ShardStatus("a", leader, *[0] * 5))
        for number, leader in enumerate(leaders)
    ]
    return plan_transfers(shards, {shard.name: {host: host for host in reachable} for shard in shards})


def test_leaders_on_one_host_are_spread_and_balanced_ones_stay():
    assert Counter(plan("aaaaaa").values()) == {"b": 2, "c": 2}
    assert plan("abca") == {}


def test_no_leader_moves_to_a_member_that_is_down():
    assert list(plan("aaaa", reachable="ab").values()) == ["b", "b"]
