"""Queues: the undelivered messages of one level and partition, and the remaining limits of a pull.

Rules:
- Within a queue, new messages are delivered in order, once, without gaps; ordering may block some for later.
- Messages that were taken while keys took turns are skipped.
- Bytes are counted from keys.
- Expired batches and gaps are skipped as far as the entry has steps (machine/delivery/undeliverable.py).
- No decision depends on caches that a restart would lose.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import starmap
from operator import itemgetter

from msgspec.structs import astuple

from falconq_cluster.server.machine.commands.deliver import Range
from falconq_cluster.server.machine.delivery.consumers import note_expired
from falconq_cluster.server.machine.delivery.ordering_before_v8 import OrderingGate
from falconq_cluster.server.machine.delivery.taken import TakenBits, bits_per_step, pass_taken
from falconq_cluster.server.machine.delivery.undeliverable import ROW_STEPS
from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.state.levels import Cursor, PartitionState
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction

PASSES_MAX = 1000
"""Before cluster version 10, one pull skips at most this many expired record batches."""
_POSITION = itemgetter(0, 3)
"""The partition and the offset among the fields of a `Range`."""


@dataclass(slots=True)
class Taken:
    """The messages that a pull takes."""

    ranges: list[Range] = field(default_factory=list)
    """In delivery order."""
    start_offsets: dict[int, int] = field(default_factory=dict)
    """Maps the partition to its lowest offset that was undelivered before this pull.

    It is filled only for a pull of a single partition, because finding the offset reads the store for each level (P12).
    """
    returned: dict[tuple[int, int], InFlightRow] = field(default_factory=dict)
    """Maps the (partition, offset) of each redelivered message to its previous row.

    That row has been removed from memory, but is still in the store.
    """
    batches: dict[tuple[int, int], RecordBatch] = field(default_factory=dict)
    """Maps the (partition, offset) at which each range of new messages begins to its record batch, to save a read."""
    order_keys: dict[tuple[int, int], bytes] = field(default_factory=dict)
    """(partition, offset) -> ordering key of each new message, for a consumer with an order."""
    blocked_count: int = 0
    """The number of messages that the pull set aside to wait for their key. They already count as in flight."""
    is_cut_short: bool = False
    """Whether deliverable messages may have been missed, because the entry's budget for skipping or sorting ran out."""

    def split(self) -> None:
        """Gives each message a range of its own."""
        ranges, self.ranges = self.ranges, []
        for found in ranges:
            self.ranges.append(Range(found.partition, found.level, found.batch_offset, found.offset, 1))
            for offset in range(found.offset + 1, found.offset + found.count):
                self.ranges.append(Range(found.partition, found.level, found.batch_offset, offset, 1))
                self.batches[found.partition, offset] = self.batches[found.partition, found.offset]

    def joined_fresh(self) -> list[Range]:
        """Returns the new messages in stored order, in as few ranges as their record batches allow."""
        if len(self.ranges) == 1 and not self.returned:
            return self.ranges.copy()
        joined: list[list[int]] = []
        last, returned = [-1, 0, 0, 0, 0], self.returned
        for partition, level, base, offset, count in sorted(map(astuple, self.ranges), key=_POSITION):
            if returned and (partition, offset) in returned:
                continue
            if offset == last[3] + last[4] and base == last[2] and partition == last[0]:
                last[4] += count
            else:
                joined.append(last := [partition, level, base, offset, count])
        return list(starmap(Range, joined))


def continues(last: Range, found: Range) -> bool:
    """Whether `found` begins where `last` ends, in the same record batch."""
    is_same_batch = last.partition == found.partition and last.batch_offset == found.batch_offset
    return is_same_batch and last.offset + last.count == found.offset


