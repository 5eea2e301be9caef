"""Splitting of a stored record batch, so that single messages can leave it. Offsets and ids stay."""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.records import BatchHeader, cut_records, pack_batch, read_batch
from falconq_cluster.server.machine.format.topic_rows import PlacedRow
from falconq_cluster.server.machine.operations.delayed.waiting import LastKey
from falconq_cluster.server.machine.state.levels import LevelState, PartitionState
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import EXACT_SIZES_VERSION, MOVED_IDS_VERSION


class StoredMessage(msgspec.Struct, frozen=True, gc=False):
    """The position of a message in its level."""

    partition: PartitionState
    level: int
    batch: RecordBatch
    offset: int


def stored_at(tx: Transaction, partition: PartitionState, offset: int) -> StoredMessage | None:
    """The retained message at the offset; None if there is none."""
    for number, level in enumerate(partition.levels):
        batch = None if level.is_trimmed(offset) else level.batch_holding(tx.reader, offset)
        if batch is not None and not batch.is_gap:
            return StoredMessage(partition, number, batch, offset)
    return None


class Piece(NamedTuple):
    """A record batch that is not stored yet."""

    batch: RecordBatch
    header: BatchHeader
    records: bytes


def take_apart(
    tx: Transaction, topic: TopicState, level_id: tuple[int, int], batch: RecordBatch, value: bytes, cuts: Sequence[int]
) -> list[Piece]:
    """Deletes the batch at this (partition, level), and returns its pieces. Raises: RecordError.

    A new piece begins at each record number in `cuts`, and at the first retained record if the batch is partly trimmed.
    `cuts` must be ascending, and name only retained records. The caller must store the pieces, and call the level's
    `replace`.
    """
    level = topic.partitions[level_id[0]].levels[level_id[1]]
    header, records = read_batch(value)
    tx.delete(keys.batch_key(level.prefix, batch))
    # Delete the key that maps the batch's ids to its position. A tombstone is an exception: an edit may have stored its
    # message again under the same id, and the key then belongs to that copy.
    if batch.log_index and not (batch.is_cancelled and tx.state.cluster.version >= MOVED_IDS_VERSION):
        tx.delete(keys.placed_key(topic.number, batch))
    counted_bytes = batch.size - level.trimmed_size(batch)
    if level.trimmed_to > batch.base:
        cuts = [level.trimmed_to - batch.base, *cuts]
        level.trimmed_base, level.head_bytes = level.trimmed_to, 0
        tx.state.watch(topic)  # The trimmed part of the batch can be erased now.
    is_exact = tx.state.cluster.version >= EXACT_SIZES_VERSION and not batch.is_cancelled
    pieces, first, retained_bytes = [], 0, 0
    for end, part in zip((*cuts, batch.record_count), cut_records(records, cuts), strict=True):
        if first < end:
            size = len(part) if is_exact else batch.size_of(first, end)
            pieces.append(Piece(_part(batch, first, end, size), _header(header, first, end), part))
            retained_bytes += 0 if level.is_trimmed(batch.base + first) else size
        first = end
    if is_exact and retained_bytes != counted_bytes:
        _correct_size(topic, level, retained_bytes - counted_bytes)
    return pieces


def _correct_size(topic: TopicState, level: LevelState, change: int) -> None:
    """Corrects the counters from an estimated size to the real one.

    The level's appended and trimmed totals must never fall, so the difference is added to one of them.
    """
    topic.retained_bytes += change
    level.appended_bytes += max(change, 0)
    level.trimmed_bytes -= min(change, 0)


def store_piece(tx: Transaction, topic: TopicState, level_id: tuple[int, int], piece: Piece) -> None:
    batch, level = piece.batch, topic.partitions[level_id[0]].levels[level_id[1]]
    tx.changes.append((keys.batch_key(level.prefix, batch), pack_batch(piece.header, piece.records)))
    if batch.log_index and not batch.is_cancelled:
        tx.put(keys.placed_key(topic.number, batch), PlacedRow(*level_id, batch.base))


def note_edit(tx: Transaction, topic: TopicState, batch: RecordBatch) -> None:
    """Records that messages have left this batch, so that the consumers' per-key queues check it again.

    Those queues may still list the removed messages.
    """
    edited_ms = max(tx.log_time_ms, batch.stamp_ms)  # The stamp is later only if the clock was set back.
    if topic.edited_ms < edited_ms and any(each.key_index is not None for each in topic.consumers.values()):
        topic.edited_ms = edited_ms
        tx.put(keys.topic_key(topic.name), topic.row())


def find_placed(last_key: LastKey, topic: int, log_index: int, number: int) -> bytes | None:
    """Returns the key that maps this message id to a position, or None. Only delayed or moved messages have one."""
    key = last_key(*keys.ids_range(keys.PLACED, topic, log_index, number))
    if key is None:
        return None
    placed = keys.read_placed_key(key)
    return key if number < placed.first_id + placed.record_count else None


def _part(batch: RecordBatch, first: int, end: int, size: int) -> RecordBatch:
    first_id = batch.first_id + (first if batch.log_index else 0)
    return batch._replace(base=batch.base + first, record_count=end - first, size=size, first_id=first_id)


def _header(header: BatchHeader, first: int, end: int) -> BatchHeader:
    first_id, before_count = header.first_id + first, header.before_count + first
    return BatchHeader(end - first, header.log_index, first_id, header.timestamp_ms, before_count)
