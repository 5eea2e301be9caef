"""Tells whether a backlog grows or shrinks, whatever the rhythm of its arrivals, and how fast its workers finish jobs.

A `Trend` begins when a consumer stops keeping up, and ends when it keeps up again, so it never looks back further than
the backlog is old.

Workers fall behind if the jobs of each burst must wait longer than those of the burst before. That is known as soon as
a burst has arrived, from the backlog ahead of its last job. The age of the oldest job would tell it only later, and
also grows while workers clear a single large burst.

- A *rise* is a burst, or a stream of arrivals, that the workers have not made up for. It is forgotten once the backlog
  is smaller than it was before.
- A backlog grows while its rises keep reaching new peaks in their own rhythm. So that takes three bursts, however far
  apart they are, or a stream that goes on. It ends when the next peak is overdue.
- The *pace* is the rate of completions while the workers were at work, over 30 seconds or three jobs. It starts anew
  when they return from an absence.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from falconq_cluster.server.broker.api.activity import RATE_WINDOW_MS

JOBS_IN_WINDOW = 3
BURST_MS = 5000
"""Arrivals within this time of a backlog's beginning are its burst, and a shorter pause does not end a stream."""
ABSENCE_MS = 10_000
"""The workers were absent if no job has ended for this long, and for as long as three jobs take."""
SLACK = 1.5
"""A pause belongs to a rhythm if it is at most this many times as long as another pause."""
SPREADS = 3
"""If the pauses differ, as between bursts at random times, one may also be longer by this many times their range."""
PAUSES_FOR_SPREAD = 6
"""With fewer pauses, a few bursts that happen to come close together would pass for a rhythm."""
RISES_MAX = 32
BURSTS_AVERAGED = 8
"""The rate of arrivals is a mean over up to this many of their longest pauses, or of windows if those are longer."""
_SLOTS = 60
"""Counts are merged into about this many slots of a window, so that long jobs need no more memory than short ones."""

_Counts = list[tuple[int, int]]
"""The monotonic time and the count of each slot, the oldest first."""


@dataclass(slots=True)
class _Rise:
    """The backlog was `floor` before `first_ms`, and `peak` at `last_ms`. Both count from the trend's beginning."""

    first_ms: int
    last_ms: int
    floor: int
    peak: int


@dataclass(slots=True)
class _Arrivals:
    """Averages the arrivals after `since_ms` over several bursts."""

    since_ms: int
    last_ms: int
    count: float = 0
    pause_ms: int = 0
    """The longest time between two arrivals."""

    def add(self, now_ms: int, count: int, window_ms: int) -> None:
        if count:
            if now_ms - self.last_ms > max(BURST_MS, 2 * self.pause_ms):
                self.since_ms, self.count = self.last_ms, 0  # The earlier arrivals had another rhythm.
            self.count += count
            self.pause_ms, self.last_ms = max(self.pause_ms, now_ms - self.last_ms), now_ms
        if (span_ms := now_ms - self.since_ms) > BURSTS_AVERAGED * max(self.pause_ms, window_ms):
            self.since_ms, self.count = now_ms - span_ms // 2, self.count / 2

    def rate(self, now_ms: int) -> float:
        """Returns 0 once the next arrival is overdue. Until then, the present pause is left out as incomplete."""
        if now_ms - self.last_ms > max(BURST_MS, SLACK * self.pause_ms):
            return 0
        return 1000 * self.count / max(self.last_ms - self.since_ms, 1)


