"""Consumers as resources: create, configure, seek, pause and delete.

Rules (P12, P15):
- A consumer's cursors, attempts and leases are stored under its number. A deletion or a seek only stops using that
  number, and the rows are erased later. So no operation writes more keys than the topic has partitions.
- A seek ends all of the consumer's leases.
- A change keeps every setting that it does not name, and never changes the consumer's position.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import assert_never

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.consumers import (
    CREATED_CONFIG,
    STAYS,
    ConsumerConfig,
    ConsumerOperation,
    ConsumerSet,
    DeleteConsumer,
    Ordering,
    PauseConsumer,
    PauseFor,
    Seek,
    SeekPartitions,
    SetConsumer,
    Start,
    StartKind,
    with_consumer_settings,
)
from falconq_cluster.server.machine.delivery.consumers import (
    config_of,
    counts_gaps,
    create_consumer,
    end_cursors,
    is_first_worker,
    new_consumer,
    refusal_of_new,
    start_cursor,
    used,
)
from falconq_cluster.server.machine.delivery.key_index import drop_index, erase_index
from falconq_cluster.server.machine.delivery.passed_retries import has_retries, pass_retries
from falconq_cluster.server.machine.delivery.rates import set_pause, set_rates
from falconq_cluster.server.machine.delivery.starts import note_start
from falconq_cluster.server.machine.events import ConsumerUnlinked, InFlightChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import DeliveryLimits
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.records import read_batch_header
from falconq_cluster.server.machine.format.topic_rows import DeletionRow
from falconq_cluster.server.machine.later_settings import CONSUMER_DEFAULTS, LaterConsumerSettings, Mistake
from falconq_cluster.server.machine.operations.pauses import pause_for
from falconq_cluster.server.machine.operations.preamble import expired
from falconq_cluster.server.machine.operations.retention import needed_by
from falconq_cluster.server.machine.state.levels import Cursor, LevelState, PartitionState
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import IN_FLIGHT_MAX, LEASE_MS_MAX, LEASE_MS_MIN, NO_RATE, Rate
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import NAMED_EXPIRY_VERSION, QUEUE_ENDS_VERSION

EXPIRE_AFTER_MS_MIN = 600_000
EXPIRE_AFTER_MS_MAX = 315_360_000_000
"""Ten years."""
RATE_MESSAGES_MAX = 1_000_000_000
RATE_PERIOD_MS_MAX = 31 * 86_400_000
START_MAX = (1 << 63) - 1


def manage_consumer(tx: Transaction, operation: ConsumerOperation) -> ConsumerSet | Done | Refused:
    """Applies the operation to the consumer, or changes nothing."""
    topic = tx.state.topics.get(operation.topic)
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    if topic is None:
        return Refused("topic_not_found", f"there is no topic {operation.topic[:200]!r}")
    if isinstance(operation, SetConsumer):
        return _refusal_by_queue(topic, operation) or set_consumer(tx, topic, operation)
    consumer = topic.consumers.get(operation.consumer)
    if consumer is None:
        return _missing(topic, operation.consumer)
    match operation:
        case DeleteConsumer():
            refusal = refusal_of_deletion(tx)
            if refusal is not None:
                return refusal
            delete_consumer(tx, topic, consumer)
            return Done()
        case Seek():
            return _seek(tx, topic, consumer, operation)
        case PauseConsumer():
            consumer.is_paused = operation.is_paused
            if consumer.pause is not None and not operation.is_paused:
                set_pause(tx, topic, consumer, None)
        case PauseFor():
            if (refusal := pause_for(tx, topic, consumer, operation)) is not None:
                return refusal
        case _:
            assert_never(operation)
    tx.consumer_changed(topic, consumer)
    tx.events.append(InFlightChanged(topic.name, consumer.name))
    return ConsumerSet(topic.name, consumer.name, is_new=False)


def delete_consumer(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
    """Frees the name at once; the consumer's keys are erased later. An SQS queue ends with its consumer."""
    if topic.is_queue(consumer.name):
        tx.state.set_queue(topic, None)
        topic.redrive_left = 0
        if tx.state.cluster.version >= QUEUE_ENDS_VERSION:
            topic.queue_ends = tuple(partition.next_offset for partition in topic.partitions)
        tx.put(keys.topic_key(topic.name), topic.row())
    _unlink(tx, topic, consumer)
    del topic.consumers[consumer.name]
    tx.delete(keys.consumer_key(topic.number, consumer.name))


