"""Tells a reader which of the messages that it asks for are gone, and which stored ones are retries (P35)."""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.records import JOB_ID, Record, read_batch_header, read_headers
from falconq_cluster.server.machine.state.history import history_of
from falconq_cluster.server.machine.state.levels import LevelState, PartitionState
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.storage.store import Reader

type MessageId = tuple[int, int]
BEFORE_ALL_IDS: MessageId = (0, 0)
AFTER_ALL_IDS: MessageId = (1 << 64, 0)
_DIGITS_MAX = 19


class Retries(Enum):
    """Which of the copies that redrives have appended a read shows."""

    ALL = auto()
    NONE = auto()
    """The read shows what was published."""
    WITHOUT_ORIGINAL = auto()
    """The read shows each stored message once, and so a retry only if its original may be gone."""


class Missing(NamedTuple):
    """In this partition, messages at or after a reader's position were removed."""

    partition: int
    whole_from: int
    """From this offset on, nothing is missing."""


def missing_from_offsets(partitions: Iterable[PartitionState], offsets: Mapping[int, int]) -> list[Missing]:
    """Returns those partitions in `offsets` that lack a message from their offset on."""
    asked = (each for each in partitions if each.number in offsets)
    ends = (Missing(each.number, history_of(each, now_ms=0).removed_to) for each in asked)
    return [each for each in ends if offsets[each.partition] < each.whole_from]


def missing_from_offset(partitions: Sequence[PartitionState], offset: int) -> list[Missing]:
    """Works like `missing_from_offsets`, with the same offset in each partition."""
    return missing_from_offsets(partitions, {each.number: offset for each in partitions})


def missing_from_time(partitions: Iterable[PartitionState], at_ms: int, now_ms: int) -> list[Missing]:
    """Returns the partitions that lack a message which was published at this time or later."""
    histories = ((each.number, history_of(each, now_ms)) for each in partitions)
    return [
        Missing(number, each.removed_to) for number, each in histories if each.removed_to and at_ms <= each.removed_ms
    ]


def holds_retries(topic: TopicState, batch: RecordBatch) -> bool:
    """Before cluster version 15, a redrive marked its copies only if they were for one consumer."""
    return (batch.is_retry or (batch.only_for > 0 and not topic.created_index)) and not batch.is_cancelled


def originals_from(reader: Reader, topic: TopicState, partition: PartitionState, level: LevelState) -> MessageId:
    """Returns an id from which on every message of the partition is still stored, by a look at this level."""
    if any(each.gap_count for each in partition.levels):
        return AFTER_ALL_IDS
    if not any(each.trimmed_count for each in partition.levels):
        return topic.created_index, 0
    # For a topic from before cluster version 15, the partition's record may lack what was trimmed then.
    trimmed_to = max(each.trimmed_to for each in ([level] if topic.created_index else partition.levels))
    offset = max(history_of(partition, now_ms=0).removed_to, trimmed_to)
    batch = level.batch_holding(reader, offset) or next(level.batches(reader, offset), None)
    value = None if batch is None else reader.get(keys.batch_key(level.prefix, batch))
    if batch is None or value is None:
        return AFTER_ALL_IDS
    if batch.log_index:  # A delayed message has an older id than the messages before it.
        return batch.entered_index, batch.entered_id + batch.record_count
    header = read_batch_header(value)
    return header.log_index, header.first_id + max(offset - batch.base, 0)


def original_of(retry: Record) -> MessageId:
    """Returns the id of the message that the retry repeats, or `BEFORE_ALL_IDS` if it does not say."""
    parts = read_headers(retry.headers).get(JOB_ID, "").split(".")
    match parts:
        case [index, number] if all(each.isascii() and each.isdigit() and len(each) < _DIGITS_MAX for each in parts):
            return int(index), int(number)
    return BEFORE_ALL_IDS