class Trend:
    """The arrivals and completions of one consumer since its backlog began. Rates are per second."""

    def __init__(self, now_ms: int) -> None:
        self._since_ms = self._working_ms = now_ms
        """`_working_ms` is the time from which the completions count toward the pace."""
        self._completions: _Counts = []
        self._changes: _Counts = []
        """The arrivals minus the completions, within the window."""
        self._backlog = 0
        self._rises: deque[_Rise] = deque(maxlen=RISES_MAX)
        """The oldest comes first, and so has the lowest floor."""
        self._arrivals = _Arrivals(now_ms, now_ms)
        """The arrivals since the backlog last grew, without the burst that began it."""
        self.pace = self.growth = 0.0
        """`growth` is negative while the backlog shrinks. One late burst can make it positive without `is_growing`."""
        self.is_growing = False

    def add(self, previous_ms: int, now_ms: int, *, arrived: int, completed: int, job_ms: int) -> None:
        """Takes the counts between two samples. `job_ms` is how long a job usually takes, or 0 if that is unknown."""
        step_ms = max(job_ms, now_ms - previous_ms, 1)
        window_ms = max(RATE_WINDOW_MS, JOBS_IN_WINDOW * step_ms)
        stream_pause_ms = max(BURST_MS, SLACK * step_ms)
        self._update_pace(now_ms, completed, step_ms, window_ms)
        self._update_rises(now_ms, arrived, completed, stream_pause_ms)

        start_ms = max(now_ms - window_ms, self._since_ms, min(self._since_ms + BURST_MS, previous_ms))
        _note(self._changes, now_ms, arrived - completed, window_ms)
        self._changes = [each for each in self._changes if each[0] > start_ms]
        peaks = self._growing_peaks(now_ms, window_ms, stream_pause_ms)
        self.is_growing = bool(peaks)
        if peaks:
            self._arrivals = _Arrivals(peaks[-1].last_ms, peaks[-1].last_ms)
        elif now_ms > self._since_ms:
            self._arrivals.add(now_ms, arrived, window_ms)

        if not peaks:
            self.growth = self._arrivals.rate(now_ms) - self.pace
        elif len(peaks) > 1:
            self.growth = 1000 * (peaks[-1].peak - peaks[0].peak) / (peaks[-1].last_ms - peaks[0].last_ms)
        else:
            self.growth = max(1000 * _total(self._changes, start_ms) / (now_ms - start_ms), 0)

    def _update_pace(self, now_ms: int, completed: int, step_ms: int, window_ms: int) -> None:
        """Measures up to the last completion, so the pace is steady between long jobs, until one is overdue."""
        absence_ms = max(ABSENCE_MS, JOBS_IN_WINDOW * step_ms)
        if completed and (not self._completions or now_ms - self._completions[-1][0] > absence_ms):
            self._working_ms = now_ms - step_ms
        _note(self._completions, now_ms, completed, window_ms)
        while self._completions and self._completions[0][0] <= now_ms - window_ms:
            self._working_ms = max(self._working_ms, self._completions.pop(0)[0])
        if not self._completions:
            self.pace = 0
            return
        span_ms = max(self._completions[-1][0], now_ms - step_ms) - self._working_ms
        self.pace = 1000 * _total(self._completions, self._working_ms) / max(span_ms, 1)

    def _update_rises(self, now_ms: int, arrived: int, completed: int, stream_pause_ms: float) -> None:
        rises, before = self._rises, self._backlog
        self._backlog += arrived - completed
        while rises and rises[-1].floor > self._backlog:
            rises.pop()
        if not arrived or arrived < completed:
            return
        for rise in rises:
            if rise.peak <= self._backlog and now_ms - rise.last_ms <= stream_pause_ms:
                rise.last_ms, rise.peak = now_ms, self._backlog
                break
        else:
            rises.append(rise := _Rise(now_ms, now_ms, before, self._backlog))
        while rises[-1] is not rise:
            rises.pop()

    def _growing_peaks(self, now_ms: int, window_ms: int, stream_pause_ms: float) -> list[_Rise]:
        """Returns the latest rises that show the backlog to grow, or none.

        They must span a window, which evens out the completions, unless the backlog has grown from its beginning.
        """
        peaks: list[_Rise] = []
        for rise in reversed(self._rises):
            peaks = [rise, *(later for later in peaks if later.peak >= rise.peak)]
            span_ms = peaks[-1].last_ms - rise.first_ms
            is_long = span_ms >= window_ms or (span_ms > 0 and rise.first_ms == self._since_ms)
            if is_long and _has_rhythm(peaks, now_ms, min(stream_pause_ms, span_ms)):
                return peaks
        return []


def _has_rhythm(peaks: Sequence[_Rise], now_ms: int, allowed_ms: float) -> bool:
    """Whether no pause between the peaks or after them is unusual. A long one is usual once it has occurred twice."""
    pauses = sorted(later.first_ms - earlier.last_ms for earlier, later in pairwise(peaks))
    usual_ms = pauses[-2] if len(pauses) > 1 else 0
    spread_ms = usual_ms - pauses[0] if len(pauses) >= PAUSES_FOR_SPREAD else 0
    longest_ms = max([*pauses, now_ms - peaks[-1].last_ms])
    return longest_ms <= max(allowed_ms, SLACK * usual_ms, usual_ms + SPREADS * spread_ms)


def _note(counts: _Counts, now_ms: int, count: int, window_ms: int) -> None:
    if count:
        slot_ms = window_ms // _SLOTS
        is_same_slot = bool(counts) and counts[-1][0] // slot_ms == now_ms // slot_ms
        counts.append((now_ms, count + (counts.pop()[1] if is_same_slot else 0)))


def _total(counts: _Counts, start_ms: int) -> int:
    return sum(count for at_ms, count in counts if at_ms > start_ms)
