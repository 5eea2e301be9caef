"""The counts, cursors and record batches of levels. A *level* is the messages of one priority in one partition.

A *trimmed* message was removed from the start of its level. A *gap* is an empty record batch that stands for messages
which were removed further on.

Rules:
- Messages are trimmed, and cursors pass them, in their order. So a count from the level's first message says how far.
- Everything can be rebuilt from the store, except the cache `tail`: the newest batches, at least those of the
  command being applied, which the store does not have yet.
- A batch may be split: lookups by its old base offset find the part that holds the offset.
- A level has gaps only while it retains a message.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from heapq import merge

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import CursorPosition, CursorRow, KeyPosition
from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.records import read_batch_header
from falconq_cluster.server.machine.format.topic_rows import History, LevelCounts, PartitionRow
from falconq_cluster.server.machine.state.expiries import Expiries
from falconq_cluster.server.machine.state.settlements import Settlements
from falconq_cluster.server.storage.store import Reader

TAIL_KEPT_COUNT = 32
"""This many of a level's newest record batches stay in memory, so a consumer that keeps up never scans the store."""


@dataclass(slots=True)
class Cursor:
    """A consumer's position among the messages of one priority in one partition.

    The first four fields are those of `rows.CursorPosition`.
    """

    batch_offset: int = 0
    next_offset: int = 0
    delivered_count: int = 0
    lost_count: int = 0
    taken_count: int = 0
    """Messages beyond the cursor that were delivered or have expired (machine/delivery/taken.py)."""
    is_behind: bool = False
    """Whether the cursor may stand at a message that was already delivered out of turn, or has expired.

    This happens when a log entry reaches its limit of work before it has moved the cursor past such messages.
    """
    indexed: Cursor | None = None
    """The messages before this position have been sorted into a queue for each key (machine/delivery/key_index.py)."""
    retry_count: int = 0
    retry_from: int = 0
    """`retry_count` messages of this level wait for a retry in the store, and none has an offset below `retry_from`.

    See machine/delivery/retries.py.
    """
    gaps_ahead: int = 0
    """The number of messages ahead of the cursor that were removed and replaced by gaps. It may be too low."""
    retries_passed_to: int = 0
    """The cursor passes the redriven copies below this offset (machine/delivery/passed_retries.py)."""
    head: RecordBatch | None = field(default=None, compare=False)
    head_from: int = field(default=0, compare=False)
    head_splits: int = field(default=0, compare=False)
    """`head` caches the record batch of the next message.

    `head_from` and `head_splits` are the cursor's `next_offset` and the level's `split_count` when it was read.
    """

    def left_count(self, level: LevelState) -> int:
        """Returns the number of undelivered messages. It may be too high if removed ones lie ahead of the cursor."""
        return min(level.appended_count - self.delivered_count - self.taken_count, level.retained_count)

    def skipped_count(self, batch: RecordBatch, offset: int, consumer: str, now_ms: int) -> int:
        """Returns how many of the batch's messages, from this offset on, the consumer passes without receiving them."""
        if batch.is_skipped_by(consumer, now_ms):
            return batch.end - offset
        return max(min(batch.end, self.retries_passed_to) - offset, 0) if batch.is_retry else 0

    def lose(self, level: LevelState, count: int) -> int:
        """Accounts for `count` messages that were trimmed before their delivery, and returns how many of them are lost.

        Those that gaps had already replaced are not lost. Their number is what `gaps_ahead` has beyond the level's
        `gap_count`, because all gaps that the level still has lie ahead of the cursor.
        """
        gap_count = min(max(self.gaps_ahead - level.gap_count, 0), count)
        self.gaps_ahead -= gap_count
        self.lost_count += count - gap_count
        return count - gap_count

    def forget_trimmed_batch(self, level: LevelState) -> None:
        """Resets `batch_offset` if the cursor's next message is trimmed, so that all nodes store the same row.

        A cursor with a `taken_count` can stay among trimmed messages. If its batch was split, only some nodes may have
        updated `batch_offset`.
        """
        if self.delivered_count < level.trimmed_count:
            self.batch_offset = self.next_offset

    def unindexed_count(self, level: LevelState) -> int:
        """The number of messages at the level's end that are neither delivered nor in a key queue."""
        indexed_count = 0 if self.indexed is None else self.indexed.delivered_count
        return level.appended_count - max(indexed_count, self.delivered_count, level.trimmed_count)

    def index_position(self, level: LevelState) -> Cursor:
        """Returns the position of the first message that is neither delivered nor in a key queue."""
        if self.indexed is not None and self.indexed.delivered_count > max(self.delivered_count, level.trimmed_count):
            return self.indexed
        if self.delivered_count < level.trimmed_count:
            return level.start()
        return Cursor(self.batch_offset, self.next_offset, self.delivered_count)

    def move(self, batch: RecordBatch, offset: int, count: int) -> None:
        """Passes the next messages, which begin at this offset of the batch."""
        self.next_offset = offset + count
        self.delivered_count += count
        self.batch_offset = self.next_offset if self.next_offset == batch.end else batch.base

    def batches(self, reader: Reader, level: LevelState) -> Iterator[RecordBatch]:
        """Yields the record batch of the cursor's next message again and again, while the caller moves the cursor.

        Raises: CorruptionError.
        """
        while (known := self.known_batch(level)) is not None:
            yield known
        for batch in level.batches(reader, self.batch_offset):
            # If the cursor's batch was split, its base offset may point to an earlier part.
            while batch.end > self.next_offset:
                self.keep_batch(level, batch)
                yield batch
        text = f"level {level.prefix.hex()} holds {self.delivered_count} messages, not {level.appended_count}"
        raise CorruptionError(text)

    def known_batch(self, level: LevelState) -> RecordBatch | None:
        """Returns the record batch of the next message from the cache, or None if it must be looked up."""
        head = self.head
        if head is None or self.head_splits != level.split_count or not self.head_from <= self.next_offset < head.end:
            return None
        return head

    def keep_batch(self, level: LevelState, batch: RecordBatch) -> None:
        """Caches the batch of the next message, because a seek checks a whole block on each level of LevelDB."""
        self.head, self.head_from, self.head_splits = batch, self.next_offset, level.split_count


