"""Stored retries: a message that waits for redelivery leaves memory, until an operation needs it again.

A consumer holds in memory only what workers have, and what is about to go to one. Once a delivery has failed or was
postponed, the message's row moves to the store, where it has up to three keys:

- its *row*, by position, which receipts, retention and views look up;
- its *due key*, by priority and the time from which it is ready, which pulls read in order;
- a *tally* for its key, if the key is ordered or has a limit, which keeps new messages of that key waiting.

`recall` brings a message back into memory, so delivery, settlement and dead letters know only one kind of message.

Rules (P12, P16):
- The messages of an ordered key move together, and only the first has a due key.
- Due keys are the truth. A consumer that has key queues also sorts them into those when they are due, and sorts them
  again if that index is dropped.
- An entry moves a bounded number of messages to the store. The leader's Expire continues.
- A message that an event stream may still acknowledge by its number stays in memory.
"""

from __future__ import annotations

from collections.abc import Sequence

from falconq_cluster.machine.delivery.consumers import add_in_flight, leave_run
from falconq_cluster.machine.events import LeftUndone
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.keys import KEY_HASH_BYTES, DueRetry
from falconq_cluster.machine.format.rows import InFlightRow, RetryLine, RetryTallyRow, decode_row, encode_row
from falconq_cluster.machine.state.buffered_rows import BufferedRows
from falconq_cluster.machine.state.key_holders import is_ranked
from falconq_cluster.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.machine.state.state import ConsumerState, TopicState
from falconq_cluster.machine.transaction import Transaction


def stored_retry(
    rows: BufferedRows, topic: TopicState, consumer: ConsumerState, partition: int, offset: int
) -> InFlightMessage | None:
    """Returns the stored retry at this position, and leaves it in the store."""
    for level, cursor in enumerate(consumer.cursors.get(partition, ()) if consumer.retries else ()):
        if cursor.retry_count and 0 <= cursor.retry_from <= offset <= keys.OFFSET_MAX:
            value = rows.get(keys.retry_key(topic.number, consumer.number, partition, level, offset))
            if value is not None:
                return consumer.in_flight.outside(partition, offset, decode_row(value, InFlightRow))
    return None


def unsettled(
    rows: BufferedRows, topic: TopicState, consumer: ConsumerState, partition: int, offset: int
) -> InFlightMessage | None:
    """Returns the delivered and unsettled message at this position, from memory or from the store."""
    return consumer.in_flight.get(partition, offset) or stored_retry(rows, topic, consumer, partition, offset)


def lowest_retry(
    rows: BufferedRows, topic: TopicState, consumer: ConsumerState, partition: int, level: int, least: int = 0
) -> int | None:
    """Returns the lowest offset from `least` on that the consumer has stored for a retry in this level."""
    cursors = consumer.cursors.get(partition, ())
    if level >= len(cursors) or not cursors[level].retry_count:
        return None
    place = topic.number, consumer.number, partition, level
    start = keys.retry_key(*place, max(least, cursors[level].retry_from))
    key = rows.first_key(start, keys.retry_key(*place, keys.OFFSET_MAX))
    return None if key is None else keys.read_retry_key(key)[-1]


def due_retry_count(consumer: ConsumerState, level_min: int, now_ms: int) -> int:
    """Returns at least the number of stored retries from this priority on that are ready at this time."""
    lines = consumer.retries[level_min:]
    if consumer.key_index is None or not consumer.key_index.number:
        return sum(line.count for line in lines if line.first is not None and line.first[0] <= now_ms)
    return sum(
        line.count if line.unsorted and line.unsorted[0] <= now_ms else line.queued_count + len(line.late)
        for line in lines
    )


def next_return_ms(consumer: ConsumerState) -> int | None:
    """Returns the elapsed time at which the next lease or wait ends after the consumer's last operation, or earlier."""
    next_ms, is_keyed = consumer.in_flight.next_ms(), consumer.key_index is not None and consumer.key_index.number
    for line in consumer.retries:
        due = line.unsorted if is_keyed else line.first
        if due is not None and due[0] > consumer.in_flight.now_ms:
            next_ms = due[0] if next_ms is None else min(next_ms, due[0])
    return next_ms


def first_due(tx: Transaction, topic: TopicState, consumer: ConsumerState, priority: int) -> InFlightMessage | None:
    """Returns the stored retry of this priority that has been ready for longest, and leaves it in the store."""
    if priority >= len(consumer.retries) or (line := consumer.retries[priority]).first is None:
        return None
    if line.first[0] > tx.elapsed_ms:
        return None
    found = next_due(tx.key_store.rows, topic, consumer, priority, line.first)
    if found != line.first:
        line.first = found
        tx.consumer_changed(topic, consumer)
    if found is None or found[0] > tx.elapsed_ms:
        return None
    return stored_retry(tx.key_store.rows, topic, consumer, *found[1:])


