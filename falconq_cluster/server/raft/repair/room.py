"""Decides whether a snapshot fits on the disk, beside the damaged store or in its place (P27)."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

BURST_BYTES = 20 * 1024 * 1024
"""What an incoming store may write at once: a table of LevelDB's whole buffer, and a window of chunks."""
BURST_SHARE = 10
"""A burst is at most the disk's size divided by this, because LevelDB's buffer is smaller on a small disk."""
PAIR_BYTES = 14
"""What a table needs for a pair besides its key and value."""


class FreeSpace(NamedTuple):
    """The free bytes of a disk, its size, and the mark below which the node refuses new messages."""

    free: int
    size: int
    mark: int

    @property
    def burst_bytes(self) -> int:
        return min(BURST_BYTES, self.size // BURST_SHARE)


@dataclass(slots=True)
class SnapshotRoom:
    """The room for one repair. Its methods measure the disk, and may raise OSError."""

    space: Callable[[], FreeSpace]
    is_compressed: bool
    damaged_bytes: int = 0
    """What a deletion of the damaged store would free."""
    snapshot_bytes: int = 0
    """The expected size of the new store. Until a snapshot has been seen, it is that of the damaged one."""

    def fits_beside(self) -> bool:
        """Whether both stores fit. Keeping the damaged one must not push the free space below `FreeSpace.mark`."""
        space = self.space()
        reserve = max(2 * space.burst_bytes, space.mark if self.damaged_bytes else 0)
        return self.snapshot_bytes <= max(0, space.free - reserve)

    def missing_bytes(self) -> int:
        """How much the disk would lack even without the damaged store."""
        space = self.space()
        return max(0, self.snapshot_bytes + 2 * space.burst_bytes - space.free - self.damaged_bytes)

    def is_running_out(self) -> bool:
        """Whether the next writes of a snapshot could fill the disk, which would end the process."""
        space = self.space()
        return space.free < space.burst_bytes

    def ran_out(self, received_bytes: int) -> None:
        """Raises the estimate after a snapshot of which only this much has fitted."""
        self.snapshot_bytes = 2 * max(self.snapshot_bytes, received_bytes)

    def saw_snapshot(self, size_bytes: int, pairs_count: int) -> None:
        """Corrects the estimate by a whole snapshot. For a compressed store, that gives only an upper limit."""
        size = size_bytes + PAIR_BYTES * pairs_count
        self.snapshot_bytes = min(size, self.snapshot_bytes) if self.is_compressed else size
