"""The record of the members and their disks, as one member has applied it.

Rules:
- Every applied record is committed, so of two records of one cluster the newer one holds (P4).
- An offline change only adds members and has no log index: after the same online changes, a record with more members
  is newer than any with fewer (P5).
"""

from collections.abc import Mapping

import msgspec

from falconq_cluster.server.machine.format.cluster_rows import ClusterRow, MemberChanges
from falconq_cluster.server.raft.frames import Hello, Status
from falconq_cluster.server.raft.replica import Replica

LEGACY_ORIGIN = "legacy-"
"""The origin of data that was converted from a build before 0.1.0 is this prefix and the id of its cluster."""


class MembersRecord(msgspec.Struct, frozen=True):
    """The cluster's members and their disks, as of one applied entry."""

    cluster_id: str
    """Empty while forming."""
    members: Mapping[str, str] = msgspec.field(default_factory=dict)
    """member -> disk id, "" for a member without one; empty while forming."""
    index: int = 0
    retired: tuple[str, ...] = ()
    """Ids of replaced disks."""
    changes: MemberChanges | None = None
    """None while the settings say who the members are."""

    @property
    def names(self) -> set[str]:
        """All members and learners."""
        return {*self.members, *(self.changes.addresses if self.changes else ())}

    def is_learner(self, node: str) -> bool:
        """Whether the node was added, and was no member yet when this was written."""
        return self.changes is not None and node in self.changes.addresses and node not in self.members

    def is_newer_than(self, other: MembersRecord) -> bool:
        """Whether this record replaces the other one; False for one of another cluster."""
        if not self.cluster_id or (other.cluster_id and other.cluster_id != self.cluster_id):
            return False
        return self._age > other._age

    def has_grown_offline_from(self, other: MembersRecord) -> bool:
        """Whether this record has more members than the other one of its cluster, after the same online changes."""
        return self.cluster_id == other.cluster_id and self._age[0] == other._age[0] and self._age[1] > other._age[1]

    @property
    def _age(self) -> tuple[int, int, int]:
        return self.changes.index if self.changes else 0, len(self.members), self.index


class AppliedRecord:
    """This node's own record; the same object until another one is applied."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._read: ClusterRow | None = None
        self._record = MembersRecord("")

    def read(self) -> MembersRecord:
        row = self._replica.cluster
        if row is not self._read:
            self._read = row
            self._record = MembersRecord(row.cluster_id, row.members, row.record_index, row.retired, row.changes)
        return self._record


def heard_record(report: Hello | Status) -> MembersRecord:
    """The record that the sender has applied."""
    if not report.cluster_id:
        return MembersRecord("")
    return MembersRecord(report.cluster_id, report.members, report.record_index, report.retired, report.changes)
