"""Indexing: a consumer sorts the messages of its topic into key queues, a bounded number with each entry (P12).

A consumer has an index while it is ordered or has `ratePerKey` or `batchSize`, or its topic has `fairness`,
`maxInFlightPerKey` or a key with limits of its own. Appends and pulls keep the index current.
The leader's Expire continues whatever they leave, such as the backlog of a new consumer.

Rules:
- The partitions of a level are read in the order of log time, the lower partition first. A key only ever moves to a
  higher partition, so its messages enter their queue in order even after an addition of partitions (P16).
- The cursors and their taken messages say what is undelivered, so an index can be dropped at any time and built again.
  That happens when its settings change, and when most of the messages that it names are gone.
"""

from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heapreplace
from itertools import compress
from operator import ne

from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.commands.deliver import Range
from falconq_cluster.server.machine.delivery.consumers import note_expired
from falconq_cluster.server.machine.delivery.key_queues import KeyQueues, key_hash, partition_hash
from falconq_cluster.server.machine.delivery.rates import throttle_before_adding
from falconq_cluster.server.machine.delivery.taken import TakenBits, bits_per_step, pass_taken
from falconq_cluster.server.machine.events import KeysExpired, LeftUndone
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import RUN, KeyIndex, RetrySummary
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.records import record_keys
from falconq_cluster.server.machine.format.topic_rows import DeletionRow
from falconq_cluster.server.machine.state.levels import Cursor, LevelState, PartitionState
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.stored_settings import NO_FAIRNESS
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import (
    KEY_LIMITS_VERSION,
    KEY_QUEUES_VERSION,
    SKIPPING_VERSION,
    STORED_RETRIES_VERSION,
    TAKEN_TURNS_VERSION,
)

INDEX_AFTER_COUNT = 256
"""After every this many appended messages, a topic checks whether its consumers have messages to sort by key."""
INDEX_BACKLOG_MIN = 1500
"""An append sorts a consumer's messages into key queues only once this many are unsorted.

One write of a key's row then covers several messages.
"""
EAGER_CONSUMERS_MAX = 16
"""An append sorts messages into key queues for at most this many consumers of its topic.

For the other consumers, their pulls and the leader's Expire do it.
"""
BATCH_READS = 10
"""Reading a record batch costs as much as reading the keys of this many messages."""
BYTES_PER_READ = 512
RUNS_PER_ROW = 16
"""Adding this many runs (successive messages of one key) to key queues costs about as much as writing a row."""
STALE_RETRIES_MIN = 1000
"""Key queues may still name retries that are gone. They are rebuilt for that only if they name more than this many."""


def is_keyed(state: State, topic: TopicState, consumer: ConsumerState) -> bool:
    """Whether the consumer's pulls take new messages from key queues."""
    is_wanted = (
        consumer.config.ordering is not Ordering.NONE
        or topic.fairness != NO_FAIRNESS
        or topic.key_limit_count > 0
        or (consumer.rates is not None and consumer.rates.per_key.messages > 0)
        or consumer.batch_size > 1
    )
    return is_wanted and state.cluster.version >= KEY_QUEUES_VERSION


def current_index(state: State, topic: TopicState, consumer: ConsumerState) -> KeyIndex | None:
    """Returns the consumer's key queues if they were built for its present settings, or else None. Changes nothing."""
    index = consumer.key_index
    if index is None or not index.number or not is_keyed(state, topic, consumer):
        return None
    if index.in_flight_max and not consumer.counts_running and state.cluster.version >= KEY_LIMITS_VERSION:
        return None  # An earlier version has parked the keys whose retries fill their limit.
    wanted = consumer.config.ordering, topic.fairness.in_flight_per_key_max
    return index if (index.ordering, index.in_flight_max) == wanted else None


def has_index_work(state: State, topic: TopicState, consumer: ConsumerState) -> bool:
    """Whether `update_index` has work for the consumer. Reads only."""
    index, is_wanted = consumer.key_index, is_keyed(state, topic, consumer)
    if index is None and not is_wanted:
        return False
    levels = list(_levels(topic, consumer))
    if any(_must_pass(level, cursor) for _, _, level, cursor in levels):
        return True
    if index is not None and index.number and _is_obsolete(state, topic, consumer, levels):
        return True
    return is_wanted and any(cursor.unindexed_count(level) for _, _, level, cursor in levels)


