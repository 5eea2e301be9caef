"""Operations of the cluster itself: sessions of its nodes, its members, the passing of time.

Rules:
- `CountMember` and `DropMember` change majorities as soon as they are in the log, and only a leader makes them
  (docs/internals/design.md).
"""

from __future__ import annotations

from typing import ClassVar

from falconq_cluster.machine.commands.base import Operation
from falconq_cluster.machine.versions import CLOCK_STEPS_VERSION, RAISED_IDS_VERSION

MEMBERS_CHANGE_SINCE = 3
"""The first cluster version in which members come and go while the cluster serves."""


class OpenOrigin(Operation, frozen=True, tag=3):
    """A node begins a new epoch: the index of this entry (P9). Repeats of one nonce change nothing."""

    node: str
    nonce: bytes


class Tick(Operation, frozen=True, tag=4):
    """Carries only the stamp of its entry, so that log time and elapsed time are stored."""


class SetClockBack(Operation, frozen=True, tag=150):
    """From this entry on, log time is `offset_ms` below the entries' stamps. An offset never falls (P11)."""

    keys_max: ClassVar[int] = 1
    since: ClassVar[int] = CLOCK_STEPS_VERSION
    travels_alone: ClassVar[bool] = True
    topic: ClassVar[str] = ""
    not_after_ms: int
    offset_ms: int

    def size_bytes(self) -> int:
        return 64


class RaiseIds(Operation, frozen=True, tag=170):
    """From the next entry on, ids and numbers have an index above this one. They never fall (P14)."""

    keys_max: ClassVar[int] = 1
    since: ClassVar[int] = RAISED_IDS_VERSION
    travels_alone: ClassVar[bool] = True
    topic: ClassVar[str] = ""
    not_after_ms: int
    id_index: int

    def size_bytes(self) -> int:
        return 64


class Form(Operation, frozen=True, tag=5):
    """Bootstrap the cluster with its members' disks (P5). Ignored once it is formed."""

    cluster_id: str
    members: dict[str, str]
    """member -> disk id; "" leaves the member vacant until a SetDisk."""
    origin: str = ""
    """The backup that the data came from, if any."""


class SetDisk(Operation, frozen=True, tag=6):
    """From now on this disk counts for the member (P4). Unknown members and replaced disks are ignored."""

    node: str
    disk_id: str


class AddMember(Operation, frozen=True, tag=70):
    """Ask for a new member: the node is a learner until it has the log. A repeat may change its address."""

    keys_max: ClassVar[int] = 1
    since: ClassVar[int] = MEMBERS_CHANGE_SINCE
    topic: ClassVar[str] = ""
    """Members concern no topic."""
    not_after_ms: int
    node: str
    address: str
    """Where the other members reach it."""

    def size_bytes(self) -> int:
        return len(self.node) + len(self.address) + 64


class RemoveMember(Operation, frozen=True, tag=71):
    """Ask for the removal of a member or learner. Repeats change nothing."""

    keys_max: ClassVar[int] = 1
    since: ClassVar[int] = MEMBERS_CHANGE_SINCE
    topic: ClassVar[str] = ""
    not_after_ms: int
    node: str

    def size_bytes(self) -> int:
        return len(self.node) + 64


MemberOperation = AddMember | RemoveMember


class CountMember(Operation, frozen=True, tag=72):
    """The learner is a member with this disk, from this entry on."""

    since: ClassVar[int] = MEMBERS_CHANGE_SINCE
    node: str
    disk_id: str


class DropMember(Operation, frozen=True, tag=73):
    """The node is no member from this entry on, and its disk never counts again."""

    since: ClassVar[int] = MEMBERS_CHANGE_SINCE
    node: str


class RaiseVersion(Operation, frozen=True, tag=8):
    """All members can read this version, which is the next one (P18)."""

    version: int
