"""Real nodes work without what only Linux has."""

import asyncio
import time
from collections.abc import Callable

from falconq_cluster.server.gateway.http.stalls import STALL_MS
from tests.cluster.support.clients import Http, Publishers
from tests.cluster.support.harness import Cluster
from tests.cluster.support.ledger import Ledger
from tests.cluster.support.processes import LIKE_MACOS
from tests.deploy.tools import run


async def test_nodes_as_on_macos_warn_and_lose_nothing_through_a_stall_and_the_kill_of_their_leader(
    make_cluster: Callable[..., Cluster], http: Http, ledger: Ledger
) -> None:
    cluster = make_cluster()
    nodes = list(cluster.nodes.values())
    for node in nodes:
        node.start(PYTHONPATH=str(LIKE_MACOS))
    await cluster.wait_ready()
    async with Publishers(http, nodes, ledger, topic="t", count=4, pace_seconds=0.02) as publishers:
        await publishers.acknowledge(50)
        leader = await cluster.leader()
        leader.pause()
        await asyncio.sleep(2 * STALL_MS / 1000)
        leader.resume()
        await publishers.acknowledge(50)
        leader = await cluster.leader()
        leader.kill()
        await publishers.acknowledged_after(time.monotonic())
        for folder in [leader.data, *(path for path in leader.data.rglob("*") if path.is_dir())]:
            (folder / ".DS_Store").write_text("The Finder leaves this in each folder that it shows.")
        leader.start(PYTHONPATH=str(LIKE_MACOS))
        await cluster.wait_ready()
    await cluster.verify(ledger, "t")
    assert await asyncio.to_thread(leader.terminate) == 0
    run(*leader.command()[:3], "node", "verify", leader.data, PYTHONPATH=str(LIKE_MACOS))
    for node in nodes:
        log = node.log.read_text()
        assert log.count("system_for_development") == log.count("node_started") > 0
        assert "Traceback" not in log
