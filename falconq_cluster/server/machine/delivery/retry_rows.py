"""The rows of stored retries, as far as settling a message needs them (machine/delivery/retries.py)."""

from falconq_cluster.server.machine.delivery.key_queues import KeyQueues
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import InFlightRow, RetryTallyRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction

NO_TALLY = RetryTallyRow(0)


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


def tally_of(rows: BufferedRows, topic: TopicState, consumer: ConsumerState, key: bytes) -> RetryTallyRow:
    value = rows.get(keys.retry_tally_key(topic.number, consumer.number, key))
    return NO_TALLY if value is None else decode_row(value, RetryTallyRow)


def due_key_of(topic: TopicState, consumer: ConsumerState, held: InFlightMessage) -> bytes:
    return keys.retry_due_key(topic.number, consumer.number, held.row.priority, held.entry)


def make_due(tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage) -> bool:
    """Lists a stored retry in the index of due times, in which pulls find it.

    Returns False if the sorting of retries into key queues is already past that time, so the caller must queue it.
    """
    summary, due = consumer.retries[held.row.priority], held.entry
    tx.key_store.rows.add(due_key_of(topic, consumer, held), b"")
    tx.consumer_changed(topic, consumer)
    summary.first = min(summary.first or due, due)
    if summary.sorted_to is not None and due <= summary.sorted_to:
        return False
    summary.unsorted = min(summary.unsorted or due, due)
    return True


def make_next_due(tx: Transaction, topic: TopicState, consumer: ConsumerState, key: bytes) -> None:
    """Lets the first stored retry of an ordered key be redelivered, unless a message in memory goes before it."""
    rows = tx.key_store.rows
    positions = () if consumer.in_flight.holders.of(key) else tally_of(rows, topic, consumer, key).positions
    held = stored_retry(rows, topic, consumer, *positions[0]) if positions else None
    if held is not None and not make_due(tx, topic, consumer, held):
        assert consumer.key_index is not None, "retries were sorted without key queues"
        queues = KeyQueues(tx.key_store, topic, consumer, consumer.key_index)
        queues.append_retry(queues.entry(key), held.row.priority, held.entry)
