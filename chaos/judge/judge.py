"""Judges a history. The same events always give the same verdict.

`stored.py`, `delivered.py`, `reading.py` and `jobs.py` look for anomalies, and any anomaly makes the run invalid. A run
without one is valid if it had enough load and faults (`coverage.py`), and void otherwise.
"""

import gc
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Literal

from chaos.judge.coverage import Requirements, leader_changes, reasons_for_void
from chaos.judge.delivered import judge_delivered
from chaos.judge.history import Event
from chaos.judge.jobs import judge_jobs
from chaos.judge.operations import Anomaly, History, fold
from chaos.judge.reading import judge_read
from chaos.judge.stored import judge_stored

SHOWN_PER_CODE = 3
"""All anomalies are counted, but only this many of each code are shown, because one fault can cause millions."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of judging one run."""

    kind: Literal["valid", "invalid", "void"]
    counts: dict[str, int]
    """The number of anomalies with each code."""
    anomalies: tuple[Anomaly, ...]
    reasons: tuple[str, ...]
    """Why the run is void."""
    operations: int
    acknowledged: int
    refused: int
    unknown: int
    delivered: int
    leader_changes: int
    faults: int
    dropped_bytes: int
    pipeline: str
    """The counts of a pipeline's jobs as a sentence, which is empty if the run had no pipeline."""

    def describe(self) -> Iterator[str]:
        """Yields the verdict as lines of text."""
        yield (
            f"{self.kind}: {self.operations} operations, {self.acknowledged} publishes acknowledged, {self.refused} "
            f"refused, {self.unknown} of unknown outcome, {self.delivered} deliveries, {self.leader_changes} changes "
            f"of leader, {self.faults} faults"
        )
        if self.pipeline:
            yield f"  {self.pipeline}"
        if self.dropped_bytes:
            yield f"  the power losses found {self.dropped_bytes} unsynced bytes"
        yield from (f"  void because {reason}" for reason in self.reasons)
        yield from (f"  {code}: {count}" for code, count in sorted(self.counts.items()))
        for anomaly in self.anomalies:
            yield f"  {anomaly.code}: {anomaly.summary}"
            yield from (f"      {line}" for line in anomaly.history)


def judge(events: Iterable[Event], required: Requirements | None = None) -> Verdict:
    """Returns the verdict on these events. Raises: ValueError if they are not a well-formed history."""
    was_enabled = gc.isenabled()
    gc.disable()  # The history has millions of objects and no cycles, so collections would only cost time.
    try:
        return judge_history(fold(events), required or Requirements())
    finally:
        if was_enabled:
            gc.enable()


def judge_history(history: History, required: Requirements) -> Verdict:
    """Returns the verdict on a history that `fold` has built."""
    counts: Counter[str] = Counter()
    kept: list[Anomaly] = []
    for anomaly in chain(judge_stored(history), judge_delivered(history), judge_read(history), judge_jobs(history)):
        counts[anomaly.code] += 1
        if counts[anomaly.code] <= SHOWN_PER_CODE:
            kept.append(anomaly)
    reasons = tuple(reasons_for_void(history, required))
    acknowledged = sum(publish.end is not None for publish in history.publishes.values())
    refused = sum(publish.failed for publish in history.publishes.values())
    return Verdict(
        kind="invalid" if counts else "void" if reasons else "valid",
        counts=dict(counts),
        anomalies=tuple(kept),
        reasons=reasons,
        operations=history.operation_count,
        acknowledged=acknowledged,
        refused=refused,
        unknown=len(history.publishes) - acknowledged - refused,
        delivered=sum(len(fetch.rows or ()) for fetch in history.fetches) + history.pipeline.run_count,
        leader_changes=leader_changes(history),
        faults=len(history.faults),
        dropped_bytes=history.dropped_bytes,
        pipeline=history.pipeline.describe(),
    )
