"""Turns: one pull takes new messages from a consumer's key queues.

Rules (P16):
- In its turn a key delivers one message, or a tenth of a large pull. An ordered key delivers up to the consumer's
  `messagesPerKey`, and is then locked until all of them are settled.
- With the consumer's `batchSize`, a pull is one turn of one key, and counts once toward that key's rate and limit. It
  has either retries or new messages.
- A key's retries use its turns. They alternate with its new messages, or go first if the key is ordered.
- A key whose next message does not fit into the pull keeps its turn. So does an unordered key whose next message must
  wait for a more overdue one.
- A turn that finds only undeliverable messages is spent (machine/delivery/undeliverable.py).
- A pull ends at a level that has only unindexed messages, so that less urgent ones do not overtake them.
"""

from collections.abc import Callable
from itertools import islice

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.commands.deliver import Range
from falconq_cluster.server.machine.delivery.consumers import note_expired
from falconq_cluster.server.machine.delivery.key_index import update_index
from falconq_cluster.server.machine.delivery.key_limits import delays_keys
from falconq_cluster.server.machine.delivery.key_queues import NO_KEY, UNLIMITED, KeyQueues
from falconq_cluster.server.machine.delivery.queue import Room, Taken, continues
from falconq_cluster.server.machine.delivery.rates import RECHECK_MS, KeyRates
from falconq_cluster.server.machine.delivery.retry_index import has_unsorted, sort_due, with_key
from falconq_cluster.server.machine.delivery.retry_rows import stored_retry
from falconq_cluster.server.machine.delivery.taken import TakenBits, pass_taken
from falconq_cluster.server.machine.delivery.undeliverable import ROW_STEPS, TURN_SHARE, drop_gone, is_gone
from falconq_cluster.server.machine.events import LeftUndone
from falconq_cluster.server.machine.format.consumer_rows import RUN, InFlightRow, KeyIndex, KeyQueue
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.key_holders import UNRANKED
from falconq_cluster.server.machine.state.key_store import RETRY_LEVELS, KeyEntry
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import BY_KEY
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import (
    AGED_TURNS_VERSION,
    LONG_TURNS_VERSION,
    RESUMED_TURNS_VERSION,
    UNGROUPED_ORDER_VERSION,
)

TURNS_PER_PULL = 10
"""A large pull is shared among about this many turns of keys.

More would be slow, because each turn reads and writes rows however few messages it delivers.
"""
AGES_MAX = 32
"""To find a level's oldest message, the policy `aged` looks only at this many keys, those whose turns come next."""
_NO_BATCH = RecordBatch(-1, 0, 0, 0)
_STAMP = 6
"""The index of the message's log time among the fields that `RUN` unpacks."""


def first_retry(
    rows: BufferedRows, topic: TopicState, consumer: ConsumerState, retries: KeyQueue
) -> InFlightMessage | None:
    """Returns the first retry in a key's queue, or None if it has left the store or changed since it was queued."""
    run = RUN.unpack_from(retries.head)
    held = stored_retry(rows, topic, consumer, *run[:2])
    if held is None or (held.ready_ms, held.row.priority) != (run[_STAMP], retries.level - RETRY_LEVELS):
        return None
    return held


