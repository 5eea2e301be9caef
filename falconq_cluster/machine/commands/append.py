"""Operations that append messages, and their results."""

from __future__ import annotations

from enum import IntEnum
from typing import ClassVar

import msgspec

from falconq_cluster.machine.commands.base import KeysWritten, Operation, Refused, TopicRequest
from falconq_cluster.machine.versions import APPEND_EACH_VERSION, JOBS_VERSION, UNIQUE_JOBS_VERSION

DEDUPE_KEYS_MAX = 4
"""The keys that one deduplicated append writes beside its messages: its own row, the row that it replaces, and two keys
for dropping an expired generation."""
DROPPED_MAX = 4
"""An append with many keys drops at most this many expired generations of idempotency keys to make room."""
KEYED_COUNT_MAX = 256
"""The most messages in one append with many keys. Each message writes its key to the store."""
UNIQUE_KEY_CHARS_MAX = 256
_UNIQUE_KEYS = 24
"""A replacement writes the keys of an edit, the row of its key, two timers, and the pages of a kept outcome."""
_DEDUPE_BYTES = 128
"""The bytes that are remembered for a deduplicated append, in addition to its name."""
_PART_BYTES = 64
"""The bytes that a part takes in addition to its records."""
_EXPECTED_BYTES = 16


class DedupeId(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What makes an append happen at most once within the topic's dedupe window."""

    name: str
    """The idempotency key, or the id of the producer; the two are kept apart."""
    sequence: int = 0
    """0 with an idempotency key; the sequence of a producer counts from 1."""
    digest: bytes = b""
    """The digest that a repeat must match (`operations.dedupe.digest_of`). If empty, the level and records are used."""


class Append(TopicRequest, frozen=True, tag=1):
    """Append records to one (topic, partition, level)."""

    adds_messages: ClassVar[bool] = True
    partition: int
    level: int
    """Position in the topic's levels, 0 is the least urgent."""
    count: int
    records: bytes
    """`count` records, packed by `format.records.pack_record`, one after the other."""
    may_create: bool
    """Create a missing topic with the defaults; otherwise refuse with `topic_not_found`."""
    routed_by: int = 0
    """Number of partitions among which the origin chose; if the topic has another number, the append is refused as
    `partitions_changed`. 0: the client chose."""

    @property
    def creates_topic(self) -> bool:
        return self.may_create

    def size_bytes(self) -> int:
        return len(self.records) + len(self.topic) + 48

    def keys_written(self, partitions: int) -> KeysWritten:
        """The record batch; and once per partition its row, and perhaps the topic."""
        del partitions
        return KeysWritten(1, 2, (self.topic, self.partition))


class AppendDeduped(Append, frozen=True, kw_only=True, tag=7):
    """An `Append` that stores nothing if it repeats an earlier one within the dedupe window."""

    dedupe_id: DedupeId

    @classmethod
    def of(cls, append: Append, dedupe_id: DedupeId) -> AppendDeduped:
        return cls(**msgspec.structs.asdict(append), dedupe_id=dedupe_id)

    def size_bytes(self) -> int:
        return len(self.records) + len(self.topic) + 48 + len(self.dedupe_id.name) + _DEDUPE_BYTES

    def keys_written(self, partitions: int) -> KeysWritten:
        del partitions
        return KeysWritten(1 + DEDUPE_KEYS_MAX, 3, (self.topic, self.partition))


def key_in_batch(key: str, position: int) -> str:
    """The idempotency key of the message at this position of a batch with a key. No other key has a space."""
    return f"{key} {position}"


class AppendKeyed(Append, frozen=True, kw_only=True, tag=52):
    """Append messages of a batch with a key: each by itself, and at most once."""

    since: ClassVar[int] = 2
    key: str
    """The batch's idempotency key; see `key_in_batch`."""
    places: list[int]
    """The position of each message in the client's batch, in ascending order."""
    sizes: list[int]
    """Bytes of each record."""

    def size_bytes(self) -> int:
        return len(self.records) + len(self.topic) + 48 + self.count * (len(self.key) + _DEDUPE_BYTES)

    def keys_written(self, partitions: int) -> KeysWritten:
        """A record batch and a key for each message at most, and two for each generation that is dropped."""
        del partitions
        return KeysWritten(2 * self.count + 2 * DROPPED_MAX, 3, (self.topic, self.partition))


class AppendEach(Append, frozen=True, kw_only=True, tag=80):
    """Append messages that have unrelated idempotency keys: each by itself, and at most once."""

    since: ClassVar[int] = APPEND_EACH_VERSION
    keys: list[str]
    """The keys are distinct."""
    digests: list[bytes]
    """See `DedupeId.digest`."""
    sizes: list[int]
    """The size of each record, in bytes."""
    timing: tuple[int, int, int, int]
    """The last four fields of `Part` apply to all messages."""

    def size_bytes(self) -> int:
        return len(self.records) + len(self.topic) + 80 + sum(map(len, self.keys)) + self.count * _DEDUPE_BYTES

    def keys_written(self, partitions: int) -> KeysWritten:
        """Counts as `AppendKeyed` does, and a due time for each message that may be delayed."""
        del partitions
        each = 3 if any(self.timing) else 2
        return KeysWritten(each * self.count + 2 * DROPPED_MAX, 3, (self.topic, self.partition))


class AppendEachKept(AppendEach, frozen=True, kw_only=True, tag=151):
    """An `AppendEach` of messages whose outcomes are kept."""

    since: ClassVar[int] = JOBS_VERSION
    keep_ms: int
    """Each outcome is kept for this long after its job has ended."""

    def keys_written(self, partitions: int) -> KeysWritten:
        keys = AppendEach.keys_written(self, partitions)
        return keys._replace(own=keys.own + _page_keys(self.count))


def _page_keys(count: int) -> int:
    """Returns how many pages of ids and offsets this many successive messages touch at most."""
    return 2 * ((count + 126) // 64)


class Appended(msgspec.Struct, frozen=True, tag=True):
    """Records are at base_offset .. base_offset + count - 1 of (topic, partition), in `level`."""

    topic: str
    partition: int
    level: int
    base_offset: int
    count: int
    first_id: int
    """Message i has the id "<log index>.<first_id + i>"."""
    timestamp_ms: int
    due_ms: int = 0
    """Log time at which delayed messages enter their level, with -1 as their base_offset; else 0."""


class Duplicate(msgspec.Struct, frozen=True, tag=True):
    """The append repeats one that was applied before; nothing was changed."""

    topic: str
    first: Appended | AppendedUnique | AppendedMany | None
    """Result of the first append; None when only a later sequence of the producer is remembered."""
    first_index: int
    """Log index at which it was appended; 0 when `first` is None."""


class AppendedKeyed(msgspec.Struct, frozen=True, tag=True):
    """Each message is appended, or has a result of its own."""

    appended: Appended | None
    """The result for the newly stored messages, in their order, or None if there are none."""
    others: dict[int, Duplicate | Refused]
    """The results of the messages that were not stored, by their index in the operation."""


class Part(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What becomes one record batch."""

    partition: int
    level: int
    count: int
    records: bytes
    """`count` records, as in `Append`."""
    delay_ms: int = 0
    """The time from the command's log time until the messages enter their level."""
    ttl_ms: int = 0
    """The time from entering their level until the messages expire, or 0 if they never do."""
    due_ms: int = 0
    """Log time at which they enter their level, instead of `delay_ms`; 0 or a past time: at once."""
    expires_ms: int = 0
    """Log time at which they expire, instead of `ttl_ms`; 0 never."""


class AppendMany(TopicRequest, frozen=True, tag=30):
    """Append all parts to one topic, or none."""

    adds_messages: ClassVar[bool] = True
    parts: list[Part]
    may_create: bool
    expected: tuple[tuple[int, int], ...] = ()
    """Each pair is a partition and the last offset that it must have, or -1 if it must be empty. A mismatch is refused
    with `offset_conflict`."""
    dedupe_id: DedupeId | None = None
    """It must have a digest, because a retry of the same messages may be cut into other parts."""
    routed_by: int = 0
    """As in `Append`; 0 if the client chose the partition of every message."""

    @property
    def creates_topic(self) -> bool:
        return self.may_create

    def size_bytes(self) -> int:
        size = sum(len(part.records) + _PART_BYTES for part in self.parts)
        named = 0 if self.dedupe_id is None else len(self.dedupe_id.name) + _DEDUPE_BYTES
        return size + len(self.topic) + 64 + len(self.expected) * _EXPECTED_BYTES + named

    def keys_written(self, partitions: int) -> KeysWritten:
        """A record batch and perhaps a partition for each part, and the topic."""
        del partitions
        return KeysWritten(2 * len(self.parts) + 2 + DEDUPE_KEYS_MAX)


class AppendManyKept(AppendMany, frozen=True, kw_only=True, tag=152):
    """An `AppendMany` with messages whose outcomes are kept."""

    since: ClassVar[int] = JOBS_VERSION
    keeps_ms: list[int]
    """For each part, how long an outcome is kept after its job has ended, or 0 for not at all."""

    def keys_written(self, partitions: int) -> KeysWritten:
        pages = sum(_page_keys(part.count) for part, keep_ms in zip(self.parts, self.keeps_ms, strict=False) if keep_ms)
        return KeysWritten(AppendMany.keys_written(self, partitions).own + pages)


class AppendUnique(AppendManyKept, frozen=True, kw_only=True, tag=187):
    """Append one message, unless a job with its unique key still waits."""

    since: ClassVar[int] = UNIQUE_JOBS_VERSION
    unique_key: str
    replaces: bool
    """Whether the message takes the place of a waiting job's. Otherwise that job is kept as it is."""
    replace_within_ms: int
    """A job that was first due this long ago is no longer replaced, but left to run."""

    def size_bytes(self) -> int:
        return AppendMany.size_bytes(self) + 8 * len(self.unique_key) + _PART_BYTES

    def keys_written(self, partitions: int) -> KeysWritten:
        return KeysWritten(AppendMany.keys_written(self, partitions).own + _UNIQUE_KEYS)


class Uniqueness(IntEnum):
    """What a publish with a unique key has done."""

    CREATED = 1
    KEPT = 2
    REPLACED = 3


class AppendedUnique(Appended, frozen=True, kw_only=True, tag=True):
    """The job of the unique key is at this position."""

    uniqueness: Uniqueness
    id_index: int
    """The first part of the job's id."""


class BatchPosition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where a record batch is."""

    partition: int
    level: int
    base_offset: int
    """-1 while its messages are delayed."""
    count: int
    due_ms: int = 0
    """Log time at which they enter their level; 0 if they were not delayed."""


class ReleaseDelayed(Operation, frozen=True, tag=31):
    """Move messages that are due by log time into their levels, within P12's bounds. Alone in its command."""


class AppendedMany(msgspec.Struct, frozen=True, tag=True):
    """All parts are stored."""

    topic: str
    places: list[BatchPosition]
    """One for each part, in their order."""
    first_id: int
    """Message i, counted through the parts in their order, has the id "<log index>.<first_id + i>"."""
    timestamp_ms: int

    @property
    def count(self) -> int:
        """The number of messages in all parts."""
        return sum(position.count for position in self.places)
