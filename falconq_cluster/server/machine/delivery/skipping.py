"""The leader's part of skipping: its Expire clears the front of each of a consumer's queues, and delivers nothing.

So undeliverable messages are usually gone before a pull meets them (machine/delivery/undeliverable.py).
"""

from collections.abc import Iterator

from falconq_cluster.server.machine.delivery.key_index import current_index, is_keyed
from falconq_cluster.server.machine.delivery.key_limits import delays_keys, key_rate
from falconq_cluster.server.machine.delivery.key_queues import KeyQueues
from falconq_cluster.server.machine.delivery.key_turns import KeyTurns, first_retry
from falconq_cluster.server.machine.delivery.queue import Queue, Room, Taken
from falconq_cluster.server.machine.delivery.rates import key_allowed_count, key_usage
from falconq_cluster.server.machine.delivery.retries import first_due, first_expired, next_due
from falconq_cluster.server.machine.delivery.retry_rows import stored_retry
from falconq_cluster.server.machine.delivery.undeliverable import drop_gone, is_gone
from falconq_cluster.server.machine.events import InFlightChanged
from falconq_cluster.server.machine.format.consumer_rows import RUN
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.state.key_store import KeyStore
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.server.machine.state.levels import Cursor, PartitionState
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import SKIPPING_VERSION
from falconq_cluster.server.storage.store import Reader

_NEVER_MS = 1 << 62
_LEVELS_PER_STEP = 4
_READ_COST = 5
"""Reading the front of a queue takes as long as looking at this many consumers or levels in memory."""
_HEAD_COST = 40
"""Reading the record batch at a cursor takes as long as looking at this many consumers or levels in memory.

Among large batches, such a read takes half a millisecond.
"""
_HEAD_READS_MAX = 32
"""One check of a consumer reads the record batches at about this many cursors. The next check goes on from there."""


