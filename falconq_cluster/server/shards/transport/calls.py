"""The calls that nodes make to other shards, and their results.

For rolling upgrades, new fields need defaults. A node closes the link on a call that it does not know, so the caller
of a new one must be able to do without it.
"""

from typing import Literal, Self

import msgspec
from msgspec.structs import replace

from falconq_cluster.server.broker.api.workers import WorkerInfo
from falconq_cluster.server.broker.room.waits import RoomWait
from falconq_cluster.server.machine.commands.directory import CopyState, Home, Member
from falconq_cluster.server.shards.directory.copying import Page
from falconq_cluster.server.shards.directory.inspection import Load

CALL_MS = 4000
"""The timeout of a call or a proposal."""
FOLLOW_WAIT_MS = 2000
"""Shard 0 responds to a follower after this time, even if nothing has changed."""
PROBE_MS = 2000
"""The timeout of a call that only checks whether a shard responds."""


class _Call(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    position: int = 0
    """The receiver first waits until it has copied the directory up to the change with this number."""

    @property
    def waits(self) -> bool:
        """Whether the call is part of a client's long poll."""
        return False

    def resumed(self, _waited_ms: int) -> Self:
        """Returns the call to send to the next member, given the time already spent on earlier members."""
        return self


class Follow(_Call, frozen=True, kw_only=True):
    """A member of another shard reports to shard 0, and waits for changes. The result is `Followed`."""

    shard: str
    cluster_id: str
    root: str
    """The id of the directory that the caller has copied (`Layout.root`), or "" if it has no copy."""
    copy: CopyState
    member: Member
    present: tuple[str, ...] | None
    """The shard's members, if the caller is its leader."""


class Followed(msgspec.Struct, frozen=True):
    number: int
    page: Page
    id_index: int
    """An upper bound of the ids that other shards have issued for the families that the page assigns.

    The receiver raises its own ids above it.
    """
    requires_tokens: bool = False
    """Whether the responding member knows that its cluster requires tokens."""


class GetStatus(_Call, frozen=True, kw_only=True):
    """Asks a member for the status of its shard. The result is `Status`."""


class Candidate(msgspec.Struct, frozen=True):
    """A Raft group that asks shard 0 for the directory but is refused, usually because it has not been added yet."""

    name: str
    cluster_id: str
    members: tuple[Member, ...]


class Status(msgspec.Struct, frozen=True):
    node: str
    leader: str | None
    is_in_service: bool
    copy: CopyState
    position: int
    copy_age_ms: int
    topics: int
    foreign_topics: int
    messages: int
    bytes: int
    candidates: list[Candidate]
    members_count: int
    version: int
    """Its cluster version."""
    is_following: bool
    """Whether its last request for the directory succeeded."""
    room: Load
    """The shard's remaining capacity."""


class Announce(_Call, frozen=True, kw_only=True):
    """Shard 0 sends its addresses to a node that is not copying the directory from it. This call has no result.

    `last` is the number of the latest change of shard 0's directory.
    """

    addresses: tuple[str, ...]
    last: int


class Reach(_Call, frozen=True, kw_only=True):
    """Waits until the receiver has copied the directory up to `position`. This call has no result."""


class GetPage(_Call, frozen=True, kw_only=True):
    """Reads the receiver's copy of the directory after the position `after`. The result is a `Page`."""

    after: int


class GetFamilies(_Call, frozen=True, kw_only=True):
    """Lists the families that have topics in the receiver's shard. The result is a list of `FamilySize`."""

    family_dots: int


class Examine(_Call, frozen=True, kw_only=True):
    """Asks whether these families could leave the receiver's shard. The result is an `Examination`."""

    families: tuple[str, ...]
    family_dots: int


class GetTarget(_Call, frozen=True, kw_only=True):
    """Asks a topic's home about the topic, as a destination for dead letters. The result is a `Target`."""

    topic: str


class Join(_Call, frozen=True, kw_only=True):
    """Shard 0 brings two topics into one shard. The result is the directory's position afterwards."""

    topic: str
    other: str


class GetRows(_Call, frozen=True, kw_only=True):
    """The result is `Rows`: a page of the families. All calls of one attempt must go to the same member."""

    families: tuple[str, ...]
    attempt: bytes
    sequence: int
    target: int
    version: int
    """`target` is the caller's shard number. `version` is its cluster version, which must not be below the source's."""


class Fence(_Call, frozen=True, kw_only=True):
    """Shard 0 pauses families for their move. The result is the directory's position afterwards."""

    families: tuple[str, ...]
    source: int
    target: int


class EndMove(_Call, frozen=True, kw_only=True):
    """Shard 0 makes the target the families' home if the copy is complete, and otherwise resumes them where they are.

    The result is the directory's position afterwards.
    """

    fences: tuple[Home, ...]
    is_complete: bool


class FailMove(_Call, frozen=True, kw_only=True):
    """Shard 0 records why an attempt has failed, and ends the move if that is final. This call has no result."""

    families: tuple[str, ...]
    target: int
    reason: str
    is_final: bool


class GetMoves(_Call, frozen=True, kw_only=True):
    """Asks for the progress of the moves into the receiver's shard. The result is `Moves`."""


Phase = Literal["waiting", "copying", "paused", "failed"]


class Progress(msgspec.Struct, frozen=True):
    """The progress of a move."""

    families: tuple[str, ...]
    source: str
    state: Phase
    copied_bytes: int
    total_bytes: int
    error: str | None


class Moves(msgspec.Struct, frozen=True):
    moves: list[Progress]
    is_leader: bool


class Match(_Call, frozen=True, kw_only=True):
    """The result lists the names of the receiver's topics that begin with a prefix, without dead-letter topics."""

    prefixes: tuple[str, ...]


class GetSettings(_Call, frozen=True, kw_only=True):
    """The result is a `SettingsCopy` of a topic whose home the receiver is, and of its consumer if one is named."""

    topic: str
    consumer: str = ""


class GetQueues(_Call, frozen=True, kw_only=True):
    """The result is `Queues`: the receiver's SQS queues that have the prefix and come after a name."""

    prefix: str
    after: str


class Queues(msgspec.Struct, frozen=True):
    names: list[str]
    position: int
    moved_position: int


class AwaitMessages(_Call, frozen=True, kw_only=True, tag="Watch"):  # A tag is on the wire, so it stays.
    """The receiver waits until a consumer may have messages, and takes none. The result is a list of `Seen`."""

    consumers: tuple[tuple[str, str], ...]
    wait_ms: int
    worker: WorkerInfo | None = None
    pull_id: str = ""
    """If this is the id of a retried pull, the result lists only the consumers in which its first try holds leases."""
    count: int = 1
    """The most messages that the retried pull asks for."""

    @property
    def waits(self) -> bool:
        return self.wait_ms > 0

    def resumed(self, waited_ms: int) -> Self:
        return replace(self, wait_ms=min(self.wait_ms, max(self.wait_ms - waited_ms, 1)))


class Seen(msgspec.Struct, frozen=True):
    topic: str
    consumer: str
    reason: str | None
    """Why there is no message. None means that there may be one."""
    held_count: int = 0
    """The leases that the first try of a retried pull holds."""


class WaitReport(msgspec.Struct, frozen=True):
    wait: RoomWait
    paused_key: str | None
    """The partition key of the refused message, if it is paused in the full topic."""


class ReportWaits(_Call, frozen=True, kw_only=True):
    """Says that publishes of the receiver's jobs wait for room in the caller's shard. This call has no result."""

    reports: tuple[WaitReport, ...]


class Failure(msgspec.Struct, frozen=True):
    """The result of a call that raised `FalconQError`."""

    code: str
    message: str


Call = (
    Follow
    | Announce
    | GetStatus
    | Reach
    | GetPage
    | GetFamilies
    | Examine
    | GetTarget
    | Match
    | GetQueues
    | GetSettings
    | AwaitMessages
) | (GetRows | Fence | EndMove | FailMove | GetMoves | Join | ReportWaits)
