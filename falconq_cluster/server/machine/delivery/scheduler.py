"""Scheduler: chooses the messages that a pull delivers.

Rules:
- `strict` delivers the most urgent level first; `weighted` gives each level its share of a round; `aged` first
  delivers messages that waited longer than their level's limit, then continues as `strict`.
- A redelivery counts for the level that its priority names. Released messages go before all others; failed ones take
  turns with new ones, or use the turns of their keys if the consumer has key queues.
- Before cluster version 9, a group of an SQS FIFO queue that becomes visible again lets one waiting group go first.
- For new messages, the partition after the last one served goes first, and delivers all it may before the next.
  If the consumer has key queues, its keys take turns instead (machine/delivery/key_turns.py).
- Bytes are counted as the batch's average, so `bytes_max` may be exceeded by less than one batch.
"""

from collections import deque
from dataclasses import dataclass
from heapq import heappop, heappush
from math import gcd

import msgspec
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER, Range
from falconq_cluster.server.machine.delivery.consumers import add_in_flight, leave_run, note_ranges
from falconq_cluster.server.machine.delivery.crashes import before_delivery
from falconq_cluster.server.machine.delivery.facts import note_success, note_try
from falconq_cluster.server.machine.delivery.failures import count_failures
from falconq_cluster.server.machine.delivery.key_index import is_keyed, update_index
from falconq_cluster.server.machine.delivery.key_turns import KeyTurns
from falconq_cluster.server.machine.delivery.ordering_before_v8 import OrderingGate
from falconq_cluster.server.machine.delivery.outcomes import note_acked
from falconq_cluster.server.machine.delivery.queue import Queue, Room, Taken
from falconq_cluster.server.machine.delivery.replays import note_replayed
from falconq_cluster.server.machine.delivery.retries import StoredKey, first_due, recall
from falconq_cluster.server.machine.delivery.retry_index import KeyFinder
from falconq_cluster.server.machine.delivery.undeliverable import (
    PULL_STEPS_MIN,
    ROW_STEPS,
    drop_gone,
    drop_one,
    is_gone,
)
from falconq_cluster.server.machine.events import InFlightChanged, LeftUndone
from falconq_cluster.server.machine.format.keys import KEY_HASH_BYTES
from falconq_cluster.server.machine.state.key_holders import is_ranked
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage, Phase
from falconq_cluster.server.machine.state.levels import first_undelivered
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import AGED, WEIGHTED, TopicConfig
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import AGED_ORDER_VERSION

ALL_PARTITIONS = -1


class Demand(msgspec.Struct, frozen=True, gc=False):
    """The request of a pull."""

    partition: int
    """ALL_PARTITIONS, or an existing partition."""
    count_max: int
    """At least 1; the caller has bounded it."""
    bytes_max: int
    """Size of the packed records; the first message is delivered whatever its size."""
    level_min: int = 0
    """Deliver only this level and more urgent ones."""
    fresh_max: int | None = None
    """The most messages that the pull may bring into memory, which are new ones and retries from the store.

    None means that the pull takes only new messages, up to `count_max`, and no redeliveries.
    """
    is_leased: bool = False
    is_for_one_worker: bool = True
    """If this is false, each message goes to a different worker, so no two may have the same ordering key."""


def take_next(tx: Transaction, topic: TopicState, consumer: ConsumerState, demand: Demand) -> Taken:
    """Chooses the next messages, moves the consumer's cursors past them, and marks both rows as changed."""
    tx.allow_skips(PULL_STEPS_MIN)
    is_by_key = demand.fresh_max is not None and is_keyed(tx.state, topic, consumer)
    choice = (_KeyChoice if is_by_key else _PartitionChoice)(tx, topic, consumer, demand)
    before = consumer.last_partition, consumer.served, consumer.turns, consumer.returned_levels
    if topic.config.scheduler.policy == WEIGHTED:
        _take_weighted(choice)
    else:
        if topic.config.scheduler.policy == AGED:
            choice.is_by_age = True
            _take_overdue(choice)
            choice.is_by_age = False
        _take_strict(choice)
    choice.close()
    if choice.room.is_out_of_steps:
        choice.taken.is_cut_short = True
        tx.events.append(LeftUndone(((topic.name, consumer.name),), ()))
    if not demand.is_leased:
        note_ranges(tx, topic, choice.taken.ranges)
        for found in choice.taken.ranges if topic.outcomes.message_count else ():
            row = choice.taken.returned.get((found.partition, found.offset))
            tries = 1 if row is None else row.try_count + 1
            messages = found.partition, found.offset, found.count
            note_try(tx, topic, consumer.name, messages, tries, b"")
            note_acked(tx, topic, consumer.name, messages, tries)
            note_success(tx, topic, consumer.name, messages)
    if consumer.replays_below and topic.history_count:
        note_replayed(tx, topic, consumer, choice.taken)
    if before != (consumer.last_partition, consumer.served, consumer.turns, consumer.returned_levels):
        tx.consumer_changed(topic, consumer)
    return choice.taken


