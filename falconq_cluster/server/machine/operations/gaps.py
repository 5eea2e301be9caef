"""Gaps: with `retention.acked`, settled messages leave the store although an older message is unsettled.

So do those of a log that needs room, and expired and cancelled messages in any topic, even if no consumer has passed
them yet.

Cursors count the messages of a level, so a removed message must stay countable. A *gap* is a record batch without
records or size, which stands for successive messages of its level. Readers skip it like a cancelled message.

Rules (P12, P15):
- The proposing node has scanned the consumers for settled messages (machine/views/settled_scan.py). Nothing is removed
  if a consumer was created since. The same holds if the clock was set back since, which may have made an expired
  message valid again.
- A gap claims consecutive offsets from its first message on, even if some of them belong to other levels of the
  partition. That is harmless, because no reader sees a gap's offsets. But two gaps must never be joined across a
  cursor.
- Neighbouring gaps are joined, so the number of gaps depends on how many messages the level still keeps, and not on how
  many it has ever had.
"""

from bisect import bisect_left
from dataclasses import dataclass, field
from operator import attrgetter

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.topics import RemoveSettled, SettledBatches
from falconq_cluster.server.machine.delivery.outcomes import note_batch_removed
from falconq_cluster.server.machine.delivery.taken import TakenBits
from falconq_cluster.server.machine.events import Erased, MessagesExpired
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import PAGE_BITS, Removal
from falconq_cluster.server.machine.format.keys import CANCELLED_MS, RecordBatch
from falconq_cluster.server.machine.format.records import read_batch_header
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.keeping import may_free_early
from falconq_cluster.server.machine.operations.retention import forget_tombstones, makes_gaps, may_remove_settled
from falconq_cluster.server.machine.operations.splitting import Piece, note_edit, store_piece, take_apart
from falconq_cluster.server.machine.state.history import note_removal
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction, index_of
from falconq_cluster.server.machine.versions import HISTORY_VERSION, JOINED_GAPS_VERSION

JOINED_MAX = 1 << 31
"""The most messages in one gap, whose key has four bytes for their number."""
EXPIRED_CONSUMERS_MAX = 250
"""In a topic with more consumers than this, expired messages are not removed before the consumers have passed them,
because such a removal changes a row of each consumer."""
_NEAR_COUNT = 2048
"""Removed batches share one range for compaction if fewer than this many messages lie between them. Before cluster
version 10, this is also the most messages that a joined gap may have."""
_PAGE_KEYS = 3
"""Removing the messages of one page of kept jobs writes this many keys: one each for ids, offsets and a timer."""
_CONSUMERS_PER_KEY = 40
"""Visiting this many consumers takes as long as writing a key."""


def removes_expired(topic: TopicState) -> bool:
    """Whether expired and cancelled messages may become gaps before the consumers have passed them."""
    return topic.has_expiring and len(topic.consumers) <= EXPIRED_CONSUMERS_MAX


@dataclass(slots=True)
class Budget:
    """The keys and bytes that one command may still spend on removing messages.

    The leader's scan counts with this class too, so that it proposes no more than the command can remove.
    """

    keys_left: int
    bytes_left: int
    limits: MachineLimits
    is_unused: bool = True

    @classmethod
    def of(cls, limits: MachineLimits) -> Budget:
        return cls(limits.trim_keys_max, limits.trim_bytes_max, limits)

    @property
    def is_spent(self) -> bool:
        return not self.is_unused and (self.keys_left < 1 or self.bytes_left < 1)

    def share_with(self, scan: Budget) -> bool:
        """Subtracts what a scan has used, and returns whether all scans so far fit into one command."""
        self.keys_left -= scan.limits.trim_keys_max - scan.keys_left
        self.bytes_left -= scan.limits.trim_bytes_max - scan.bytes_left
        return scan.is_unused or (self.keys_left > 0 and self.bytes_left > 0)

    def enter_level(self, topic: TopicState, cursors_count: int) -> None:
        """Charges the fixed cost of changing one level.

        That is writing the rows of the partition, the topic and `cursors_count` cursors, and visiting each consumer.
        """
        self.keys_left -= 2 + cursors_count + len(topic.consumers) // _CONSUMERS_PER_KEY

    def take(self, batch: RecordBatch, settled: int, *, has_outcomes: bool = False) -> None:
        """Charges the cost of removing from the batch the messages in the bit mask `settled`.

        That is deleting the batch, writing the further pieces that it is split into, and updating its jobs' outcomes.
        """
        if has_outcomes:
            self.keys_left -= _PAGE_KEYS * (1 + (batch.record_count >> PAGE_BITS))
        self.keys_left -= (2 if batch.log_index else 1) * (1 + len(cuts_of(settled, batch.record_count)))
        self.bytes_left -= batch.size
        self.is_unused = False


def cuts_of(settled: int, count: int) -> list[int]:
    """Returns the record numbers at which settled messages begin or end, within a batch of `count` messages."""
    edges, cuts = (settled ^ settled << 1) & (1 << count) - 2, []
    while edges:
        cuts.append((edges & -edges).bit_length() - 1)
        edges &= edges - 1
    return cuts


