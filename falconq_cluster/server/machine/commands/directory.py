"""The entries of the shards' directory, and the operations that change and copy it.

The directory is a table with one entry for each shard, for each placed family of topics, and for each family's last
move. Shard 0 owns it, and every change gives its entry the next position. The other shards copy the entries in the
order of their positions. An entry is replaced but never deleted, so two copies are merged by keeping the later entry of
each key.
"""

from enum import IntEnum
from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.base import KeysWritten, Operation
from falconq_cluster.server.machine.stored_settings import Quotas
from falconq_cluster.server.machine.times import LogTimeMs
from falconq_cluster.server.machine.versions import SHARDS_VERSION

FIRST = 0
"""The number of shard 0."""
NOWHERE = -1
"""This stands in for a shard's number where there is no shard."""


class _Entry(msgspec.Struct, frozen=True, array_like=True, tag_field="kind"):
    position: int
    """The number of the change that wrote the entry. In `ChangeDirectory` it is that of the entry to replace, or 0."""


class Layout(_Entry, frozen=True, tag=1):
    """The first entry of a directory, which never changes."""

    root: str
    """The cluster id that shard 0 had when the directory began. It tells unrelated directories apart."""
    family_dots: int
    """The number of dots that a family's name may contain."""

    @property
    def key(self) -> str:
        return "layout"


class ShardState(IntEnum):
    ACTIVE = 1
    SPLITTING = 2
    """The shard is being made from a backup of another one, and does not serve yet."""
    LEAVING = 3
    """The shard refuses all requests, so that it can be found empty and removed."""
    LOST = 4
    """The shard was missing when shard 0 was restored from a backup and took the other shards back into the cluster."""
    REMOVED = 5


class Member(msgspec.Struct, frozen=True, array_like=True):
    """The addresses of a shard's member."""

    node: str
    shard_address: str
    http_address: str


class Shard(_Entry, frozen=True, tag=2):
    """One Raft group."""

    name: str
    number: int
    """Homes refer to this number, which is never used again, even if the name is."""
    state: ShardState
    cluster_id: str = ""
    """Only the group with this id serves as the shard. It is empty while there is none."""
    is_open: bool = False
    """Whether new families are placed here automatically."""
    members: tuple[Member, ...] = ()

    @property
    def key(self) -> str:
        return f"shard/{self.name}"


class TopicSeed(msgspec.Struct, frozen=True, array_like=True):
    """A topic without messages, as releases before 0.4.0 sent it to another shard."""

    name: str
    row: bytes
    """Its stored `TopicRow`."""
    consumers: tuple[tuple[str, bytes], ...]
    """The name and the stored `ConsumerRow` of each consumer."""


class Home(_Entry, frozen=True, tag=3):
    """The shard in which a family of topics lives."""

    family: str
    shard: int
    moving_to: int = NOWHERE
    """The shard to which the family is being moved, or NOWHERE.

    During the move the family is *fenced*: no shard accepts its requests.
    """
    move_id: int = 0
    """Identifies the family's last move by the position of the entry that set `moving_to`, or is 0 without a move."""
    seeds: tuple[TopicSeed, ...] | None = None
    """The topics that the shard creates when the family arrives. Only releases before 0.4.0 write them."""

    @property
    def key(self) -> str:
        return f"home/{self.family}"


class TokensChanged(_Entry, frozen=True, tag=4):
    """The last change of the access tokens. They are copied together with this entry."""

    @property
    def key(self) -> str:
        return "tokens"


class MoveState(IntEnum):
    RUNNING = 1
    ENDED = 2
    """The move is complete, or was aborted."""
    FAILED = 3
    UNDONE = 4
    """The family's home was restored to a state from before the move.

    Another shard keeps its copy of the family, because that may be the only one left.
    """
    UNCHECKED = 5
    """A restored shard keeps its old copy of the family until the family's home confirms that it has the family."""


class Move(_Entry, frozen=True, tag=5):
    """The last requested move of a family. Shards before cluster version 10 get no such entries."""

    family: str
    target: int
    state: MoveState
    number: int = 0
    """Families with the same number and source move together, and the lowest number goes first."""
    reason: str = ""
    """Why the move, or its last attempt, has failed."""

    @property
    def key(self) -> str:
        return f"move/{self.family}"


Entry = Layout | Shard | Home | TokensChanged | Move


class CopyState(msgspec.Struct, frozen=True, array_like=True):
    """What a Raft group knows about its own copy of the directory. It is not part of the directory."""

    serial: int = 0
    """The number of times that this state has changed."""
    shard: str = ""
    number: int = NOWHERE
    cluster_id: str = ""
    """The group's cluster id when its copy was last complete.

    A group that was restored from a backup has a new id, and serves no requests while the two differ.
    """
    source_id: str = ""
    """The cluster id of the shard 0 that `position` refers to."""
    position: int = 0
    """The copy has every entry up to this position."""
    seen: int = 0
    """The highest position that shard 0 was ever seen to have.

    A shard 0 with a lower one is out of date, and copying from it could bring revoked tokens back.
    """


class CopiedToken(msgspec.Struct, frozen=True, array_like=True):
    """An access token, with those fields of `rows.TokenRow` that every shard needs."""

    digest: bytes
    roles: tuple[str, ...]
    created_ms: LogTimeMs
    expires_ms: LogTimeMs
    quotas: Quotas


class ShardOperation(Operation, frozen=True):
    since: ClassVar[int] = SHARDS_VERSION
    topic: ClassVar[str] = ""
    not_after_ms: int

    def size_bytes(self) -> int:
        return len(msgspec.msgpack.encode(self))


class ChangeDirectory(ShardOperation, frozen=True, tag=100):
    """Writes these entries to shard 0's directory, or none of them if one has changed since it was read."""

    entries: tuple[Entry, ...]

    def keys_written(self, _partitions: int) -> KeysWritten:
        return KeysWritten(len(self.entries) + 1)


class PlaceFamily(ShardOperation, frozen=True, tag=101):
    """Chooses a home for the family of the topic `name`, unless it has one. Shard 0 applies this operation."""

    keys_max: ClassVar[int] = 1
    name: str


class CopyDirectory(ShardOperation, frozen=True, tag=102):
    """Adds entries to this shard's copy of the directory, unless that copy has changed since this was prepared."""

    state: CopyState
    entries: tuple[Entry, ...]
    tokens: dict[str, CopiedToken | None]
    """The tokens that differ from those of the group. None revokes a token."""

    def keys_written(self, _partitions: int) -> KeysWritten:
        return KeysWritten(len(self.entries) + len(self.tokens) + 1)


class DeleteForeign(ShardOperation, frozen=True, tag=103):
    """Deletes those of these topics whose families live in another shard."""

    topics: tuple[str, ...]

    def keys_written(self, _partitions: int) -> KeysWritten:
        return KeysWritten(2 * len(self.topics))


DirectoryOperation = ChangeDirectory | PlaceFamily | CopyDirectory | DeleteForeign
