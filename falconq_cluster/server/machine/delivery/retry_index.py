"""Sorts a consumer's due retries into its key queues, so that a redelivery uses its key's turn (P16).

The most urgent priority is sorted first, each in the order of its due keys. Pulls sort what they need, and the leader's
Expire sorts the rest.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.delivery.key_index import BYTES_PER_READ, is_keyed, open_index
from falconq_cluster.server.machine.delivery.key_queues import NO_KEY, KeyQueues, key_hash
from falconq_cluster.server.machine.delivery.rates import throttle_before_adding
from falconq_cluster.server.machine.delivery.retries import next_due
from falconq_cluster.server.machine.delivery.retry_rows import stored_retry
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import DueRetry
from falconq_cluster.server.machine.format.keys import KEY_HASH_BYTES
from falconq_cluster.server.machine.format.records import record_keys
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.transaction import Transaction

_READS_PER_RETRY = 100
"""Reading the keys of this many messages costs as much as sorting one retry."""


def has_unsorted(state: State, topic: TopicState, consumer: ConsumerState, elapsed_ms: int) -> bool:
    """Whether `sort_due` may have work at this time. Reads only."""
    has_any = any(
        summary.late or (summary.unsorted and summary.unsorted[0] <= elapsed_ms) for summary in consumer.retries
    )
    return has_any and is_keyed(state, topic, consumer)


def sort_due(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
    """Sorts as many due retries as the entry has room for. The consumer's index must not be obsolete."""
    if not has_unsorted(tx.state, topic, consumer, tx.elapsed_ms):
        return
    sorting = _Sorting(tx, topic, consumer)
    for priority, summary in reversed(list(enumerate(consumer.retries))):
        while summary.late and tx.sorts_left > 0:
            sorting.add(priority, summary.late[0])
            summary.late = summary.late[1:]
        while summary.unsorted is not None and summary.unsorted[0] <= tx.elapsed_ms and tx.sorts_left > 0:
            summary.unsorted = due = next_due(tx.key_store.rows, topic, consumer, priority, summary.unsorted)
            if due is not None and due[0] <= tx.elapsed_ms:
                sorting.add(priority, due)
                summary.sorted_to, summary.unsorted = due, (due[0], due[1], due[2] + 1)
    tx.consumer_changed(topic, consumer)


class _Sorting:
    def __init__(self, tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
        self._tx, self._topic, self._consumer = tx, topic, consumer
        self._queues = KeyQueues(tx.key_store, topic, consumer, open_index(tx, topic, consumer))
        self._finder = KeyFinder(tx, topic)

    def add(self, priority: int, due: DueRetry) -> None:
        self._tx.sorts_left -= 1
        held = stored_retry(self._tx.key_store.rows, self._topic, self._consumer, *due[1:])
        if held is not None:
            entry = self._queues.entry(self._finder.key_of(held))
            throttle_before_adding(self._tx, self._topic, self._consumer, entry)
            self._queues.append_retry(entry, priority, due)


class KeyFinder:
    """Finds the key hashes of delivered messages."""

    def __init__(self, tx: Transaction, topic: TopicState) -> None:
        self._tx, self._topic = tx, topic
        self._keys: dict[bytes, list[bytes | None]] = {}
        """The keys of the messages of each record batch that was read."""

    def key_of(self, held: InFlightMessage) -> bytes:
        tx, row = self._tx, held.row
        level = self._topic.partitions[held.partition].levels[row.level]
        if row.order_key or row.key_hash:
            return row.order_key[:KEY_HASH_BYTES] or row.key_hash
        if level.is_trimmed(held.offset):
            return NO_KEY
        batch = level.batch_of(tx.reader, row.batch_offset, held.offset)
        name = keys.batch_key(level.prefix, batch)
        if name not in self._keys:
            self._keys[name] = record_keys(tx.stored(name))
            tx.sorts_left -= (batch.record_count + batch.size // BYTES_PER_READ) // _READS_PER_RETRY
        return key_hash(self._keys[name][held.offset - batch.base])


def with_key(held: InFlightMessage, key: bytes) -> InFlightMessage:
    """Stores the key's hash in the message's row, so that its next retry need not read the record batch for it."""
    if not held.row.order_key:
        held.row = replace(held.row, key_hash=key)
    return held
