"""Tells whether a backlog grows or shrinks, and how fast its workers finish jobs.

A `Trend` begins when a consumer stops keeping up, and ends when it keeps up again, so it never looks back further than
the backlog is old. Within that time it compares arrivals with completions over a window of 30 seconds, or of three jobs
if those take longer.

- A backlog grows only while jobs keep arriving, at least as fast as they end. The burst that began it does not count.
- The *pace* is the rate of completions while the workers were at work. It starts anew when they return from an absence.
"""

from itertools import pairwise

from falconq_cluster.server.broker.api.activity import RATE_WINDOW_MS

JOBS_IN_WINDOW = 3
BURST_MS = 5000
"""Arrivals within this time of a backlog's beginning are its burst, and a shorter pause does not end a stream."""
ABSENCE_MS = 10_000
"""The workers were absent if no job has ended for this long, and for as long as three jobs take."""
_SLOTS = 60
"""Counts are merged into about this many slots of a window, so that long jobs need no more memory than short ones."""

_Counts = list[tuple[int, int]]
"""The monotonic time and the count of each slot whose count is not 0, the oldest first."""


class Trend:
    """The arrivals and completions of one consumer since its backlog began. Rates are per second."""

    __slots__ = ("_arrivals", "_completions", "_since_ms", "_working_ms", "growth", "is_growing", "pace")

    def __init__(self, now_ms: int) -> None:
        self._since_ms = self._working_ms = now_ms
        """`_working_ms` is the time from which the completions count toward the pace."""
        self._arrivals: _Counts = []
        self._completions: _Counts = []
        self.pace = self.growth = 0.0
        """Both are 0 until a job has ended or arrived. `growth` is negative while the backlog shrinks."""
        self.is_growing = False

    def add(self, previous_ms: int, now_ms: int, *, arrived: int, completed: int, job_ms: int) -> None:
        """Takes the counts between two samples. `job_ms` is how long a job usually takes, or 0 if that is unknown."""
        step_ms = max(job_ms, now_ms - previous_ms, 1)
        window_ms = max(RATE_WINDOW_MS, JOBS_IN_WINDOW * step_ms)
        absence_ms = max(ABSENCE_MS, JOBS_IN_WINDOW * step_ms)
        if completed and (not self._completions or now_ms - self._completions[-1][0] > absence_ms):
            self._working_ms = now_ms - step_ms
        _note(self._completions, now_ms, completed, window_ms)
        _note(self._arrivals, now_ms, arrived, window_ms)
        while self._completions and self._completions[0][0] <= now_ms - window_ms:
            self._working_ms = max(self._working_ms, self._completions.pop(0)[0])
        self.pace = self._pace(now_ms - step_ms)

        start_ms = max(now_ms - window_ms, self._since_ms, min(self._since_ms + BURST_MS, previous_ms))
        self._arrivals = [each for each in self._arrivals if each[0] > start_ms]
        if not self._keeps_arriving(start_ms, now_ms):
            self.growth, self.is_growing = -self.pace or 0.0, False
            return
        seconds = (now_ms - start_ms) / 1000
        arrival_rate = _total(self._arrivals, start_ms) / seconds
        completion_rate = _total(self._completions, start_ms) / seconds
        self.is_growing = arrival_rate >= completion_rate
        is_pace_known = not self.is_growing and self.pace > arrival_rate
        self.growth = arrival_rate - (self.pace if is_pace_known else completion_rate)

    def _pace(self, overdue_ms: int) -> float:
        """Measures up to the last completion, so the pace is steady between long jobs, until one is overdue."""
        if not self._completions:
            return 0
        span_ms = max(self._completions[-1][0], overdue_ms) - self._working_ms
        return 1000 * _total(self._completions, self._working_ms) / max(span_ms, 1)

    def _keeps_arriving(self, start_ms: int, now_ms: int) -> bool:
        """Whether jobs arrive, and their present pause is at most twice as long as the longest earlier one."""
        times = [start_ms, *(at_ms for at_ms, _ in self._arrivals)]
        pauses = [later - earlier for earlier, later in pairwise(times)]
        return bool(pauses) and now_ms - times[-1] <= max(BURST_MS, 2 * max(pauses))


def _note(counts: _Counts, now_ms: int, count: int, window_ms: int) -> None:
    if count:
        slot_ms = window_ms // _SLOTS
        is_same_slot = bool(counts) and counts[-1][0] // slot_ms == now_ms // slot_ms
        counts.append((now_ms, count + (counts.pop()[1] if is_same_slot else 0)))


def _total(counts: _Counts, start_ms: int) -> int:
    return sum(count for at_ms, count in counts if at_ms > start_ms)