def consumer_mistakes(config: ConsumerConfig) -> list[Mistake]:
    """One sentence for each invalid setting."""
    ranges = [
        ("leaseMs", config.lease_ms, LEASE_MS_MIN, LEASE_MS_MAX),
        ("maxInFlight", config.in_flight_max, 1, IN_FLIGHT_MAX),
        ("expireAfterMs", config.expire_after_ms, EXPIRE_AFTER_MS_MIN, EXPIRE_AFTER_MS_MAX),
    ]
    mistakes = [
        (name, f"'{name}' is {value}; it must be from {least} to {most}, or 0.")
        for name, value, least, most in ranges
        if value and not least <= value <= most
    ]
    return mistakes + start_mistakes(config.start)


def later_mistakes(later: LaterConsumerSettings, ordering: Ordering) -> list[Mistake]:
    """One sentence for each invalid setting of a consumer with this ordering."""
    mistakes = [*later.range_mistakes(), *rate_mistakes("rate", later.rate)]
    mistakes += rate_mistakes("ratePerKey", later.key_rate)
    if (later.messages_per_key or 1) > 1 and ordering is Ordering.NONE:
        mistakes.append(("messagesPerKey", "'messagesPerKey' needs an ordering; set 'ordering' to key or partition."))
    if (later.batch_size or 1) > 1 and ordering is not Ordering.NONE:
        mistakes.append(("batchSize", "'batchSize' is for a consumer without an ordering; use 'messagesPerKey'."))
    return mistakes


def rate_mistakes(name: str, rate: Rate | None) -> list[Mistake]:
    """Returns one sentence for each invalid field of the setting with this name."""
    if rate is None or rate == NO_RATE:
        return []
    fields = [
        ("messages", rate.messages, 1, RATE_MESSAGES_MAX),
        ("perMs", rate.per_ms, 1, RATE_PERIOD_MS_MAX),
        ("burst", rate.burst or 1, 1, RATE_MESSAGES_MAX),
    ]
    return [
        (name, f"'{name}.{field}' is {value}; it must be from {least} to {most}.")
        for field, value, least, most in fields
        if not least <= value <= most
    ]


def start_mistakes(start: Start) -> list[Mistake]:
    """One sentence if the start position is invalid."""
    if 0 <= start.value <= START_MAX and (start.value == 0 or start.kind in (StartKind.OFFSET, StartKind.TIME)):
        return []
    return [("start", f"'start' has the value {start.value}; an offset or a time must be from 0 to {START_MAX}.")]


def _missing(topic: TopicState, name: str) -> Refused:
    return Refused("consumer_not_found", f"topic {topic.name!r} has no consumer {name[:200]!r}")


def _refusal_by_queue(topic: TopicState, operation: SetConsumer) -> Refused | None:
    """Refuses a change of those settings that an SQS queue's attributes decide."""
    if not topic.is_queue(operation.consumer):
        return None
    config = topic.consumers[operation.consumer].config
    is_same = with_consumer_settings(config, replace(operation.given, in_flight_max=None)) == config
    if is_same and (operation.later_settings().batch_size or 1) == 1:
        return None
    text = (
        f"consumer {operation.consumer!r} belongs to an SQS queue, so only its 'maxInFlight' and rates can be changed"
    )
    return Refused("bad_request", f"{text}; use SetQueueAttributes")


def set_consumer(tx: Transaction, topic: TopicState, operation: SetConsumer) -> ConsumerSet | Refused:
    """Creates or changes the consumer, or changes nothing."""
    consumer = topic.consumers.get(operation.consumer)
    if consumer is None and operation.is_change:
        return _missing(topic, operation.consumer)
    config_before = CREATED_CONFIG if consumer is None else config_of(tx.state, consumer)
    config = with_consumer_settings(config_before, operation.given)
    later = before = CONSUMER_DEFAULTS if consumer is None else consumer.later_settings
    if config.ordering is Ordering.NONE:
        later = replace(later, messages_per_key=1)  # The setting needs an ordering, so it is reset without one.
    later = later.updated(operation.later_settings())
    if mistakes := consumer_mistakes(config) + later_mistakes(later, config.ordering):
        return Refused("bad_request", " ".join(sentence for _, sentence in mistakes))
    is_new = consumer is None
    if consumer is None:
        refusal = refusal_of_new(tx, topic, operation.consumer)
        if refusal is not None:
            return refusal
        consumer = create_consumer(tx, topic, operation.consumer)
        consumer.config = config
        consumer.store_later(later)
        place(tx, topic, consumer, Start() if is_first_worker(tx, topic) else config.start, operation.offsets)
        pass_retries(tx, topic, consumer)
        note_start(tx, topic, consumer)
    elif config != config_before or replace(later, rate=before.rate, key_rate=before.key_rate) != before:
        if config.start != consumer.config.start:
            text = f"consumer {consumer.name!r} already exists with a different 'start'"
            return Refused("already_exists", f"{text}; move it with seek, or leave 'start' out")
        if config.ordering != consumer.config.ordering and consumer.unsettled_count:
            text = f"consumer {consumer.name!r} has messages in flight, so its ordering can't change; settle them first"
            return Refused("bad_request", text)
        if consumer.counts_running and consumer.batch_size == 1 < (later.batch_size or 1):
            drop_index(tx, topic, consumer)  # The running messages of a parked key may now share one place.
        consumer.config = config
        consumer.store_later(later)
        tx.consumer_changed(topic, consumer)
    if config.expire_after_ms != config_before.expire_after_ms and tx.state.cluster.version >= NAMED_EXPIRY_VERSION:
        consumer.expires_by_choice = config.expire_after_ms > 0
        # Empty pulls are not recorded for a consumer without an expiry, so its idle time counts from now.
        used(tx, topic, consumer)
    _change_rates(tx, topic, consumer, later)
    tx.events.append(InFlightChanged(topic.name, consumer.name))
    return ConsumerSet(topic.name, consumer.name, is_new)


