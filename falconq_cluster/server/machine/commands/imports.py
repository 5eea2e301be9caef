"""The operations with which a shard imports families of topics from their home (machine/operations/imports/)."""

from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.base import KeysWritten
from falconq_cluster.server.machine.commands.directory import Home, ShardOperation
from falconq_cluster.server.machine.versions import FAMILY_MOVES_VERSION

EXPECTED_MAX = 400
"""The most families that move together."""


class _ImportOperation(ShardOperation, frozen=True):
    since: ClassVar[int] = FAMILY_MOVES_VERSION
    travels_alone: ClassVar[bool] = True
    """It needs a command of its own because it reads the store, which has a command's changes only after its end."""
    families: tuple[str, ...]

    def keys_written(self, _partitions: int) -> KeysWritten:
        return KeysWritten(len(self.families) + 1)


class ExpectFamilies(_ImportOperation, frozen=True, tag=104):
    """Record that these families are to move here together, or that they no longer are, which discards their copy.

    From cluster version 10 on, the directory records a move, so only stored journals have `is_expected=True`.
    """

    is_expected: bool


class _PageOperation(_ImportOperation, frozen=True):
    attempt: bytes
    """Random bytes that identify one attempt to copy the families. All pages (parts) of that copy carry them."""
    sequence: int
    """The number of earlier pages of this attempt. A page with 0 ends any other attempt."""
    log_time_ms: int
    elapsed_ms: int
    """The source shard's log time and elapsed time when it made this page of the copy."""


class ImportRows(_PageOperation, frozen=True, tag=105):
    """Store rows of the source, under topic numbers of this shard that no topic has yet."""

    adds_messages: ClassVar[bool] = True
    rows: list[tuple[bytes, bytes | None]]
    """The keys are distinct. None deletes a row.

    From cluster version 10 on, a `StagedTopic` under a `keys.staged_key` comes before the other rows of its topic, and
    again whenever they change.
    """

    def size_bytes(self) -> int:
        names = sum(len(family) + 8 for family in self.families)
        return 128 + names + sum(len(key) + len(value or b"") + 8 for key, value in self.rows)

    def keys_written(self, _partitions: int) -> KeysWritten:
        return KeysWritten(len(self.rows) + 1)


class MovedTopic(msgspec.Struct, frozen=True, array_like=True):
    """The data of a topic that the source does not store in rows keyed by the topic's number."""

    name: str
    row: bytes
    """Its stored `TopicRow`."""
    delayed_count: int
    delayed_bytes: int
    deletions: tuple[bytes, ...]
    """A stored `DeletionRow` for each part of it that is not erased yet."""


class StagedTopic(msgspec.Struct, frozen=True, array_like=True):
    """The description of a topic, which the source sends as one of the rows of an `ImportRows`."""

    moved: MovedTopic
    rows_count: int
    """About how many rows the target reads to load it."""


class FinishImport(_PageOperation, frozen=True, tag=106):
    """Turn a complete copy into topics. They accept no requests until the directory names this shard as their home.

    It loads a bounded number of the copied topics, and is repeated until none is left.
    """

    fences: tuple[Home, ...]
    """Each family's entry in the source shard's directory, at the time when the source sent the last rows."""
    paused_ms: tuple[int, ...]
    """For each family, the source shard's elapsed time at which it stopped accepting the family's requests."""
    id_index: int
    """The source shard's `Machine.id_index`, which is the highest index that its message ids can have."""
    topics: tuple[MovedTopic, ...]
    """A source before cluster version 10 describes all topics here, instead of sending a `StagedTopic` for each."""


ImportOperation = ExpectFamilies | ImportRows | FinishImport