@dataclass(slots=True)
class Room:
    """What a pull may still take."""

    count_left: int
    fresh_left: int
    bytes_left: int
    is_full: bool = False
    is_empty: bool = True
    is_out_of_steps: bool = False
    """Whether the pull has given up on a queue because its budget for skipping undeliverable messages ran out."""
    passes_left: int = PASSES_MAX
    passed: set[int] = field(default_factory=set)
    """Partitions in which expired messages were skipped."""
    passed_max: int = 1

    def may_pass_before_v10(self, partition: int) -> bool:
        """Whether another expired batch may be skipped before cluster version 10; if not, the pull ends (P12)."""
        if self.passes_left and (partition in self.passed or len(self.passed) < self.passed_max):
            self.passes_left -= 1
            self.passed.add(partition)
            return True
        self.is_full = True
        return False

    def fits(self, message_bytes: int) -> bool:
        """Whether one more message of this size fits; if not, the pull ends."""
        self.is_full = self.is_full or not (self.is_empty or message_bytes <= self.bytes_left)
        return not self.is_full

    def take(self, count: int, message_bytes: int) -> int:
        """Reserve room for up to `count` messages; returns how many fit. The first one fits whatever its size."""
        if count > self.count_left or count * message_bytes > self.bytes_left:
            count = min(count, self.count_left, max(self.bytes_left // message_bytes, 1 if self.is_empty else 0))
            self.bytes_left = max(self.bytes_left, count * message_bytes)
        if count < 1:
            self.is_full = True
            return 0
        self.is_empty = False
        self.count_left -= count
        self.bytes_left -= count * message_bytes
        self.is_full = self.count_left == 0
        return count


class Queue:
    """A consumer's undelivered messages in one level of one partition. A pull may take from it several times."""

    __slots__ = (
        "_batch",
        "_batches",
        "_consumer",
        "_cursor",
        "_is_left",
        "_level",
        "_number",
        "_room",
        "_topic",
        "_tx",
        "partition",
    )

    def __init__(
        self,
        tx: Transaction,
        topic: TopicState,
        consumer: ConsumerState,
        room: Room,
        partition: PartitionState,
        number: int,
        cursor: Cursor,
    ) -> None:
        self._tx, self._topic, self._consumer, self._room = tx, topic, consumer, room
        self.partition = partition
        self._number = number
        self._level = partition.levels[number]
        self._cursor = cursor
        self._batches: Iterator[RecordBatch] | None = None
        self._batch = cursor.known_batch(self._level)
        """The batch at the cursor, once it is read."""
        self._is_left = False
        """Whether the pull has given up on this queue, because the budget for skipping messages ran out."""

    @property
    def left_count(self) -> int:
        if self._is_left:
            return 0
        return self._level.appended_count - self._cursor.delivered_count - self._cursor.taken_count

    def _find_batch(self) -> RecordBatch | None:
        """The batch of the next message, after skipping expired ones; None at the end, or if too many are expired."""
        while self.left_count:
            if self._cursor.taken_count and not self._pass_taken():
                return None
            batch = self._batch = self._batch or self._next_batch()
            if not (batch.expires_ms or batch.only_for or batch.is_retry):  # Fast path: all consumers get this batch.
                return batch
            offset = max(batch.base, self._cursor.next_offset)
            skipped_count = self._cursor.skipped_count(batch, offset, self._consumer.name, self._tx.log_time_ms)
            if not skipped_count:
                return batch
            if not self._may_skip():
                return None
            count = min(self._untaken_count(batch, offset), skipped_count)
            self._pass(batch, offset, count)
            self._tx.cursors_changed(self._topic, self._consumer, self.partition.number)
            skipped = Range(self.partition.number, self._number, batch.base, offset, count)
            note_expired(self._tx, self._topic, self._cursor, skipped, batch)
        return None

    def skip(self) -> None:
        """Moves the cursor to its next deliverable message, as far as the entry's budget for skipping allows."""
        self._find_batch()

    def _may_skip(self) -> bool:
        room, partition = self._room, self.partition.number
        if not self._tx.skips_apart:
            return room.may_pass_before_v10(partition)
        skips = self._tx.skips
        if skips.steps_left < 1:
            self._is_left = room.is_out_of_steps = True
            return False
        skips.steps_left -= 1 if partition in room.passed else ROW_STEPS
        room.passed.add(partition)
        return True

    @property
    def oldest_ms(self) -> int | None:
        """Log time of the next message; None without one."""
        batch = self._find_batch()
        return None if batch is None else batch.stamp_ms

    @property
    def left_of_batch(self) -> int:
        """Undelivered messages of the first batch."""
        batch = self._find_batch()
        return 0 if batch is None else batch.end - max(batch.base, self._cursor.next_offset)

    def take(self, taken: Taken, count_max: int) -> int:
        """Move up to `count_max` messages into `taken`, as far as there is room; returns how many."""
        cursor, room, taken_count = self._cursor, self._room, 0
        while taken_count < count_max and not room.is_full and (batch := self._find_batch()) is not None:
            offset = max(batch.base, cursor.next_offset)
            left = self._untaken_count(batch, offset) if cursor.taken_count else batch.end - offset
            wanted = min(left, room.fresh_left, count_max - taken_count)
            count = room.take(wanted, -(-batch.size // batch.record_count)) if wanted else 0
            if count < 1:
                break
            taken.ranges.append(Range(self.partition.number, self._number, batch.base, offset, count))
            taken.batches[self.partition.number, offset] = batch
            taken_count += count
            room.fresh_left -= count
            self._pass(batch, offset, count)
        if cursor.taken_count:
            self._pass_taken()
        if self._level.gap_count and taken_count:
            self.skip()  # Pass the gaps (removed messages) that follow, or they would count as lag.
        return taken_count

    def take_in_order_before_v8(
        self, taken: Taken, count_max: int, gate: OrderingGate, *, is_one_batch: bool = False
    ) -> int:
        """Like `take`, but for an ordered consumer. A message whose ordering key is busy is set aside (blocked)."""
        room, taken_count, partition = self._room, 0, self.partition.number
        first = self._find_batch() if is_one_batch else None
        while taken_count < count_max and room.fresh_left > 0 and not room.is_full:
            batch = self._find_batch()
            if batch is None or (first is not None and batch.base != first.base):
                break
            offset = max(batch.base, self._cursor.next_offset)
            position, order_key = (partition, offset), gate.order_key(partition, self._level, batch, offset)
            if order_key is not None and gate.lets(order_key, self._number, position):
                if room.take(1, -(-batch.size // batch.record_count)) < 1:
                    break
                gate.claim(order_key, position)
                taken.order_keys[position] = order_key
                taken.ranges.append(Range(partition, self._number, batch.base, offset, 1))
                taken.batches[position] = batch
                taken_count += 1
            elif order_key is None or not gate.block(order_key, self._number, batch, position):
                # The next pull continues here.
                room.is_full = True
                break
            room.fresh_left -= 1
            self._pass(batch, offset, 1)
        return taken_count

    def _pass(self, batch: RecordBatch, offset: int, count: int) -> None:
        """Move the cursor past the messages."""
        self._cursor.move(batch, offset, count)
        if offset + count == batch.end:
            self._batch = None

    def _next_batch(self) -> RecordBatch:
        if self._batches is None:
            self._batches = self._cursor.batches(self._tx.reader, self._level)
        return next(self._batches)

    def _untaken_count(self, batch: RecordBatch, offset: int) -> int:
        """Returns how many of the batch's messages, from `offset` on, precede the first one taken out of order.

        For a large gap the count may be too low, because only a part of the bitmap is read.
        """
        if not self._cursor.taken_count:
            return batch.end - offset
        bits = TakenBits(self._tx.key_store, self._consumer, self._level, self._cursor)
        return bits.untaken_count(self._cursor.delivered_count, bits_per_step(self._tx, batch, offset))

    def _pass_taken(self) -> bool:
        """Moves the cursor past messages that were taken out of order; returns whether an undelivered one is next."""
        before = self._cursor.delivered_count
        pass_taken(self._tx, self._topic, self._consumer, self.partition, self._number)
        if before != self._cursor.delivered_count:
            self._batch = self._batches = None
        if self._cursor.is_behind and self._tx.skips_apart:
            self._is_left = self._room.is_out_of_steps = True
        elif self._cursor.is_behind:
            self._room.is_full = True
        return not self._cursor.is_behind and self.left_count > 0