def _take_strict(choice: _Choice) -> None:
    last_partition = choice.consumer.last_partition
    for number in reversed(range(choice.demand.level_min, len(choice.topic.config.levels))):
        if not choice.room.is_full:
            choice.take(choice.waiting(number, last_partition), choice.demand.count_max)


def _take_weighted(choice: _Choice) -> None:
    """Delivers in rounds: each level gets at most its share, the most urgent level first.

    A round ends when no waiting level has a share left, so the others use an idle level's share at once, and no level
    saves up more than one round's share. The round is stored, so shares hold for pulls of any size.
    """
    consumer = choice.consumer
    shares = _shares(choice.topic.config)
    served = [*consumer.served] + [0] * (len(shares) - len(consumer.served))
    turns = [*consumer.turns] + [-1] * (len(shares) - len(consumer.turns))
    # Each level rotates over the partitions by itself: a common rotation would tie levels to partitions.
    numbers = reversed(range(choice.demand.level_min, len(shares)))
    waiting = {number: level for number in numbers if (level := choice.waiting(number, turns[number])).has_any}
    while waiting and not choice.room.is_full:
        number = next((number for number in waiting if served[number] < shares[number]), None)
        if number is None:
            served = [0] * len(shares)
            continue
        level = waiting[number]
        served[number] += choice.take(level, shares[number] - served[number])
        if level.last_partition is not None:
            turns[number] = level.last_partition
        if not level.has_any:
            del waiting[number]
    consumer.served, consumer.turns = tuple(served), tuple(turns)


def _take_overdue(choice: _Choice) -> None:
    """Delivers messages past their level's limit, the longest overdue first; ties go to the more urgent level.

    A new message waits from its append, a redelivery from the time at which it was ready. So each queue is sorted by
    age, and only its first message is checked.
    """
    queues: list[_AgedQueue] = []
    limits, last_partition = dict(choice.topic.config.scheduler.overdue_after_ms), choice.consumer.last_partition
    for number, name in enumerate(choice.topic.config.levels[choice.demand.level_min :], choice.demand.level_min):
        if name in limits:
            level = choice.waiting(number, last_partition)
            queues += [_AgedQueue(choice, level, limits[name]), *choice.fresh_by_age(level, limits[name])]
    overdue: list[tuple[int, int, int]] = []
    for position, queue in enumerate(queues):
        queue.enter(overdue, position)
    # For an ordered consumer, a delivery from one queue can block the first message of another queue that has the same
    # key. So a queue's due time is checked again before it delivers.
    looks_again = choice.has_order and choice.tx.state.cluster.version >= AGED_ORDER_VERSION
    while overdue and not choice.room.is_full:
        due_ms, _, position = heappop(overdue)
        queue = queues[position]
        rival_ms = overdue[0][0] if overdue else choice.tx.log_time_ms + 1
        if (looks_again and queue.due_ms() != due_ms) or queue.take(rival_ms):
            queue.enter(overdue, position)