@dataclass(slots=True)
class LevelState:
    prefix: bytes
    """Common prefix of the keys of the level's batches."""
    tail_from: int
    """Every batch of the level with this base offset or a later one is in `tail`."""
    appended_count: int = 0
    appended_bytes: int = 0
    trimmed_count: int = 0
    trimmed_bytes: int = 0
    """The size of all removed messages. Unlike `trimmed_count`, it includes those that were replaced by gaps."""
    head_bytes: int = 0
    """The exact size of the trimmed records in the partly trimmed batch at `trimmed_base`.

    If it is 0, that size is estimated from the batch's average record size.
    """
    gap_count: int = 0
    """The number of messages from `trimmed_to` on that were removed and replaced by gaps (empty record batches)."""
    trimmed_to: int = 0
    """The offset after the last message that was trimmed, which means removed from the level's start.

    Only trimming changes it, so a cursor that skips the trimmed messages ends at the same offset early or late.
    """
    trimmed_base: int = 0
    """Base offset of the batch in which `trimmed_to` lies; equal to it between two batches."""
    first_offset: int = 0
    """Offset of the oldest retained message; meaningless without one."""
    first_ms: int = 0
    """Log time of the oldest retained message; meaningless without one."""
    erased_to: int = 0
    """The store holds no batch of the level below this base offset. Batches from here to `trimmed_base` are trimmed but
    not erased yet."""
    swept_to: int = field(default=0, compare=False)
    """Below this base offset all trimmed batches are erased, except those that were kept for repeated pulls.

    It is not stored, and only tells the leader where to look for work.
    """
    tail: list[RecordBatch] = field(default_factory=list)
    parts: list[RecordBatch] = field(default_factory=list)
    """The batches before `tail_from` that the current log entry has made by splitting others, in order.

    They are not in the store yet.
    """
    split_bases: set[int] = field(default_factory=set)
    """Base offsets of the batches that were split, which the store still shows."""
    split_count: int = field(default=0, compare=False)
    """Number of splits since this process started."""
    settlements: Settlements | None = field(default=None, compare=False)
    """Where the leader looks for settled messages next. It is not stored, and only guides scans."""
    expiries: Expiries | None = field(default=None, compare=False)
    """Where the leader looks for expired and cancelled messages next. It is not stored either."""
    found: RecordBatch | None = field(default=None, compare=False)
    """The batch that the last lookup found. Lookups of nearby offsets reuse it to save a costly seek."""

    @property
    def retained_count(self) -> int:
        return self.appended_count - self.trimmed_count - self.gap_count

    @property
    def retained_bytes(self) -> int:
        return self.appended_bytes - self.trimmed_bytes

    def is_trimmed(self, offset: int) -> bool:
        """Whether the level's message at this offset is trimmed, and may no longer be read."""
        return offset < self.trimmed_to

    def trimmed_size(self, batch: RecordBatch) -> int:
        """Returns how much of a retained batch counts as trimmed."""
        before_count = self.trimmed_to - batch.base
        return (self.head_bytes or batch.size_of(0, before_count)) if before_count > 0 else 0

    def start(self) -> Cursor:
        """The cursor of a consumer that has received nothing."""
        return Cursor(self.trimmed_base, self.trimmed_to, self.trimmed_count)

    def append(self, batch: RecordBatch) -> None:
        """Add a batch after all others."""
        if not self.retained_count:
            self.first_offset, self.first_ms = batch.base, batch.stamp_ms
        self.tail.append(batch)
        self.appended_count += batch.record_count
        self.appended_bytes += batch.size

    def purge(self, next_offset: int) -> None:
        """Trim all messages and gaps."""
        if self.trimmed_count < self.appended_count:
            self.trimmed_count, self.trimmed_bytes, self.gap_count = self.appended_count, self.appended_bytes, 0
            self.trimmed_base = self.trimmed_to = next_offset
            self.head_bytes = 0

    def batches(self, reader: Reader, base: int) -> Iterator[RecordBatch]:
        """The level's batches with a base offset of at least `base`, in order."""
        if base < self.tail_from:
            stop = keys.batches_from(self.prefix, self.tail_from)
            found = map(keys.read_batch_key, reader.scan_keys(keys.batches_from(self.prefix, base), stop))
            yield from self._with_parts(found, base) if self.parts else found
        yield from self.tail[bisect_left(self.tail, (base,)) :]

    def _with_parts(self, found: Iterator[RecordBatch], base: int) -> Iterator[RecordBatch]:
        whole = (batch for batch in found if batch.base not in self.split_bases)
        return merge(whole, self.parts[bisect_left(self.parts, (base,)) :])

    def first_batch(self, reader: Reader, base: int) -> RecordBatch:
        """The first batch with a base offset of at least `base`, which must exist. Raises: CorruptionError."""
        for batch in self.batches(reader, base):
            return batch
        raise CorruptionError(f"level {self.prefix.hex()} holds no record batch at or after offset {base}")

    def last_batch(self, reader: Reader, offset: int) -> RecordBatch | None:
        """The last batch that begins at or before the offset; None if there is none, or it is erased."""
        following = bisect_left(self.tail, (offset + 1,))
        if following:
            return self.tail[following - 1]
        if (known := self._known(offset)) is not None:
            return known
        start, stop = self.erased_to, min(offset + 1, self.tail_from)
        keys_before = reader.scan_keys(
            keys.batches_from(self.prefix, start), keys.batches_from(self.prefix, stop), reverse=True
        )
        whole = (batch for batch in map(keys.read_batch_key, keys_before) if batch.base not in self.split_bases)
        found = next(whole, None)
        part = bisect_left(self.parts, (offset + 1,))
        if part and (found is None or found.base < self.parts[part - 1].base):
            found = self.parts[part - 1]
        self.found = found
        return found

    def _known(self, offset: int) -> RecordBatch | None:
        """Returns the cached batch if it holds the offset and that is not trimmed.

        A trimmed batch may have been erased since it was cached.
        """
        found = self.found
        return found if found is not None and max(found.base, self.trimmed_to) <= offset < found.end else None

    def batch_holding(self, reader: Reader, offset: int) -> RecordBatch | None:
        """The batch that contains the offset; None if it is erased, or the offset belongs to another level."""
        found = self.last_batch(reader, offset)
        return found if found is not None and offset < found.end else None

    def batch_of(self, reader: Reader, batch_offset: int, offset: int) -> RecordBatch:
        """The batch that contains the offset. `batch_offset` is where that batch began before any split.

        Raises: CorruptionError.
        """
        batch = self.found = self._known(offset) or self.first_batch(reader, batch_offset)
        if batch.base <= offset < batch.end:
            return batch
        part = self.batch_holding(reader, offset)
        if part is None:
            raise CorruptionError(f"level {self.prefix.hex()} holds no record batch with offset {offset}")
        return part

    def batch_of_queued(self, reader: Reader, batch_offset: int, offset: int, ordinal: int) -> RecordBatch:
        """Like `batch_of`, but for a message that a key's queue lists, and that may have been removed since.

        If a gap has replaced the message, this returns the rest of that gap from the message on. `ordinal` is the
        number of messages that entered the level before this one.
        """
        batch = self.last_batch(reader, offset) if self.gap_count else None
        if batch is None or not batch.is_gap:
            return self.batch_of(reader, batch_offset, offset)
        # Count by ordinals, because a gap that was joined from several has other offsets than its messages had.
        # `value` is None for a gap that the current log entry has made, since that is not stored yet.
        value = reader.get(keys.batch_key(self.prefix, batch))
        count = 1 if value is None else read_batch_header(value).before_count + batch.record_count - ordinal
        return batch._replace(base=offset, record_count=count)

    def is_replaced(self, batch: RecordBatch) -> bool:
        """Whether the current entry has replaced this batch, which the store still shows."""
        if batch.base < self.tail_from:
            return batch.base in self.split_bases
        position = bisect_left(self.tail, (batch.base,))
        return self.tail[position : position + 1] != [batch]

    def replace(self, old: Sequence[RecordBatch], new: Sequence[RecordBatch]) -> None:
        """Replaces batches by their parts, or by gaps."""
        self.split_count, self.found = self.split_count + 1, None
        for batch in old:
            batches = self.tail if batch.base >= self.tail_from else self.parts
            position = bisect_left(batches, (batch.base,))
            if batches[position : position + 1] == [batch]:
                del batches[position]
            else:
                self.split_bases.add(batch.base)
        for batch in new:
            insort(self.tail if batch.base >= self.tail_from else self.parts, batch)

    def settle(self) -> None:
        """Forgets the batches that the entry has written to the store, except the newest ones."""
        self.parts.clear()
        self.split_bases.clear()
        if len(self.tail) > 2 * TAIL_KEPT_COUNT:
            del self.tail[:-TAIL_KEPT_COUNT]
            self.tail_from = self.tail[0].base


