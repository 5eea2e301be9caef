"""What a load has measured: latencies, errors, events and pauses.

Rules:
- Memory does not grow with the number of requests: latencies are counted by size, exact to 1 %.
- What is done after the end of the measured time is not in the rate, but its latency counts.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec

EXACT_BITS = 7
SLICES = 200
"""The measured time is divided into at most this many intervals, each of which is one point of the chart."""
PAUSE_S_MIN = 0.05


class Latencies:
    """A histogram of latencies."""

    def __init__(self) -> None:
        self.counts: dict[int, int] = {}
        """Maps a latency in microseconds, rounded down to `EXACT_BITS` significant bits, to how often it occurred."""
        self.max_us = 0

    def add(self, seconds: float) -> None:
        us = max(int(seconds * 1e6), 0)
        self.max_us = max(self.max_us, us)
        cut = max(us.bit_length() - EXACT_BITS, 0)
        key = us >> cut << cut
        self.counts[key] = self.counts.get(key, 0) + 1

    def merge(self, other: Latencies) -> None:
        for key, count in other.counts.items():
            self.counts[key] = self.counts.get(key, 0) + count
        self.max_us = max(self.max_us, other.max_us)

    @property
    def count(self) -> int:
        return sum(self.counts.values())

    def percentile_ms(self, percent: float) -> float:
        """Returns the latency at this percentile, or 0 if none was recorded."""
        left = self.count * percent / 100
        for key in sorted(self.counts):
            left -= self.counts[key]
            if left <= 0:
                return key / 1000
        return self.max_us / 1000


class Shown(msgspec.Struct, frozen=True, rename="camel"):
    """The base class of the results that are printed. Their fields are in camelCase in JSON."""


class Operation(Shown, frozen=True):
    """The throughput and latencies of one kind of request."""

    name: str
    requests: int
    messages_per_second: float
    requests_per_second: float
    p50_ms: float
    p90_ms: float
    p99_ms: float
    max_ms: float


class Event(Shown, frozen=True):
    """Something that happened to the cluster."""

    at_s: float
    text: str


class Pause(Shown, frozen=True):
    """A period in which no request succeeded."""

    at_s: float
    ms: float


class Point(Shown, frozen=True):
    """The figures of one interval of the measured time, which is one point of the chart."""

    at_s: float
    requests: int
    p50_ms: float
    p99_ms: float
    max_ms: float
    errors: int


@dataclass(slots=True)
class _Slice:
    latencies: Latencies = field(default_factory=Latencies)
    error_count: int = 0


class Figures:
    """All that is measured from 0 to `seconds`."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.errors: Counter[str] = Counter()
        self.events: list[Event] = []
        self.pauses: list[Pause] = []
        self.message_count = 0
        self._messages: Counter[str] = Counter()
        self._latencies: dict[str, Latencies] = {}
        self._slice_s = max(seconds / SLICES, 0.05)
        self._slices: dict[int, _Slice] = {}
        self._answered_s = 0.0

    def answered(self, name: str, *, began_s: float, now_s: float) -> None:
        """Records the latency of a successful request, unless it began during the warm-up."""
        if began_s < 0:
            return
        if name not in self._latencies:
            self._latencies[name] = Latencies()
        self._latencies[name].add(now_s - began_s)
        self._slice(now_s).latencies.add(now_s - began_s)
        if now_s - self._answered_s >= PAUSE_S_MIN:
            self.pauses.append(Pause(self._answered_s, (now_s - self._answered_s) * 1000))
        self._answered_s = now_s

    def done(self, name: str, count: int, *, now_s: float) -> None:
        """Counts messages that were published, delivered or acknowledged."""
        if 0 <= now_s <= self.seconds:
            self._messages[name] += count
            self.message_count += count

    def failed(self, code: str, *, now_s: float, count: int = 1) -> None:
        if now_s >= 0:
            self.errors[code] += count
            self._slice(now_s).error_count += count

    def end(self, now_s: float) -> None:
        """Ends the measured time, perhaps early."""
        self.seconds = min(self.seconds, max(now_s, 0.001))
        if self.seconds - self._answered_s >= PAUSE_S_MIN:
            self.pauses.append(Pause(self._answered_s, (self.seconds - self._answered_s) * 1000))

    def operations(self) -> list[Operation]:
        return [
            Operation(
                name,
                each.count,
                round(self._messages[name] / self.seconds, 1),
                round(each.count / self.seconds, 1),
                p50_ms=each.percentile_ms(50),
                p90_ms=each.percentile_ms(90),
                p99_ms=each.percentile_ms(99),
                max_ms=each.max_us / 1000,
            )
            for name, each in self._latencies.items()
        ]

    def points(self) -> list[Point]:
        return [
            Point(
                round((place + 0.5) * self._slice_s, 3),
                each.latencies.count,
                each.latencies.percentile_ms(50),
                each.latencies.percentile_ms(99),
                each.latencies.max_us / 1000,
                each.error_count,
            )
            for place, each in sorted(self._slices.items())
        ]

    def recent(self, now_s: float, *, seconds: float = 1.0) -> Latencies:
        """Returns the latencies of the last `seconds`, for the live progress display."""
        found = Latencies()
        for place in range(int(max(now_s - seconds, 0) / self._slice_s), int(max(now_s, 0) / self._slice_s) + 1):
            if place in self._slices:
                found.merge(self._slices[place].latencies)
        return found

    def _slice(self, now_s: float) -> _Slice:
        place = int(now_s / self._slice_s)
        if place not in self._slices:
            self._slices[place] = _Slice()
        return self._slices[place]


def longest(pauses: Iterable[Pause]) -> Pause | None:
    return max(pauses, key=lambda pause: pause.ms, default=None)


def pause_before(pauses: Iterable[Pause], *, after_s: float, until_s: float) -> Pause | None:
    """Returns the longest pause that began between the two times.

    If a new leader was seen at `until_s`, this is the outage that the change of leader caused.
    """
    return longest(pause for pause in pauses if after_s <= pause.at_s <= until_s)
