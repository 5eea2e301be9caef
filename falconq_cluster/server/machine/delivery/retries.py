"""Stored retries: a message that waits for redelivery leaves memory, until an operation needs it again.

A consumer holds in memory only what workers have, and what is about to go to one. Once a delivery has failed or was
postponed, the message's row moves to the store, where it has up to four keys:

- its *row*, by position, which receipts, retention and views look up;
- its *due key*, by priority and the time from which it is ready, which pulls read in order;
- its *expiry key*, if it has a time to live, so that the leader drops it at that time, however long its delay is;
- a *tally* for its key, if the key is ordered or has a limit, which keeps new messages of that key waiting.

`recall` brings a message back into memory, so delivery, settlement and dead letters know only one kind of message.

Rules (P12, P16):
- The first messages of an ordered key may be in memory while the rest are in the store. Only the very first has a due
  key, so a key with a message in memory has none. Before cluster version 10, they all move together.
- The due keys decide which retries are due. A consumer that has key queues also sorts them into those when they are
  due, and sorts them again if that index is dropped.
- An entry moves a bounded number of messages to the store. The leader's Expire continues.
- A message that an event stream may still acknowledge by its number stays in memory.
"""

from collections import deque
from collections.abc import Sequence

from falconq_cluster.server.machine.delivery.consumers import add_in_flight, leave_run, put_in_flight, wake_key
from falconq_cluster.server.machine.delivery.retry_rows import due_key_of, make_due, stored_retry, tally_of
from falconq_cluster.server.machine.events import LeftUndone
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import DueRetry, InFlightRow, RetrySummary, RetryTallyRow
from falconq_cluster.server.machine.format.keys import KEY_HASH_BYTES
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.key_holders import is_ranked
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction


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
    numbers = topic.number, consumer.number, partition, level
    start = keys.retry_key(*numbers, max(least, cursors[level].retry_from))
    key = rows.first_key(start, keys.retry_key(*numbers, keys.OFFSET_MAX))
    return None if key is None else keys.read_retry_key(key)[-1]


def due_retry_count(consumer: ConsumerState, level_min: int, now_ms: int) -> int:
    """Returns an upper bound for the number of stored retries from this priority on that are ready at this time."""
    summaries = consumer.retries[level_min:]
    if consumer.key_index is None or not consumer.key_index.number:
        return sum(summary.count for summary in summaries if summary.first is not None and summary.first[0] <= now_ms)
    return sum(
        summary.count
        if summary.unsorted and summary.unsorted[0] <= now_ms
        else summary.queued_count + len(summary.late)
        for summary in summaries
    )


def next_return_ms(consumer: ConsumerState) -> int | None:
    """Returns the elapsed time at which the next lease or wait ends after the consumer's last operation, or earlier."""
    next_ms, is_keyed = consumer.in_flight.next_ms(), consumer.key_index is not None and consumer.key_index.number
    for summary in consumer.retries:
        due = summary.unsorted if is_keyed else summary.first
        if due is not None and due[0] > consumer.in_flight.now_ms:
            next_ms = due[0] if next_ms is None else min(next_ms, due[0])
    return next_ms


def first_due(tx: Transaction, topic: TopicState, consumer: ConsumerState, priority: int) -> InFlightMessage | None:
    """Returns the stored retry of this priority that has been ready for longest, and leaves it in the store."""
    if priority >= len(consumer.retries) or (summary := consumer.retries[priority]).first is None:
        return None
    if summary.first[0] > tx.elapsed_ms:
        return None
    found = next_due(tx.key_store.rows, topic, consumer, priority, summary.first)
    if found != summary.first:
        summary.first = found
        tx.consumer_changed(topic, consumer)
    if found is None or found[0] > tx.elapsed_ms:
        return None
    return stored_retry(tx.key_store.rows, topic, consumer, *found[1:])


