"""Finds the reasons why a run without anomalies still proves nothing, such as too little load or too few faults."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

from chaos.judge.operations import History


@dataclass(frozen=True, slots=True)
class Requirements:
    """The minimum of load and faults that makes a run valid."""

    acknowledged_min: int = 100
    leader_changes_min: int = 0
    faults_min: int = 1
    digests_min: int = 0
    """The number of comparisons of the nodes' stores."""
    dropped_min: int = 0
    """The total of unsynced bytes at the power losses."""
    overlap_min: int = 10
    """The number of publishes that must begin during the faults of each class. A fault without load tests nothing."""


def reasons_for_void(history: History, required: Requirements) -> Iterator[str]:
    """Yields each requirement that the run missed."""
    acknowledged = sum(publish.end is not None for publish in history.publishes.values())
    if acknowledged < required.acknowledged_min:
        yield f"{acknowledged} publishes were acknowledged, fewer than {required.acknowledged_min}"
    changes = leader_changes(history)
    if changes < required.leader_changes_min:
        yield f"the leader changed {changes} times, fewer than {required.leader_changes_min}"
    if len(history.faults) < required.faults_min:
        yield f"there were {len(history.faults)} faults, fewer than {required.faults_min}"
    if history.dropped_bytes < required.dropped_min:
        yield "no power loss found unsynced data"
    if not history.stored:
        yield "the stored messages were not read after the run"
    if len(history.digests) < required.digests_min:
        yield f"the nodes' stores were compared {len(history.digests)} times, fewer than {required.digests_min}"
    starts = sorted(publish.start for publish in history.publishes.values())
    overlap: dict[str, int] = {}
    for fault in history.faults:
        met = bisect_left(starts, fault.end) - bisect_left(starts, fault.start)
        overlap[fault.mode] = overlap.get(fault.mode, 0) + met
    for mode, met in overlap.items():
        if met < required.overlap_min:
            yield f"{met} publishes began during faults of class {mode}, fewer than {required.overlap_min}"


def leader_changes(history: History) -> int:
    """Counts the observed changes of leader."""
    names = [name for _, name in history.leaders if name]
    return sum(before != after for before, after in pairwise(names))
