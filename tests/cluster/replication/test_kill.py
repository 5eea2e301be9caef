"""kill -9 of leaders and of whole clusters, while clients publish.

Rules: the counts are those of the promise; every round ends with the killed nodes back and in agreement.
"""

import time
from collections.abc import Callable

import pytest

from tests.cluster.support.clients import Http, Publishers
from tests.cluster.support.figures import show
from tests.cluster.support.harness import Cluster
from tests.cluster.support.ledger import Ledger

LEADER_KILLS = 20
KILLS_OF_ALL = 10
PUBLISHERS = 32
PACE_SECONDS = 0.02
"""Between two publishes of one publisher: two cores also run three nodes and this test."""
FLOW = 100
"""Acknowledgements before all three are killed: every publisher is at work again."""


async def test_killing_the_leader_twenty_times_under_publishers_loses_nothing_acknowledged(
    make_cluster: Callable[..., Cluster], http: Http, ledger: Ledger
) -> None:
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    nodes = list(cluster.nodes.values())
    waited: list[float] = []
    async with Publishers(http, nodes, ledger, topic="t", count=PUBLISHERS, pace_seconds=PACE_SECONDS) as publishers:
        for _ in range(LEADER_KILLS):
            leader = await cluster.leader()
            await publishers.acknowledged_after(time.monotonic())
            killed = time.monotonic()
            leader.kill()
            waited.append(await publishers.acknowledged_after(killed) - killed)
            leader.start()
            await cluster.wait_ready()
    count = await cluster.verify(ledger, "t")
    show("from kill -9 of the leader to the next acknowledgement", waited)
    print(f"{count} messages stored, outcomes {publishers.counts}")


@pytest.mark.slow
async def test_killing_all_three_ten_times_under_publishers_loses_nothing_acknowledged(
    make_cluster: Callable[..., Cluster], http: Http, ledger: Ledger
) -> None:
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    nodes = list(cluster.nodes.values())
    waited: list[float] = []
    async with Publishers(http, nodes, ledger, topic="t", count=PUBLISHERS, pace_seconds=PACE_SECONDS) as publishers:
        for _ in range(KILLS_OF_ALL):
            await publishers.acknowledge(FLOW)
            killed = time.monotonic()
            cluster.kill_all()
            cluster.start()
            waited.append(await publishers.acknowledged_after(killed) - killed)
    await cluster.wait_ready()
    count = await cluster.verify(ledger, "t")
    show("from kill -9 of all three, started again at once, to the next acknowledgement", waited)
    print(f"{count} messages stored, outcomes {publishers.counts}")
    cluster.kill_all()
    for node in nodes:
        checked = cluster.cli("node", "verify", str(node.data))
        assert checked.returncode == 0, checked
