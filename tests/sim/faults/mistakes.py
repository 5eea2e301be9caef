"""What operators and their machines do wrong: former disks, other members, one wrong clock, links that flap.

What lives here: these faults, and how each is put right.
Rules: at most one node at a time is told other members, and it always names one more member of the cluster, since a
node that names itself alone is a cluster of its own; the clock that is wrong is always the same one, so that a majority
is right. What a fault draws comes from the world's random.
"""

from __future__ import annotations

from collections.abc import Callable

from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS, US_PER_S

STRANGER = "n9"
"""A member that nobody ever started."""
WRONG_BY_S = (1, 60, 3600, 8 * 3600)
FLAPS = range(5, 40)
FLAP_PAUSE_US_MAX = 700 * US_PER_MS


class Mistakes:
    """The faults of one run."""

    def __init__(self, cluster: SimCluster, may_lose: Callable[[Host], bool], any_host: Callable[[], Host]) -> None:
        """`may_lose` says whether a host may be without its data now."""
        self._cluster = cluster
        self._world = cluster.world
        self._may_lose = may_lose
        self._any_host = any_host
        self._is_over = False

    def heal(self) -> None:
        """Correct all settings and clocks, and leave links alone."""
        self._is_over = True
        for host in self._cluster.hosts.values():
            if host.told:
                self._correct(host)

    def former_disk(self) -> bool:
        """A disk that was replaced is put back into its machine, the one since then goes on the shelf."""
        hosts = [host for host in self._cluster.hosts.values() if host.disk.former is not None and not host.is_damaged]
        if not hosts:
            return False
        host = self._world.random.choice(hosts)
        if not self._may_lose(host):
            return False
        self._cluster.exchange(host)
        return True

    def other_members(self) -> bool:
        """A node is started with a list of members that is not its cluster's, most of the time on an empty disk."""
        host = self._any_host()
        if any(other.told for other in self._cluster.hosts.values()) or not self._may_lose(host):
            return False
        random = self._world.random
        others = [name for name in self._cluster.hosts if name != host.name]
        random.shuffle(others)
        # A list of half of the members and itself is where two majorities do not meet.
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
        """The clock that is wrong goes wrong by another amount; all others are right within milliseconds."""
        host = self._cluster.hosts[self._cluster.profile.wrong_clock]
        random = self._world.random
        jump_us = random.choice((-1, 1)) * random.randrange(random.choice(WRONG_BY_S) * US_PER_S)
        host.wall_offset_us = self._cluster.right_offset_us + jump_us
        if host.process is not None:
            host.process.clock.wall_offset_us = host.wall_offset_us
        self._world.note(host.name, "clock is wrong", f"by {jump_us / US_PER_S:.1f} s")

    def flap(self) -> None:
        """A link is cut again and again, that of a node which pulls a snapshot if there is one."""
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
