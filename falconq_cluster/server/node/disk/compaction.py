"""Disk compaction: reclaims the space of trimmed messages and deleted outcomes, on each node independently.

Rules:
- A key range is compacted in slices, because what is rewritten needs room twice. A few deleted messages can span most
  of the store, and a low disk has only its reserve left.
- One slice is compacted at a time, in the background. A flush, without which the journal grows, waits for no more.
- Compaction waits while a backup or a transfer reads a snapshot, because the store would free nothing meanwhile.
- A stop finishes the compaction that has begun, because nothing would find its ranges again. If that outlasts the time
  that the process waits for its store, the next start recovers as after a crash.
- Ranges too small to compact are left to LevelDB, which merges its tables as they grow. So are the ranges that still
  wait for a compaction when the process ends.
"""

from collections import deque
from collections.abc import Callable, Sequence

from falconq_cluster.common.errors import CorruptionError, StopProcess
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.events import Erased, Event, ValuesErased
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.raft.ports import DiskWorker
from falconq_cluster.server.storage.disk_errors import stop_for
from falconq_cluster.server.storage.store import Store

COMPACTED_BYTES_MIN = 64 << 20
"""While retention still has more to delete, a compaction starts once this many bytes have been deleted.

A slice's bytes are enough if that is less, because a small disk would otherwise stay low for what is already deleted.
"""
LAST_BYTES_MIN = 1 << 20
"""Once retention has nothing more to delete, this many deleted bytes are enough to start a compaction."""
HOLES_MAX = 10_000
"""This many deleted keys between live ones start a compaction, however small they were, because they slow scans."""
HISTORY_BYTES_MAX = 8 << 20
"""LevelDB's records of its own work are dropped once they have grown by this many bytes."""
RANGES_MAX = 100
GAP_BYTES_MAX = 64 << 10
"""Once `RANGES_MAX` key ranges wait for compaction, a new range is kept only by extending the last one.

That is done only if at most this many bytes are stored between the two ranges.
"""
RETRY_MS = 1000
SLICES_PER_MARK = 8
"""A slice is this share of the free space at which the disk is low.

LevelDB also rewrites the tables around a slice, and accepted work may have used half of that space.
"""
SLICE_BYTES_MIN, SLICE_BYTES_MAX = 2 << 20, 128 << 20

_Range = tuple[bytes, bytes]


class _Run:
    """The ranges that a running compaction has left. Only the worker changes them."""

    def __init__(self, store: Store, ranges: Sequence[_Range], slice_bytes: int) -> None:
        self.store = store
        self.ranges = deque(ranges)
        self._slice_bytes = slice_bytes

    def compact_slice(self) -> None:
        start, stop = self.ranges.popleft()
        if (rest := self.store.compact(start, stop, self._slice_bytes)) is not None:
            self.ranges.appendleft((rest, stop))

    def compact_rest(self) -> None:
        while self.ranges:
            self.compact_slice()


class Compaction:
    """Collects trimmed key ranges from the broker's events and compacts them."""

    def __init__(
        self,
        store: Callable[[], Store],
        background: DiskWorker,
        clock: Clock,
        fatal: Callable[[StopProcess], None],
        mark_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        """`mark_bytes` returns the free space below which the disk is low, or 0 if it never counts as low."""
        self._mark_bytes = mark_bytes
        self._store = store
        self._background = background
        self._clock = clock
        self._fatal = fatal
        self._ranges: list[_Range] = []
        self._tables: dict[bytes, _Range] = {}
        """The deleted keys that are not record batches, as one range for each pair of a table and a topic."""
        self._run: _Run | None = None
        self._size_bytes = self._hole_count = 0
        self._is_over = False
        self._is_busy = False
        self._is_stopped = False

    def applied(self, events: Sequence[Event]) -> None:
        """Collects the key ranges that a log entry has deleted, and starts a compaction if enough has accumulated."""
        for event in events:
            if isinstance(event, Erased):
                self._hole_count += event.hole_count
                self._is_over = event.is_over
            elif not isinstance(event, ValuesErased):
                continue
            for trimmed in event.ranges:
                self._add(trimmed)
            self._size_bytes += event.size_bytes
            self._consider()

    def stop(self) -> None:
        """Submits the rest of the running compaction at once, and starts no further one."""
        self._is_stopped = True
        run, self._run = self._run, None
        if run is not None and run.store is self._store():
            self._background.submit([run.compact_rest], self._compacted)

    def _add(self, trimmed: _Range) -> None:
        if not trimmed[0].startswith(keys.BATCH):
            self._add_other(trimmed)
            return
        for place, (start, stop) in enumerate(self._ranges):
            if trimmed[0] <= stop and start <= trimmed[1]:
                self._ranges[place] = min(start, trimmed[0]), max(stop, trimmed[1])
                return
        if len(self._ranges) < RANGES_MAX:
            self._ranges.append(trimmed)
            return
        start, stop = self._ranges[-1]
        if stop < trimmed[0] and self._store().approximate_bytes(stop, trimmed[0]) <= GAP_BYTES_MAX:
            self._ranges[-1] = start, trimmed[1]

    def _add_other(self, trimmed: _Range) -> None:
        """Adds a range of deleted keys that are not record batches.

        Most such ranges are tiny, so once `_tables` has `RANGES_MAX` entries, only a large range gets a new one.
        """
        table = keys.table_and_topic(trimmed[0])
        has_room = table in self._tables or len(self._tables) < RANGES_MAX
        if has_room or self._store().approximate_bytes(*trimmed) > GAP_BYTES_MAX:
            start, stop = self._tables.get(table, trimmed)
            self._tables[table] = min(start, trimmed[0]), max(stop, trimmed[1])

    def _consider(self) -> None:
        least = LAST_BYTES_MIN if self._is_over else min(COMPACTED_BYTES_MIN, self._slice_bytes())
        if self._is_busy or self._is_stopped or (self._size_bytes < least and self._hole_count < HOLES_MAX):
            return
        store, ranges = self._store(), self._ranges
        self._is_busy = True
        if store.has_snapshots:
            self._clock.call_later(RETRY_MS, lambda: self._compacted(None))
            return
        ranges += (each for each in self._tables.values() if store.approximate_bytes(*each) > GAP_BYTES_MAX)
        self._ranges, self._tables, self._size_bytes, self._hole_count = [], {}, 0, 0
        self._run = _Run(store, ranges, self._slice_bytes())
        self._compact_next(None)

    def _slice_bytes(self) -> int:
        share = self._mark_bytes() // SLICES_PER_MARK or SLICE_BYTES_MAX
        return min(max(share, SLICE_BYTES_MIN), SLICE_BYTES_MAX)

    def _compact_next(self, error: BaseException | None) -> None:
        run = self._run
        # The rest is dropped once a snapshot has replaced the store, which is then closed.
        if error is None and run is not None and run.ranges and run.store is self._store():
            self._background.submit([run.compact_slice], self._compact_next)
        else:
            self._run = None
            self._compacted(error)

    def _compacted(self, error: BaseException | None) -> None:
        self._is_busy = False
        try:
            if error is None and not self._is_stopped:
                self._store().drop_history(HISTORY_BYTES_MAX)
        except (OSError, CorruptionError) as failure:
            error = failure
        if error is not None:
            self._fatal(stop_for("the store could not be compacted", error))
            return
        self._consider()