def first_expired(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> InFlightMessage | None:
    """Returns the stored retry that has expired first, due or not, and leaves it in the store."""
    if consumer.first_expiry is None or consumer.first_expiry[0] > tx.log_time_ms:
        return None
    rows, start = tx.key_store.rows, keys.retry_expiry_key(topic.number, consumer.number, consumer.first_expiry)
    key = rows.first_key(start, keys.retry_expiry_key(topic.number, consumer.number + 1))
    found = consumer.first_expiry = None if key is None else keys.read_retry_expiry_key(key)
    tx.consumer_changed(topic, consumer)
    return None if found is None or found[0] > tx.log_time_ms else stored_retry(rows, topic, consumer, *found[1:])


def next_due(
    rows: BufferedRows, topic: TopicState, consumer: ConsumerState, priority: int, least: DueRetry
) -> DueRetry | None:
    """Returns (due time, partition, offset) of this priority's first stored retry from `least` on, or None."""
    names = topic.number, consumer.number
    key = rows.first_key(keys.retry_due_key(*names, priority, least), keys.retry_due_key(*names, priority + 1))
    return None if key is None else keys.read_retry_due_key(key)


def store_idle(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> bool:
    """Moves the messages that wait for a retry to the store, and returns whether the entry had room for all."""
    if not tx.stores_retries:
        return True
    in_flight = consumer.in_flight
    while (held := in_flight.first_idle(tx.elapsed_ms)) is not None:
        if tx.retries_left < 1:
            tx.events.append(LeftUndone(((topic.name, consumer.name),), ()))
            return False
        group = in_flight.of_key(held) if is_ranked(held.row.order_key) else [held]
        moved = group[-tx.retries_left :] if tx.recalls_singly else group
        tx.retries_left -= len(moved)
        _store(tx, topic, consumer, moved)
        if len(moved) == len(group) and not make_due(tx, topic, consumer, held):
            consumer.retries[held.row.priority].late += (held.entry,)
    return True


def _store(tx: Transaction, topic: TopicState, consumer: ConsumerState, group: Sequence[InFlightMessage]) -> None:
    rows, names = tx.key_store.rows, (topic.number, consumer.number)
    for held in reversed(group):
        position = held.partition, held.offset
        if not leave_run(tx, topic, consumer, position):
            consumer.in_flight.drop(*position)
            tx.delete(keys.lease_key(*names, *position))
        rows.add(keys.retry_key(*names, held.partition, held.row.level, held.offset), encode_row(held.row))
        if held.row.expires_ms and tx.skips_apart:
            expiring = held.row.expires_ms, *position
            rows.add(keys.retry_expiry_key(*names, expiring), b"")
            consumer.first_expiry = min(consumer.first_expiry or expiring, expiring)
        _count(tx, topic, consumer, held, 1)
    if order_key := group[0].row.order_key:
        key = order_key[:KEY_HASH_BYTES]
        before = tally_of(rows, topic, consumer, key)
        positions = tuple((held.partition, held.offset) for held in group) if is_ranked(order_key) else ()
        _set_tally(tx, topic, consumer, key, RetryTallyRow(before.count + len(group), positions + before.positions))
        if consumer.counts_running and not is_ranked(order_key):
            wake_key(tx, topic, consumer, order_key)


def recall(tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage) -> InFlightMessage:
    """Moves a message that waits for a retry from the store into memory, unless it is there already, and returns it.

    The caller must then settle it, unless it is the first unsettled message of its key.
    """
    if not held.is_stored:
        return held
    rows, key = tx.key_store.rows, held.row.order_key[:KEY_HASH_BYTES]
    if is_ranked(held.row.order_key):
        stored = StoredKey(tx, topic, consumer, key)
        if not consumer.in_flight.holders.of(key) and (first := stored.first(held)) is not None:
            rows.delete(due_key_of(topic, consumer, first))
        if tx.recalls_singly:
            stored.recall(held)
        while not tx.recalls_singly and (each := stored.first()) is not None:
            stored.recall(each)
        stored.close()
    else:
        if key:
            _set_tally(tx, topic, consumer, key, RetryTallyRow(tally_of(rows, topic, consumer, key).count - 1))
        rows.delete(due_key_of(topic, consumer, held))
        _bring_back(tx, topic, consumer, held)
        consumer.forget_empty_retries()
    recalled = consumer.in_flight.get(held.partition, held.offset)
    assert recalled is not None
    return recalled


def reschedule(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage, row: InFlightRow
) -> None:
    """Changes when a waiting retry is due, by replacing its row. The caller must then call `store_idle`."""
    position, key, rows = (held.partition, held.offset), held.row.order_key[:KEY_HASH_BYTES], tx.key_store.rows
    if held.is_stored and is_ranked(held.row.order_key):
        is_first = (
            not consumer.in_flight.holders.of(key) and tally_of(rows, topic, consumer, key).positions[0] == position
        )
        if not is_first:  # It stays in the store, where it waits behind its key's earlier messages.
            rows.put(
                keys.retry_key(topic.number, consumer.number, held.partition, row.level, held.offset), encode_row(row)
            )
            return
    recall(tx, topic, consumer, held)
    add_in_flight(tx, topic, consumer, position, row)


class StoredKey:
    """The stored retries of one ordered key. Call `close` before the key's last message in memory is settled."""

    def __init__(self, tx: Transaction, topic: TopicState, consumer: ConsumerState, key: bytes) -> None:
        self._tx, self._topic, self._consumer, self._key = tx, topic, consumer, key
        self._positions = deque(tally_of(tx.key_store.rows, topic, consumer, key).positions)
        self._stored_count = len(self._positions)

    def first(self, known: InFlightMessage | None = None) -> InFlightMessage | None:
        """Returns the next one, and leaves it in the store. If that is the `known` one, its row is not read again."""
        if not self._positions:
            return None
        if known is not None and self._positions[0] == (known.partition, known.offset):
            return known
        return stored_retry(self._tx.key_store.rows, self._topic, self._consumer, *self._positions[0])

    def recall(self, held: InFlightMessage) -> InFlightMessage:
        """Moves one of the key's stored retries into memory. It must not be listed in the index of due times."""
        self._positions.remove((held.partition, held.offset))
        return _bring_back(self._tx, self._topic, self._consumer, held)

    def close(self) -> None:
        if (count := len(self._positions)) < self._stored_count:
            _set_tally(self._tx, self._topic, self._consumer, self._key, RetryTallyRow(count, tuple(self._positions)))
            self._consumer.forget_empty_retries()


def _bring_back(tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage) -> InFlightMessage:
    tx.key_store.rows.delete(keys.retry_key(topic.number, consumer.number, held.partition, held.row.level, held.offset))
    if held.row.expires_ms and tx.skips_apart:
        expiring = held.row.expires_ms, held.partition, held.offset
        tx.key_store.rows.delete(keys.retry_expiry_key(topic.number, consumer.number, expiring))
    _count(tx, topic, consumer, held, -1)
    put_in_flight(tx, topic, consumer, held.partition, held.offset, held.row)
    recalled = consumer.in_flight.get(held.partition, held.offset)
    assert recalled is not None
    return recalled


def _set_tally(tx: Transaction, topic: TopicState, consumer: ConsumerState, key: bytes, tally: RetryTallyRow) -> None:
    name = keys.retry_tally_key(topic.number, consumer.number, key)
    if tally.count:
        tx.key_store.rows.put(name, encode_row(tally))
    else:
        tx.key_store.rows.delete(name)


def _count(tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage, change: int) -> None:
    while len(consumer.retries) <= held.row.priority:
        consumer.retries += (RetrySummary(),)
    summary = consumer.retries[held.row.priority]
    summary.count += change
    if not summary.count:
        summary.first = summary.unsorted = None
        summary.late = ()
    cursor = consumer.cursors[held.partition][held.row.level]
    if change > 0:
        cursor.retry_from = min(cursor.retry_from, held.offset) if cursor.retry_count else held.offset
    cursor.retry_count += change
    if not cursor.retry_count:
        cursor.retry_from = 0
    topic.retry_count += change
    tx.consumer_changed(topic, consumer)
    tx.cursors_changed(topic, consumer, held.partition)
