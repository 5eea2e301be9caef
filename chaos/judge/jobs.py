"""Checks that the work that a pipeline has accepted gets done, and that its room then returns.

A sound job succeeds, counts no failure, and runs once. A job that is meant to fail ends as it was planned. The only
excuse is the death of a worker:

- A job may run again if the worker of its previous run has died. The death of any other worker is no excuse.
- A job may count one failure for each worker of its topic that has died, because a worker leases jobs ahead.
- Celery sends a task's next steps before it acknowledges the task. So a step may run again for each repeat of a parent.
"""

from collections.abc import Iterator
from itertools import pairwise

from chaos.judge.operations import NEVER, Anomaly, History, Publish
from chaos.judge.pipeline import (
    DEAD,
    FAILED,
    GONE,
    POISON,
    POISON_STARTS_MAX,
    SUCCEEDED,
    UNFINISHED,
    UNSENT,
    Job,
    Pipeline,
)

RUNS_SHOWN = 4


def judge_jobs(history: History) -> Iterator[Anomaly]:
    """Yields all anomalies of a pipeline."""
    pipeline = history.pipeline
    for death in pipeline.deaths:
        if not death.was_killed:
            yield Anomaly("worker_exited", f"the worker {death.worker} exited by itself at {history.moment(death.t)}")
    for name in sorted((pipeline.runs.keys() | pipeline.outcomes.keys()) - pipeline.jobs.keys()):
        yield Anomaly("job_not_accepted", f"no accepted publish has planned job {name}", _story(history, name))
    # A publish with an unknown outcome has taken effect if any of its jobs has left a trace.
    accepted = {v for v, publish in history.publishes.items() if publish.end is not None}
    accepted |= {job.v for job in pipeline.jobs.values() if job.name in pipeline.runs or _is_stored(pipeline, job)}
    for job in pipeline.jobs.values():
        if job.v in accepted:
            for code, problem in _problems(history, job):
                yield Anomaly(code, f"job {job.name} of {job.topic} {problem}", _story(history, job.name))
    for topic, publishes in publishes_after_drain(history).items():
        if all(publish.end is None for publish in publishes):
            summary = f"{topic} has accepted no publish since the pipeline drained: {publishes[-1].error}"
            yield Anomaly("no_room", summary, tuple(map(history.describe_publish, (publishes[0], publishes[-1]))))


def publishes_after_drain(history: History) -> dict[str, list[Publish]]:
    """Returns the publishes to each topic that have tested whether its room has returned."""
    found: dict[str, list[Publish]] = {}
    if (drained_at := history.pipeline.drained_at) is not None:
        for publish in history.publishes.values():
            if publish.start > drained_at:
                found.setdefault(publish.topic, []).append(publish)
    return found


def _is_stored(pipeline: Pipeline, job: Job) -> bool:
    return job.name in pipeline.outcomes and pipeline.outcomes[job.name].status in (*UNFINISHED, DEAD)


def _problems(history: History, job: Job) -> Iterator[tuple[str, str]]:
    pipeline = history.pipeline
    runs = pipeline.runs.get(job.name, [])
    if job.status == UNSENT:
        if runs or _is_stored(pipeline, job):
            yield "errback_called", "is the errback of a sound task, and was called"
        return
    if job.status == POISON:
        if len(runs) > POISON_STARTS_MAX:
            yield "poison_repeated", f"has ended {len(runs)} workers"
        if pipeline.is_audited and (job.name not in pipeline.outcomes or pipeline.outcomes[job.name].status != DEAD):
            yield "dead_letter_vanished", "ends its workers, but is no dead letter"
        return
    died_at = {death.worker: death.t for death in pipeline.deaths}
    excused = sum(died_at.get(before.worker, NEVER) < after.start for before, after in pairwise(runs))
    if not job.is_sent_once:
        excused += sum(max(0, len(pipeline.runs.get(parent, ())) - 1) for parent in job.parents)
    if len(runs) > job.tries + excused:
        yield "job_repeated", f"ran {len(runs)} times, and the deaths of workers explain only {excused} of the repeats"
    if job.status != DEAD and (count := _unexcused_failures(history, job)) > 0:
        yield "failure_counted", f"has counted {count} failures that no death of a worker explains"
    if pipeline.is_audited:
        yield from _of_outcome(pipeline, job)


def _unexcused_failures(history: History, job: Job) -> int:
    pipeline = history.pipeline
    runs, outcome = pipeline.runs.get(job.name, []), pipeline.outcomes.get(job.name)
    tries = max([1, outcome.tries if outcome else 1, *(run.delivery_count for run in runs)])
    first, last = history.publishes[job.v].start, runs[-1].start if runs else NEVER
    return tries - 1 - sum(death.topic == job.topic and first < death.t < last for death in pipeline.deaths)


def _of_outcome(pipeline: Pipeline, job: Job) -> Iterator[tuple[str, str]]:
    outcome = pipeline.outcomes.get(job.name)
    status = GONE if outcome is None else outcome.status
    has_run = any(run.end is not None for run in pipeline.runs.get(job.name, ()))
    if status in UNFINISHED:
        yield "job_unfinished", f"is still {status}"
    elif job.status == SUCCEEDED and status in (DEAD, FAILED):
        yield "sound_job_failed", f"is sound, but its status is {status}"
    elif not has_run:
        # A step whose parent has not ended as planned was never sent, and that parent is the anomaly.
        if all(_has_ended_as_planned(pipeline, pipeline.jobs[parent]) for parent in job.parents):
            yield "job_vanished", "was accepted or sent, but never ran to its end"
    elif job.status == DEAD and status != DEAD:
        yield "dead_letter_vanished", "has failed, but is no dead letter"
    elif not _has_ended_as_planned(pipeline, job):
        yield "wrong_outcome", f"has the status {status} instead of {job.status}"
    elif outcome is not None and job.result is not None and outcome.result != job.result:
        if outcome.result is not None:
            yield "wrong_outcome", f"has the result {outcome.result!r} instead of {job.result!r}"
        elif not (pipeline.may_omit_results and outcome.error):
            yield "result_lost", "has succeeded without its result"


def _has_ended_as_planned(pipeline: Pipeline, job: Job) -> bool:
    outcome = pipeline.outcomes.get(job.name)
    status = SUCCEEDED if outcome is None else outcome.status
    return job.name in pipeline.runs and status == job.status


def _story(history: History, name: str) -> tuple[str, ...]:
    """Describes the job's publish, its runs, the deaths of its topic's workers and its outcome, in order."""
    pipeline = history.pipeline
    lines: list[tuple[int, str]] = []
    job = pipeline.jobs.get(name)
    for each in (*(job.parents if job else ()), name):
        for run in pipeline.runs.get(each, [])[:RUNS_SHOWN]:
            end = "it never ends" if run.end is None else f"it ends at {history.moment(run.end)}"
            lines.append((run.start, f"{run.worker} runs job {each} as try {run.delivery_count}; {end}"))
    if job is not None:
        lines += [(death.t, f"{death.worker} dies") for death in pipeline.deaths if death.topic == job.topic]
    if (outcome := pipeline.outcomes.get(name)) is not None:
        tries = f" after {outcome.tries} tries" if outcome.tries > 0 else ""
        error = f": {outcome.error}" if outcome.error else ""
        lines.append((outcome.t, f"the status of job {name} is {outcome.status}{tries}{error}"))
    told = tuple(f"{history.moment(t)} {line}" for t, line in sorted(lines))
    return told if job is None else (history.describe_publish(history.publishes[job.v]), *told)
