"""Members that come and go while the cluster serves, as an operator asks for it.

What lives here: the fault, and the lines of stories that do the same by hand.
Rules: a new node gets a new name and an empty disk, and is told all members that there are. It is started once the
cluster has heard of it. A removed node must end by itself, unless it has lost its disk or never joined; it is
taken away then.
"""

from __future__ import annotations

from collections.abc import Callable

from falconq_cluster.machine.commands.cluster import AddMember, RemoveMember
from falconq_cluster.machine.commands.codec import ClientOperation
from falconq_cluster.machine.format.rows import ClusterRow
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS

MEMBERS_LEAST, MEMBERS_MOST = 3, 5
AGAIN_US = 300 * US_PER_MS
DEADLINE_MS = 3000
Ask = Callable[[Host, ClientOperation, Callable[[bool], None]], None]
"""Asks a node for an operation, and says whether it was done."""


class Turnover:
    """The fault of one run."""

    def __init__(self, cluster: SimCluster, ask: Ask) -> None:
        self._cluster = cluster
        self._ask = ask
        self._is_over = False
        self._count = 0
        self.has_begun = False
        """Whether any change was ever asked for."""

    def heal(self) -> None:
        """Begin nothing new; what was asked for is finished."""
        self._is_over = True

    def new_member(self) -> bool:
        """A node is added."""
        names = self._cluster.hosts
        if len(names) >= MEMBERS_MOST or self.is_pending():
            return False
        self._count += 1
        host = self.make_host(f"n{len(self._cluster.profile.nodes) + self._count}")
        self._again(host, AddMember(0, host.name, "address"), lambda: self._cluster.start(host))
        return True

    def member_removed(self) -> bool:
        """A node is removed, whether it runs or not."""
        hosts = self._cluster.hosts
        if len(hosts) <= MEMBERS_LEAST or self.is_pending() or any(host.is_lossy for host in hosts.values()):
            return False
        # The one whose clock is wrong stays, so that no other one is.
        may_go = [host for host in hosts.values() if host.name != self._cluster.profile.wrong_clock]
        host = self._cluster.world.random.choice(may_go)
        self.has_begun = host.is_leaving = True
        self._again(host, RemoveMember(0, host.name), lambda: None)
        return True

    def _again(self, about: Host, operation: ClientOperation, done: Callable[[], None]) -> None:
        """An operator repeats it until it is done, but adds no node whose removal they have asked for since."""
        if about.is_leaving and isinstance(operation, AddMember):
            return
        world = self._cluster.world
        live = [host for host in self._cluster.live_hosts() if host is not about]

        def answered(is_done: bool) -> None:  # a callback's only argument
            if is_done:
                done()
            else:
                world.at(AGAIN_US, lambda: self._again(about, operation, done))

        if live:
            self._ask(world.random.choice(live), operation, answered)
        else:
            answered(False)

    def is_pending(self) -> bool:
        """Whether a change is not finished on every node that runs."""
        self.forget_the_gone()
        hosts = self._cluster.hosts
        nodes = [host.node for host in self._cluster.live_hosts()]
        rows = [node.node.machine.cluster for node in nodes if isinstance(node, RunningNode)]
        return any(host.is_leaving for host in hosts.values()) or any(set(row.members) != set(hosts) for row in rows)

    def lasting_count(self) -> int:
        """How many machines are of members now and after all that was asked for."""
        hosts = self._cluster.hosts
        nodes = [host.node for host in self._cluster.live_hosts()]
        rows = [node.node.machine.cluster for node in nodes if isinstance(node, RunningNode)]
        # While no node runs, nothing shows that a new one has joined.
        joined = {name for name in hosts if rows and all(name in row.members for row in rows)}
        joining = {host.name for host in hosts.values() if host.peers and host.name not in joined}
        return sum(not host.is_leaving and host.name not in joining for host in hosts.values())

    # By hand.

    def make_host(self, name: str) -> Host:
        self.has_begun = True
        host = self._cluster.add_host(name)
        host.peers = tuple(sorted(self._cluster.hosts))
        return host

    def add(self, name: str, via: Host) -> None:
        host = self.make_host(name)
        self._ask(via, AddMember(0, host.name, "address"), lambda _is_done: None)

    def remove(self, host: Host, via: Host) -> None:
        self.has_begun = host.is_leaving = True
        self._ask(via, RemoveMember(0, host.name), lambda _is_done: None)

    def forget_the_gone(self) -> None:
        """Take away the machines of removed nodes, once the others have dropped them and they have ended."""
        hosts = self._cluster.hosts
        nodes = [host.node for host in self._cluster.live_hosts() if not host.is_leaving]
        rows = [node.node.machine.cluster for node in nodes if isinstance(node, RunningNode)]
        rows = [row for row in rows if row.cluster_id]  # An empty disk lists nobody, which says nothing.
        for host in [host for host in hosts.values() if host.is_leaving]:
            if _will_end(host) and not (self._is_over and _is_a_stranger(host, rows)):
                continue
            if rows and all(host.name not in row.members for row in rows):
                host.is_held_down = True
                if host.process is not None:
                    self._cluster.crash(host, restart=False)
                del hosts[host.name]


def _is_a_stranger(host: Host, rows: list[ClusterRow]) -> bool:
    """Whether it has heard of no cluster, and nobody calls it: its addition was given up."""
    is_called = any(row.changes and host.name in row.changes.addresses for row in rows)
    node = host.node
    return not is_called and isinstance(node, RunningNode) and not node.node.driver.core.membership.record().cluster_id


def _will_end(host: Host) -> bool:
    """Whether it runs and can learn of its removal: with a disk that never counted, it is like a new node."""
    if host.is_lossy and isinstance(host.node, RunningNode):
        membership = host.node.node.driver.core.membership
        return membership.own_record().members.get(host.name) == membership.disk_id
    return host.process is not None