def next_due(
    rows: BufferedRows, topic: TopicState, consumer: ConsumerState, priority: int, least: DueRetry
) -> DueRetry | None:
    """Returns the first due key of this priority from `least` on."""
    names = topic.number, consumer.number
    key = rows.first_key(keys.retry_due_key(*names, priority, least), keys.retry_due_key(*names, priority + 1))
    return None if key is None else keys.read_retry_due_key(key)


def store_idle(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
    """Moves the messages that wait for a retry to the store, as far as the entry has room."""
    if not tx.stores_retries:
        return
    in_flight = consumer.in_flight
    while (held := in_flight.first_idle(tx.elapsed_ms)) is not None:
        if tx.retries_left < 1:
            tx.events.append(LeftUndone(((topic.name, consumer.name),), ()))
            return
        group = in_flight.of_key(held) if is_ranked(held.row.order_key) else [held]
        tx.retries_left -= len(group)
        _store(tx, topic, consumer, group)


def _store(tx: Transaction, topic: TopicState, consumer: ConsumerState, group: Sequence[InFlightMessage]) -> None:
    rows, names, first = tx.key_store.rows, (topic.number, consumer.number), group[0]
    for held in reversed(group):
        place = held.partition, held.offset
        if not leave_run(tx, topic, consumer, place):
            consumer.in_flight.drop(*place)
            tx.delete(keys.lease_key(*names, *place))
        rows.add(keys.retry_key(*names, held.partition, held.row.level, held.offset), encode_row(held.row))
        _count(tx, topic, consumer, held, 1)
    if order_key := first.row.order_key:
        positions = tuple((held.partition, held.offset) for held in group) if is_ranked(order_key) else ()
        _tally(rows, keys.retry_tally_key(*names, order_key[:KEY_HASH_BYTES]), len(group), positions)
    line, due = consumer.retries[first.row.priority], first.entry
    rows.add(keys.retry_due_key(*names, first.row.priority, due), b"")
    line.first = min(line.first or due, due)
    if line.sorted_to is not None and due <= line.sorted_to:
        line.late += (due,)
    else:
        line.unsorted = min(line.unsorted or due, due)


def recall(tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage) -> InFlightMessage:
    """Brings the message into memory if it is stored, with the others of its ordered key."""
    if not held.is_stored:
        return held
    rows, names, group = tx.key_store.rows, (topic.number, consumer.number), [held]
    if order_key := held.row.order_key:
        name = keys.retry_tally_key(*names, order_key[:KEY_HASH_BYTES])
        if is_ranked(order_key):
            positions = decode_row(rows.get(name) or b"", RetryTallyRow).positions
            group = [found for place in positions if (found := stored_retry(rows, topic, consumer, *place))]
        _tally(rows, name, -len(group), ())
    rows.delete(keys.retry_due_key(*names, group[0].row.priority, group[0].entry))
    for each in group:
        rows.delete(keys.retry_key(*names, each.partition, each.row.level, each.offset))
        _count(tx, topic, consumer, each, -1)
        add_in_flight(tx, topic, consumer, (each.partition, each.offset), held.row if each is held else each.row)
    consumer.forget_empty_retries()
    recalled = consumer.in_flight.get(held.partition, held.offset)
    assert recalled is not None
    return recalled


def _tally(rows: BufferedRows, name: bytes, change: int, positions: tuple[tuple[int, int], ...]) -> None:
    value = rows.get(name)
    count = change + (0 if value is None else decode_row(value, RetryTallyRow).count)
    if count:
        rows.put(name, encode_row(RetryTallyRow(count, positions)))
    else:
        rows.delete(name)


def _count(tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage, change: int) -> None:
    while len(consumer.retries) <= held.row.priority:
        consumer.retries.append(RetryLine())
    line = consumer.retries[held.row.priority]
    line.count += change
    if not line.count:
        line.first = line.unsorted = None
        line.late = ()
    cursor = consumer.cursors[held.partition][held.row.level]
    if change > 0:
        cursor.retry_from = min(cursor.retry_from, held.offset) if cursor.retry_count else held.offset
    cursor.retry_count += change
    if not cursor.retry_count:
        cursor.retry_from = 0
    topic.retry_count += change
    tx.consumer_changed(topic, consumer)
    tx.cursors_changed(topic, consumer, held.partition)
