"""Where messages of one level (one priority of a partition) were settled recently, so the leader can remove them.

Nothing here is stored or equal on all nodes. A leader that has no complete record looks at the whole level once.
"""

from collections import deque
from dataclasses import dataclass, field

RECENT_MAX = 20_000
NEAR_COUNT = 16
"""Settlements that are at most this many offsets apart are joined, since they can share a seek in the store."""
_JOINED_MS = 250


@dataclass(slots=True)
class Settlements:
    term: int
    """The Raft term in which the leader began this record, or 0 once `recent` has overflowed.

    A record is valid only in that term, because the removals that an earlier leader has proposed may be lost.
    """
    unvisited: list[tuple[int, int]]
    """The (start, stop) ranges of base offsets that the leader has yet to search. At first this is the whole level."""
    recent: deque[tuple[int, int, int]] = field(default_factory=lambda: deque(maxlen=RECENT_MAX))
    """Each settlement's elapsed time, the base offset of its record batch, and the offset after its messages."""

    def note(self, elapsed_ms: int, base: int, end: int) -> None:
        if self.recent:
            last_ms, first, last_end = self.recent[-1]
            if first - NEAR_COUNT <= base <= last_end + NEAR_COUNT and elapsed_ms - last_ms < _JOINED_MS:
                if base < first or end > last_end:
                    self.recent[-1] = last_ms, min(base, first), max(end, last_end)
                return
        self.recent.append((elapsed_ms, base, end))
        if len(self.recent) == RECENT_MAX:
            self.term = 0
