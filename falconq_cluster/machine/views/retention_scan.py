"""Retention scan: finds what all consumers have settled, ahead of the ApplyRetention that removes it.

Rules (P12, P13, P15):
- The proposer scans, since a command can't visit thousands of consumers and levels; it works in bounded steps while
  the state goes on.
- Results stay valid: a consumer never needs again what it has settled, and a moved one gets a new number.
- Consumers newer than the scan are checked by the command.
- A scan only reads, so it may be abandoned or repeated.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from falconq_cluster.machine.commands import topics as keeping
from falconq_cluster.machine.commands.topics import ApplyRetention
from falconq_cluster.machine.limits import MachineLimits
from falconq_cluster.machine.machine import Machine
from falconq_cluster.machine.operations.retention import is_over
from falconq_cluster.machine.state.levels import LevelState
from falconq_cluster.machine.state.state import ConsumerState, TopicState

_LEVELS_PER_LOOK = 8
"""Levels that take as long to check as one cursor."""
_Place = tuple[int, int]


class RetentionScanner:
    """Scans one topic; call `look` until `is_done`."""

    def __init__(
        self, topic: TopicState, index: int, limits: MachineLimits, *, log_time_ms: int, elapsed_ms: int
    ) -> None:
        """`index` is the applied index."""
        self.topic = topic
        self.is_over = False
        """Whether the topic exceeds its limit of age or size."""
        self.is_done = False
        self._index, self._limits = index, limits
        self._log_time_ms, self._elapsed_ms = log_time_ms, elapsed_ms
        self._erasable: dict[_Place, int] = {}
        self._acked: dict[int, dict[int, int]] = {}
        """partition -> level -> lowest offset that a consumer needs; without levels that have nothing to trim."""
        self._held: list[tuple[str, int, int]] = []
        self._steps = self._run()

    def look(self, looks: int) -> int:
        """Continue for about this number of checks; returns the number left, at most 0 if the scan is not done."""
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
        acked = [(partition, n, offset) for partition, of in self._acked.items() for n, offset in of.items()]
        erasable = [(*place, base) for place, base in self._erasable.items() if self._level(place).erased_to < base]
        return keeping.RetentionScan(
            self.topic.name,
            self.topic.number,
            self._index,
            acked[: limits.trim_batches_max],
            erasable[: limits.trim_keys_max // 2],
            self._held[: limits.trim_keys_max // 2],
        )

    def _run(self) -> Iterator[int]:
        """Yields the cost of each step."""
        topic = self.topic
        consumers = list(topic.consumers.values())
        self.is_over = is_over(topic, self._log_time_ms)
        has_trimmed = False
        for partition in topic.partitions:
            acked: dict[int, int] = {}
            for number, level in enumerate(partition.levels):
                has_trimmed = has_trimmed or level.trimmed_count > 0
                if level.erased_to < level.trimmed_base:
                    self._erasable[partition.number, number] = level.trimmed_base
                if topic.config.retention.acked and consumers and level.retained_count:
                    acked[number] = partition.next_offset
            if acked:
                self._acked[partition.number] = acked
        yield 1 + (len(topic.partitions) * len(topic.config.levels) + len(consumers)) // _LEVELS_PER_LOOK
        for consumer in consumers if has_trimmed or self._acked else ():
            yield 1
            if self._erasable:
                yield from self._see_attempts(consumer)
            if has_trimmed and len(consumer.in_flight):
                yield self._see_hand(consumer)
            yield from self._see_cursors(consumer)

    def _see_attempts(self, consumer: ConsumerState) -> Iterator[int]:
        for attempt in list(consumer.attempts):
            if not attempt.is_over(self._elapsed_ms):
                for place, base in attempt.lowest().items():
                    if place in self._erasable:
                        self._erasable[place] = min(base, self._erasable[place])
                yield 1 + len(attempt.row.ranges)

    def _see_hand(self, consumer: ConsumerState) -> int:
        looks = 0
        for held in consumer.in_flight.lowest_of_levels():
            looks += 1
            place = held.partition, held.row.level
            if self._level(place).is_trimmed(held.offset):
                self._held.append((consumer.name, *place))
        return looks

    def _see_cursors(self, consumer: ConsumerState) -> Iterator[int]:
        for partition, acked in list(self._acked.items()):
            # Only read: a missing cursor is at 0, so the consumer needs everything.
            cursors = consumer.cursors.get(partition, [])
            levels = self.topic.partitions[partition].levels
            yield 1 + len(acked) // 2
            for number, known in list(acked.items()):
                offset = cursors[number].next_offset if number < len(cursors) else 0
                held = consumer.in_flight.lowest(partition, number)
                offset = min(known, offset if held is None else min(offset, held.offset))
                if offset > levels[number].first_offset:
                    acked[number] = offset
                else:
                    del acked[number]
            if not acked:
                del self._acked[partition]

    def _level(self, place: _Place) -> LevelState:
        return self.topic.partitions[place[0]].levels[place[1]]


def trim_now(machine: Machine, names: Iterable[str], now_ms: int) -> ApplyRetention:
    """The command for these topics, from complete scans in one call: for tools and tests, which may block."""
    found, over = [], []
    for topic in (machine.state.topics[name] for name in names if name in machine.state.topics):
        elapsed_ms = now_ms - machine.ahead_ms
        scan = RetentionScanner(topic, machine.applied_index, machine.limits, log_time_ms=now_ms, elapsed_ms=elapsed_ms)
        scan.look(1 << 60)
        found.append(scan.found)
        if scan.is_over:
            over.append(topic.name)
    return ApplyRetention(over, tuple(scan for scan in found if scan.place_count))


def is_due(machine: Machine, name: str, now_ms: int) -> bool:
    """Whether there is something to trim or erase."""
    command = trim_now(machine, [name], now_ms)
    return bool(command.topics or command.scans)
