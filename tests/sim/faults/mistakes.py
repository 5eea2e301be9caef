"""Mistakes of operators and their equipment: an old disk, a wrong member list, a wrong clock, and flapping links.

At most one node at a time has a wrong member list. That list always names another real member, because a node that
lists only itself is a cluster of its own. The wrong clock is always the same one, so that a majority is right.
"""

from collections.abc import Callable

from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS, US_PER_S

STRANGER = "n9"
"""A member that does not exist."""
WRONG_BY_S = (1, 60, 3600, 8 * 3600)
FLAPS = range(5, 40)
FLAP_PAUSE_US_MAX = 700 * US_PER_MS


class OperatorMistakes:
    """Injects these faults into one cluster."""

    def __init__(self, cluster: SimCluster, may_lose: Callable[[Host], bool], any_host: Callable[[], Host]) -> None:
        """`may_lose` says whether a host may lose its data now."""
        self._cluster = cluster
        self._world = cluster.world
        self._may_lose = may_lose
        self._any_host = any_host
        self._is_over = False

    def heal(self) -> None:
        """Corrects all member lists, and stops the flapping."""
        self._is_over = True
        for host in self._cluster.hosts.values():
            if host.told:
                self._correct(host)

    def former_disk(self) -> bool:
        """Swaps a host's disk for the one that it had before."""
        hosts = [host for host in self._cluster.hosts.values() if host.disk.former is not None and not host.is_damaged]
        if not hosts:
            return False
        host = self._world.random.choice(hosts)
        if not self._may_lose(host):
            return False
        self._cluster.exchange(host)
        return True

    def other_members(self) -> bool:
        """Restarts a node with a wrong member list, usually on an empty disk."""
        host = self._any_host()
        if any(other.told for other in self._cluster.hosts.values()) or not self._may_lose(host):
            return False
        random = self._world.random
        others = [name for name in self._cluster.hosts if name != host.name]
        random.shuffle(others)
        # With half of the others, its majority need not overlap with a real majority.
        left_out = len(others) // 2 if random.random() < 0.7 else random.randrange(len(others))
        told = {host.name, *others[left_out:], *([STRANGER] if not left_out else [])}
        if random.random() < 0.7:
            self._cluster.wipe(host)
        else:
            self._cluster.crash(host)
        host.told = tuple(sorted(told))
        self._world.note(host.name, "is told members", " ".join(host.told))
        self._world.at(random.randrange(US_PER_S, 20 * US_PER_S), lambda: self._correct(host))
        return True

    def _correct(self, host: Host) -> None:
        if host.told:
            host.told = ()
            self._world.note(host.name, "is told its members", "")
            self._cluster.crash(host)

    def wrong_clock(self) -> None:
        """Gives the wrong clock a new error. All other clocks are right within milliseconds."""
        host = self._cluster.hosts[self._cluster.profile.wrong_clock]
        random = self._world.random
        jump_us = random.choice((-1, 1)) * random.randrange(random.choice(WRONG_BY_S) * US_PER_S)
        host.wall_offset_us = self._cluster.right_offset_us + jump_us
        if host.process is not None:
            host.process.clock.wall_offset_us = host.wall_offset_us
        self._world.note(host.name, "clock is wrong", f"by {jump_us / US_PER_S:.1f} s")

    def flap(self) -> None:
        """Resets a connection many times, preferably that of a node which is pulling a snapshot."""
        random = self._world.random
        pulling = [host.name for host in self._cluster.live_hosts() if _is_pulling(host)]
        first = random.choice(pulling) if pulling else self._any_host().name
        second = random.choice([name for name in self._cluster.hosts if name != first])
        at_us = 0
        for _ in range(random.choice(FLAPS)):
            at_us += random.randrange(15 * US_PER_MS, FLAP_PAUSE_US_MAX)
            self._world.at(at_us, lambda: None if self._is_over else self._cluster.network.cut(first, second))


def _is_pulling(host: Host) -> bool:
    return isinstance(host.node, RunningNode) and host.node.node.driver.installing.is_installing