@dataclass(slots=True)
class Removed:
    """What one command has removed."""

    ranges: list[tuple[bytes, bytes]] = field(default_factory=list)
    count: int = 0
    size_bytes: int = 0
    hole_count: int = 0


def remove_settled(tx: Transaction, operation: RemoveSettled) -> None:
    """Replaces the named messages by gaps. Batches that it has to leave are noted for the leader's next scan."""
    budget, removed = Budget.of(tx.limits), Removed()
    for named in operation.levels:
        topic = tx.state.topics.get(named.topic)
        if topic is None or topic.number != named.topic_number:
            continue
        if makes_gaps(tx.state, topic) or may_free_early(tx.state, topic):
            remove_level(tx, topic, named, budget, removed)
    size = removed.size_bytes
    tx.events.append(Erased(tuple(removed.ranges), size, operation.is_last, removed.count, size, removed.hole_count))


def remove_level(tx: Transaction, topic: TopicState, named: SettledBatches, budget: Budget, removed: Removed) -> bool:
    """Removes the named messages of one level, and returns whether none of them stays."""
    level_id, change, is_whole = (named.partition, named.level), None, True
    if not budget.is_spent and _is_current(tx, topic, named):
        change = _LevelChange(tx, topic, level_id, removed)
    for key, bits in named.batches:
        batch, settled = keys.read_batch_key(key), int.from_bytes(bits, "little")
        # An existing gap is named only to be joined with a neighbour. It is not charged to the budget here, so that the
        # budget can't run out between the two. The leader's scan has already allowed for it.
        if batch.is_gap:
            is_taken = change is not None and change.take_gap(batch)
        else:
            is_taken = change is not None and not budget.is_spent and change.take(batch, settled)
            is_whole = is_whole and is_taken
            budget.take(batch, settled, has_outcomes=topic.outcomes.message_count > 0)
        if not is_taken:
            topic.note_settled(*level_id, batch.base, batch.end, tx.elapsed_ms)
    if change is not None:
        change.close()
    budget.enter_level(topic, 0 if change is None else change.cursors_count)
    return is_whole


def _is_current(tx: Transaction, topic: TopicState, named: SettledBatches) -> bool:
    """Whether the scan has seen all consumers, and log time has not stepped back since it began."""
    newest = max((consumer.number for consumer in topic.consumers.values()), default=0)
    return max(index_of(newest), tx.state.clock.set_back_index) <= named.index


