"""Membership changes: an operator adds and removes members while the cluster serves.

A new node has a new name and an empty disk, and is started once the cluster knows of it. A removed node must exit by
itself, unless it has lost its disk or never joined. Its host is then taken away.
"""

from collections.abc import Callable

from falconq_cluster.server.machine.commands.cluster import AddMember, RemoveMember
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.format.cluster_rows import ClusterRow
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS

MEMBERS_LEAST, MEMBERS_MOST = 3, 5
AGAIN_US = 300 * US_PER_MS
DEADLINE_MS = 3000
Submit = Callable[[Host, ClientOperation, Callable[[bool], None]], None]
"""Submits an operation to a node, and reports whether it succeeded."""


class MemberChanges:
    """Makes the membership changes of one run."""

    def __init__(self, cluster: SimCluster, submit: Submit) -> None:
        self._cluster = cluster
        self._submit = submit
        self._is_over = False
        self._count = 0
        self.has_begun = False
        """Whether any change has been requested."""

    def heal(self) -> None:
        """Begins no new change. Those that were requested are still finished."""
        self._is_over = True

    def new_member(self) -> bool:
        """Adds a node."""
        names = self._cluster.hosts
        if len(names) >= MEMBERS_MOST or self.is_pending():
            return False
        self._count += 1
        host = self.make_host(f"n{len(self._cluster.profile.nodes) + self._count}")
        self._again(host, AddMember(0, host.name, "address"), lambda: self._cluster.start(host))
        return True

    def member_removed(self) -> bool:
        """Removes a node, whether or not it is running."""
        hosts = self._cluster.hosts
        if len(hosts) <= MEMBERS_LEAST or self.is_pending() or any(host.is_lossy for host in hosts.values()):
            return False
        # The node with the wrong clock stays, because that fault needs it.
        may_go = [host for host in hosts.values() if host.name != self._cluster.profile.wrong_clock]
        host = self._cluster.world.random.choice(may_go)
        self.has_begun = host.is_leaving = True
        self._again(host, RemoveMember(0, host.name), lambda: None)
        return True

    def _again(self, about: Host, operation: ClientOperation, done: Callable[[], None]) -> None:
        """Retries the operation until it succeeds, but does not add a node whose removal was requested since."""
        if about.is_leaving and isinstance(operation, AddMember):
            return
        world = self._cluster.world
        live = [host for host in self._cluster.live_hosts() if host is not about]

        def answered(is_done: bool) -> None:
            if is_done:
                done()
            else:
                world.at(AGAIN_US, lambda: self._again(about, operation, done))

        if live:
            self._submit(world.random.choice(live), operation, answered)
        else:
            answered(False)

    def is_pending(self) -> bool:
        """Whether a change is unfinished on any running node."""
        self.drop_removed_hosts()
        hosts = self._cluster.hosts
        nodes = [host.node for host in self._cluster.live_hosts()]
        rows = [node.node.machine.cluster for node in nodes if isinstance(node, RunningNode)]
        return any(host.is_leaving for host in hosts.values()) or any(set(row.members) != set(hosts) for row in rows)

    def lasting_count(self) -> int:
        """Returns the number of hosts that are members now and will remain so after all requested changes."""
        hosts = self._cluster.hosts
        nodes = [host.node for host in self._cluster.live_hosts()]
        rows = [node.node.machine.cluster for node in nodes if isinstance(node, RunningNode)]
        # While no node runs, nothing shows that a new one has joined.
        joined = {name for name in hosts if rows and all(name in row.members for row in rows)}
        joining = {host.name for host in hosts.values() if host.peers and host.name not in joined}
        return sum(not host.is_leaving and host.name not in joining for host in hosts.values())

    # Single steps, for stories.

    def make_host(self, name: str) -> Host:
        self.has_begun = True
        host = self._cluster.add_host(name)
        host.peers = tuple(sorted(self._cluster.hosts))
        return host

    def add(self, name: str, via: Host) -> None:
        host = self.make_host(name)
        self._submit(via, AddMember(0, host.name, "address"), lambda _is_done: None)

    def remove(self, host: Host, via: Host) -> None:
        self.has_begun = host.is_leaving = True
        self._submit(via, RemoveMember(0, host.name), lambda _is_done: None)

    def drop_removed_hosts(self) -> None:
        """Takes away the hosts of removed nodes, once the others have dropped them and they have exited."""
        hosts = self._cluster.hosts
        nodes = [host.node for host in self._cluster.live_hosts() if not host.is_leaving]
        rows = [node.node.machine.cluster for node in nodes if isinstance(node, RunningNode)]
        rows = [row for row in rows if row.cluster_id]  # An empty disk lists no members, which means nothing.
        for host in [host for host in hosts.values() if host.is_leaving]:
            if _will_end(host) and not (self._is_over and _is_a_stranger(host, rows)):
                continue
            if rows and all(host.name not in row.members for row in rows):
                host.is_held_down = True
                if host.process is not None:
                    self._cluster.crash(host, restart=False)
                del hosts[host.name]


def _is_a_stranger(host: Host, rows: list[ClusterRow]) -> bool:
    """Whether the node knows no cluster and no member connects to it, because its addition was abandoned."""
    is_called = any(row.changes and host.name in row.changes.addresses for row in rows)
    node = host.node
    return not is_called and isinstance(node, RunningNode) and not node.node.driver.core.membership.record().cluster_id


def _will_end(host: Host) -> bool:
    """Whether the node runs and can learn of its removal, which it cannot if its disk was never recorded."""
    if host.is_lossy and isinstance(host.node, RunningNode):
        membership = host.node.node.driver.core.membership
        return membership.own_record().members.get(host.name) == membership.disk_id
    return host.process is not None
