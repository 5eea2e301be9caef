"""Reads the answer of a question's step before its handler runs, and reopens the question if that fails.

Reopening acknowledges the step and publishes a copy that waits again, so the worker sends it like a forward.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from falconq_cluster.client.log import log
from falconq_cluster.client.workers.job import Job, Reopening, Work, jobs_of, mark_as_reopened
from falconq_cluster.client.workers.leasing.outcomes import REASON_CHARS_MAX
from falconq_cluster.common.text import printable


class Answers(NamedTuple):
    """What a worker knows of the question whose steps it runs."""

    topic: str
    read: Callable[[Job], object]
    """Raises: ValueError if the job's answer does not fit its type."""
    timeout_ms: int


def reading_answers(handle: Callable[[Work], Any], answers: Answers, *, is_async: bool) -> Callable[[Work], Any]:
    """Wraps a handler with its middleware, so that they get only jobs whose answers can be read."""

    def readable(work: Work) -> Work | None:
        jobs = [job for job in jobs_of(work) if _read_or_reopen(job, answers)]
        if not jobs:
            return None
        return jobs if type(work) is list else work

    def handled(work: Work) -> None:
        if (rest := readable(work)) is not None:
            handle(rest)

    async def awaited(work: Work) -> None:
        if (rest := readable(work)) is not None:
            await handle(rest)

    return awaited if is_async else handled


def _read_or_reopen(job: Job, answers: Answers) -> bool:
    try:
        answers.read(job)
    except ValueError as error:
        reason = printable(str(error)[:REASON_CHARS_MAX])
        log.warning("Message %s of topic %s asks its question again, because %s", job.id, answers.topic, reason)
        mark_as_reopened(job, answers.topic, Reopening(reason, answers.timeout_ms))
        return False
    return True
