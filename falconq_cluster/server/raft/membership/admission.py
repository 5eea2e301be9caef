"""Admission: which peers may connect, and whether this node still has a place in the cluster.

Rules:
- A disk of another cluster is refused, even when both clusters were restored from one backup (P5).
- A replaced disk is refused for good, and a node that learns that its own disk was replaced stops (P4).
- A node stops if its settings name other members than the record, unless the membership has been changed online.
- A node whose release can't read the cluster's version is refused, and stops (P18).
- A node stops beside a member that keeps the cluster below the oldest version that is served (P18).
- Of two processes with one name, the one whose disk is on record stays connected; otherwise the first one.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from falconq_cluster.common.errors import EXIT_CONFIGURATION, StopProcess
from falconq_cluster.server.raft.frames import Hello
from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.membership.record import MembersRecord, heard_record
from falconq_cluster.server.raft.ports import EventLog

ClusterIdentity = tuple[str, str]
"""(cluster id, id of the restored data): the first is empty while forming, the second without such data."""
RIVAL_LOG_MS = 60_000
"""A second process of the same name retries about once a second; one log line a minute is enough."""

TAKEOVERS_MAX = 4
"""How often two processes with one disk may replace each other's connection. A restart does it once, and a few times
more if what the killed process had sent arrives late; only two live processes go on."""


@dataclass(slots=True)
class _Takeovers:
    """Counts how often two processes with the same disk id, identified by start time, took over the connection."""

    processes: frozenset[int]
    last_ms: int = 0
    """The start time of the process that took over the connection last."""
    count: int = 0


class Admission:
    """Checks peers and this node against the newest record; logs second processes at most once a minute."""

    def __init__(
        self, membership: Membership, *, log: EventLog, now_ms: Callable[[], int], stop: Callable[[StopProcess], None]
    ) -> None:
        """`stop` ends this node."""
        self._membership = membership
        self._log = log
        self._now_ms = now_ms
        self._stop = stop
        self._rivals_logged_ms: dict[tuple[str, str], int] = {}
        self._takeovers: dict[str, _Takeovers] = {}
        self.rivals_count = 0
        """Connections that were refused because another process of the name is connected."""

    def check_hello(self, hello: Hello) -> str | None:
        """Returns the reason to refuse this peer, or None. Stops this node if the hello shows that it must not run."""
        membership = self._membership
        if hello.shard != membership.shard:
            return f"the connection is for the shard {hello.shard[:64]!r}, and this is {membership.shard!r}"
        heard = heard_record(hello)
        if hello.node == membership.node_id or not (hello.node in membership.members or self._has_missed(hello, heard)):
            return f"{hello.node!r} is not another member of {', '.join(membership.members)}"
        refusal = self._of_another_cluster(hello)
        if refusal is None:
            own = membership.record()
            reason = self._objection(heard if heard.is_newer_than(own) else own)
            reason = reason or membership.versions.objection_to(hello)
            if reason is not None:
                self._stop(StopProcess(reason, EXIT_CONFIGURATION))
                return reason
            refusal = membership.versions.refusal(hello) or self._of_other_members(hello)
            refusal = refusal or self._of_a_replaced_disk(hello) or self._of_a_rival(hello)
        return refusal

    def _has_missed(self, hello: Hello, heard: MembersRecord) -> bool:
        """Whether the peer was added while this node was away: the others that know it may be down now."""
        are_both_named = heard.changes is not None and {hello.node, self._membership.node_id} <= heard.names
        return are_both_named and heard.is_newer_than(self._membership.record())

    def check_self(self) -> None:
        """Raises: StopProcess when the newest record has no place for this node's disk or its configured members."""
        versions = self._membership.versions
        reason = versions.objection(versions.current) or self._objection(self._membership.record())
        if reason is not None:
            raise StopProcess(reason, EXIT_CONFIGURATION)

    def _objection(self, record: MembersRecord) -> str | None:
        own = self._membership
        if not record.cluster_id:
            return None
        settings = own.configuration.settings
        # A new node or disk replays the log from its start, so it passes through outdated lists of members.
        is_catching_up = not own.is_forming and record.members.get(own.node_id) != own.disk_id
        may_wait = own.node_id not in record.members or is_catching_up
        if set(record.members) != set(settings) and own.configuration.is_set_by_settings(record) and not may_wait:
            return (
                f"this start names the members {_names(settings)}, but the cluster consists of "
                f"{_names(record.members)}: give {own.node_id} the same members (FALCONQ_PEERS; addresses may differ)"
            )
        if own.disk_id in record.retired:
            advice = replaced_disk_advice if own.node_id in record.members else removed_node_advice
            return advice(own.node_id, own.disk_id)
        if record.has_grown_offline_from(own.own_record()):  # It would count majorities of the old members.
            return (
                f"the other members were reconfigured to {_names(record.members)}, and {own.node_id} was not: run "
                f"'falconq node reconfigure --members {','.join(sorted(record.members))}' on its data directory"
            )
        return None

    def _of_another_cluster(self, hello: Hello) -> str | None:
        own = self._membership.identity()
        theirs = hello.cluster_id, hello.restore_id
        if not _are_of_two_clusters(own, theirs):
            return None
        return (
            f"{hello.node} belongs to {_described(theirs)}, {self._membership.node_id} to {_described(own)}: "
            f"one of them has the data of another cluster; wipe its data directory if you do not need that data"
        )

    def _of_other_members(self, hello: Hello) -> str | None:
        own = self._membership
        settings = own.configuration.settings
        is_changed = hello.changes is not None or not own.configuration.is_set_by_settings(own.record())
        if not hello.members or set(hello.members) == set(settings) or is_changed:
            return None
        return (
            f"{hello.node} lists {_names(hello.members)}; {own.node_id} lists "
            f"{_names(settings)}: give all nodes the same (FALCONQ_PEERS), or add a new node with "
            f"'falconq cluster add'"
        )

    def _of_a_replaced_disk(self, hello: Hello) -> str | None:
        if hello.disk_id not in self._membership.record().retired:
            return None
        return replaced_disk_advice(hello.node, hello.disk_id)

    def _of_a_rival(self, hello: Hello) -> str | None:
        membership = self._membership
        connected = membership.disk_of(hello.node)
        if connected == hello.disk_id:
            return self._of_a_copy(hello)
        if not connected or membership.record().members.get(hello.node) == hello.disk_id:
            return None
        self._met_rival(hello, connected)
        return (
            f"another process of the name {hello.node} is connected, with disk {connected}, and this one has disk "
            f"{hello.disk_id}: stop the one that should not run"
        )

    def _of_a_copy(self, hello: Hello) -> str | None:
        """Returns the reason to refuse a second process that has the connected peer's disk id, or None.

        A restarted process may replace its former connection, but two live ones would replace each other's forever.
        """
        connected_ms = self._membership.start_of(hello.node)
        processes = frozenset((connected_ms, hello.started_ms))
        if len(processes) == 1:
            return None
        takeovers = self._takeovers.get(hello.node)
        if takeovers is None or takeovers.processes != processes:
            takeovers = self._takeovers[hello.node] = _Takeovers(processes)
        if takeovers.count >= TAKEOVERS_MAX and hello.started_ms > connected_ms:
            self._met_rival(hello, hello.disk_id)
            return (
                f"another process of the name {hello.node} is connected, which started earlier with a copy of the same "
                f"disk, {hello.disk_id}: stop the one that should not run, and delete its copy"
            )
        if takeovers.last_ms != hello.started_ms:
            takeovers.last_ms = hello.started_ms
            takeovers.count += 1
        return None

    def _met_rival(self, hello: Hello, connected: str) -> None:
        """Count, report and log a refused second process. `connected` is the disk id of the connected process."""
        self.rivals_count += 1
        self._membership.obstacles.met_rival(hello.node, (connected, hello.disk_id))
        key, now = (hello.node, hello.disk_id), self._now_ms()
        if now - self._rivals_logged_ms.get(key, -RIVAL_LOG_MS) >= RIVAL_LOG_MS:
            self._rivals_logged_ms = {key: now}
            self._log("second_process_refused", peer=hello.node, disk_id=hello.disk_id, connected_disk_id=connected)


def replaced_disk_advice(node: str, disk_id: str) -> str:
    """Explains that the disk was replaced, and what to do."""
    return (
        f"this disk was replaced: disk {disk_id} was of {node}, which has another one now. If another process "
        f"runs as {node}, end this one for good; else empty the data directory: the node copies all from the others"
    )


def removed_node_advice(node: str, disk_id: str) -> str:
    """Explains that the node was removed, and what to do."""
    return (
        f"{node} was removed from the cluster, and its disk {disk_id} is not used again: end it for good; to add a "
        f"node of this name, empty the data directory first"
    )


def _names(members: Iterable[str]) -> str:
    return ", ".join(sorted(members))


def _are_of_two_clusters(own: ClusterIdentity, theirs: ClusterIdentity) -> bool:
    """A cluster accepts empty disks and the data that it formed with; any other data is of another cluster."""
    if own[0] and theirs[0]:
        return own[0] != theirs[0]
    forming, other = (theirs, own) if own[0] else (own, theirs)
    return bool(forming[1]) and forming[1] != other[1] and any(other)


def _described(identity: ClusterIdentity) -> str:
    cluster_id, restore_id = identity
    return f"cluster {cluster_id}" if cluster_id else f"the restored data {restore_id}"
