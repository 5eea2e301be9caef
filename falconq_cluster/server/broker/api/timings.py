"""How long the recent jobs of one consumer waited and ran, as node/monitoring/timings.py samples them."""

from array import array
from bisect import bisect_left
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

TIMINGS_WINDOW_MS = 5 * 60_000
"""The current percentiles are those of this time."""
TIMINGS_INTERVAL_MS = 30_000
"""The history of the percentiles has one data point for each interval of this length."""
_AVERAGED_COUNT = 5
"""The newest sample has one part in this many in a moving average."""


class Percentiles(NamedTuple):
    """The median and the 95th percentile of some durations."""

    median_ms: int
    p95_ms: int


class Samples:
    """Sampled durations, the oldest first. Times are on the cluster's elapsed-time clock."""

    __slots__ = ("_durations_ms", "_times_ms", "_weights")

    def __init__(self) -> None:
        self._times_ms = array("q")
        self._durations_ms = array("q")
        self._weights = array("q")

    def __len__(self) -> int:
        return len(self._times_ms)

    def add(self, at_ms: int, duration_ms: int, weight: int) -> None:
        """Adds a duration that stands for `weight` jobs."""
        self._times_ms.append(at_ms)
        self._durations_ms.append(duration_ms)
        self._weights.append(weight)

    def forget_before(self, at_ms: int) -> None:
        count = bisect_left(self._times_ms, at_ms)
        del self._times_ms[:count], self._durations_ms[:count], self._weights[:count]

    def percentiles(self, start_ms: int, stop_ms: int) -> Percentiles | None:
        """Returns the percentiles of the samples from `start_ms` until before `stop_ms`, or None without any."""
        part = slice(bisect_left(self._times_ms, start_ms), bisect_left(self._times_ms, stop_ms))
        ordered = sorted(zip(self._durations_ms[part], self._weights[part], strict=True))
        if not ordered:
            return None
        ranks = list(accumulate(weight for _, weight in ordered))
        return Percentiles(*(ordered[bisect_left(ranks, share * ranks[-1])][0] for share in (0.5, 0.95)))


@dataclass(slots=True, eq=False)
class JobTimings:
    """The samples of one consumer."""

    waits: Samples = field(default_factory=Samples)
    """Each is the time from when a job was due until its first try began."""
    runs: Samples = field(default_factory=Samples)
    """Each is the time for which a handler ran, as its worker has reported it, or else the duration of the lease."""
    lease_ms: int = 0
    """A moving average of how long its workers hold a job, or 0 until one has ended."""

    def add_lease(self, duration_ms: int) -> None:
        before_ms = self.lease_ms or duration_ms
        self.lease_ms = max(before_ms + (duration_ms - before_ms) // _AVERAGED_COUNT, 1)