class _LevelChange:
    """Collects the batches of one level that leave the store, and the pieces and gaps that replace them."""

    def __init__(self, tx: Transaction, topic: TopicState, level_id: tuple[int, int], removed: Removed) -> None:
        self._tx, self._topic, self._level_id, self._removed = tx, topic, level_id, removed
        self._level = topic.partitions[level_id[0]].levels[level_id[1]]
        self._old: list[RecordBatch] = []
        self._new: list[Piece] = []
        self._expired: list[Piece] = []
        """The expired and cancelled pieces that have become gaps, which consumers may not have passed."""
        self.cursors_count = 0
        """The number of consumers that have such gaps ahead of them."""
        self._end_count = 0
        """The number of messages in the level up to the end of the last batch that was taken."""
        self._stops: list[int] = []
        """The numbers of messages that the consumers' cursors have passed, in ascending order."""
        for consumer in topic.consumers.values():
            # Calling `cursors_of` moves the cursors past trimmed messages. That reads the level's count of gaps, so it
            # must happen before any new gap is added.
            if removes_expired(topic):
                consumer.cursors_of(topic.partitions[level_id[0]])
            for cursor in consumer.cursors.get(level_id[0], ())[level_id[1] : level_id[1] + 1]:
                self._stops += cursor.delivered_count, (cursor.indexed or cursor).delivered_count
        self._stops.sort()

    def take(self, batch: RecordBatch, settled: int) -> bool:
        """Replaces the batch's settled messages. Returns False if the batch has been split since the scan."""
        trimmed_count = max(self._level.trimmed_to - batch.base, 0)
        settled = settled >> trimmed_count << trimmed_count
        if not settled:
            return True
        # The settings or the consumers may have changed since the scan.
        may_go = may_remove_settled(self._tx, self._topic) or batch.is_expired(self._tx.log_time_ms)
        if not may_go or (value := self._read(batch)) is None:
            return False
        cuts = [cut for cut in cuts_of(settled, batch.record_count) if cut > trimmed_count]
        pieces = take_apart(self._tx, self._topic, self._level_id, batch, value, cuts)
        self._add_range(batch, pieces[0].header.before_count)
        self._old.append(batch)
        for piece in pieces:
            if settled >> piece.batch.base - batch.base & 1:
                self._add_gap(piece)
            else:
                self._new.append(piece)
        return True

    def take_gap(self, gap: RecordBatch) -> bool:
        """Adds an existing gap, so that it can be joined with others. Returns False if it changed since the scan."""
        if self._level.is_trimmed(gap.end - 1):
            return True
        if (value := self._read(gap)) is None:
            return False
        header = read_batch_header(value)
        self._tx.delete(keys.batch_key(self._level.prefix, gap))
        self._add_range(gap, header.before_count)
        self._old.append(gap)
        self._join(Piece(gap, header, b""))
        return True

    def _read(self, batch: RecordBatch) -> bytes | None:
        level = self._level
        return None if level.is_replaced(batch) else self._tx.reader.get(keys.batch_key(level.prefix, batch))

    def _add_range(self, batch: RecordBatch, before_count: int) -> None:
        """Adds the batch's keys to the ranges to compact.

        Only nearby batches share a range, so that compaction does not rewrite the many messages between distant ones.
        """
        ranges, start = self._removed.ranges, keys.batches_from(self._level.prefix, batch.base)
        if self._old and before_count - self._end_count < _NEAR_COUNT:
            start = ranges.pop()[0]
        ranges.append((start, keys.batches_from(self._level.prefix, batch.end)))
        self._end_count = before_count + batch.record_count

    def _add_gap(self, piece: Piece) -> None:
        batch, count = piece.batch, piece.batch.record_count
        note_batch_removed(self._tx, self._topic, self._level_id[0], batch, Removal.SETTLED)
        if self._tx.state.cluster.version >= HISTORY_VERSION:
            note_removal(self._topic.partitions[self._level_id[0]], batch, batch.end, self._tx.log_time_ms)
        if self._topic.has_expiring and batch.is_expired(self._tx.log_time_ms):
            self._expired.append(piece)
        self._level.gap_count += count
        self._level.trimmed_bytes += batch.size
        self._topic.retained_count -= count
        self._topic.retained_bytes -= batch.size
        self._removed.count += count
        self._removed.size_bytes += batch.size
        if batch.is_cancelled:
            forget_tombstones(self._tx, self._topic, count)
        self._join(piece)

    def _join(self, piece: Piece) -> None:
        """Adds the piece as a gap, or to the gap before it."""
        batch, header, count = piece.batch, piece.header, piece.batch.record_count
        if self._may_join(piece):
            batch, header, _ = self._new.pop()
            count += batch.record_count
        elif batch.log_index:  # The ids in the headers of a level must rise, or a search would miss its messages.
            header = replace(header, log_index=batch.entered_index, first_id=batch.entered_id)
        gap = RecordBatch(batch.base, count, 0, batch.stamp_ms, CANCELLED_MS)
        self._new.append(Piece(gap, replace(header, count=count), b""))

    def _may_join(self, piece: Piece) -> bool:
        if not self._new or not self._new[-1].batch.is_gap:
            return False
        last, end = self._new[-1].header, piece.header.before_count + piece.header.count
        is_next = last.before_count + last.count == piece.header.before_count
        if self._tx.state.cluster.version >= JOINED_GAPS_VERSION:
            # A cursor inside the first gap does not prevent the join, because its offset stays valid. Nor may it
            # matter: a read may have moved it there on this node only, and all nodes must decide alike.
            first, count_max = piece.header.before_count, JOINED_MAX
        else:
            first, count_max = last.before_count + 1, _NEAR_COUNT
        has_cursor = bisect_left(self._stops, first) < bisect_left(self._stops, end)
        return is_next and not has_cursor and end - last.before_count <= count_max

    def _note_gaps_ahead(self, consumer: ConsumerState) -> None:
        """Counts the new gaps that the consumer has yet to pass, so that they never count as lost."""
        tx, (partition, number) = self._tx, self._level_id
        cursor = consumer.cursors[partition][number]
        taken, ahead_count, expired_count = TakenBits(tx.key_store, consumer, self._level, cursor), 0, 0
        for batch, header, _ in self._expired:
            first = max(header.before_count, cursor.delivered_count)
            if (count := header.before_count + header.count - first) > 0:
                count -= taken.read(first, count).bit_count()
                ahead_count += count
                expired_count += 0 if batch.is_cancelled else count
        if ahead_count:
            cursor.gaps_ahead += ahead_count
            self.cursors_count += 1
            tx.cursors_changed(self._topic, consumer, partition)
        if expired_count:
            tx.events.append(MessagesExpired(self._topic.name, expired_count))

    def close(self) -> None:
        if not self._old:
            return
        partition = self._topic.partitions[self._level_id[0]]
        if self._expired and removes_expired(self._topic):
            note_edit(self._tx, self._topic, max((piece.batch for piece in self._expired), key=attrgetter("stamp_ms")))
            for consumer in self._topic.consumers.values():
                self._note_gaps_ahead(consumer)
        for piece in self._new:
            store_piece(self._tx, self._topic, self._level_id, piece)
        self._level.replace(self._old, [piece.batch for piece in self._new])
        self._removed.hole_count += len(self._old)
        if not self._level.retained_count:
            self._level.purge(partition.next_offset)
        self._tx.partition_changed(self._topic, partition)
