"""Timelines: how many events are past, and when the next one comes."""

from heapq import heapify, heappop, heappush

_SLACK = 64
"""The heap is rebuilt when its length exceeds twice the number of future times by this much."""


class Timeline:
    """Counts of events by time, which never goes back. An event at exactly the current time is past.

    Moving past a time costs the same however many events it has, so tens of thousands of leases may end at once.
    """

    __slots__ = ("_counts", "_times", "now_ms", "past_count", "to_come_count")

    def __init__(self) -> None:
        self.now_ms = 0
        self.past_count = 0
        self.to_come_count = 0
        self._counts: dict[int, int] = {}
        """Future time -> number of events."""
        self._times: list[int] = []
        """Heap of those times; may hold stale entries."""

    def add(self, at_ms: int, count: int = 1) -> None:
        """Count events, at least one, at this time."""
        if at_ms <= self.now_ms:
            self.past_count += count
            return
        self.to_come_count += count
        before = self._counts.get(at_ms, 0)
        self._counts[at_ms] = before + count
        if not before:
            heappush(self._times, at_ms)
            if len(self._times) > 2 * len(self._counts) + _SLACK:
                self._times = list(self._counts)
                heapify(self._times)

    def remove(self, at_ms: int, count: int = 1) -> None:
        """Remove events that were added with this time."""
        if at_ms <= self.now_ms:
            self.past_count -= count
            return
        self.to_come_count -= count
        if left := self._counts[at_ms] - count:
            self._counts[at_ms] = left
        else:
            del self._counts[at_ms]

    def advance(self, now_ms: int) -> bool:
        """Move the current time; returns whether an event became past."""
        has_any = False
        self.now_ms = max(self.now_ms, now_ms)
        while self._times and self._times[0] <= self.now_ms:
            count = self._counts.pop(heappop(self._times), 0)
            self.past_count += count
            self.to_come_count -= count
            has_any = has_any or count > 0
        return has_any

    def next_ms(self) -> int | None:
        """The next event's time; None if there is none."""
        while self._times and self._times[0] not in self._counts:
            heappop(self._times)
        return self._times[0] if self._times else None

    def has_after(self, at_ms: int) -> bool:
        """Whether an event is later than `at_ms`, which must not be before `now_ms`. Reads only."""
        return any(known_ms > at_ms for known_ms in self._counts)

    def past_count_at(self, at_ms: int) -> int:
        """Returns how many events will be past at `at_ms`, which must not be before `now_ms`. Reads only."""
        times = self._times
        if not times or times[0] > at_ms:
            return self.past_count
        # In a heap, the early times form a tree at its top. The same time can stand there twice.
        passed: dict[int, int] = {}
        positions = [0]
        while positions:
            position = positions.pop()
            if position < len(times) and times[position] <= at_ms:
                passed[times[position]] = self._counts.get(times[position], 0)
                positions += (2 * position + 1, 2 * position + 2)
        return self.past_count + sum(passed.values())

    def clear(self) -> None:
        """Remove all events; the current time stays."""
        self.past_count = self.to_come_count = 0
        self._counts.clear()
        self._times.clear()
