"""Finds the reasons why a run without anomalies still proves nothing, such as too little load or too few faults."""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

from chaos.judge.jobs import publishes_after_drain
from chaos.judge.operations import NEVER, History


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
    jobs_min: int = 50
    """The number of a pipeline's jobs that must have run. It takes the place of both minimums of publishes."""
    kills_min: int = 0
    """The number of a pipeline's workers that must have been killed."""


def reasons_for_void(history: History, required: Requirements) -> Iterator[str]:
    """Yields each requirement that the run missed."""
    changes = leader_changes(history)
    if changes < required.leader_changes_min:
        yield f"the leader changed {changes} times, fewer than {required.leader_changes_min}"
    if len(history.faults) < required.faults_min:
        yield f"there were {len(history.faults)} faults, fewer than {required.faults_min}"
    if history.dropped_bytes < required.dropped_min:
        yield "no power loss found unsynced data"
    if len(history.digests) < required.digests_min:
        yield f"the nodes' stores were compared {len(history.digests)} times, fewer than {required.digests_min}"
    yield from (_of_pipeline if history.pipeline.limits else _of_messages)(history, required)


def _of_messages(history: History, required: Requirements) -> Iterator[str]:
    acknowledged = sum(publish.end is not None for publish in history.publishes.values())
    if acknowledged < required.acknowledged_min:
        yield f"{acknowledged} publishes were acknowledged, fewer than {required.acknowledged_min}"
    if not history.stored:
        yield "the stored messages were not read after the run"
    starts = sorted(publish.start for publish in history.publishes.values())
    overlap: dict[str, int] = {}
    for fault in history.faults:
        met = bisect_left(starts, fault.end) - bisect_left(starts, fault.start)
        overlap[fault.mode] = overlap.get(fault.mode, 0) + met
    for mode, met in overlap.items():
        if met < required.overlap_min:
            yield f"{met} publishes began during faults of class {mode}, fewer than {required.overlap_min}"


def _of_pipeline(history: History, required: Requirements) -> Iterator[str]:
    pipeline = history.pipeline
    for limit in pipeline.limits:
        if limit not in pipeline.reached:
            yield f"the limit {limit} was never reached"
    ran = [job for job in pipeline.jobs.values() if job.name in pipeline.runs]
    if len(ran) < required.jobs_min:
        yield f"{len(ran)} jobs ran, fewer than {required.jobs_min}"
    for topic in sorted(pipeline.topics - {job.topic for job in ran}):
        yield f"no job of {topic} ran"
    if pipeline.kill_count < required.kills_min:
        yield f"{pipeline.kill_count} workers were killed, fewer than {required.kills_min}"
    if not pipeline.is_audited:
        yield "the jobs' outcomes were not read after the run"
    for topic in sorted(pipeline.topics - publishes_after_drain(history).keys()):
        yield f"no publish to {topic} was tried after the pipeline had drained"
    # A job is unfinished at least from its publish until its first run.
    spans = [(history.publishes[job.v].end or NEVER, pipeline.runs[job.name][0].start) for job in ran]
    for mode in sorted({fault.mode for fault in history.faults}):
        faults = [fault for fault in history.faults if fault.mode == mode]
        if not any(accepted < fault.end and fault.start < started for fault in faults for accepted, started in spans):
            yield f"no job was waiting during faults of class {mode}"


def leader_changes(history: History) -> int:
    """Counts the observed changes of leader."""
    names = [name for _, name in history.leaders if name]
    return sum(before != after for before, after in pairwise(names))
