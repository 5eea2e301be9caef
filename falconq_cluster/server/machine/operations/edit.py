"""Edits of published messages: change of level or due time, and cancellation.

Rules:
- Only a message that no consumer has received can be edited. That includes delayed messages, and those that wait for an
  earlier message of their key or partition. A dead letter can always be removed.
- The machine never searches for a message by its id. If the message was delayed or moved, a stored key maps its id to
  its position. Otherwise the proposing node names the position, and the machine checks the id in the batch there.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import BatchPosition, Part
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage, EditOperation, MessageChanged
from falconq_cluster.server.machine.delivery.consumers import add_in_flight, drop_in_flight
from falconq_cluster.server.machine.delivery.outcomes import note_moved, note_removed
from falconq_cluster.server.machine.delivery.replays import note_edited
from falconq_cluster.server.machine.delivery.retries import recall, store_idle, unsettled
from falconq_cluster.server.machine.delivery.taken import TakenBits
from falconq_cluster.server.machine.events import ConsumerUnlinked
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import Removal
from falconq_cluster.server.machine.format.keys import CANCELLED_MS, RecordBatch, Waiting
from falconq_cluster.server.machine.format.records import BATCH_HEADER_BYTES, read_batch_header, skip_records
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DelayedRow, PlacedRow
from falconq_cluster.server.machine.operations.append import store
from falconq_cluster.server.machine.operations.clock import SHIFTING
from falconq_cluster.server.machine.operations.dead_letters.left_behind import note_other_gone
from falconq_cluster.server.machine.operations.delayed.waiting import (
    DELAY_MS_MAX,
    find_waiting,
    note_jobs_gone,
    refusal_of_more,
    take_out,
    until_ms_of,
    wait,
)
from falconq_cluster.server.machine.operations.preamble import advance, expired
from falconq_cluster.server.machine.operations.retention import note_expiring
from falconq_cluster.server.machine.operations.splitting import (
    Piece,
    StoredMessage,
    find_placed,
    note_edit,
    store_piece,
    stored_at,
    take_apart,
)
from falconq_cluster.server.machine.room.quota_refusals import refusal_of_moved
from falconq_cluster.server.machine.state.leases_in_flight import Phase
from falconq_cluster.server.machine.state.levels import PartitionState
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import (
    OUTCOME_ROOM_VERSION,
    READ_LETTERS_VERSION,
    SINGLE_REDRIVE_VERSION,
    SUPERSEDING_VERSION,
)

_DELIVERED = Refused(
    "already_delivered", "a consumer has received or passed the message, so it can no longer be changed"
)
_HOLDER_KEYS = 3
"""Taking a dead letter from a consumer that holds it writes about this many keys (P12)."""


def find_stored(tx: Transaction, topic: TopicState, operation: EditOperation) -> StoredMessage | Refused:
    """The retained message that the operation names, or why there is none."""
    partition, offset = operation.partition, operation.offset
    key = find_placed(tx.last_key, topic.number, operation.log_index, operation.number)
    if key is not None:
        row = decode_row(tx.latest(key), PlacedRow)
        partition = row.partition
        offset = row.base + operation.number - keys.read_placed_key(key).first_id
    if not 0 <= partition < len(topic.partitions) or offset < 0:
        return not_found(operation)
    found = stored_at(tx, topic.partitions[partition], offset)
    if found is None:
        return not_found(operation)
    batch = found.batch
    header = read_batch_header(tx.stored(keys.batch_key(found.partition.levels[found.level].prefix, batch)))
    if (header.log_index, header.first_id + offset - batch.base) != (operation.log_index, operation.number):
        return not_found(operation)
    if batch.is_cancelled:
        return not_found(operation, "it was cancelled")
    if batch.is_expired(tx.log_time_ms):
        return not_found(operation, "it has expired")
    return found


def not_found(operation: EditOperation, why: str = "it never existed, or is no longer retained") -> Refused:
    """The refusal for a missing message, with the reason."""
    message_id = f"{operation.log_index}.{operation.number}"
    return Refused("message_not_found", f"topic {operation.topic!r} has no message {message_id}: {why}")


def ordinal_of(tx: Transaction, found: StoredMessage) -> int:
    """Returns the number of messages that entered the level before this one."""
    value = tx.stored(keys.batch_key(found.partition.levels[found.level].prefix, found.batch))
    return read_batch_header(value).before_count + found.offset - found.batch.base


def take_from_level(
    tx: Transaction,
    topic: TopicState,
    partition: PartitionState,
    number: int,
    batch: RecordBatch,
    offset: int,
    *,
    is_read: bool = False,
) -> bytes:
    """Replaces the message by a tombstone and returns its record. Raises: RecordError.

    `batch` contains the offset, and is split around the message. `is_read` says that a consumer may have received the
    message. The tombstone then keeps the record, because that consumer's leases and repeated pulls may still read it.
    """
    level, level_id, record = partition.levels[number], (partition.number, number), b""
    value, position = tx.stored(keys.batch_key(level.prefix, batch)), offset - batch.base
    pieces = take_apart(tx, topic, level_id, batch, value, (position, position + 1) if batch.record_count > 1 else ())
    for index, (own, header, records) in enumerate(pieces):
        if own.base == offset:
            tombstone = own._replace(expires_ms=CANCELLED_MS)
            record, pieces[index] = records, Piece(tombstone, header, records if is_read else b"")
        store_piece(tx, topic, level_id, pieces[index])
    level.replace([batch], [piece.batch for piece in pieces])
    note_edit(tx, topic, batch)
    note_expiring(tx, topic)
    if level.expiries is not None:
        level.expiries.note(offset, offset + 1, 0)
    if tx.state.cluster.version >= (SINGLE_REDRIVE_VERSION if topic.is_dead_letters else OUTCOME_ROOM_VERSION):
        topic.tombstone_count += 1
        tx.state.watch(topic)
        if tx.state.cluster.version >= SUPERSEDING_VERSION:
            tx.topic_changed(topic)
        else:
            tx.put(keys.topic_key(topic.name), topic.row())
    tx.partition_changed(topic, partition)
    return record


def change_message(tx: Transaction, operation: ChangeMessage) -> MessageChanged | Refused:
    """Moves the message to another level or due time, or changes nothing."""
    refusal = refusal_of_edit(tx, operation) or _refusal_of_change(tx, operation)
    if refusal is not None:
        return refusal
    topic = tx.state.topics[operation.topic]
    waiting = find_waiting(tx.last_key, topic, operation.log_index, operation.number)
    if waiting is not None:
        return _change_delayed(tx, topic, waiting, operation)
    found = find_stored(tx, topic, operation)
    return found if isinstance(found, Refused) else _change_stored(tx, topic, found, operation)


def cancel_message(tx: Transaction, operation: CancelMessage) -> Done | Refused:
    """Cancels the message, so that it is never delivered, or changes nothing."""
    refusal = refusal_of_edit(tx, operation)
    if refusal is not None:
        return refusal
    topic = tx.state.topics[operation.topic]
    waiting = find_waiting(tx.last_key, topic, operation.log_index, operation.number)
    if waiting is not None:
        if (refusal := no_room_to_edit(tx, len(_row(tx, waiting).records))) is not None:
            return refusal
        tx.note_erased(keys.delayed_key(waiting), len(take_out(tx, topic, waiting, operation.number).records))
        note_jobs_gone(tx, topic, 1)
    else:
        found = find_stored(tx, topic, operation)
        taken = found if isinstance(found, Refused) else take_stored(tx, topic, found)
        if isinstance(taken, Refused):
            return taken
        if topic.left_behind is not None and operation.log_index >= topic.left_behind.id_index:
            note_other_gone(tx, topic)
    note_taken_out(tx, topic, operation)
    return Done()


def note_taken_out(tx: Transaction, topic: TopicState, operation: EditOperation) -> None:
    """Records the outcome of a message that the operation has taken out of this topic for good."""
    note_removed(tx, topic, (operation.log_index, operation.number, 1), Removal.CANCELLED, tx.log_time_ms)


def refusal_of_edit(tx: Transaction, operation: EditOperation) -> Refused | None:
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    if operation.topic not in tx.state.topics:
        return Refused("topic_not_found", f"there is no topic {operation.topic[:200]!r}")
    is_id = 0 <= operation.log_index <= keys.INDEX_MAX and 0 <= operation.number <= keys.NUMBER_MAX
    return None if is_id else not_found(operation)


def _refusal_of_change(tx: Transaction, operation: ChangeMessage) -> Refused | None:
    if tx.state.clock.shift is not None:
        return SHIFTING
    levels = tx.state.topics[operation.topic].config.levels
    if not -1 <= operation.level < len(levels):
        text = (
            f"topic {operation.topic!r} has the levels {', '.join(levels)}, and none has the number {operation.level}"
        )
        return Refused("unknown_priority", text)
    if operation.due_ms >= 0 and operation.delay_ms >= 0:
        return Refused("bad_request", "a message is due at a time or after a delay; set only one of them")
    until_ms = tx.log_time_ms + DELAY_MS_MAX
    if not -1 <= operation.due_ms <= until_ms or not -1 <= operation.delay_ms <= DELAY_MS_MAX:
        text = f"a delay must be 0 to {DELAY_MS_MAX} ms and end by {until_ms}"
        return Refused("bad_request", f"{text}, not {max(operation.due_ms, operation.delay_ms)}")
    return None


def no_room_to_edit(tx: Transaction, size: int) -> Refused | None:
    """Charges `size` bytes to the entry's budget for edits, or returns a refusal if they don't fit.

    The entry's first edit may have any size (P12).
    """
    if tx.edit_bytes and tx.edit_bytes + size > tx.limits.edit_bytes_max:
        return Refused("overloaded", "too many messages of large batches are being changed; retry a little later")
    tx.edit_bytes += size
    return None


def _wanted_ms(tx: Transaction, operation: ChangeMessage) -> int | None:
    """The requested due time; None to keep the old one."""
    if operation.due_ms >= 0:
        return max(operation.due_ms, tx.log_time_ms)
    return tx.log_time_ms + operation.delay_ms if operation.delay_ms >= 0 else None


def _until_ms(tx: Transaction, operation: ChangeMessage) -> int | None:
    """Returns `DelayedRow.until_ms`, the elapsed time at which the requested delay ends, or 0 for a fixed due time.

    A request to make the message due now counts as a delay of 1 ms.
    """
    is_delay = operation.delay_ms >= 0 or operation.due_ms <= tx.log_time_ms
    return until_ms_of(tx, max(operation.delay_ms, 1) if is_delay else 0)


def _row(tx: Transaction, waiting: Waiting) -> DelayedRow:
    return decode_row(tx.latest(keys.delayed_key(waiting)), DelayedRow)


def _change_delayed(
    tx: Transaction, topic: TopicState, waiting: Waiting, operation: ChangeMessage
) -> MessageChanged | Refused:
    row, wanted_ms = _row(tx, waiting), _wanted_ms(tx, operation)
    level = row.level if operation.level < 0 else operation.level
    due_ms = waiting.due_ms if wanted_ms is None else wanted_ms
    if waiting.due_ms <= tx.log_time_ms and due_ms <= tx.log_time_ms:
        # It is already due and keeps its position among the due messages.
        due_ms = waiting.due_ms
    if (level, due_ms) != (row.level, waiting.due_ms):
        refusal = no_room_to_edit(tx, len(row.records))
        if refusal is not None:
            return refusal
        own = replace(take_out(tx, topic, waiting, operation.number), level=level)
        if due_ms != waiting.due_ms:
            own = replace(own, until_ms=_until_ms(tx, operation))
        alone = waiting._replace(due_ms=due_ms, first_id=operation.number, record_count=1)
        wait(tx, topic, alone, own)
        note_moved(tx, topic, (operation.log_index, operation.number), BatchPosition(row.partition, level, -1, 1))
    return MessageChanged(topic.name, row.partition, level, -1, due_ms)


def _change_stored(
    tx: Transaction, topic: TopicState, found: StoredMessage, operation: ChangeMessage
) -> MessageChanged | Refused:
    wanted_ms = _wanted_ms(tx, operation)
    level = found.level if operation.level < 0 else operation.level
    is_delayed = wanted_ms is not None and wanted_ms > tx.log_time_ms
    if level == found.level and not is_delayed:
        return MessageChanged(topic.name, found.partition.number, level, found.offset, 0)
    if found.batch.only_for:
        return Refused("already_delivered", "the message was redriven to one consumer, so it can only be cancelled")
    refusal = refusal_of_more(tx, topic, 1) if is_delayed else None
    record = refusal or take_stored(tx, topic, found, is_stored_again=True)
    if isinstance(record, Refused):
        return record
    note_edited(tx, topic, operation.log_index, operation.number)
    expires_ms = found.batch.expires_ms
    ttl_ms = expires_ms - tx.log_time_ms if expires_ms else 0
    if wanted_ms is not None and is_delayed:
        alone = Waiting(wanted_ms, topic.number, operation.log_index, operation.number, 1)
        wait(tx, topic, alone, DelayedRow(found.partition.number, level, record, ttl_ms, _until_ms(tx, operation)))
        delayed = BatchPosition(found.partition.number, level, -1, 1)
        note_moved(tx, topic, (operation.log_index, operation.number), delayed)
        return MessageChanged(topic.name, found.partition.number, level, -1, wanted_ms)
    part = Part(found.partition.number, level, 1, record, ttl_ms=ttl_ms)
    position = store(tx, topic, part, first_id=(operation.log_index, operation.number))
    return MessageChanged(topic.name, position.partition, level, position.base_offset, 0)


def take_stored(
    tx: Transaction, topic: TopicState, found: StoredMessage, *, is_stored_again: bool = False
) -> bytes | Refused:
    """Takes the record out of its level, or says why a consumer prevents it."""
    if topic.is_dead_letters and not is_stored_again and tx.state.cluster.version >= READ_LETTERS_VERSION:
        return _take_dead_letter(tx, topic, found)
    if isinstance(blocked := blocked_consumers(tx, topic, found), Refused):
        return blocked
    if len(blocked) > tx.blocked_left:
        text = f"for {len(blocked)} consumers the message is blocked by others of its key or partition"
        return Refused("overloaded", f"{text}; retry when fewer consumers are blocked")
    refusal = no_room_to_edit(tx, found.batch.size)
    if refusal is None and is_stored_again and topic.quotas.stored_bytes:
        # The message then counts twice toward the quota, because its tombstone keeps its size.
        refusal = refusal_of_moved(tx, topic, _size_of(tx, found))
    if refusal is not None:
        return refusal
    tx.blocked_left -= len(blocked)
    for consumer in sorted(blocked, key=lambda consumer: consumer.number):
        held = consumer.in_flight.get(found.partition.number, found.offset)
        assert held is not None
        drop_in_flight(tx, topic, consumer, held)
    return take_from_level(tx, topic, found.partition, found.level, found.batch, found.offset)


def blocked_consumers(tx: Transaction, topic: TopicState, found: StoredMessage) -> list[ConsumerState] | Refused:
    """Returns the consumers for which the message is blocked behind an earlier one of its key or partition.

    Returns a refusal instead if any consumer may have received the message.
    """
    partition, blocked = found.partition.number, []
    # If a message was redriven to one consumer, the others skip it at once. That must not prevent its cancellation.
    message = partition, found.level, found.batch, found.offset
    receivers = [each for each in topic.consumers.values() if not each.skips(*message, tx.log_time_ms)]
    for consumer in receivers:
        if _has_passed(consumer, partition, found.level, found.offset):
            if (held := consumer.in_flight.get(partition, found.offset)) is None or not held.row.is_blocked:
                return _DELIVERED
            blocked.append(consumer)
    if receivers and _is_taken(tx, receivers, found):
        return _DELIVERED
    if topic.name in tx.unlinked_from:
        # Earlier in this entry, a consumer was deleted or moved by a seek. The entry may have delivered the message to
        # it before that, and the record for that response is read only after the entry.
        return Refused("overloaded", "a consumer of the topic was just moved or deleted; retry")
    return blocked


def _take_dead_letter(tx: Transaction, topic: TopicState, found: StoredMessage) -> bytes | Refused:
    """Removes a dead letter, even if consumers have received it.

    A running lease can still be settled, but nobody gets the letter again.
    """
    rows, position = tx.key_store.rows, (found.partition.number, found.offset)
    holders = [each for each in topic.consumers.values() if unsettled(rows, topic, each, *position) is not None]
    if len(holders) * _HOLDER_KEYS > tx.blocked_left:
        return Refused("overloaded", f"{len(holders)} consumers hold the dead letter; retry a little later")
    if (refusal := no_room_to_edit(tx, found.batch.size)) is not None:
        return refusal
    tx.blocked_left -= len(holders) * _HOLDER_KEYS
    for consumer in sorted(holders, key=lambda consumer: consumer.number):
        advance(tx, topic, consumer)
        held = unsettled(rows, topic, consumer, *position)
        assert held is not None
        if held.phase is Phase.LEASED:
            add_in_flight(tx, topic, consumer, position, replace(held.row, expires_ms=CANCELLED_MS))
        else:
            drop_in_flight(tx, topic, consumer, recall(tx, topic, consumer, held))
            store_idle(tx, topic, consumer)
    # Any consumer, also one that was just deleted, may have received it.
    is_read = bool(topic.consumers) or any(isinstance(event, ConsumerUnlinked) for event in tx.events)
    return take_from_level(tx, topic, found.partition, found.level, found.batch, found.offset, is_read=is_read)


def _is_taken(tx: Transaction, consumers: list[ConsumerState], found: StoredMessage) -> bool:
    """Whether a consumer has received the message ahead of its cursor."""
    level, partition = found.partition.levels[found.level], found.partition.number
    bitmaps = [
        TakenBits(tx.key_store, consumer, level, cursors[found.level])
        for consumer in consumers
        if found.level < len(cursors := consumer.cursors.get(partition, [])) and cursors[found.level].taken_count
    ]
    if not bitmaps:
        return False
    if len(bitmaps) > 1:
        tx.state.is_hash_ambiguous = True
    header = read_batch_header(tx.stored(keys.batch_key(level.prefix, found.batch)))
    return any(bits.read(header.before_count + found.offset - found.batch.base, 1) for bits in bitmaps)


def _size_of(tx: Transaction, found: StoredMessage) -> int:
    """Returns the exact size of the message's record. The batch's key would give only the average."""
    value = tx.stored(keys.batch_key(found.partition.levels[found.level].prefix, found.batch))
    start = skip_records(value, BATCH_HEADER_BYTES, found.offset - found.batch.base)
    return skip_records(value, start, 1) - start


def _has_passed(consumer: ConsumerState, partition: int, level: int, offset: int) -> bool:
    """Whether the consumer's cursor is past this retained message: it was delivered, blocked or skipped.

    Reads the cursors directly: moving them past trimmed messages would cost more and change nothing.
    """
    cursors = consumer.cursors.get(partition, [])
    return level < len(cursors) and cursors[level].next_offset > offset
