"""The membership of one node, as a test says what it has applied, holds in its log and hears.

Rules: nothing is connected but what the test connects; time moves by hand.
"""

from dataclasses import dataclass, field

from falconq_cluster.common.errors import StopProcess
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.membership.admission import Admission
from falconq_cluster.server.raft.membership.configuration import Configuration
from falconq_cluster.server.raft.membership.logged_disks import LoggedDisks
from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.membership.record import MembersRecord
from falconq_cluster.server.raft.membership.versions import Versions

FORMED = {"n1": "d1", "n2": "d2", "n3": "d3"}
FORMING = MembersRecord("")


@dataclass
class Hand:
    """The membership of n1, whose record and peers the test sets."""

    members: tuple[str, ...] = tuple(FORMED)
    restore_id: str = ""
    record: MembersRecord = FORMING
    now_ms: int = 1000
    version: int = LATEST_VERSION
    """The cluster's."""
    reads_version: int = LATEST_VERSION
    logged: LoggedDisks = field(default_factory=LoggedDisks)
    stops: list[StopProcess] = field(default_factory=list)
    log: list[tuple[str, dict[str, object]]] = field(default_factory=list)
    membership: Membership = field(init=False)
    admission: Admission = field(init=False)

    def __post_init__(self) -> None:
        self.membership = Membership(
            node_id="n1",
            configuration=Configuration(
                self.members,
                own_record=lambda: self.record,
                logged=self.logged,
                applied_index=lambda: self.record.index,
            ),
            disk_id="d1",
            restore_id=lambda: self.restore_id,
            own_record=lambda: self.record,
            logged_disk=lambda member, index: self.logged.last_named(member, after=index),
            now_ms=lambda: self.now_ms,
            versions=Versions(node_id="n1", reads=self.reads_version, own=lambda: self.version),
        )
        self.admission = Admission(
            self.membership,
            log=lambda event, **fields: self.log.append((event, fields)),
            now_ms=lambda: self.now_ms,
            stop=self.stops.append,
        )

    def hello(
        self, peer: str, disk_id: str, record: MembersRecord = FORMING, *, restore_id: str = "", started_ms: int = 0
    ) -> f.Hello:
        return f.Hello(
            node=peer,
            cluster_id=record.cluster_id,
            disk_id=disk_id,
            forming=not record.cluster_id,
            restore_id=restore_id,
            members=dict(record.members),
            record_index=record.index,
            wall_ms=5000,
            retired=record.retired,
            changes=record.changes,
            started_ms=started_ms,
            reads_version=self.reads_version,
            cluster_version=self.version,
        )

    def hear(self, peer: str, disk_id: str, record: MembersRecord = FORMING, *, restore_id: str = "") -> None:
        self.membership.heard_hello(peer, self.hello(peer, disk_id, record, restore_id=restore_id))