def _shares(config: TopicConfig) -> list[int]:
    """Each level's share of a round: the weights in lowest terms, which keeps rounds short."""
    weights = dict(config.scheduler.weights)
    shares = [weights.get(level, 1) for level in config.levels]
    divisor = gcd(*shares)
    return [share // divisor for share in shares]


class _Choice:
    """Chooses the messages of one pull.

    This class takes the redeliveries, and the subclasses choose the new messages.
    """

    __slots__ = ("asked", "consumer", "cursors", "demand", "has_order", "is_by_age", "room", "taken", "topic", "tx")

    def __init__(self, tx: Transaction, topic: TopicState, consumer: ConsumerState, demand: Demand) -> None:
        self.tx, self.topic, self.consumer, self.demand = tx, topic, consumer, demand
        fresh_max = demand.count_max if demand.fresh_max is None else demand.fresh_max
        self.room, self.taken = Room(demand.count_max, fresh_max, demand.bytes_max), Taken()
        self.is_by_age = False
        """While this is set, redeliveries go strictly by how long they have been ready.

        Otherwise released ones go first.
        """
        self.has_order = True
        """Whether one delivery may hold back another message with the same key."""
        self._open()
        self.room.passed_max = demand.count_max
        is_all = demand.partition == ALL_PARTITIONS
        self.asked = topic.partitions if is_all else [topic.partitions[demand.partition]]
        self.cursors = {partition.number: consumer.cursors_of(partition) for partition in self.asked}

    def _open(self) -> None:
        """Brings the consumer's key queues up to date, which must happen before its cursors are read."""
        raise NotImplementedError

    def waiting(self, number: int, last_partition: int) -> _Level:
        """Returns the waiting messages of a level."""
        raise NotImplementedError

    def first_ready(self, number: int) -> InFlightMessage | None:
        """Returns the next redelivery of this priority that does not wait for the turn of its key."""
        raise NotImplementedError

    def fresh_by_age(self, level: _Level, limit_ms: int) -> list[_AgedQueue]:
        """Returns the level's new messages, for the policy `aged`."""
        raise NotImplementedError

    def _take_fresh(self, level: _Level, count_max: int) -> int:
        """Takes up to `count_max` new messages, and returns how many."""
        raise NotImplementedError

    def _recount(self, level: _Level, *, was_dropped: bool) -> None:
        """Updates `level.returned_count` after an attempt to take the level's first redelivery."""
        raise NotImplementedError

    def take(self, level: _Level, count_max: int) -> int:
        """Takes up to `count_max` messages of one level; returns how many.

        Failed and new messages take turns, so that messages that always fail leave half of the level's deliveries to
        others. Released ones go first. An ordered consumer does not alternate, because its new messages may all have to
        wait for their keys, and setting too many of them aside ends the pull.
        """
        count = 0
        while level.returned_count and count < count_max and not self.room.is_full:
            if level.has_fresh and self._is_turn_of_fresh(level.number):
                count += self._take_fresh(level, 1)
            else:
                count += self.take_returned(level, count_max - count)
        return count + self._take_fresh(level, count_max - count)

    def _is_turn_of_fresh(self, number: int) -> bool:
        if self.consumer.config.ordering is not Ordering.NONE or not self.consumer.returned_levels >> number & 1:
            return False
        held = self.first_ready(number)
        return held is not None and held.has_failed

    def take_returned(self, level: _Level, count_max: int) -> int:
        """Takes the level's next redelivery, and what follows it in its ordering key; returns how many.

        The result is 0 if the message does not fit, or was dropped.
        """
        held = self.first_ready(level.number)
        if held is None:
            # Another message took its ordering key meanwhile, or the other stored retries are not due.
            level.returned_count = 0
            return 0
        if self.tx.skips_apart and is_gone(self.topic, held, self.tx.log_time_ms):
            if not self._may_skip():
                level.returned_count = 0
                return 0
            drop_gone(self.tx, self.topic, self.consumer, held)
            count = 0
        elif held.is_stored and not self.room.fits(held.row.size_bytes):
            return 0
        else:
            count = self._take_held(held, level.number, count_max)
        was_dropped = not count and self.consumer.in_flight.get(held.partition, held.offset) is None
        if count:
            level.returned_count -= 1
            if held.has_failed:
                self.consumer.returned_levels |= 1 << level.number
        elif was_dropped:
            level.returned_count -= 1
        elif self.room.is_out_of_steps:
            # Its key had used up its rate, so it was postponed, and the budget allows no further postponement.
            level.returned_count = 0
        self._recount(level, was_dropped=was_dropped)
        return count

    def _take_held(self, held: InFlightMessage, number: int, count_max: int) -> int:  # noqa: ARG002
        """Redelivers the message, and returns the number of messages that were delivered."""
        return int(not self._drop_if_gone(held := self._in_memory(held)) and self._redeliver(held))

    def _in_memory(self, held: InFlightMessage) -> InFlightMessage:
        if not held.is_stored:
            return held
        held = recall(self.tx, self.topic, self.consumer, held)
        self.room.fresh_left -= 1
        return held

    def _may_skip(self) -> bool:
        """Whether the entry's budget allows skipping another undeliverable message. If not, notes that in `room`."""
        has_steps = self.tx.skips.steps_left > 0
        self.room.is_out_of_steps = self.room.is_out_of_steps or not has_steps
        return has_steps

    def _drop_if_gone(self, held: InFlightMessage) -> bool:
        """Drops an expired or trimmed message if the budget for skipping allows; returns whether it did."""
        tx = self.tx
        if not is_gone(self.topic, held, tx.log_time_ms) or (tx.skips_apart and not self._may_skip()):
            return False
        drop_one(tx, self.topic, self.consumer, held)
        if not tx.skips_apart:
            self.room.take(1, 1)
        return True

    def _redeliver(self, held: InFlightMessage) -> bool:
        """Adds the message to the pull, unless it has expired, was trimmed or does not fit. Returns whether it did."""
        row, position = held.row, (held.partition, held.offset)
        if is_gone(self.topic, held, self.tx.log_time_ms) or not self.room.take(1, row.size_bytes):
            return False
        if not leave_run(self.tx, self.topic, self.consumer, position):
            self.consumer.in_flight.take(held)
        self.taken.returned[position] = row
        self.taken.ranges.append(Range(held.partition, row.level, row.batch_offset, held.offset, 1))
        return True

    def close(self) -> None:
        """Ends the choice."""


class _PartitionChoice(_Choice):
    """The partitions take turns, and each delivers all that it may before the next."""

    __slots__ = ("gate_before_v8",)

    def __init__(self, tx: Transaction, topic: TopicState, consumer: ConsumerState, demand: Demand) -> None:
        super().__init__(tx, topic, consumer, demand)
        if len(self.asked) == 1:
            number = self.asked[0].number
            self.taken.start_offsets[number] = first_undelivered(tx.reader, self.asked[0], self.cursors[number])

    def _open(self) -> None:
        tx, topic, consumer, demand = self.tx, self.topic, self.consumer, self.demand
        self.has_order = consumer.config.ordering is not Ordering.NONE and demand.fresh_max is not None
        self.gate_before_v8 = OrderingGate(tx, topic, consumer) if self.has_order else None
        if not self.has_order and consumer.key_index is not None:
            tx.key_work.allow(demand.count_max)
            if demand.fresh_max is not None:
                update_index(tx, topic, consumer)

    def waiting(self, number: int, last_partition: int) -> _Level:
        """The partition after `last_partition` goes first. This is slow, since it visits all partitions."""
        first = (last_partition + 1) % len(self.asked) if len(self.asked) > 1 else 0
        queues = deque(
            Queue(self.tx, self.topic, self.consumer, self.room, partition, number, cursor)
            for partition in self.asked[first:] + self.asked[:first]
            if (cursor := self.cursors[partition.number][number]).delivered_count + cursor.taken_count
            < partition.levels[number].appended_count
            and (self.gate_before_v8 is None or self.gate_before_v8.is_open(partition.number, number))
        )
        returned_count = 0
        if self.demand.fresh_max is not None:
            returned_count = self.consumer.in_flight.ready_count(number)
            if self.consumer.retries and first_due(self.tx, self.topic, self.consumer, number) is not None:
                returned_count += self.consumer.retries[number].count
        return _Level(number, self.room, queues, returned_count)

    def first_ready(self, number: int) -> InFlightMessage | None:
        in_flight = self.consumer.in_flight
        held = in_flight.oldest_ready(number) if self.is_by_age else in_flight.first_ready(number)
        if held is not None and held.row.is_released and not self.is_by_age:
            return held
        if self.consumer.retries and self.room.fresh_left > 0:
            stored = first_due(self.tx, self.topic, self.consumer, number)
            if stored is not None and (held is None or stored.entry < held.entry):
                return stored
        return held

    def fresh_by_age(self, level: _Level, limit_ms: int) -> list[_AgedQueue]:
        return [_AgedPartition(self, level, limit_ms, queue) for queue in level.queues]

    def _recount(self, level: _Level, *, was_dropped: bool) -> None:  # noqa: ARG002
        if self.consumer.retries and self.first_ready(level.number) is None:
            # The other stored retries are not due. If they counted as waiting, the policy `weighted` would start a new
            # round for them.
            level.returned_count = 0

    def _take_fresh(self, level: _Level, count_max: int) -> int:
        count = 0
        while level.has_fresh and count < count_max and not self.room.is_full:
            queue = level.queues.popleft()
            count += self.take_from(level, queue, count_max - count)
            if queue.left_count:
                level.queues.append(queue)
        return count

    def take_from(self, level: _Level, queue: Queue, count_max: int, *, is_one_batch: bool = False) -> int:
        """Takes up to `count_max` new messages of one partition; returns how many."""
        partition, taken = queue.partition, self.taken
        if self.gate_before_v8 is not None:
            count = queue.take_in_order_before_v8(taken, count_max, self.gate_before_v8, is_one_batch=is_one_batch)
            taken.blocked_count = self.gate_before_v8.blocked_count
            self.tx.cursors_changed(self.topic, self.consumer, partition.number)
        else:
            count = queue.take(taken, count_max)
        if count:
            level.last_partition = self.consumer.last_partition = partition.number
            self.consumer.returned_levels &= ~(1 << level.number)
            self.tx.cursors_changed(self.topic, self.consumer, partition.number)
        return count


class _KeyChoice(_Choice):
    """The keys take turns, because the consumer has key queues (machine/delivery/key_turns.py)."""

    __slots__ = ("finder", "turns")

    def _open(self) -> None:
        self.finder = KeyFinder(self.tx, self.topic)
        self.turns = KeyTurns(
            self.tx,
            self.topic,
            self.consumer,
            self.room,
            self.taken,
            is_leased=self.demand.is_leased,
            is_for_one_worker=self.demand.is_for_one_worker,
            redeliver=self._take_held,
        )

    def close(self) -> None:
        self.turns.close()
        del self.turns  # The turns refer back to this object, and a node must not depend on the garbage collector.

    def waiting(self, number: int, last_partition: int) -> _Level:  # noqa: ARG002
        return _KeyLevel(number, self.room, deque(), self.consumer.in_flight.ready_count(number), turns=self.turns)

    def first_ready(self, number: int) -> InFlightMessage | None:
        in_flight = self.consumer.in_flight
        held = in_flight.oldest_ready(number) if self.is_by_age else in_flight.first_ready(number)
        is_to_be_stored = held is not None and self.tx.stores_retries and in_flight.is_idle(held, self.tx.elapsed_ms)
        return None if is_to_be_stored else held

    def fresh_by_age(self, level: _Level, limit_ms: int) -> list[_AgedQueue]:
        return [_AgedKeys(self, level, limit_ms, self.turns)]

    def take(self, level: _Level, count_max: int) -> int:
        if self.turns.is_batch:  # A batch counts as one delivery toward its level's share too.
            return min(super().take(level, self.room.count_left), 1)
        count = 0
        while level.returned_count and count < count_max and not self.room.is_full and self._is_fifo_queue:
            count += self._take_group(level, count_max - count)
        return count + super().take(level, count_max - count)

    def _take_fresh(self, level: _Level, count_max: int) -> int:
        count = self.turns.take(level.number, count_max)
        if count:
            self.consumer.returned_levels &= ~(1 << level.number)
        return count

    def _recount(self, level: _Level, *, was_dropped: bool) -> None:
        if was_dropped:  # The next message of its key may be ready now.
            level.returned_count = self.consumer.in_flight.ready_count(level.number)

    @property
    def _is_fifo_queue(self) -> bool:
        is_queue = self.topic.sqs is not None and self.consumer.name == SQS_CONSUMER
        return is_queue and self.consumer.config.ordering is not Ordering.NONE

    def _take_group(self, level: _Level, count_max: int) -> int:
        """In an SQS FIFO queue, takes either the next redelivery or the new messages of one message group.

        The two alternate, but a group goes first only if it was already waiting when the redelivery became ready.
        Returns the number of messages taken.
        """
        consumer, bit = self.consumer, 1 << level.number
        held = self.first_ready(level.number)
        if held is not None and level.has_fresh and not consumer.returned_levels & bit:
            waiting_ms = self.turns.oldest_ms(level.number)
            if waiting_ms is not None and waiting_ms <= held.ready_ms + self.tx.ahead_ms:
                consumer.returned_levels |= bit
                return self.turns.take_turn(level.number, count_max)
        count = self.take_returned(level, count_max)
        if count:
            consumer.returned_levels &= ~bit
        return count

    def _take_held(self, held: InFlightMessage, number: int, count_max: int) -> int:
        """Redelivers the message, and what follows it in its ordered key; returns how many."""
        if self._drop_if_gone(held := self._in_memory(held)) or not self._redeliver(held, may_postpone=True):
            return 0
        if not is_ranked(held.row.order_key):
            return 1
        return self._take_rest_of_key(held.row.order_key[:KEY_HASH_BYTES], number, count_max)

    def _take_rest_of_key(self, key: bytes, number: int, count_max: int) -> int:
        """Delivers the messages that follow a key's redelivered first message, until one must wait.

        The returned count includes the first message.
        """
        in_flight, count, count_max = self.consumer.in_flight, 1, min(count_max, self.turns.per_key_max(key))
        for _, partition, offset in in_flight.holders.of(key)[1:]:
            held = in_flight.get(partition, offset)
            assert held is not None
            if count == count_max or self.room.is_full or held.phase is not Phase.BLOCKED or held.row.priority < number:
                return count
            if not self._drop_if_gone(held):
                if not self._redeliver(held):
                    return count
                count += 1
        if self.consumer.retries and self.tx.recalls_singly:
            stored = StoredKey(self.tx, self.topic, self.consumer, key)
            stored_count, is_whole = self._take_stored(stored, number, count_max - count)
            stored.close()
            count += stored_count
            if not is_whole:
                return count
        return count + self.turns.take_after(key, count_max - count, number)

    def _take_stored(self, stored: StoredKey, number: int, count_max: int) -> tuple[int, bool]:
        """Redelivers an ordered key's stored retries. Returns how many, and whether no stored retry is left."""
        count, room = 0, self.room
        while (held := stored.first()) is not None:
            has_room = count < count_max and room.fresh_left > 0 and not room.is_full
            if not has_room or held.ready_ms > self.tx.elapsed_ms or held.row.priority < number:
                return count, False
            held = stored.recall(held)
            if not self._drop_if_gone(held):
                room.fresh_left -= 1
                if not self._redeliver(held):
                    return count, False
                count += 1
        return count, True

    def _postpone(self, held: InFlightMessage, until_ms: int) -> None:
        """Postpones a redelivery whose key has used up its rate or its limit, such as that of a released message.

        The message becomes an ordinary retry, which is due at `until_ms` and then waits for its key's turn.
        """
        row = held.row
        count_failures(self.tx, self.topic, self.consumer, bool(row.nonce))
        later = replace(row, crashes=before_delivery(self.tx, self.topic, self.consumer, row))
        later = replace(later, nonce=b"", until_ms=until_ms, failed_count=row.failed_count + bool(row.nonce))
        later = replace(later, is_postponed=True, is_released=False, is_blocked=False, number=0, stream_before=None)
        add_in_flight(self.tx, self.topic, self.consumer, (held.partition, held.offset), later)
        self.tx.events.append(InFlightChanged(self.topic.name, self.consumer.name))
        if self.tx.skips_apart:
            self.tx.skips.steps_left -= ROW_STEPS
            self._may_skip()
        else:
            self.tx.skips.steps_left -= 1
            self.room.is_full = self.tx.skips.steps_left < 1

    def _redeliver(self, held: InFlightMessage, *, may_postpone: bool = False) -> bool:
        """Redelivers the message if the rate and the limit of its key allow that too. Returns whether it did."""
        turns = self.turns
        if not turns.checks_returns or is_gone(self.topic, held, self.tx.log_time_ms):
            return super()._redeliver(held)
        key = self.finder.key_of(held)
        if turns.batch_key and (turns.batch_key != key or not turns.has_place_for(held.row)):
            self.room.is_full = True
            return False
        if until_ms := turns.return_ms(key):
            if may_postpone:
                self._postpone(held, until_ms)
            return False
        is_taken = super()._redeliver(held)
        if is_taken:
            turns.charge(key, 1)
            turns.note_returned(held.row)
            turns.hold_returned(key, (held.partition, held.offset))
        return is_taken


@dataclass(slots=True)
class _Level:
    """The consumer's waiting messages in one level."""

    number: int
    room: Room
    queues: deque[Queue]
    """New messages by partition, the next partition first."""
    returned_count: int
    last_partition: int | None = None
    """The partition from which this pull last took new messages."""

    @property
    def has_fresh(self) -> bool:
        """Whether there are new messages, and room for one."""
        return bool(self.queues) and self.room.fresh_left > 0

    @property
    def has_any(self) -> bool:
        return self.returned_count > 0 or self.has_fresh


@dataclass(slots=True, kw_only=True)
class _KeyLevel(_Level):
    turns: KeyTurns
    """The level's new messages come from these turns of keys, and `queues` stays empty."""

    @property
    def has_fresh(self) -> bool:
        return self.turns.has_any(self.number) and self.room.fresh_left > 0


class _AgedQueue(msgspec.Struct, frozen=True, gc=False):
    """For the policy `aged`, the redeliveries of one level that has an age limit, oldest first.

    The subclasses supply the level's new messages instead.
    """

    choice: _Choice
    level: _Level
    limit_ms: int

    def enter(self, overdue: list[tuple[int, int, int]], position: int) -> None:
        """If the first message is overdue, pushes (time since which it is overdue, -level, position) to the heap."""
        due_ms = self.due_ms()
        if due_ms is not None and due_ms <= self.choice.tx.log_time_ms:
            heappush(overdue, (due_ms, -self.level.number, position))

    def due_ms(self) -> int | None:
        """Returns the log time from which the first message is overdue, or None without one."""
        since_ms = self._since_ms()
        tx = self.choice.tx
        return None if since_ms is None else tx.state.clock.published_ms(since_ms, tx.log_time_ms) + self.limit_ms

    def take(self, rival_ms: int) -> bool:  # noqa: ARG002
        """Takes the messages that are as old as the first. Returns whether any was delivered, dropped or blocked.

        It may take further ones that became overdue before `rival_ms`, the log time at which the next queue did.
        """
        before = self.level.returned_count
        self.choice.take_returned(self.level, self.choice.room.count_left)
        return self.level.returned_count < before

    def _since_ms(self) -> int | None:
        """Returns the log time since which the first message waits, or None without one."""
        held = self.choice.first_ready(self.level.number) if self.level.returned_count else None
        return None if held is None else held.entry[0] + self.choice.tx.ahead_ms


class _AgedPartition(_AgedQueue, frozen=True, gc=False):
    choice: _PartitionChoice
    queue: Queue

    def take(self, rival_ms: int) -> bool:  # noqa: ARG002
        before = self.queue.left_count
        self.choice.take_from(self.level, self.queue, self.queue.left_of_batch, is_one_batch=True)
        return self.queue.left_count < before

    def _since_ms(self) -> int | None:
        return self.queue.oldest_ms


class _AgedKeys(_AgedQueue, frozen=True, gc=False):
    turns: KeyTurns

    def take(self, rival_ms: int) -> bool:
        self.turns.take_oldest(self.level.number, rival_ms - self.limit_ms)
        return True

    def _since_ms(self) -> int | None:
        return self.turns.oldest_ms(self.level.number) if self.level.has_fresh else None
