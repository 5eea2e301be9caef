"""A lease run is a group of successive messages that one pull delivered for the first time. They share one row.

Rules:
- All members of a run have the same row. A message leaves its run before anything about it changes, and never returns.
- Runs of a partition do not overlap, since a consumer receives each message for the first time only once.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from dataclasses import dataclass
from operator import attrgetter

from falconq_cluster.server.machine.format.consumer_rows import InFlightRow, LeaseRunRow

_BASE = attrgetter("base")


@dataclass(slots=True)
class LeaseRun:
    """Messages of one record batch under one lease."""

    partition: int
    base: int
    """Offset of the first message that it ever had."""
    lease: InFlightRow
    members: int
    """Bit i is set while the message at offset `base + i` is a member."""

    @classmethod
    def of_row(cls, partition: int, base: int, row: LeaseRunRow) -> LeaseRun:
        return cls(partition, base, row.lease, int.from_bytes(row.members, "little"))

    def row(self) -> LeaseRunRow:
        return LeaseRunRow(self.lease, self.members.to_bytes((self.members.bit_length() + 7) // 8, "little"))

    @property
    def first_offset(self) -> int:
        """Offset of the lowest member; there must be one."""
        return self.base + (self.members & -self.members).bit_length() - 1

    def offsets(self) -> list[int]:
        """Offsets of all members, ascending."""
        return [self.base + bit for bit in range(self.members.bit_length()) if self.members >> bit & 1]

    def count_from(self, offset: int) -> int:
        """Number of members from this offset on, up to the first gap."""
        rest = self.members >> offset - self.base
        return (rest ^ rest + 1).bit_length() - 1


class LeaseRuns:
    """All lease runs of one consumer that still have a message."""

    __slots__ = ("_runs",)

    def __init__(self) -> None:
        self._runs: dict[int, list[LeaseRun]] = {}
        """By partition, ordered by offset."""

    def __iter__(self) -> Iterator[LeaseRun]:
        return (run for runs in self._runs.values() for run in runs)

    def find(self, partition: int, offset: int) -> LeaseRun | None:
        """The run of which this message is a member."""
        runs = self._runs.get(partition)
        if not runs or offset < runs[0].base:
            return None
        run = runs[bisect_right(runs, offset, key=_BASE) - 1]
        return run if run.members >> offset - run.base & 1 else None

    def from_offset(self, partition: int, offset: int) -> list[LeaseRun]:
        """Returns the runs that may have members from this offset on, in order."""
        runs = self._runs.get(partition, [])
        return runs[max(bisect_right(runs, offset, key=_BASE) - 1, 0) :]

    def add(self, run: LeaseRun) -> None:
        insort(self._runs.setdefault(run.partition, []), run, key=_BASE)

    def remove(self, run: LeaseRun, offset: int, count: int) -> None:
        """Removes successive members, and removes the run itself once it is empty."""
        assert 0 < count <= run.count_from(offset), "only members leave a run"
        run.members ^= (1 << count) - 1 << offset - run.base
        if not run.members:
            runs = self._runs[run.partition]
            del runs[bisect_left(runs, run.base, key=_BASE)]
