"""Operations of the cluster itself: sessions of its nodes, its members, the passing of time.

Rules:
- `CountMember` and `DropMember` change majorities as soon as they are in the log, and only a leader makes them
  (docs/internals/design.md).
"""

from typing import ClassVar

from falconq_cluster.server.machine.commands.base import Operation
from falconq_cluster.server.machine.versions import CLOCK_STEPS_VERSION, RAISED_IDS_VERSION

MEMBERS_CHANGE_SINCE = 3
"""The first cluster version in which members come and go while the cluster serves."""


class OpenOrigin(Operation, frozen=True, tag=3):
    """Begin a node's new session, whose number (its epoch) is this entry's index (P9). A repeat changes nothing."""

    node: str
    nonce: bytes


class Tick(Operation, frozen=True, tag=4):
    """Does nothing itself. Its entry carries the leader's log time and elapsed time, which are thereby stored."""


class SetClockBack(Operation, frozen=True, tag=150):
    """Set log time back. From this entry on, it is the leader's timestamp minus `offset_ms`.

    That offset can only grow (P11).
    """

    keys_max: ClassVar[int] = 1
    since: ClassVar[int] = CLOCK_STEPS_VERSION
    travels_alone: ClassVar[bool] = True
    topic: ClassVar[str] = ""
    not_after_ms: int
    offset_ms: int

    def size_bytes(self) -> int:
        return 64


class RaiseIds(Operation, frozen=True, tag=170):
    """Make all later message ids, and the numbers of later topics and consumers, use an index above `id_index`.

    This can only raise them (P14).
    """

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
    """The id of each member's disk. With "", the member has no disk until a `SetDisk`."""
    origin: str = ""
    """The backup that the data came from, if any."""


class SetDisk(Operation, frozen=True, tag=6):
    """Make this the member's disk, whose votes and copies count (P4).

    Unknown members and replaced disks are ignored.
    """

    node: str
    disk_id: str


class AddMember(Operation, frozen=True, tag=70):
    """Ask for a new member, which does not vote until it has the whole log. A repeat may change its address."""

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
    """Make a node that was catching up (a learner) a voting member with this disk, from this entry on."""

    since: ClassVar[int] = MEMBERS_CHANGE_SINCE
    node: str
    disk_id: str


class DropMember(Operation, frozen=True, tag=73):
    """The node is no member from this entry on, and its disk never counts again."""

    since: ClassVar[int] = MEMBERS_CHANGE_SINCE
    node: str


class RaiseVersion(Operation, frozen=True, tag=8):
    """Raise the cluster version by one, to `version`, now that all members can read its formats (P18)."""

    version: int
