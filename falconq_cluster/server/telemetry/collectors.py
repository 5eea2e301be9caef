"""Metrics that Prometheus' library would make too costly: those of each request, and those with thousands of rows.

Rules:
- Counting takes no lock, so each value is written by one thread at a time.
- A row is no object of its own: the garbage collector would stop the loop to look at thousands of them.
- The library writes the text, a bounded number of rows at a time.
"""

from abc import abstractmethod
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Any, cast

from prometheus_client import CollectorRegistry, Metric
from prometheus_client.core import CounterMetricFamily, Exemplar, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector

ROWS_MAX = 64
"""Rows that are written as text in one loop iteration: about 1 ms."""
END_OF_OPEN_METRICS = b"# EOF\n"

RowsKind = type[CounterMetricFamily] | type[GaugeMetricFamily]
Write = Callable[[CollectorRegistry], bytes]
Labels = tuple[str, ...]


class PartedMetric(Collector):
    """A metric that can be read in parts."""

    @abstractmethod
    def parts(self) -> Iterator[Metric]:
        """At least one part, each of at most `ROWS_MAX` rows. Values may change between two parts."""

    def collect(self) -> Iterator[Metric]:
        whole, *rest = self.parts()
        whole.samples += [sample for part in rest for sample in part.samples]
        yield whole

    def texts(self, write: Write) -> Iterator[bytes]:
        for number, part in enumerate(self.parts()):
            text = text_of(part, write)
            yield text.split(b"\n", 2)[2] if number else text  # Its help and type are said once.


class Rows(PartedMetric):
    """A metric of many rows, all of which are given anew for each scrape."""

    def __init__(self, kind: RowsKind, name: str, meaning: str, labels: Labels, shard: str) -> None:
        self._empty = partial(kind, name, meaning, labels=["shard", *labels])
        self._shard = shard
        self._width = len(labels)
        self._labels: list[str] = []
        """Those of all rows, one after the other."""
        self._values: list[float] = []

    def clear(self) -> None:
        self._labels, self._values = [], []

    def add(self, *labels: str, value: float) -> None:
        assert len(labels) == self._width
        self._labels += labels
        self._values.append(value)

    def parts(self) -> Iterator[Metric]:
        for start in range(0, len(self._values) or 1, ROWS_MAX):
            part = self._empty()
            for row, value in enumerate(self._values[start : start + ROWS_MAX], start):
                part.add_metric([self._shard, *self._labels[row * self._width : (row + 1) * self._width]], value)
            yield part


@dataclass(slots=True)
class Tally:
    """A number that only grows."""

    value: int = 0


class Tallies(PartedMetric):
    """A counter with labels."""

    def __init__(self, name: str, meaning: str, labels: Labels) -> None:
        self._empty = partial(CounterMetricFamily, name, meaning, labels=labels)
        self._rows: defaultdict[Labels, Tally] = defaultdict(Tally)

    def labels(self, *labels: str) -> Tally:
        return self._rows[labels]

    def parts(self) -> Iterator[Metric]:
        rows = list(self._rows.items())
        for start in range(0, len(rows) or 1, ROWS_MAX):
            part = self._empty()
            for labels, tally in rows[start : start + ROWS_MAX]:
                part.add_metric(labels, tally.value)
            yield part


class Durations:
    """Durations, counted in buckets."""

    __slots__ = ("_bounds_ns", "counts", "exemplars", "sum_ns")

    def __init__(self, bounds_s: Sequence[float]) -> None:
        self._bounds_ns = [round(bound * 1e9) for bound in bounds_s]
        self.counts = [0] * (len(bounds_s) + 1)
        """By bucket, without those of the lower ones; the last has no bound."""
        self.exemplars: list[Exemplar | None] = [None] * len(self.counts)
        self.sum_ns = 0

    def add(self, took_ns: int) -> None:
        self.counts[bisect_left(self._bounds_ns, took_ns)] += 1
        self.sum_ns += took_ns

    def add_many(self, took_ns: int, count: int) -> None:
        self.counts[bisect_left(self._bounds_ns, took_ns)] += count
        self.sum_ns += took_ns * count

    def observe(self, seconds: float) -> None:
        self.add(round(seconds * 1e9))

    def set_exemplar(self, took_ns: int, trace_id: str, *, at_ms: int) -> None:
        """Makes the trace the example of its bucket."""
        exemplar = Exemplar({"trace_id": trace_id}, took_ns / 1e9, at_ms / 1000)
        self.exemplars[bisect_left(self._bounds_ns, took_ns)] = exemplar


class Histograms(PartedMetric):
    """A histogram of seconds with labels."""

    def __init__(self, name: str, meaning: str, labels: Labels, bounds_s: Sequence[float]) -> None:
        self._empty = partial(HistogramMetricFamily, name, meaning, labels=labels)
        self._bounds = [*map(str, bounds_s), "+Inf"]
        self._rows: defaultdict[Labels, Durations] = defaultdict(partial(Durations, bounds_s))

    def labels(self, *labels: str) -> Durations:
        return self._rows[labels]

    def remove(self, *labels: str) -> None:
        self._rows.pop(labels, None)

    def parts(self) -> Iterator[Metric]:
        yield self._empty()
        for labels, row in list(self._rows.items()):
            part = self._empty()
            buckets: list[Any] = list(zip(self._bounds, accumulate(row.counts), row.exemplars, strict=True))
            part.add_metric(labels, buckets, row.sum_ns / 1e9)
            yield part


def text_of(metric: Metric, write: Write) -> bytes:
    """One metric, as a part of a scrape."""
    return write(cast(CollectorRegistry, _Family(metric))).removesuffix(END_OF_OPEN_METRICS)


class _Family:
    """One metric, as a registry."""

    def __init__(self, metric: Metric) -> None:
        self._metric = metric

    def collect(self) -> Iterator[Metric]:
        yield self._metric
