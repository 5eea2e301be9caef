"""When each commit index became known, which turns a lag in entries into a lag in time (P30)."""

from bisect import bisect_right

MARKS_MAX = 256
"""When the list has this many indexes, its older half is merged in pairs. That can only make a lag look longer."""


class CommitTimes:
    """A bounded list of rising commit indexes, each with the monotonic time at which it was first noted."""

    def __init__(self) -> None:
        self._indexes: list[int] = []
        self._times_ms: list[int] = []

    def note(self, index: int, now_ms: int) -> None:
        if self._indexes and index <= self._indexes[-1]:
            return
        if len(self._indexes) >= MARKS_MAX:
            older = MARKS_MAX // 2
            del self._indexes[:older:2], self._times_ms[1:older:2]
        self._indexes.append(index)
        self._times_ms.append(now_ms)

    def lag_ms(self, index: int, now_ms: int) -> int:
        """Returns for how long an entry after this one has been committed, or 0 if none is."""
        place = bisect_right(self._indexes, index)
        return 0 if place == len(self._indexes) else now_ms - self._times_ms[place]
