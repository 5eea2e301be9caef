"""Taken messages: those beyond a consumer's cursor that were delivered out of turn, or have expired.

A cursor always stands at the oldest undelivered message of its level, so retention and `consume` can rely on it. When
keys take turns, later messages leave first. A bitmap in the store remembers them until the cursor passes them. Its bits
are numbered by *ordinal*: the number of messages that entered the level before.

Rules:
- `Cursor.taken_count` is the number of set bits, and none is set below `Cursor.delivered_count`.
- A cursor with taken messages passes trimmed ones only here, because taken messages must not count as lost.
- An entry moves cursors by a bounded number of steps, and later entries continue (P12).
"""

from collections.abc import Iterable

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.keys import TAKEN_PAGE_BITS, RecordBatch
from falconq_cluster.server.machine.state.key_store import KeyStore
from falconq_cluster.server.machine.state.levels import Cursor, LevelState, PartitionState
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import JOINED_GAPS_VERSION

PAGE_STEPS = 4
"""Deleting one stored page of the bitmap costs as much as moving a cursor past this many record batches."""


class TakenBits:
    """Marks the messages beyond a consumer's cursor that are *taken*: already delivered out of order, or skipped.

    The bitmap covers one level of one partition. A message's bit is its ordinal, the number of messages that entered
    the level before it.
    """

    __slots__ = ("_cursor", "_prefix", "_store")

    def __init__(self, store: KeyStore, consumer: ConsumerState, level: LevelState, cursor: Cursor) -> None:
        self._store, self._cursor = store, cursor
        self._prefix = keys.taken_prefix(level.prefix, consumer.number)

    def read(self, ordinal: int, count: int) -> int:
        """Returns the bits of `count` messages; the lowest is that of the first message."""
        found = done = 0
        while done < count and self._cursor.taken_count:
            page, bit = divmod(ordinal + done, TAKEN_PAGE_BITS)
            found |= self._store.bits(keys.taken_key(self._prefix, page)) >> bit << done
            done += TAKEN_PAGE_BITS - bit
        return found & (1 << count) - 1

    def untaken_count(self, ordinal: int, count: int) -> int:
        """Returns how many of these messages come before the first taken one."""
        bits = self.read(ordinal, count)
        return (bits & -bits).bit_length() - 1 if bits else count

    def change(self, ordinal: int, count: int, *, is_taken: bool) -> int:
        """Sets or clears the bits of these messages; returns how many of them changed."""
        return self.change_all(((ordinal, count),), is_taken=is_taken)

    def change_all(self, spans: Iterable[tuple[int, int]], *, is_taken: bool) -> int:
        """Like `change`, but for several (ordinal, count) spans. It touches each page only once."""
        masks: dict[int, int] = {}
        for ordinal, count in spans:
            page, bit = divmod(ordinal, TAKEN_PAGE_BITS)
            end = bit + count
            while end > TAKEN_PAGE_BITS:
                masks[page] = masks.get(page, 0) | (1 << TAKEN_PAGE_BITS) - (1 << bit)
                page, bit, end = page + 1, 0, end - TAKEN_PAGE_BITS
            if end > bit:
                masks[page] = masks.get(page, 0) | (1 << end - bit) - 1 << bit
        changed_count, cursor = 0, self._cursor
        for page, mask in masks.items():
            name = keys.taken_key(self._prefix, page)
            before = self._store.bits(name, may_be_stored=cursor.taken_count > 0)
            changed = mask & ~before if is_taken else mask & before
            self._store.set_bits(name, before ^ changed)
            changed_count += changed.bit_count()
        cursor.taken_count += changed_count if is_taken else -changed_count
        return changed_count


def bits_per_step(tx: Transaction, batch: RecordBatch, offset: int) -> int:
    """Returns how many of the batch's messages, from `offset` on, one step may read or mark in the bitmap.

    A gap can stand for any number of removed messages, so a step covers only one page's worth of it.
    """
    is_unbounded = batch.is_gap and tx.state.cluster.version >= JOINED_GAPS_VERSION
    return min(batch.end - offset, TAKEN_PAGE_BITS) if is_unbounded else batch.end - offset


def pass_taken(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, partition: PartitionState, number: int
) -> None:
    """Moves the cursor of level `number` past trimmed messages and those that were already taken out of order.

    If the entry's budget runs out first, this sets `cursor.is_behind`, and a later entry continues.
    """
    level, cursor = partition.levels[number], consumer.cursors[partition.number][number]
    bits = TakenBits(tx.key_store, consumer, level, cursor)
    before = cursor.delivered_count, cursor.is_behind
    if cursor.delivered_count < level.trimmed_count:
        _pass_trimmed(tx, consumer, level, cursor, bits)
        consumer.cursors_of(partition)
    cursor.is_behind = cursor.delivered_count < level.trimmed_count or not _pass_retained(tx, level, cursor, bits)
    if before != (cursor.delivered_count, cursor.is_behind):
        tx.cursors_changed(topic, consumer, partition.number)


def _pass_trimmed(tx: Transaction, consumer: ConsumerState, level: LevelState, cursor: Cursor, bits: TakenBits) -> None:
    while cursor.taken_count and cursor.delivered_count < level.trimmed_count and tx.key_work.steps_left > 0:
        tx.key_work.steps_left -= PAGE_STEPS
        first = cursor.delivered_count
        count = min(level.trimmed_count - first, TAKEN_PAGE_BITS - first % TAKEN_PAGE_BITS)
        consumer.lost_count.value += cursor.lose(level, count - bits.change(first, count, is_taken=False))
        cursor.delivered_count += count
    if cursor.delivered_count == level.trimmed_count:
        cursor.batch_offset, cursor.next_offset = level.trimmed_base, level.trimmed_to


def _pass_retained(tx: Transaction, level: LevelState, cursor: Cursor, bits: TakenBits) -> bool:
    """Returns whether the cursor has reached a message that is not taken."""
    batches = cursor.batches(tx.reader, level)
    while bits.read(cursor.delivered_count, 1):
        if tx.key_work.steps_left < 1:
            return False
        tx.key_work.steps_left -= 1
        batch = next(batches)
        offset = max(batch.base, cursor.next_offset)
        taken = bits.read(cursor.delivered_count, step_count := bits_per_step(tx, batch, offset))
        tx.key_work.steps_left -= PAGE_STEPS if step_count < batch.end - offset else 0
        count = (taken ^ taken + 1).bit_length() - 1
        bits.change(cursor.delivered_count, count, is_taken=False)
        cursor.move(batch, offset, count)
        # This gap may have stayed separate from the one before it only because the cursor stood between them.
        if batch.is_gap and level.settlements is not None:
            level.settlements.note(tx.elapsed_ms, batch.base, batch.base + 1)
    return True
