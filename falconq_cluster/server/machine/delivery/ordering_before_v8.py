"""Ordered delivery: consumers with an order receive one message per ordering key at a time.

This applies the entries of cluster versions before 8. From then on `key_turns` does the job.

Rules (P12, P16):
- The order `key` uses the message's key, `partition` its partition. Messages without a key are not ordered.
- A message whose key is taken is blocked: it counts as in flight, and the cursor passes it, so other keys go on.
- An entry blocks a bounded number of messages, and a pull reads a bounded number of bytes for keys.
"""

from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.delivery.consumers import add_in_flight
from falconq_cluster.server.machine.delivery.key_queues import key_hash, partition_hash
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.records import record_keys
from falconq_cluster.server.machine.state.levels import LevelState
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction

READ_BYTES_MAX = 4 * 1024 * 1024
NO_ORDER_KEY = b""


class OrderingGate:
    """Decides for one pull which undelivered messages may be delivered, and blocks the others."""

    def __init__(self, tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
        self._tx, self._topic, self._consumer = tx, topic, consumer
        self._keys: dict[bytes, list[bytes | None]] = {}
        self._read_left = READ_BYTES_MAX
        self._passed: dict[tuple[int, int], bool] = {}
        """Caches `_has_passed`, by (first of the partitions that were added together, level)."""
        self.blocked_count = 0
        """Messages that this pull blocked."""

    def is_open(self, partition: int, level: int) -> bool:
        """Whether the consumer may receive new messages of this level and partition.

        Adding partitions moves keys, whose earlier messages stay in older partitions. So with the order `key`, a level
        of an added partition is closed until the consumer has passed all that the older partitions held then.
        """
        if self._consumer.config.ordering is not Ordering.KEY:
            return True
        first = max((first for first in self._topic.additions if first <= partition), default=None)
        if first is None:
            return True
        if (first, level) not in self._passed:
            self._passed[first, level] = self._has_passed(self._topic.additions[first], level)
        return self._passed[first, level]

    def _has_passed(self, ends: tuple[int, ...], number: int) -> bool:
        for partition, end in zip(self._topic.partitions, ends, strict=False):
            level, cursor = partition.levels[number], self._consumer.cursors_of(partition)[number]
            if cursor.next_offset >= end or cursor.delivered_count >= level.appended_count:
                continue
            # Within a batch, the next message is at `next_offset` itself.
            is_within = cursor.next_offset > cursor.batch_offset
            if is_within or level.first_batch(self._tx.reader, cursor.next_offset).base < end:
                return False
        return True

    def order_key(self, partition: int, level: LevelState, batch: RecordBatch, offset: int) -> bytes | None:
        """The message's ordering key; None if this pull may not read another batch."""
        if self._consumer.config.ordering is Ordering.PARTITION:
            return partition_hash(partition)
        stored = keys.batch_key(level.prefix, batch)
        if stored not in self._keys:
            if self._keys and batch.size > self._read_left:
                return None
            self._read_left -= batch.size
            self._keys[stored] = record_keys(self._tx.stored(stored))
        key = self._keys[stored][offset - batch.base]
        return NO_ORDER_KEY if key is None else key_hash(key)

    def lets(self, order_key: bytes, priority: int, position: tuple[int, int]) -> bool:
        """Whether the message may be delivered now."""
        return order_key == NO_ORDER_KEY or self._consumer.in_flight.order_keys_before_v8.is_free(
            order_key, priority, position
        )

    def claim(self, order_key: bytes, position: tuple[int, int]) -> None:
        """Make the message the owner of its ordering key, since it is being delivered."""
        if order_key != NO_ORDER_KEY:
            self._consumer.in_flight.claim(order_key, position)

    def block(self, order_key: bytes, level: int, batch: RecordBatch, position: tuple[int, int]) -> bool:
        """Puts the message in flight without a lease, to wait for its key.

        Returns False if the entry may block no more.
        """
        if self._tx.blocked_left < 1:
            return False
        self._tx.blocked_left -= 1
        self.blocked_count += 1
        row = InFlightRow(
            level=level,
            batch_offset=batch.base,
            size_bytes=-(-batch.size // batch.record_count),
            priority=level,
            failed_count=0,
            acquired_count=0,
            nonce=b"",
            # The scheduler counts its wait from its publication.
            until_ms=batch.stamp_ms - self._tx.ahead_ms,
            backoff_ms=0,
            order_key=order_key,
            is_blocked=True,
            expires_ms=batch.expires_ms,
        )
        add_in_flight(self._tx, self._topic, self._consumer, position, row)
        return True