class KeyTurns:
    """Lets the partition keys of a consumer take turns at filling one pull. Call `close` after the last turn."""

    def __init__(
        self,
        tx: Transaction,
        topic: TopicState,
        consumer: ConsumerState,
        room: Room,
        taken: Taken,
        *,
        is_leased: bool,
        is_for_one_worker: bool,
        redeliver: Callable[[InFlightMessage, int, int], int],
    ) -> None:
        """`redeliver` takes a stored retry, a level and the most messages to deliver, and returns how many it did."""
        self._redeliver = redeliver
        self._turn_key = b""
        """While a retry is being delivered in a key's turn, this is that key's hash. Otherwise it is empty."""
        self._turn_end_ms: int | None = None
        """After its first delivery, the present turn takes only messages from before this log time."""
        self._tx, self._topic, self._consumer, self._room, self._taken = tx, topic, consumer, room, taken
        self._is_leased = is_leased
        self._open_turns = dict(consumer.open_turns)
        self._per_key_max = consumer.messages_per_key if is_for_one_worker else 1
        self.is_batch = consumer.batch_size > 1
        self.batch_key = b""
        """The hash of the batch's key, once the pull has a message."""
        self._batch_count = room.count_left
        self._retries_max = room.count_left
        """The most messages that the batch may have, given the failures of those that it has."""
        has_long_turns = is_for_one_worker and tx.state.cluster.version >= LONG_TURNS_VERSION
        self._turn_count = max(room.count_left // TURNS_PER_PULL, 1) if has_long_turns else 1
        """The most messages that a key without an order delivers in one turn."""
        tx.key_work.allow(room.count_left)
        self._skips, self._skips_apart, self._steps_end = tx.skips, tx.skips_apart, 0
        """The present turn may skip messages until the entry has only `_steps_end` steps left."""
        self._left_levels: set[int] = set()
        """The levels that the pull has given up on, because its budget for skipping undeliverable messages ran out."""
        self._unindexed = update_index(tx, topic, consumer)
        if consumer.retries:
            sort_due(tx, topic, consumer)
        self.rates = KeyRates(tx, topic, consumer) if delays_keys(topic, consumer) else None
        if self.rates is not None:
            self.rates.run_timers(room.count_left)
        self._serves_ungrouped = (
            room.count_left > 0
            and topic.is_queue(consumer.name)
            and consumer.config.ordering is Ordering.NONE
            and tx.state.cluster.version >= UNGROUPED_ORDER_VERSION
        )
        self._queues = KeyQueues(tx.key_store, topic, consumer, consumer.key_index or KeyIndex())
        self._bits: dict[tuple[int, int], TakenBits] = {}
        """The bitmaps in which the pull has marked messages as taken, by (partition, level)."""
        self._last: Range | None = None
        """The last range delivered. An adjacent message extends it, so that their leases share one stored row."""

    def per_key_max(self, key: bytes) -> int:
        """Returns the most messages of this ordered key that the pull may take."""
        own = self._queues.limit_of(key) if self._topic.key_limit_count else 0
        return min(self._per_key_max, own or self._topic.fairness.in_flight_per_key_max or UNLIMITED)

    def charge(self, key: bytes, count: int) -> None:
        """Counts delivered messages of the key toward its rate. The first one of a batch decides its key."""
        if self.rates is not None and not self.batch_key:
            self.rates.charge(key, 1 if self.is_batch else count)
        if self.is_batch:
            self.batch_key = key

    def has_place_for(self, row: InFlightRow) -> bool:
        """Whether this message may join the pull's other redeliveries."""
        return len(self._taken.returned) < min(self._retries_max, self._batch_max(row))

    def note_returned(self, row: InFlightRow) -> None:
        self._retries_max = min(self._retries_max, self._batch_max(row))

    def _batch_max(self, row: InFlightRow) -> int:
        """A batch halves with each failed try, and a last try is alone, so that a bad message kills no other."""
        if not (self.is_batch and row.try_count and self._tx.has_whole_flows):
            return self._batch_count
        is_last_try = 0 < self._topic.config.deliveries_max <= row.try_count + 1
        return 1 if is_last_try else max(self._batch_count >> row.try_count, 1)

    @property
    def checks_returns(self) -> bool:
        """Whether a redelivery depends on its message's key."""
        return self.rates is not None or self.is_batch or self._consumer.counts_running

    def return_ms(self, key: bytes) -> int:
        """Returns the elapsed time at which a message of this key can next ask to be redelivered, or 0 for now."""
        if self.batch_key:
            return 0
        if self.rates is not None and not self.rates.allowed_count(key):
            return min(self.rates.allowed_ms(key), self._tx.elapsed_ms + RECHECK_MS)
        return 0 if self._turn_key or self._queues.may_return(key) else self._tx.elapsed_ms + 1

    def hold_returned(self, key: bytes, position: tuple[int, int]) -> None:
        """Counts a redelivered message toward its key's limit, if its first delivery was before any key had one."""
        row = self._taken.returned[position]
        if self._is_leased and self._consumer.counts_running and self._queues.has_limits and not row.order_key:
            self._taken.returned[position] = replace(row, order_key=key + UNRANKED, key_hash=b"")
            self._consumer.in_flight.claim(key + UNRANKED, position)

    def has_any(self, level: int) -> bool:
        """Whether the level may have a new message to deliver."""
        return (self._queues.ring(level).count > 0 or self._unindexed[level] > 0) and level not in self._left_levels

    def take(self, level: int, count_max: int) -> int:
        """Lets the keys of the level take turns for up to `count_max` messages; returns how many they delivered."""
        ring, room, count = self._queues.ring(level), self._room, 0
        while count < count_max and room.fresh_left > 0 and not room.is_full and self.has_any(level):
            if ring.count:
                count += self._turn(level, count_max - count, is_alone=ring.count == 1)
            else:
                room.is_full = True
        return count

    def take_turn(self, level: int, count_max: int) -> int:
        """Gives one turn to the level's next key, which must exist. Returns how many messages it delivered."""
        return self._turn(level, count_max, is_alone=False)

    def take_after(self, key: bytes, count_max: int, level: int) -> int:
        """Takes new messages of an ordered key to follow its redelivered ones, and returns how many.

        This pull must already have redelivered all unsettled messages of that key.
        """
        entry = self._queues.entry(key)
        queue = entry.queues[-1] if entry.queues else None
        if queue is None or queue.level != level or (queue.next_key and key != self._turn_key):
            return 0
        count = self._take_from(entry, queue, count_max) if count_max and queue.count else 0
        if not queue.next_key:
            self._queues.drop_if_empty(entry, queue)
        self._tx.consumer_changed(self._topic, self._consumer)
        return count

    def oldest_ms(self, level: int) -> int | None:
        """Returns the log time of the oldest message that one of the next turns may deliver; None without one."""
        return min((self._stamp_ms(*each) for each in self._next_queues(level)), default=None)

    def take_oldest(self, level: int, before_ms: int) -> None:
        """Gives a turn to the key with the oldest message. On a fair topic, the next key in the rotation gets it.

        This level takes precedence over the other levels only while it has a message from before the log time
        `before_ms`.
        """
        found = self._next_queues(level)
        stamps = [self._stamp_ms(*each) for each in found]
        is_fair = self._topic.fairness.policy == BY_KEY
        position, is_new_first = 0 if is_fair else stamps.index(min(stamps)), None
        entry, queue = found[position]
        if not is_fair:
            if position:
                self._queues.move_to_front(found[position - 1][0].key, entry, queue)
            is_new_first = bool(queue.count) and RUN.unpack_from(queue.head)[_STAMP] == stamps[position]
        is_whole = self.is_batch or self._queues.is_ordered(entry.key)
        if self._tx.state.cluster.version >= AGED_TURNS_VERSION and not is_whole:
            end_ms = min([before_ms, *stamps[:position], *stamps[position + 1 :], *self._retry_stamps(entry, level)])
            # On a fair topic, the turn is not cut short if this level has another message from before `before_ms`,
            # because that message keeps the level ahead of the others anyway.
            self._turn_end_ms = None if is_fair and end_ms < before_ms else end_ms
        count = self._turn(level, self._room.count_left, is_alone=False, is_new_first=is_new_first)
        self._turn_end_ms = None
        if not count and self._skips_apart:
            self._skips.steps_left -= AGES_MAX  # Also charge the search for the oldest message, which was in vain.

    def close(self) -> None:
        """Moves the cursors past what the turns have taken."""
        tx, topic, consumer = self._tx, self._topic, self._consumer
        is_unfinished = any(self._unindexed) or has_unsorted(tx.state, topic, consumer, tx.elapsed_ms)
        self._taken.is_cut_short = is_unfinished
        consumer.open_turns = tuple(sorted(self._open_turns.items()))
        for partition, level in self._bits:
            pass_taken(tx, topic, consumer, topic.partitions[partition], level)
            tx.cursors_changed(topic, consumer, partition)
            is_unfinished = is_unfinished or consumer.cursors[partition][level].is_behind
        if is_unfinished:
            tx.events.append(LeftUndone(((topic.name, consumer.name),), ()))

    def _next_queues(self, level: int) -> list[tuple[KeyEntry, KeyQueue]]:
        return list(islice(self._queues.in_turn(level), AGES_MAX))

    def _turn(self, level: int, count_max: int, *, is_alone: bool, is_new_first: bool | None = None) -> int:
        """Gives the level's next key its turn, and returns how many messages it delivered.

        If no other key waits (`is_alone`), the key may deliver up to `count_max` at once. The key's retries and new
        messages alternate, unless `is_new_first` decides between them.
        """
        queues, room, skips = self._queues, self._room, self._skips
        if self.batch_key:  # The pull has redelivered messages from memory.
            room.is_full = True
            return 0
        if self._skips_apart:
            self._steps_end = skips.steps_left - max(skips.steps_left // TURN_SHARE, 1)
        entry, queue = queues.linked(queues.index.rings[level].first, level)
        self._tx.consumer_changed(self._topic, self._consumer)
        if self._serves_ungrouped and (count := self._take_ungrouped(entry, queue)):
            return count
        retries, bit = entry.retry_queue(level) if entry.retries else None, 1 << level
        fresh_max = queues.room(entry, queue) if queue.count else 0
        open_count = self._open_turns.pop(level, 0)
        if is_new_first is None:
            is_new_first = bool(entry.retried_levels & bit)
        is_held_back = self.rates is not None and (entry.is_throttled or not self.rates.allowed_count(entry.key))
        if is_held_back or (retries is not None and not queues.may_retry(entry.key)):
            count, keeps_turn = 0, False
        elif retries is not None and not (fresh_max and is_new_first):
            count = more = self._take_retry(entry, retries, level, count_max)
            while self.is_batch and more and room.fresh_left > 0 and not room.is_full:
                count += (more := self._take_retry(entry, retries, level, count_max))
            is_spent = count > 0 or self._has_skipped_its_share
            entry.retried_levels |= bit if is_spent else 0
            # A turn that found only retries that are gone does not count.
            keeps_turn = not is_spent and queues.may_deliver(entry, queue)
        else:
            is_alone = is_alone and retries is None
            if self.is_batch:
                count_max, is_alone = max(room.count_left, count_max), True
            count = self._take_new(entry, queue, min(count_max, fresh_max), is_alone=is_alone, open_count=open_count)
            keeps_turn = level in self._open_turns
            if count or self._has_skipped_its_share:
                entry.retried_levels &= ~bit
        if self.rates is not None and (entry.retries or any(each.count for each in entry.queues)):
            self.rates.throttle_if_exhausted(entry)
        if entry.is_throttled or (not keeps_turn and (count or not room.is_full)):
            self._open_turns.pop(level, 0)
            queues.end_turn(entry, queue)
        elif open_count and not count and self._tx.state.cluster.version >= RESUMED_TURNS_VERSION:
            self._open_turns[level] = open_count  # Otherwise the key would begin its turn again.
        if self.batch_key:
            room.is_full = True
        if not count:
            skips.steps_left -= ROW_STEPS
            if skips.steps_left < 1 and not self._skips_apart:
                room.is_full = True
            elif skips.steps_left < 1 and not room.is_full:
                self._left_levels.add(level)
                room.is_out_of_steps = True
        return count

    @property
    def _has_skipped_its_share(self) -> bool:
        return self._skips_apart and self._skips.steps_left <= self._steps_end

    def _take_new(self, entry: KeyEntry, queue: KeyQueue, count_max: int, *, is_alone: bool, open_count: int) -> int:
        """Takes a key's new messages for one turn, and returns how many.

        If an earlier pull ended in the middle of this turn, `open_count` is the number of messages that the turn has
        left.
        """
        if self._queues.is_ordered(entry.key):
            return self._take_from(entry, queue, min(count_max, self.per_key_max(entry.key)))
        if is_alone:
            return self._take_from(entry, queue, count_max)
        turn_count = min(open_count or self._turn_count, self._turn_count)
        count = self._take_from(entry, queue, min(count_max, turn_count))
        is_cut_short = 0 < count < turn_count and queue.count > 0 and not entry.retries
        if is_cut_short and self._queues.room(entry, queue):
            # Let the next pull finish this turn. Otherwise a key that comes last in every pull gets less than its
            # share.
            self._open_turns[queue.level] = turn_count - count
        return count

    def _take_ungrouped(self, entry: KeyEntry, queue: KeyQueue) -> int:
        """In an SQS queue, takes the oldest message without a group if it is older than the present key's next one.

        On Amazon each message without a group is a tenant by itself, so it never waits for messages that were sent
        after it.
        """
        ungrouped = self._queues.entry(NO_KEY)
        oldest = None if entry is ungrouped else ungrouped.queue(queue.level)
        if oldest is None or not oldest.count or not oldest.next_key or not self._queues.room(ungrouped, oldest):
            return 0
        own = self._stamp_ms(entry, queue), RUN.unpack_from(queue.head)[:2] if queue.count else (0, 0)
        run = RUN.unpack_from(oldest.head)
        return self._take_from(ungrouped, oldest, 1) if (run[_STAMP], run[:2]) < own else 0

    def _take_retry(self, entry: KeyEntry, retries: KeyQueue, level: int, count_max: int) -> int:
        """Redelivers the first retry of the queue, and skips those that are gone."""
        tx, topic, consumer = self._tx, self._topic, self._consumer
        while retries.count and self._skips.steps_left > self._steps_end:
            held = first_retry(tx.key_store.rows, topic, consumer, retries)
            if held is None:
                self._queues.remove_retry(entry, retries)
                self._skips.steps_left -= 1
            elif self._skips_apart and is_gone(topic, held, tx.log_time_ms):
                self._queues.remove_retry(entry, retries)
                drop_gone(tx, topic, consumer, held, self._steps_end)
            elif self._room.fits(held.row.size_bytes) and (not self.batch_key or self.has_place_for(held.row)):
                self._queues.remove_retry(entry, retries)
                self._turn_key = entry.key
                count = self._redeliver(with_key(held, entry.key), level, count_max)
                self._turn_key = b""
                return count
            else:
                break
        return 0

    def _stamp_ms(self, entry: KeyEntry, queue: KeyQueue) -> int:
        """Returns the log time since which the key's oldest message of this level waits."""
        stamps: list[int] = [RUN.unpack_from(queue.head)[_STAMP]] if queue.count else []
        retry_stamps = self._retry_stamps(entry, queue.level)
        if retry_stamps and stamps and not self._queues.room(entry, queue):
            stamps = []  # New messages wait behind the retry, so their age must not speed it up.
        return min(stamps + retry_stamps, default=0)

    def _retry_stamps(self, entry: KeyEntry, level: int) -> list[int]:
        """Returns the log time since which the key's first retry of this level waits, or nothing without one."""
        retries = entry.retry_queue(level)
        return [] if retries is None else [RUN.unpack_from(retries.head)[_STAMP] + self._tx.ahead_ms]

    def _take_from(self, entry: KeyEntry, queue: KeyQueue, count_max: int) -> int:
        """Takes up to `count_max` messages from the front of the queue, and skips those that are gone.

        Most runs have one message, so the loop repeats its lookups only when the partition or the batch changes.
        """
        topic, consumer, room, queues, number = self._topic, self._consumer, self._room, self._queues, queue.level
        if self.rates is not None and not self.is_batch:
            count_max = min(count_max, self.rates.allowed_count(entry.key))
        is_held = self._is_leased and bool(
            queues.is_ordered(entry.key) or queues.index.in_flight_max or topic.key_limit_count
        )
        left = wanted_count = min(count_max, room.fresh_left)
        at, first_left, batch, marks = -1, 0, _NO_BATCH, list[tuple[int, int]]()
        while left > 0 and queue.count and not room.is_full:
            run = partition, offset, ordinal, run_count, base, size, stamp_ms, expires_ms = RUN.unpack_from(queue.head)
            if self._turn_end_ms is not None and left < wanted_count and stamp_ms >= self._turn_end_ms:
                break
            if partition != at:
                self._mark(at, number, marks)
                at, level = partition, topic.partitions[partition].levels[number]
                first_left, batch = max(consumer.cursors[at][number].delivered_count, level.trimmed_count), _NO_BATCH
            count = run_count
            if ordinal < first_left or expires_ms or stamp_ms <= topic.edited_ms or consumer.has_taken_in_turn:
                self._mark(at, number, marks)
                count, batch = self._deliverable(run, number, first_left)
                if batch is _NO_BATCH:
                    queues.remove_first(entry, queue, count, run_count)
                    self._skips.steps_left -= 1
                    if self._skips.steps_left <= self._steps_end:
                        break
                    continue
                base, size = batch.base, batch.size
            elif base != batch.base or stamp_ms != batch.stamp_ms or size != batch.size or batch.expires_ms:
                batch = RecordBatch(base, 1, size, stamp_ms)
            if count := room.take(count if count < left else left, size):  # noqa: FURB136 (`min` is slow)
                found = Range(partition, number, base, offset, count)
                if is_held:
                    self._hold(entry.key, found, batch)
                else:
                    self._deliver(found, batch)
                marks.append((ordinal, count))
                queues.remove_first(entry, queue, count, run_count)
                left -= count
        self._mark(at, number, marks)
        taken_count = wanted_count - left
        room.fresh_left -= taken_count
        if taken_count and (self.rates is not None or self.is_batch):
            self.charge(entry.key, taken_count)
        return taken_count

    def _deliverable(self, run: tuple[int, ...], number: int, first_left: int) -> tuple[int, RecordBatch]:
        """Checks the first messages of a run in a key's queue, and returns (count, batch).

        Either the first `count` messages can be delivered from `batch`, or they are gone and must be skipped. In that
        case the batch is `_NO_BATCH`.
        """
        tx, topic, consumer = self._tx, self._topic, self._consumer
        partition, offset, ordinal, count, base, size, stamp_ms, expires_ms = run
        level, cursor = topic.partitions[partition].levels[number], consumer.cursors[partition][number]
        if ordinal < first_left:
            return min(first_left - ordinal, count), _NO_BATCH
        if consumer.has_taken_in_turn:
            count = TakenBits(tx.key_store, consumer, level, cursor).untaken_count(ordinal, count)
            if not count:
                return 1, _NO_BATCH
        if stamp_ms <= topic.edited_ms:
            # The batch may have been split since, and this message cancelled or removed.
            part = level.batch_of_queued(tx.reader, base, offset, ordinal)
            base, expires_ms, count = part.base, part.expires_ms, min(count, part.end - offset)
            size = 0 if part.is_gap else size
        batch = RecordBatch(base, 1, size, stamp_ms, expires_ms)
        if not batch.is_expired(tx.log_time_ms):
            return count, batch
        self._mark(partition, number, [(ordinal, count)])
        note_expired(tx, topic, cursor, Range(partition, number, base, offset, count), batch)
        return count, _NO_BATCH

    def _mark(self, partition: int, number: int, spans: list[tuple[int, int]]) -> None:
        """Marks the messages of each (ordinal, count) span as taken, and empties the list."""
        if not spans:
            return
        bits = self._bits.get((partition, number))
        if bits is None:
            level, cursor = self._topic.partitions[partition].levels[number], self._consumer.cursors[partition][number]
            bits = self._bits[partition, number] = TakenBits(self._tx.key_store, self._consumer, level, cursor)
        bits.change_all(spans, is_taken=True)
        spans.clear()

    def _hold(self, key: bytes, found: Range, batch: RecordBatch) -> None:
        """Delivers messages of a key that is ordered or has an in-flight limit, and counts each as in flight for it."""
        taken, partition = self._taken, found.partition
        for offset in range(found.offset, found.offset + found.count):
            taken.ranges.append(Range(partition, found.level, found.batch_offset, offset, 1))
            taken.batches[partition, offset] = batch
            order_key = taken.order_keys[partition, offset] = self._order_key(key)
            self._consumer.in_flight.claim(order_key, (partition, offset))

    def _deliver(self, found: Range, batch: RecordBatch) -> None:
        taken, last, offset = self._taken, self._last, found.offset
        if (
            last is not None
            and last.offset + last.count == offset
            and last is taken.ranges[-1]
            and continues(last, found)
        ):
            count = last.count + found.count
            self._last = taken.ranges[-1] = Range(found.partition, last.level, last.batch_offset, last.offset, count)
        else:
            self._last = found
            taken.ranges.append(found)
            taken.batches[found.partition, offset] = batch

    def _order_key(self, key: bytes) -> bytes:
        if not self._queues.is_ordered(key):
            return key + UNRANKED
        # While a key has unsettled messages from before cluster version 8, its ordering key stays the bare hash, as it
        # was then.
        return (
            key
            if key in self._consumer.in_flight.order_keys_before_v8
            else key + self._tx.next_number().to_bytes(8, "big")
        )