def skip_undeliverable(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> bool:
    """Skips the undeliverable messages at the front of the consumer's queues, the most urgent level first.

    Returns False if the entry's budget for skipping ran out.
    """
    skips, levels = tx.skips, range(len(topic.config.levels) - 1, -1, -1)
    if skips.steps_left < 1:
        return False
    steps_before = skips.steps_left
    for number in levels:
        while skips.steps_left > 0 and (held := _gone_retry(tx, topic, consumer, number)) is not None:
            drop_gone(tx, topic, consumer, held)
    room = Room(count_left=0, fresh_left=1, bytes_left=0, is_empty=False)  # No message fits, so none is taken.
    if is_keyed(tx.state, topic, consumer):
        _skip_turns(tx, topic, consumer, room)
    else:
        for number in levels:
            for partition in topic.partitions:
                Queue(tx, topic, consumer, room, partition, number, consumer.cursors_of(partition)[number]).skip()
    # Retries that are not due are in no queue, but expired ones would still lock their keys and take up room.
    while skips.steps_left > 0 and (held := first_expired(tx, topic, consumer)) is not None:
        drop_gone(tx, topic, consumer, held)
    if skips.steps_left < steps_before:
        tx.events.append(InFlightChanged(topic.name, consumer.name))
    is_done = skips.steps_left > 0
    skips.steps_left -= len(topic.partitions) * len(levels) // _LEVELS_PER_STEP
    return is_done


def _gone_retry(tx: Transaction, topic: TopicState, consumer: ConsumerState, number: int) -> InFlightMessage | None:
    firsts = consumer.in_flight.first_ready(number), first_due(tx, topic, consumer, number)
    return next((held for held in firsts if held is not None and is_gone(topic, held, tx.log_time_ms)), None)


def _skip_turns(tx: Transaction, topic: TopicState, consumer: ConsumerState, room: Room) -> None:
    fronts, turns = Fronts(tx.state, tx.reader, tx.log_time_ms, tx.elapsed_ms), None
    for number in reversed(range(len(topic.config.levels))):
        room.is_full = False
        while (
            tx.skips.steps_left > 0
            and not room.is_full
            and fronts.is_turn_wasted(tx.key_store, topic, consumer, number)
        ):
            if turns is None:  # This brings the index up to date, after which another key may be first.
                turns = KeyTurns(
                    tx, topic, consumer, room, Taken(), is_leased=False, is_for_one_worker=True, redeliver=_refuse
                )
            else:
                turns.take_turn(number, 1)
    if turns is not None:
        turns.close()


def _refuse(_held: InFlightMessage, _level: int, _count_max: int) -> int:
    raise AssertionError("a pull without room has taken a retry")


class Fronts:
    """Checks whether a consumer's queues begin with undeliverable messages, which `skip_undeliverable` would skip.

    It changes nothing that is stored.
    """

    def __init__(self, state: State, reader: Reader, log_time_ms: int, elapsed_ms: int) -> None:
        self._state, self._reader, self._log_time_ms, self._elapsed_ms = state, reader, log_time_ms, elapsed_ms
        self.cost = 0
        """The cost of the checks so far. One unit is a look at one consumer or level in memory."""

    def need_skipping(self, topic: TopicState, consumer: ConsumerState) -> bool:
        if self._state.cluster.version < SKIPPING_VERSION or self._state.is_fenced(topic.name):
            return False
        if consumer.first_expiry is not None and consumer.first_expiry[0] <= self._log_time_ms:
            return True
        levels, store = range(len(topic.config.levels)), KeyStore(self._reader)
        if consumer.unsettled_count and any(self._has_gone_retry(store, topic, consumer, each) for each in levels):
            return True
        if is_keyed(self._state, topic, consumer):
            return any(self.is_turn_wasted(store, topic, consumer, each) for each in levels)
        return self._has_gone_head(topic, consumer)

    def _has_gone_head(self, topic: TopicState, consumer: ConsumerState) -> bool:
        """Whether the batch at any cursor must be skipped.

        If the check takes many reads, it returns False, and the next call goes on where this one ended.
        """
        change_count, expires_ms, start = consumer.live_heads
        if not start and change_count == topic.change_count:
            return expires_ms <= self._log_time_ms
        if not start:
            change_count, expires_ms = topic.change_count, _NEVER_MS
        self.cost += len(topic.partitions) * len(topic.config.levels) // _LEVELS_PER_STEP
        cost_end = self.cost + _HEAD_READS_MAX * _HEAD_COST
        for partition in topic.partitions[start:]:
            if self.cost >= cost_end:
                consumer.live_heads = change_count, expires_ms, partition.number
                return False
            for cursor, head in self._heads(consumer, partition):
                if cursor.skipped_count(head, max(head.base, cursor.next_offset), consumer.name, self._log_time_ms):
                    consumer.live_heads = -1, expires_ms, partition.number
                    return True
                expires_ms = min(expires_ms, head.expires_ms or _NEVER_MS)
        consumer.live_heads = change_count, expires_ms, 0
        return False

    def _has_gone_retry(self, store: KeyStore, topic: TopicState, consumer: ConsumerState, number: int) -> bool:
        held = consumer.in_flight.first_ready(number)
        if held is not None and is_gone(topic, held, self._log_time_ms):
            return True
        first = consumer.retries[number].first if number < len(consumer.retries) else None
        if first is None or first[0] > self._elapsed_ms:
            return False
        self.cost += _READ_COST
        if next_due(store.rows, topic, consumer, number, first) != first:
            # `first` names a deleted retry. Ask for an Expire to update it, or each check would step over more deleted
            # rows.
            return True
        held = stored_retry(store.rows, topic, consumer, *first[1:])
        return held is not None and is_gone(topic, held, self._log_time_ms)

    def _heads(self, consumer: ConsumerState, partition: PartitionState) -> Iterator[tuple[Cursor, RecordBatch]]:
        """Yields each cursor with its batch. It creates no cursors for a consumer that has none in the partition."""
        has_cursors = partition.number in consumer.cursors
        cursors = consumer.cursors_of(partition) if has_cursors else [level.start() for level in partition.levels]
        for level, cursor in zip(partition.levels, cursors, strict=True):
            if cursor.left_count(level) and not cursor.is_behind and cursor.delivered_count >= level.trimmed_count:
                self.cost += 0 if cursor.known_batch(level) else _HEAD_COST
                yield cursor, next(cursor.batches(self._reader, level))

    def is_turn_wasted(self, store: KeyStore, topic: TopicState, consumer: ConsumerState, number: int) -> bool:
        """Whether the level's next turn would begin by skipping, or find that its key may deliver nothing."""
        index = current_index(self._state, topic, consumer)
        if index is None or number >= len(index.rings) or not index.rings[number].count:
            return False
        self.cost += _READ_COST
        queues = KeyQueues(store, topic, consumer, index)
        entry, queue = queues.linked(index.rings[number].first, number)
        if consumer.rates is not None and delays_keys(topic, consumer):
            usage = key_usage(store.rows, topic, consumer, entry.key)
            rate = key_rate(store.rows, topic, entry.key, consumer.rates.per_key)
            if entry.is_throttled or not key_allowed_count(rate, usage, self._elapsed_ms):
                return True
        retries, has_fresh = entry.retry_queue(number), queue.count > 0 and queues.room(entry, queue) > 0
        if retries is not None and not (has_fresh and entry.retried_levels >> number & 1):
            held = first_retry(store.rows, topic, consumer, retries)
            return held is None or is_gone(topic, held, self._log_time_ms) or not queues.may_retry(entry.key)
        return not has_fresh or self._is_run_gone(topic, consumer, number, queue.head)

    def _is_run_gone(self, topic: TopicState, consumer: ConsumerState, number: int, runs: bytes) -> bool:
        partition, offset, ordinal, _, base, _, stamp_ms, expires_ms = RUN.unpack_from(runs)
        level = topic.partitions[partition].levels[number]
        if ordinal < max(consumer.cursors[partition][number].delivered_count, level.trimmed_count):
            return True
        if stamp_ms <= topic.edited_ms:
            expires_ms = level.batch_of_queued(self._reader, base, offset, ordinal).expires_ms
        return bool(0 < expires_ms <= self._log_time_ms)