@dataclass(slots=True)
class PartitionState:
    number: int
    levels: list[LevelState]
    next_offset: int = 0
    history: History | None = None
    """Read it with `history.history_of`."""

    def grow(self, topic: int, level_count: int) -> None:
        """Add empty levels up to this number."""
        for number in range(len(self.levels), level_count):
            self.levels.append(LevelState(keys.level_prefix(topic, self.number, number), 0))

    @property
    def first_offset(self) -> int:
        """Lowest retained offset; `next_offset` if nothing is retained."""
        first = self.next_offset
        for level in self.levels:
            if level.first_offset < first and level.retained_count:
                first = level.first_offset
        return first

    def row(self) -> PartitionRow:
        """The partition as stored."""
        counts = [
            LevelCounts(
                level.appended_count,
                level.appended_bytes,
                level.trimmed_count,
                level.trimmed_bytes,
                level.trimmed_to,
                level.trimmed_base,
                level.first_offset,
                level.first_ms,
                level.erased_to,
            )
            for level in self.levels
        ]
        gap_counts = _unless_zero([level.gap_count for level in self.levels])
        head_bytes = _unless_zero([level.head_bytes for level in self.levels])
        return PartitionRow(self.first_offset, self.next_offset, counts, gap_counts, head_bytes, self.history)


