"""Finds out whether the last message of a schedule is settled, for `skipIfUnsettled`.

An edit can move the message to another level or delay it, so it is looked up by its id if it has left its position.
A topic may have thousands of consumers, so one entry asks a bounded number of them (P12).
"""

from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.commands.schedules import RunOutcome
from falconq_cluster.server.machine.delivery.flow_lives import life_of
from falconq_cluster.server.machine.delivery.retries import unsettled
from falconq_cluster.server.machine.delivery.taken import TakenBits
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.flow_rows import Phase
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.records import BatchHeader, read_batch_header
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import PlacedRow, ScheduleRow
from falconq_cluster.server.machine.operations.delayed.waiting import find_waiting
from falconq_cluster.server.machine.operations.splitting import find_placed
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import SCHEDULE_HISTORY_VERSION

CHECKS_MAX = 200
"""A check asks one consumer whether it has settled a schedule's last message, and reads up to two rows. An entry begins
no further run of a schedule after this many checks, and makes at most this many for one run."""
_LOOKUP_CHECKS = 3
"""Finding the message costs as much as asking this many consumers."""

_Position = tuple[int, int, int, int]
"""A message's partition, level and offset, and the number of messages that entered its level before it."""


def check_count(topic: TopicState, row: ScheduleRow) -> int:
    """Returns how much of `CHECKS_MAX` a run of the schedule may use."""
    return _LOOKUP_CHECKS + len(topic.consumers) if row.options.skips_while_unsettled else 0


def last_id(tx: Transaction, topic: TopicState, row: ScheduleRow) -> tuple[int, int] | None:
    """Returns the id of the schedule's last message, or None if it is unknown.

    A row from before SCHEDULE_HISTORY_VERSION stores no id, so it is derived from the last run or the stored batch.
    """
    if row.last_id is not None or row.last_message is None:
        return row.last_id
    if row.last is not None and row.last.outcome is RunOutcome.PUBLISHED:
        log_index, _, number = row.last.detail.partition(".")
        return int(log_index), int(number)
    batch = _batch_at(tx, topic, row.last_message) if row.options.skips_while_unsettled else None
    if batch is None or batch.is_gap:
        return None
    header = _header(tx, topic, row.last_message, batch)
    return header.log_index, header.first_id


def is_settled(tx: Transaction, topic: TopicState, row: ScheduleRow) -> bool | str:
    """Whether no consumer holds the schedule's last message, or has yet to receive it.

    In a topic without consumers, a retained message is unsettled, because the first consumer will get it. If the topic
    has too many consumers for one call, the result is the name of the last one checked, after which the next call
    resumes. The message also counts as unsettled while its flow is running.
    """
    life = None if row.last_id is None else life_of(tx, JobRef(topic.name, topic.receipt_number, *row.last_id))
    if life is not None and life.phase is Phase.RUNNING:
        return False
    position, has_history = row.last_message, tx.state.cluster.version >= SCHEDULE_HISTORY_VERSION
    batch = None if position is None else _batch_at(tx, topic, position)
    if row.last_id is not None and (batch is None or batch.is_cancelled or batch.is_gap):
        if find_waiting(tx.last_key, topic, *row.last_id) is not None:
            return False
        if (key := find_placed(tx.last_key, topic.number, *row.last_id)) is not None:
            position, batch = _placed(tx, topic, decode_row(tx.latest(key), PlacedRow))
    if position is None or (not has_history if batch is None else batch.is_cancelled):
        return True
    # A worker may still hold the lease of a message that retention has removed.
    is_gone = batch is None or batch.is_expired(tx.log_time_ms)
    names = topic.consumers.after(row.checked_to, CHECKS_MAX + 1) if has_history else list(topic.consumers)
    asked = names[:CHECKS_MAX] if has_history else names
    if any(is_pending(tx, topic, topic.consumers[name], position, is_gone=is_gone) for name in asked):
        return False
    return asked[-1] if len(asked) < len(names) else bool(topic.consumers) or is_gone


def is_pending(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, position: _Position, *, is_gone: bool
) -> bool:
    """Whether the consumer holds the message, or has yet to receive it."""
    partition, number, offset, ordinal = position
    if (held := unsettled(tx.key_store.rows, topic, consumer, partition, offset)) is not None:
        return not is_gone or bool(held.row.nonce and held.row.until_ms > tx.elapsed_ms)
    if is_gone:
        return False
    level, cursor = topic.partitions[partition].levels[number], consumer.cursors_of(topic.partitions[partition])[number]
    is_taken = TakenBits(tx.key_store, consumer, level, cursor).read(ordinal, 1)
    return cursor.delivered_count <= ordinal and not is_taken


def _placed(tx: Transaction, topic: TopicState, row: PlacedRow) -> tuple[_Position, RecordBatch | None]:
    """Returns where a moved message is now. It is alone in its batch."""
    position = row.partition, row.level, row.base, 0
    batch = _batch_at(tx, topic, position)
    if batch is None or batch.is_gap:
        return position, None
    return (row.partition, row.level, row.base, _header(tx, topic, position, batch).before_count), batch


def _batch_at(tx: Transaction, topic: TopicState, position: _Position) -> RecordBatch | None:
    partition, number, offset, _ = position
    level = topic.partitions[partition].levels[number]
    return None if level.is_trimmed(offset) else level.last_batch(tx.reader, offset)


def _header(tx: Transaction, topic: TopicState, position: _Position, batch: RecordBatch) -> BatchHeader:
    level = topic.partitions[position[0]].levels[position[1]]
    return read_batch_header(tx.stored(keys.batch_key(level.prefix, batch)))
