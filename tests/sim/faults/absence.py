"""A member stays away, or keeps a fault, after all other faults are healed: the others must serve without it.

The others are enough if those with an intact disk are a majority of the members that their best log names.
"""

from collections.abc import Callable

from tests.sim.faults.nemesis import FOREVER_US
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_S


def choose_dispensable(cluster: SimCluster, leader: Host | None) -> Host | None:
    """Chooses a member, usually the leader. Returns None if the others would not be enough."""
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
    return absent


def keep_away(cluster: SimCluster, absent: Host) -> None:
    absent.is_held_down = True
    cluster.crash(absent, restart=False)
    cluster.counts.faults["absent_member"] = 1


def bring_back(cluster: SimCluster, absent: Host) -> None:
    if absent.name in cluster.hosts:  # It may have been removed meanwhile.
        absent.is_held_down = False
        cluster.start(absent)


def impair(cluster: SimCluster, host: Host) -> Callable[[], None]:
    """Gives a running member a fault that does not end by itself, and returns the function that ends it."""
    world, network, speed = cluster.world, cluster.network, host.speed
    kind = world.random.choice(("hung disk", "hung disk", "slow disk", "deaf", "mute", "frozen"))
    world.note(host.name, "is impaired", kind)
    cluster.counts.faults["impaired_member"] = 1
    others = [name for name in cluster.hosts if name != host.name] if kind in ("deaf", "mute") else []
    blocked = [(other, host.name) if kind == "deaf" else (host.name, other) for other in others]
    for pair in blocked:
        network.block(*pair)
    if kind == "hung disk":
        speed.hung_until_us = world.now_us + FOREVER_US
    elif kind == "slow disk":
        speed.slow_share, speed.slow_us = 1.0, 3 * US_PER_S
    elif kind == "frozen":
        cluster.pause(host, FOREVER_US)

    def end() -> None:
        for pair in blocked:
            network.unblock(*pair)
        speed.hung_until_us, speed.slow_share = 0, 0.0
        if host.process is not None:
            world.resume(host.process)

    return end