def _unless_zero(values: list[int]) -> tuple[int, ...]:
    return tuple(values) if any(values) else ()


def first_undelivered(reader: Reader, partition: PartitionState, cursors: list[Cursor]) -> int:
    """The lowest offset that these cursors have not passed; `next_offset` if there is none."""
    lowest = partition.next_offset
    for level, cursor in zip(partition.levels, cursors, strict=True):
        lowest = min(lowest, next_undelivered(reader, level, cursor, lowest))
    return lowest


def next_undelivered(reader: Reader, level: LevelState, cursor: Cursor, default: int) -> int:
    """The offset of the level's first message that the cursor has not passed; `default` if there is none."""
    if cursor.delivered_count < level.trimmed_count:
        return level.first_offset if level.retained_count else default
    if cursor.next_offset > cursor.batch_offset:
        return cursor.next_offset
    if cursor.delivered_count >= level.appended_count:
        return default
    batch = cursor.known_batch(level) or level.first_batch(reader, cursor.next_offset)
    cursor.keep_batch(level, batch)
    return batch.base


def offset_at(reader: Reader, partition: PartitionState, time_ms: int, *, least: int = 0) -> int:
    """Returns the lowest retained offset from `least` on that was published at this time or later, or `next_offset`.

    It bisects each level by the append times in the keys of its batches. That time counts as the time of the publish,
    even for delayed and moved messages. All messages before the returned offset were published earlier. After log time
    was set back (P11), the result may be too low, because an older message can have a time in the future.
    """
    lowest = max(least, partition.next_offset)
    for level in partition.levels:
        low, high = max(level.trimmed_to, least), lowest
        holding = level.batch_holding(reader, low)
        if holding is not None:
            if holding.stamp_ms >= time_ms:
                lowest = min(lowest, low)
                continue
            low = holding.end
        while low < high:
            middle = (low + high) >> 1
            batch = next(level.batches(reader, middle), None)
            if batch is None or batch.base >= high or batch.stamp_ms >= time_ms:
                high = middle
            else:
                low = batch.base + 1
        batch = next(level.batches(reader, low), None)
        if batch is not None and batch.stamp_ms >= time_ms:
            lowest = min(lowest, batch.base)
    return lowest