def _change_rates(tx: Transaction, topic: TopicState, consumer: ConsumerState, later: LaterConsumerSettings) -> None:
    before = consumer.rates or DeliveryLimits()
    total, per_key = later.rate or before.total, later.key_rate or before.per_key
    if per_key != before.per_key and before.next_unthrottle is not None:
        drop_index(tx, topic, consumer)
    if (total, per_key) != (before.total, before.per_key):
        set_rates(tx, topic, consumer, total, per_key)


def _seek(tx: Transaction, topic: TopicState, consumer: ConsumerState, operation: Seek) -> ConsumerSet | Refused:
    if len(operation.offsets) > len(topic.partitions) and isinstance(operation, SeekPartitions):
        return Refused("unknown_partition", f"topic {topic.name!r} has no partition {len(operation.offsets) - 1}")
    mistakes = start_mistakes(operation.to)
    if mistakes:
        return Refused("bad_request", mistakes[0][1])
    refusal = refusal_of_deletion(tx)
    if refusal is not None:
        return refusal
    targets = operation.offsets if isinstance(operation, SeekPartitions) else None
    staying = [] if targets is None else [each for each in topic.partitions if _target(targets, each) == STAYS]
    retried = list(filter(has_retries, topic.partitions))
    unfinished = {each.number: _unfinished_from(tx, topic, consumer, each) for each in (*staying, *retried)}
    finished = {each.number: _with_passed_retries(consumer, each, unfinished[each.number]) for each in retried}
    _unlink(tx, topic, consumer)
    # The consumer gets a new number and a new object. Changes that this entry made before the seek refer to the old
    # object, so they are still written under the old number.
    moved = new_consumer(tx, topic, consumer.name, created_ms=consumer.created_ms)
    moved.config, moved.is_paused = consumer.config, consumer.is_paused
    moved.expires_by_choice = consumer.expires_by_choice
    moved.store_later(consumer.later_settings)
    if (rates := consumer.rates) is not None:  # What each partition key has used of its rate is not carried over.
        moved.rates, moved.pause = DeliveryLimits(rates.total, rates.per_key, rates.usage), consumer.pause
        if consumer.keys_paused_ms:
            # The seek has dropped the pauses of keys, so the consumer may no longer need `rates`.
            set_rates(tx, topic, moved, rates.total, rates.per_key)
    # An open stream continues, and no delivery number is used twice.
    moved.delivery_number, moved.stream = consumer.delivery_number, consumer.stream
    topic.consumers[consumer.name] = moved
    tx.consumer_changed(topic, moved)
    if targets is None:
        place(tx, topic, moved, operation.to, operation.offsets)
    else:
        _place_partitions(tx, topic, moved, targets, unfinished)
    pass_retries(tx, topic, moved, finished)
    note_start(tx, topic, moved, before=consumer)
    tx.events.append(InFlightChanged(topic.name, consumer.name))
    return ConsumerSet(topic.name, consumer.name, is_new=False)


def _target(offsets: Sequence[int], partition: PartitionState) -> int:
    return max(offsets[partition.number], STAYS) if partition.number < len(offsets) else STAYS


def _unfinished_from(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, partition: PartitionState
) -> Sequence[int]:
    """Returns for each level an offset below which the consumer has finished or passed all messages."""
    return [
        needed_by(tx.key_store.rows, topic, consumer, (partition.number, level), cursor.next_offset)
        for level, cursor in enumerate(consumer.cursors_of(partition))
    ]


def _with_passed_retries(consumer: ConsumerState, partition: PartitionState, offsets: Sequence[int]) -> Sequence[int]:
    """Raises each level's offset beyond the retries that an earlier seek has told the consumer to pass."""
    cursors = consumer.cursors_of(partition)
    return [max(offset, cursor.retries_passed_to) for offset, cursor in zip(offsets, cursors, strict=True)]