def update_index(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> list[int]:
    """Sorts the consumer's new messages into its key queues, as far as the entry's budget of work allows.

    Returns the number of messages that are still unsorted, for each priority level.
    """
    levels = list(_levels(topic, consumer))
    for partition, number, level, cursor in levels:
        if _must_pass(level, cursor):
            pass_taken(tx, topic, consumer, partition, number)
    if consumer.key_index is not None and consumer.key_index.number and _is_obsolete(tx.state, topic, consumer, levels):
        drop_index(tx, topic, consumer)
    left = [0] * len(topic.config.levels)
    if not is_keyed(tx.state, topic, consumer):
        if consumer.key_index is not None and not any(cursor.taken_count for *_, cursor in levels):
            consumer.key_index = None
            tx.consumer_changed(topic, consumer)
        return left
    has_limit = topic.fairness.in_flight_per_key_max or topic.key_limit_count
    if has_limit and not consumer.counts_running and tx.state.cluster.version >= KEY_LIMITS_VERSION:
        consumer.counts_running = True
        tx.consumer_changed(topic, consumer)
    for _, number, level, cursor in levels:
        left[number] += cursor.unindexed_count(level)
    # The levels share the budget, so no backlog starves another level. Larger ones get what smaller ones leave.
    waiting = sorted((count, number) for number, count in enumerate(left) if count)
    for position, (_, number) in enumerate(waiting):
        left[number] -= _Indexing(tx, topic, consumer, number, len(waiting) - position).run()
    return left


def index_appended(tx: Transaction) -> None:
    """Sorts newly appended messages into their consumers' key queues, so that no large unsorted backlog builds up."""
    tx.key_work.reads_left += tx.message_count
    for topic in tx.grown.values():
        if tx.state.topics.get(topic.name) is not topic:
            continue
        for name in topic.consumers.sorted_names[:EAGER_CONSUMERS_MAX]:
            consumer = topic.consumers[name]
            if not is_keyed(tx.state, topic, consumer):
                continue
            backlog = unsorted_count(topic, consumer)
            if backlog >= INDEX_BACKLOG_MIN and (not tx.key_work.may_index or any(update_index(tx, topic, consumer))):
                tx.events.append(LeftUndone(((topic.name, name),), ()))


def unsorted_count(topic: TopicState, consumer: ConsumerState) -> int:
    """Returns how many of the consumer's new messages are in no key queue yet."""
    return sum(cursor.unindexed_count(level) for _, _, level, cursor in _levels(topic, consumer))


def open_index(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> KeyIndex:
    """Returns the consumer's index, and starts one if it has none. The caller marks the consumer as changed."""
    if consumer.key_index is None or not consumer.key_index.number:
        consumer.key_index = KeyIndex(tx.next_number(), consumer.config.ordering, topic.fairness.in_flight_per_key_max)
    return consumer.key_index


def erase_index(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
    """Schedules the rows of the consumer's key queues to be erased later (P12)."""
    index = consumer.key_index
    if index is None:
        return
    has_timers = consumer.rates is not None and consumer.rates.next_unthrottle is not None
    # A key stays in the rotation (ring), and so keeps its row, until its next turn, even if its messages are gone.
    has_turns = tx.state.cluster.version >= STORED_RETRIES_VERSION and any(ring.count for ring in index.rings)
    if index.count or has_timers or has_turns or any(summary.queued_count for summary in consumer.retries):
        tx.put_deletion(tx.next_number(), DeletionRow(topic.number, b"", index.number))
        tx.events.append(KeysExpired())


def take_out_of_turn(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, partition: PartitionState, number: int, ordinal: int
) -> None:
    """Marks an undelivered message as done for this consumer, without delivering it.

    `number` is its priority level, and `ordinal` counts the messages that entered that level before it. If the message
    is already in a key queue, it is skipped when that key has its turn.
    """
    level, cursor = partition.levels[number], consumer.cursors_of(partition)[number]
    if is_indexed(cursor, ordinal) and tx.state.cluster.version < TAKEN_TURNS_VERSION:
        drop_index(tx, topic, consumer)
    elif is_indexed(cursor, ordinal):
        consumer.has_taken_in_turn = True
        tx.consumer_changed(topic, consumer)
    elif consumer.key_index is None:
        # Give it an empty index: only then does the leader move its cursor past the messages that are marked as taken.
        consumer.key_index = KeyIndex()
        tx.consumer_changed(topic, consumer)
    TakenBits(tx.key_store, consumer, level, cursor).change(ordinal, 1, is_taken=True)
    pass_taken(tx, topic, consumer, partition, number)
    tx.cursors_changed(topic, consumer, partition.number)
    tx.events.append(LeftUndone(((topic.name, consumer.name),), ()))


def is_indexed(cursor: Cursor, ordinal: int) -> bool:
    """Whether the undelivered message with this ordinal is in a key queue."""
    return cursor.indexed is not None and ordinal < cursor.indexed.delivered_count


_Level = tuple[PartitionState, int, LevelState, Cursor]


def _levels(topic: TopicState, consumer: ConsumerState) -> Iterator[_Level]:
    for partition in topic.partitions:
        for number, cursor in enumerate(consumer.cursors_of(partition)):
            yield partition, number, partition.levels[number], cursor


def _must_pass(level: LevelState, cursor: Cursor) -> bool:
    return cursor.is_behind or cursor.delivered_count < level.trimmed_count


def _is_obsolete(state: State, topic: TopicState, consumer: ConsumerState, levels: Sequence[_Level]) -> bool:
    index = current_index(state, topic, consumer)
    if index is None or index.count > 2 * sum(cursor.left_count(level) for _, _, level, cursor in levels):
        return True
    stale_count = sum(summary.queued_count - summary.count for summary in consumer.retries)
    return (
        stale_count > STALE_RETRIES_MIN + index.count + consumer.retry_count
        and state.cluster.version >= SKIPPING_VERSION
    )


def drop_index(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
    """Drops the consumer's key queues, so that they are built again."""
    erase_index(tx, topic, consumer)
    if consumer.rates is not None:
        consumer.rates.next_unthrottle = None
    consumer.key_index, consumer.has_taken_in_turn = KeyIndex(), False
    consumer.retries = tuple(
        RetrySummary(summary.count, summary.first, unsorted=summary.first) for summary in consumer.retries
    )
    consumer.forget_empty_retries()
    tx.consumer_changed(topic, consumer)
    for partition, _, _, cursor in _levels(topic, consumer):
        if cursor.indexed is not None:
            cursor.indexed = None
            tx.cursors_changed(topic, consumer, partition.number)


class _Indexing:
    """Sorts a bounded number of one priority level's messages into a consumer's key queues."""

    def __init__(self, tx: Transaction, topic: TopicState, consumer: ConsumerState, number: int, parts: int) -> None:
        """`number` is the level. The sorting may use 1/`parts` of the budget of work that the entry has left."""
        self._tx, self._topic, self._consumer, self._number = tx, topic, consumer, number
        self._work = work = tx.key_work
        self._reads_end = work.reads_left - work.reads_left // parts
        self._rows_end = work.rows_left - work.rows_left // parts
        self._runs: dict[bytes | None, list[bytes]] = {}
        self._counts: dict[bytes | None, int] = {}
        """`_runs` holds the packed positions of the messages sorted so far, and `_counts` their number.

        Both are keyed by partition key, or by `partition_hash` if the consumer orders by partition.
        """
        self._run_count = 0

    @property
    def _is_full(self) -> bool:
        return self._work.reads_left <= self._reads_end or self._work.rows_left <= self._rows_end

    def run(self) -> int:
        """Indexes at least one message; returns how many."""
        tx, topic, consumer = self._tx, self._topic, self._consumer
        heads: list[tuple[tuple[int, int], int, RecordBatch, Cursor, Iterator[RecordBatch]]] = []
        for partition in topic.partitions:
            level, cursor = partition.levels[self._number], consumer.cursors[partition.number][self._number]
            if cursor.unindexed_count(level):
                position = cursor.index_position(level)
                batches = position.batches(tx.reader, level)
                batch = next(batches)
                heads.append((self._rank(partition.number, batch), partition.number, batch, position, batches))
        heapify(heads)
        count = 0
        while heads and not (count and self._is_full):
            _, number, batch, position, batches = heads[0]
            count += self._read(topic.partitions[number], batch, position)
            if position.delivered_count == topic.partitions[number].levels[self._number].appended_count:
                heappop(heads)
            elif position.next_offset == batch.end:
                batch = next(batches)
                heapreplace(heads, (self._rank(number, batch), number, batch, position, batches))
        self._store()
        return count

    def _rank(self, partition: int, batch: RecordBatch) -> tuple[int, int]:
        """Returns a sort key that orders batches by log time.

        If the clock was ever set back, a later batch may have an earlier time. The key then begins with the number of
        times that the topic had gained partitions before the batch was appended.
        """
        if not self._tx.state.clock.set_back_ms:
            return 0, batch.stamp_ms
        all_ends = (self._topic.additions[first] for first in self._topic.additions)
        return sum(partition >= len(ends) or batch.base >= ends[partition] for ends in all_ends), batch.stamp_ms

    def _read(self, partition: PartitionState, batch: RecordBatch, position: Cursor) -> int:
        """Sorts the batch's messages from `position` on into key queues until the budget is used; returns how many."""
        tx, consumer = self._tx, self._consumer
        level, cursor = partition.levels[self._number], consumer.cursors[partition.number][self._number]
        offset, ordinal = max(batch.base, position.next_offset), position.delivered_count
        count = batch.end - offset
        self._work.reads_left -= BATCH_READS
        if skipped_count := cursor.skipped_count(batch, offset, consumer.name, tx.log_time_ms):
            count = skipped_count
            if bits_per_step(tx, batch, offset) < count:
                count = bits_per_step(tx, batch, offset)
                self._work.rows_left -= 1
            bits = TakenBits(tx.key_store, consumer, level, cursor)
            expired_count = bits.change(ordinal, count, is_taken=True)
            cursor.is_behind = True
            skipped = Range(partition.number, self._number, batch.base, offset + count - expired_count, expired_count)
            note_expired(tx, self._topic, cursor, skipped, batch)
        else:
            taken = TakenBits(tx.key_store, consumer, level, cursor).read(ordinal, count) if cursor.taken_count else 0
            count = self._sort(partition.number, batch, offset, ordinal, self._keys(partition, batch, offset, taken))
        position.move(batch, offset, count)
        cursor.indexed = position
        tx.cursors_changed(self._topic, consumer, partition.number)
        return count

    def _keys(self, partition: PartitionState, batch: RecordBatch, offset: int, taken: int) -> Sequence[object]:
        """Returns the partition keys of the batch's messages from `offset` on.

        A message whose bit is set in `taken` has already been delivered or skipped, and gets False instead.
        """
        found: Sequence[object]
        if self._consumer.config.ordering is Ordering.PARTITION:
            found = [partition_hash(partition.number)] * (batch.end - offset)
        else:
            self._work.reads_left -= batch.record_count + batch.size // BYTES_PER_READ
            value = self._tx.stored(keys.batch_key(partition.levels[self._number].prefix, batch))
            found = record_keys(value)[offset - batch.base :]
        return [False if taken >> bit & 1 else key for bit, key in enumerate(found)] if taken else found

    def _sort(self, partition: int, batch: RecordBatch, offset: int, ordinal: int, found: Sequence[object]) -> int:
        work, runs, counts, done = self._work, self._runs, self._counts, 0
        size = -(-batch.size // batch.record_count)
        base, stamp, expiry = batch.base, batch.stamp_ms, batch.expires_ms
        pack, rows_left, rows_end, run_count = RUN.pack, work.rows_left, self._rows_end, self._run_count
        # A run ends where the next key differs. True equals no key, so it ends the last run.
        for end in compress(range(1, len(found) + 1), map(ne, found, [*found[1:], True])):
            if done and rows_left <= rows_end:
                break
            key = found[done]
            if key is None or isinstance(key, bytes):
                if key not in runs:
                    runs[key], counts[key] = [], 0
                    rows_left -= 1
                count = end - done
                runs[key].append(pack(partition, offset + done, ordinal + done, count, base, size, stamp, expiry))
                counts[key] += count
                run_count += 1
                rows_left -= not run_count % RUNS_PER_ROW
            done = end
        work.rows_left, self._run_count = rows_left, run_count
        return done

    def _store(self) -> None:
        tx, topic, consumer = self._tx, self._topic, self._consumer
        index = open_index(tx, topic, consumer)
        queues = KeyQueues(tx.key_store, topic, consumer, index)
        is_hashed = index.ordering is Ordering.PARTITION
        for key, runs in self._runs.items():
            entry = queues.entry(key if is_hashed and key else key_hash(key))
            self._work.rows_left -= throttle_before_adding(tx, topic, consumer, entry)
            queues.append(entry, self._number, b"".join(runs), self._counts[key])
        tx.consumer_changed(topic, consumer)