def cursor_row(cursors: list[Cursor]) -> CursorRow:
    positions = [CursorPosition(c.batch_offset, c.next_offset, c.delivered_count, c.lost_count) for c in cursors]
    by_key: tuple[KeyPosition, ...] = ()
    retries: tuple[tuple[int, int], ...] = ()
    gaps_ahead: tuple[int, ...] = ()
    retries_passed_to: tuple[int, ...] = ()
    for cursor in cursors:
        if not by_key and (cursor.taken_count or cursor.is_behind or cursor.indexed is not None):
            by_key = tuple(map(_key_position, cursors))
        if cursor.retry_count and not retries:
            retries = tuple((each.retry_count, each.retry_from) for each in cursors)
        if cursor.gaps_ahead and not gaps_ahead:
            gaps_ahead = tuple(each.gaps_ahead for each in cursors)
        if cursor.retries_passed_to and not retries_passed_to:
            retries_passed_to = tuple(each.retries_passed_to for each in cursors)
    return CursorRow(positions, by_key, retries, gaps_ahead, retries_passed_to)


def _key_position(cursor: Cursor) -> KeyPosition:
    at = cursor.indexed
    indexed = None if at is None else CursorPosition(at.batch_offset, at.next_offset, at.delivered_count)
    return KeyPosition(cursor.taken_count, cursor.is_behind, indexed)


def read_cursors(row: CursorRow) -> list[Cursor]:
    cursors = [Cursor(p.batch_offset, p.next_offset, p.delivered_count, p.lost_count) for p in row.levels]
    for cursor, stored in zip(cursors, row.by_key, strict=False):
        cursor.taken_count, cursor.is_behind = stored.taken_count, stored.is_behind
        if (at := stored.indexed) is not None:
            cursor.indexed = Cursor(at.batch_offset, at.next_offset, at.delivered_count)
    for cursor, retries in zip(cursors, row.retries, strict=False):
        cursor.retry_count, cursor.retry_from = retries
    for cursor, gaps_ahead in zip(cursors, row.gaps_ahead, strict=False):
        cursor.gaps_ahead = gaps_ahead
    for cursor, passed_to in zip(cursors, row.retries_passed_to, strict=False):
        cursor.retries_passed_to = passed_to
    return cursors
