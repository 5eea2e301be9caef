"""A member's directory was copied, and both the member and the copy run.

Rules: the copy listens elsewhere, as on a machine of its own.
"""

import shutil
from collections.abc import Callable

from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import until


async def test_a_member_stays_in_its_cluster_while_a_copy_of_its_disk_is_refused_and_says_why(
    make_cluster: Callable[..., Cluster], http: Http
) -> None:
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    member = (await cluster.followers())[0]
    assert member.terminate() == 0
    http_port, raft_port = free_ports(2, taken=member.peers.values())
    peers = {**member.peers, member.name: raft_port}
    copy = Node(member.name, member.directory / "copy", http_port, raft_port, peers, member.settings)
    shutil.copytree(member.data, copy.data)
    member.start()
    await cluster.wait_ready()

    async def is_refused_by_both() -> bool:
        assert copy.is_running, copy.log_tail()
        reasons = str((await cluster.readiness(copy)).body)
        return reasons.count("refuses this node: another process of the name") == len(cluster.nodes) - 1

    copy.start()
    try:
        await until("both others refuse the copy", is_refused_by_both)
        await cluster.wait_ready()
        assert not await cluster.is_ready(copy)
    finally:
        copy.kill()