def _unlink(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
    tx.put_deletion(tx.next_number(), DeletionRow(topic.number, b"", consumer.number))
    erase_index(tx, topic, consumer)
    topic.retry_count -= consumer.retry_count
    consumer.in_flight.forget()
    consumer.attempts.forget()
    topic.forget_settlements()
    tx.events.append(ConsumerUnlinked(topic.name, consumer.name))
    tx.unlinked_from += (topic.name,)


def refusal_of_deletion(tx: Transaction) -> Refused | None:
    count, most = len(tx.state.deletions), tx.limits.deletions_max
    return None if count < most else Refused("overloaded", f"{count} deletions must be erased first; retry later")


def place(tx: Transaction, topic: TopicState, consumer: ConsumerState, start: Start, offsets: Sequence[int]) -> None:
    """Set the cursors of a new consumer to its start position.

    If the start is a time, `offsets` has the offset for that time in each partition, as the proposing node found it.
    """
    for partition in topic.partitions:
        match start.kind:
            case StartKind.EARLIEST:
                offset = 0
            case StartKind.LATEST:
                offset = partition.next_offset
            case StartKind.OFFSET:
                offset = start.value
            case StartKind.TIME:
                # A partition that the proposer did not know was empty then.
                offset = offsets[partition.number] if partition.number < len(offsets) else 0
            case _:
                assert_never(start.kind)
        _set_cursors(tx, topic, consumer, partition, _cursors_at(tx, partition, max(offset, 0)))


def _place_partitions(
    tx: Transaction,
    topic: TopicState,
    consumer: ConsumerState,
    targets: Sequence[int],
    unfinished: Mapping[int, Sequence[int]],
) -> None:
    """Sets the cursors to each partition's target, or without one to the offsets in `unfinished`."""
    for partition in topic.partitions:
        if (offset := _target(targets, partition)) == STAYS:
            offsets = zip(partition.levels, unfinished[partition.number], strict=True)
            cursors = [_cursor_at(tx, level, each) for level, each in offsets]
        else:
            cursors = _cursors_at(tx, partition, offset)
        _set_cursors(tx, topic, consumer, partition, cursors)


def _set_cursors(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, partition: PartitionState, cursors: list[Cursor]
) -> None:
    if any(cursor != Cursor() for cursor in cursors):
        consumer.cursors[partition.number] = cursors
        tx.cursors_changed(topic, consumer, partition.number)


def _cursors_at(tx: Transaction, partition: PartitionState, offset: int) -> list[Cursor]:
    """Returns each level's cursor at its first retained message from the offset on, or at the partition's end."""
    offset = min(offset, partition.next_offset)
    if offset == partition.next_offset:
        return end_cursors(partition)
    return [_cursor_at(tx, level, offset) for level in partition.levels]


def _cursor_at(tx: Transaction, level: LevelState, offset: int) -> Cursor:
    found = _batch_at(tx, level, offset) if offset > level.trimmed_to else None
    if found is None or found[1] + found[0].record_count <= level.trimmed_count:
        # No retained message lies before the offset, so start at the first one. Messages that retention removed earlier
        # don't count as lost to this consumer.
        return start_cursor(tx, level)
    batch, before_count = found
    if offset >= batch.end:
        cursor = Cursor(offset, offset, before_count + batch.record_count)
    else:
        cursor = Cursor(batch.base, offset, before_count + offset - batch.base)
    if counts_gaps(tx, level):
        behind_count, is_exact = _gaps_between(tx, level, level.start(), offset)
        cursor.gaps_ahead = (
            level.gap_count - behind_count if is_exact else _gaps_between(tx, level, cursor, keys.OFFSET_MAX)[0]
        )
    return cursor


def _gaps_between(tx: Transaction, level: LevelState, start: Cursor, stop: int) -> tuple[int, bool]:
    """Counts the removed messages (gaps) from the cursor to `stop`, and returns whether the count is complete.

    It is incomplete if the entry's budget of reads has run out.
    """
    work, count = tx.key_work, 0
    reads_end = work.reads_left // 2
    for batch in level.batches(tx.reader, start.batch_offset):
        if batch.base >= stop:
            break
        if work.reads_left <= reads_end:
            return count, False
        work.reads_left -= 2
        count += max(min(batch.end, stop) - max(batch.base, start.next_offset), 0) if batch.is_gap else 0
    return count, True


def _batch_at(tx: Transaction, level: LevelState, offset: int) -> tuple[RecordBatch, int] | None:
    """The last batch that begins at or before the offset, and the number of the level's messages before it."""
    following = bisect_left(level.tail, (offset + 1,))
    if following:
        from_it_count = sum(batch.record_count for batch in level.tail[following - 1 :])
        return level.tail[following - 1], level.appended_count - from_it_count
    batch = level.last_batch(tx.reader, offset)
    if batch is None:
        return None
    return batch, read_batch_header(tx.stored(keys.batch_key(level.prefix, batch))).before_count
