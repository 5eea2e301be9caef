"""The stored rows of shards: the directory, and the moves between shards. rows.py has the rules for all rows."""

from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.directory import CopyState, Entry
from falconq_cluster.server.machine.commands.imports import StagedTopic
from falconq_cluster.server.machine.format.rows import Row
from falconq_cluster.server.machine.times import DurationMs, ElapsedMs


class DirectoryRow(Row, frozen=True):
    """An entry of the shards' directory."""

    entry: Entry


class CopyRow(Row, frozen=True):
    """The state of this group's copy of the directory."""

    state: CopyState


class ArrivalRow(Row, frozen=True):
    """A family that this shard is to fetch, in a move that its copy of the directory does not record."""

    number: int
    """Families with the same number move together, and the lowest number goes first."""


class FenceRow(Row, frozen=True):
    """A family whose topics are in this shard, but accept no requests because the family is moving between shards."""

    since_ms: ElapsedMs
    """The elapsed time at which its leases stopped running."""
    position: int
    """The position of the directory entry that blocked the family, or 0 while its copied topics are being loaded."""


class Staging(msgspec.Struct, frozen=True, array_like=True):
    """An unfinished copy of families from another shard, the source.

    The copied rows are in the store, under topic numbers that no topic has yet.
    """

    families: tuple[str, ...]
    attempt: bytes
    page_count: int
    shift_ms: DurationMs
    """Adding this to an elapsed time of the source shard gives the same moment in this shard's elapsed time."""
    numbers: tuple[tuple[int, int], ...]
    """Each topic's number in the source and its number here, if the source is before cluster version 10."""


class StagedRow(Row, frozen=True):
    """A topic that is being copied, or whose abandoned copy is yet to be erased."""

    number: int
    """Its number in this shard."""
    topic: StagedTopic | None
    """It is None if the source has deleted the topic meanwhile."""


class ImportsRow(Row, frozen=True):
    written_count: ClassVar[int] = 2
    id_shift: int = 0
    """This is added to the log index in new message ids, and in the numbers of new topics and consumers.

    They are then higher than those that came here from another shard's log (P14).
    """
    staging: Staging | None = None
    grace_ms: DurationMs = 0
    """The unfinished copy extends each running lease by this much, to make up in advance for the pause of the move."""
