"""A member that stays away after all other faults are healed: the others must serve without it.

What lives here: who stays away, and whether the others are enough.
Rules: the others are enough if those with an intact disk are a majority of the members that their best log names.
"""

from __future__ import annotations

from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode


def keep_away(cluster: SimCluster, leader: Host | None) -> Host | None:
    """Kills a member for good, mostly the leader, and returns it; None if the others would not be enough."""
    world = cluster.world
    absent = leader if leader is not None and world.happens(0.7) else world.random.choice(list(cluster.hosts.values()))
    nodes = {
        host.name: host.node.node
        for host in cluster.live_hosts()
        if host is not absent and not host.is_lossy and isinstance(host.node, RunningNode)
    }
    if not nodes:
        return None
    best = max(nodes, key=lambda name: (nodes[name].journal.last_term, nodes[name].journal.last_index))
    voters = set(nodes[best].driver.core.membership.voters)
    if not nodes[best].machine.cluster_id or best not in voters or 2 * len(voters & set(nodes)) <= len(voters):
        return None
    absent.is_held_down = True
    cluster.crash(absent, restart=False)
    cluster.counts.faults["absence"] = 1
    return absent


def bring_back(cluster: SimCluster, absent: Host) -> None:
    if absent.name in cluster.hosts:  # It may have been removed meanwhile.
        absent.is_held_down = False
        cluster.start(absent)
