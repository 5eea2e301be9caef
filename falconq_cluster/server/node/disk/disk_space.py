"""Free space of a node's disk: when it runs low, the cluster refuses new work and does everything else.

Rules:
- The mark is the free space below which the disk is low. It leaves room for the journal, the flushes and the
  compactions that consuming and retention need.
- Jobs that were already accepted may still write until the free space falls to half of the mark (machine/room/).
- The disk is *tight* from twice the mark on. Finished messages are then removed early, so that they cause no refusal.
- New work is taken again once the free space exceeds the mark by a quarter.
- The disk is measured twice a second, and whenever the journal has taken a small share of the mark since the last time.
- On a small disk, the node's own files and its commands in flight are limited to shares of the disk. Otherwise they
  would not fit below the mark.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from falconq_cluster.server.clock import Clock, Periodic
from falconq_cluster.server.machine.room.rule import Depth
from falconq_cluster.server.raft.ports import EventLog

CHECK_MS = 500
CHECKS_PER_MARK = 32
"""The disk is measured this often while the journal takes as many bytes as the mark has, however fast that goes."""
JOURNAL_SHARE = 16
"""The journal may take the disk's size divided by this. Followers that lag can make it four times as large."""
BUFFER_SHARE = 128
"""A segment of the journal, the store's write buffer, and the commands in flight may each take this share of the disk.

A merge rewrites several buffers at once, and commands in flight can no longer be refused.
"""
TABLE_SHARE = 512
"""A table of the store may take this share of the disk, or else LevelDB's minimum. A merge rewrites a dozen at once."""
SHARE_BYTES_MIN = 256 << 10
COPY_MARK_MIN = 64 << 20
"""When families are copied here from another shard, `disk_low_bytes` counts as at least this much.

That leaves room for a flush, and for erasing the copy again.
"""
SHARE_MAX = 4
"""The threshold for a low disk is at most the disk's size divided by this, which matters only on small disks.

A quarter is kept free because compaction needs room for a second copy of what it rewrites.
"""
MERGE_BYTES = 48 << 20
"""LevelDB rewrites its first two levels at once, which reach 35 MiB under large writes however small the disk is.

A disk whose quarter is less than this keeps this much free instead, or three eighths if that is less still.
"""


class Space(NamedTuple):
    """Space of a file system, in bytes."""

    free: int
    size: int

    def mark(self, low_bytes: int) -> int:
        return min(low_bytes, max(self.size // SHARE_MAX, min(MERGE_BYTES, 3 * self.size // 8)))

    def share(self, divisor: int, bytes_max: int) -> int:
        """Returns the disk's size divided by `divisor`, but at most `bytes_max`, which it is if the size is unknown."""
        return min(bytes_max, max(self.size // divisor, SHARE_BYTES_MIN)) if self.size else bytes_max

    def depth(self, low_bytes: int, *, was_low: bool) -> Depth:
        """Returns how far the free space is below the threshold for a low disk (`mark`), as one of four grades."""
        mark = self.mark(low_bytes)
        if self.free >= mark + (mark // 4 if was_low else 0):
            return Depth.WITHIN
        if 4 * self.free >= 3 * mark:
            return Depth.RESERVE
        return Depth.LAST_RESERVE if 2 * self.free >= mark else Depth.BEYOND

    def spare(self, low_bytes: int, journal_bytes_max: int) -> int:
        """Returns how many bytes of messages a move from another shard may copy here (negative if there is no room).

        The copy leaves twice the low-disk threshold free, so that it never causes a publish to be refused. Room is also
        set aside for the journal, through which the copied messages pass.
        """
        free = self.free - 2 * self.mark(max(low_bytes, COPY_MARK_MIN))
        return max(free - journal_bytes_max, free // 2)


def space_of(path: str) -> Space:
    """Measures the file system that holds the path. Blocks reserved for root are not free. Raises: OSError."""
    found = os.statvfs(path)
    return Space(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)


class DiskWatch(Periodic):
    """Measures the disk's free space again and again, and tells when it falls below the mark or rises again."""

    def __init__(
        self,
        measure: Callable[[], Space],
        *,
        low_bytes: int,
        clock: Clock,
        log: EventLog,
        changed: Callable[[Depth], None],
    ) -> None:
        """`changed` is called whenever the free space enters another `Depth`, which grades how low the disk is."""
        super().__init__(clock, CHECK_MS)
        self._measure = measure
        self._low_bytes = low_bytes
        self._log = log
        self._changed = changed
        self._depth = Depth.WITHIN
        self._unmeasured_bytes = 0
        self.mark_bytes = 0
        self.is_tight = False

    def note_written(self, size_bytes: int) -> None:
        """Counts bytes that the journal has written, and measures at once if there are enough of them."""
        self._unmeasured_bytes += size_bytes
        if 0 < self.mark_bytes <= CHECKS_PER_MARK * self._unmeasured_bytes:
            with suppress(OSError):  # The periodic measurement reports it.
                self._run_once()

    def _run_once(self) -> None:
        self._unmeasured_bytes = 0
        space = self._measure()
        before, self.mark_bytes = self._depth, space.mark(self._low_bytes)
        self.is_tight = space.free < 2 * self.mark_bytes
        self._depth = space.depth(self._low_bytes, was_low=bool(before))
        if bool(self._depth) != bool(before):
            self._log("disk_has_room" if before else "disk_low", free_bytes=space.free, mark_bytes=self.mark_bytes)
        if self._depth != before:
            self._changed(self._depth)
