"""Progress of the newest log entries on this node: when they were synced and applied.

Rules:
- All times are readings of `Clock.monotonic_ns`, and are used only for diagnostics.
"""

from collections import deque
from collections.abc import Callable

import msgspec

SYNCS_KEPT = 64
"""An entry is applied at most a few syncs after its own."""


class EntryProgress(msgspec.Struct, frozen=True, gc=False):
    """The times at which this node synced one entry and began to apply it."""

    sync_began_ns: int
    """Both times of its sync are 0 if it is not known any more."""
    sync_ended_ns: int
    apply_began_ns: int


class Progress:
    """Remembers the times of the latest syncs, and when applying the current entry began."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._syncs: deque[tuple[int, int, int]] = deque(maxlen=SYNCS_KEPT)
        """(last index, began, ended) of each."""
        self._running = (0, 0)
        self._apply_began_ns = 0

    def sync_began(self, last_index: int) -> None:
        """A sync began that covers all entries up to this one."""
        self._running = last_index, self._now_ns()

    def sync_ended(self) -> None:
        self._syncs.append((*self._running, self._now_ns()))

    def apply_began(self) -> None:
        self._apply_began_ns = self._now_ns()

    def of(self, index: int) -> EntryProgress:
        """The progress of the entry that is being applied."""
        own = (0, 0)
        for last_index, began_ns, ended_ns in reversed(self._syncs):
            if last_index < index:
                return EntryProgress(*own, self._apply_began_ns)
            own = began_ns, ended_ns
        # The history is full, so this entry's sync may have been evicted.
        return EntryProgress(*(own if len(self._syncs) < SYNCS_KEPT else (0, 0)), self._apply_began_ns)
