"""Retention scan: finds what all consumers have settled, ahead of the ApplyRetention that removes it.

Rules (P12, P13, P15):
- The proposer scans, since a command can't visit thousands of consumers and levels; it works in bounded steps while
  the state goes on.
- Results stay valid: a consumer never needs again what it has settled, and a moved one gets a new number.
- Consumers newer than the scan are checked by the command.
- A scan changes nothing that is stored. Only a node that is no longer the leader may abandon one.
"""

from collections.abc import Iterator

from falconq_cluster.server.machine.commands import topics as keeping
from falconq_cluster.server.machine.commands.topics import ApplyRetention, ApplyRetentionWithGaps, FullTopic, LevelGaps
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.keeping import is_crowded, may_free_early
from falconq_cluster.server.machine.operations.retention import (
    drops_by_scan,
    has_aged_out,
    is_over,
    is_over_size,
    makes_gaps,
    needed_by,
)
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.levels import LevelState
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.versions import ERASURE_GAPS_VERSION
from falconq_cluster.server.machine.views.settled_scan import SettledScan

_LEVELS_PER_LOOK = 8
"""Checking this many levels costs one unit of a scan's budget, as checking one cursor does."""
_LevelId = tuple[int, int]


class RetentionScanner:
    """Scans one topic; call `look` until `is_done`."""

    def __init__(
        self,
        machine: Machine,
        topic: TopicState,
        *,
        log_time_ms: int,
        elapsed_ms: int,
        finds_settled: bool = True,
        is_room_short: bool = False,
    ) -> None:
        """With `finds_settled`, the scan also looks for settled messages behind unsettled ones.

        That uses up the levels' lists of recent settlements, so the caller must propose the result. With
        `is_room_short`, it finds the settled messages of a log whatever their age.
        """
        self.machine, self.topic = machine, topic
        self.frees_early = is_room_short and may_free_early(machine.state, topic)
        """Whether the commands with the results must begin with a `NeedRoom` for the topic."""
        self.is_over = False
        """Whether the topic exceeds a limit of age or size that an ApplyRetention enforces."""
        self.is_full = False
        """Whether a DropOverflow is due, because the topic is over its size limit if settled messages count too."""
        self.awaits_entry = False
        """Whether the topic's expired messages can be removed only after another entry has advanced the log time."""
        self._version, self._appended = topic.version, (0, 0)
        self.is_done = False
        self._index, self._limits = machine.id_index, machine.limits
        self._log_time_ms, self._elapsed_ms = log_time_ms, elapsed_ms
        self._may_erase_gaps = machine.cluster.version >= ERASURE_GAPS_VERSION
        self._trimmed: dict[_LevelId, int] = {}
        """Maps each level that has something to erase to the base offset below which it is trimmed."""
        self._kept: dict[_LevelId, list[tuple[int, int]]] = {}
        """For each level, the (start, stop) offsets of trimmed batches that must stay, as a pull may be repeated."""
        self._erasable: list[tuple[int, int, int]] = []
        self.gaps: list[LevelGaps] = []
        """The trimmed ranges that can be erased although they lie behind batches that a repeated pull may need."""
        self._acked: dict[int, dict[int, int]] = {}
        """Maps partition and level to the lowest offset that any consumer needs.

        Levels with nothing to trim are absent.
        """
        self._held: list[tuple[str, int, int]] = []
        self.settled = SettledScan(machine, topic, self._index, list(topic.consumers.values()), elapsed_ms)
        self._finds_settled = finds_settled
        self._steps = self._run()

    def look(self, looks: int) -> int:
        """Continues for about this many checks, and returns how many are left.

        The result is 0 or less if the scan is not done.
        """
        for cost in self._steps:
            looks -= cost
            if looks <= 0:
                return looks
        self.is_done = True
        return looks

    @property
    def found(self) -> keeping.RetentionScan:
        """The results, cut to what one command may do."""
        limits = self._limits
        erasable = [each for each in self._erasable if self._level(each[:2]).erased_to < each[2]]
        return keeping.RetentionScan(
            self.topic.name,
            self.topic.number,
            self._index,
            self._sorted_acked()[: limits.trim_batches_max],
            erasable[: limits.trim_keys_max // 2],
            self._held[: limits.trim_keys_max // 2],
        )

    @property
    def full_topic(self) -> FullTopic:
        """The results for a DropOverflow, if `is_full` is set."""
        scan = keeping.RetentionScan(self.topic.name, self.topic.number, self._index, self._sorted_acked(), [], [])
        search = self.settled.search
        appended = self._appended if search is None else min(self._appended, search.appended)
        return FullTopic(scan, self.settled.found, self._version, appended, self.settled.unseen)

    def _sorted_acked(self) -> list[tuple[int, int, int]]:
        """A command may end before the last level, so those with the most to trim go first."""
        acked = [(partition, n, offset) for partition, of in self._acked.items() for n, offset in of.items()]
        return sorted(acked, key=lambda each: self._level(each[:2]).first_offset - each[2])

    def _run(self) -> Iterator[int]:
        """Yields the cost of each step."""
        topic, state, consumers = self.topic, self.machine.state, self.settled.consumers
        self.is_over = is_over(state, topic, self._log_time_ms, self._elapsed_ms)
        is_too_large = makes_gaps(state, topic) and is_over_size(state, topic)
        if is_too_large:
            self._appended = topic.appended
        has_trimmed, must_shrink = False, self.frees_early or is_crowded(state, topic)
        is_any_age = must_shrink or topic.config.retention.acked
        for partition in topic.partitions:
            acked: dict[int, int] = {}
            for number, level in enumerate(partition.levels):
                has_trimmed = has_trimmed or level.trimmed_count > 0
                if level.erased_to < level.trimmed_base:
                    self._trimmed[partition.number, number] = level.trimmed_base
                if not (consumers and level.retained_count):
                    continue
                if is_any_age or has_aged_out(state, topic, level, self._log_time_ms):
                    acked[number] = partition.next_offset
            if acked:
                self._acked[partition.number] = acked
        yield 1 + (len(topic.partitions) * len(topic.config.levels) + len(consumers)) // _LEVELS_PER_LOOK
        for consumer in consumers if has_trimmed or self._acked else ():
            yield 1
            if self._trimmed:
                yield from self._see_attempts(consumer)
            if has_trimmed and consumer.unsettled_count:
                yield self._see_held(consumer)
            yield from self._see_cursors(consumer)
        # Erasure takes the levels in turns, so that busy ones can't keep the others waiting.
        for level_id in sorted(self._trimmed, key=lambda level_id: (level_id < topic.last_erased, level_id)):
            kept = sorted(self._kept.get(level_id, ()))
            self._erasable.append((*level_id, kept[0][0] if kept else self._trimmed[level_id]))
            if kept and self._may_erase_gaps:
                self._see_gaps(level_id, kept)
                yield 1 + len(kept) // _LEVELS_PER_LOOK
        if self._finds_settled:
            # A log gives up its oldest messages first, and gets gaps only once unsettled messages are in the way.
            yield from self._see_settled(is_too_large=is_too_large, is_blocked=must_shrink and not self._acked)

    def _see_settled(self, *, is_too_large: bool, is_blocked: bool) -> Iterator[int]:
        """Looks for the settled and expired messages behind unsettled ones."""
        topic, state = self.topic, self.machine.state
        if not (is_blocked or makes_gaps(state, topic)):
            topic.forget_settlements()
        else:
            yield from self.settled.run(self._acked, is_urgent=is_too_large, is_blocked=is_blocked)
            self.awaits_entry = self.settled.awaits_entry(self._log_time_ms)
            if drops_by_scan(state, topic):
                self.is_full = is_too_large
            elif is_too_large and (self.settled.has_more or self.settled.found or self._acked):
                self.is_over = False  # Before cluster version 10, a command would count the settled messages.

    def _see_attempts(self, consumer: ConsumerState) -> Iterator[int]:
        for attempt in list(consumer.attempts):
            if not attempt.is_over(self._elapsed_ms):
                for named in attempt.row.ranges:
                    level_id = named.partition, named.level
                    if named.batch_offset < self._trimmed.get(level_id, 0):
                        self._kept.setdefault(level_id, []).append((named.batch_offset, named.offset + named.count))
                yield 1 + len(attempt.row.ranges)

    def _see_gaps(self, level_id: _LevelId, kept: list[tuple[int, int]]) -> None:
        """Adds to `gaps` the trimmed offsets between and after the sorted `kept` spans, unless already erased."""
        room = self._limits.trim_keys_max // 2 - sum(len(level.gaps) for level in self.gaps)
        gaps, start, end = [], max(self._level(level_id).swept_to, kept[0][1]), self._trimmed[level_id]
        for first, stop in [*kept, (end, end)]:
            if start < first:
                gaps.append((start, first))
            start = max(start, stop)
        if gaps and room:
            self.gaps.append(LevelGaps(self.topic.name, self.topic.number, *level_id, gaps[:room]))

    def _see_held(self, consumer: ConsumerState) -> int:
        looks = 0
        for held in consumer.in_flight.lowest_of_levels():
            looks += 1
            level_id = held.partition, held.row.level
            if self._level(level_id).is_trimmed(held.offset):
                self._held.append((consumer.name, *level_id))
        for partition, cursors in consumer.cursors.items() if consumer.retries else ():
            looks += 1
            for number, cursor in enumerate(cursors):
                if cursor.retry_count and self._level((partition, number)).is_trimmed(cursor.retry_from):
                    self._held.append((consumer.name, partition, number))
        return looks

    def _see_cursors(self, consumer: ConsumerState) -> Iterator[int]:
        for partition, acked in list(self._acked.items()):
            # This creates no cursors. A missing cursor is at 0, so the consumer needs everything.
            cursors = consumer.cursors.get(partition, [])
            levels = self.topic.partitions[partition].levels
            yield 1 + len(acked) // 2
            rows = BufferedRows(self.machine.reader)
            for number, known in list(acked.items()):
                offset = cursors[number].next_offset if number < len(cursors) else 0
                offset = needed_by(rows, self.topic, consumer, (partition, number), min(known, offset))
                if offset > levels[number].first_offset:
                    acked[number] = offset
                else:
                    del acked[number]
            if not acked:
                del self._acked[partition]

    def _level(self, level_id: _LevelId) -> LevelState:
        return self.topic.partitions[level_id[0]].levels[level_id[1]]


def retention_command(over: list[str], scans: list[keeping.RetentionScan], gaps: list[LevelGaps]) -> ApplyRetention:
    found = tuple(scan for scan in scans if scan.item_count)
    return ApplyRetentionWithGaps(over, found, levels=gaps) if gaps else ApplyRetention(over, found)
