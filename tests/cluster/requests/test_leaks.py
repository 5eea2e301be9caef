"""A node frees a leak of frozen cycles by itself, and its pause causes no election."""

import json
import signal
import sys

import pytest

from falconq_cluster.client import AsyncClient
from tests.cluster.support import leaking_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until


def events_of(node, name):
    return [json.loads(line) for line in node.log.read_text().splitlines() if f'"{name}"' in line]


@pytest.mark.parametrize("count", [1, 3], ids=["a single node", "a leader with followers"])
async def test_a_leader_frees_a_planted_cycle_and_costs_only_a_planned_handover(make_cluster, count):
    cluster = make_cluster(
        count=count, full_gc_interval_ms=10_000, election_timeout_min_ms=1500, election_timeout_max_ms=2000
    )
    for node in cluster.nodes.values():
        node.wrapper = [sys.executable, "-P", leaking_node.__file__]
    cluster.start()
    await cluster.wait_ready()
    leader = await cluster.leader()
    term = (await cluster.view(leader))["term"]
    published = []

    async with AsyncClient(leader.url, timeout_s=DEADLINE_SECONDS) as client:

        async def has_freed():
            published.append((await client.publish("orders", len(published))).id)
            return sum(each["count"] for each in events_of(leader, "full_gc_finished")) > leaking_node.CYCLE_COUNT // 2

        leader.send(signal.SIGUSR1)
        await until("the leak is freed", has_freed)
        await has_freed()
        assert (await client.topic("orders", fresh=True)).stored_count == len(published)

    assert max(each["took_ms"] for each in events_of(leader, "full_gc_finished")) > 2000
    changes = events_of(leader, "readiness_changed")
    paused_at = events_of(leader, "full_gc_finished")[0]["timestamp"]
    assert [each for each in changes if each["timestamp"] >= paused_at and not each["is_ready"]] == []
    assert (await cluster.leader() is leader) == (count == 1)
    assert {view["term"] for view in await cluster.views()} == {term + (count > 1)}
