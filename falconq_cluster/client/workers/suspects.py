"""Finds the jobs that may be killing their processes. Such a job runs alone, so that no other shares its failures.

These jobs are called *suspects*. The cluster marks a suspect when it delivers it. With a cluster before 0.6.0, which
does not, a job is a suspect if it keeps returning without an error: a worker reports an error with each failure, but a
process that dies reports nothing. Innocent jobs that ran in the same process become suspects too, and succeed once they
run alone.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from falconq_cluster.client.calls import jobs as of_jobs
from falconq_cluster.client.calls import topics
from falconq_cluster.client.calls.queues import settle_groups
from falconq_cluster.client.errors import ProblemError, UnknownField
from falconq_cluster.client.workers.ahead import SETTINGS_S, suspect_count
from falconq_cluster.client.workers.host import Host
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.key_order import ordering_key
from falconq_cluster.client.workers.leases import Source
from falconq_cluster.client.workers.pulls import Ask

LOOKUP_S = 1.0
"""The jobs of a pull wait at most this long for the lookups that tell whether one of them must run alone."""
LOOKUPS_MAX = 10
"""So many jobs are looked up at a time."""
CLEARED_MAX = 1_000


class Suspects:
    """Finds the pulled jobs that may have crashed a process, and must therefore run alone.

    It makes requests only for a topic's first job, and for jobs that have failed before or can fail only once.
    """

    def __init__(self, ask: Ask, host: Host[Any], source_of: Callable[[Job], Source]) -> None:
        self._ask, self._host, self._source_of = ask, host, source_of
        self._deliveries_max: dict[str | None, int] = {}
        """The topics' `maxDeliveries`, by the `topic` of their jobs. It is 0 if there is none, or none is known."""
        self._read_at: dict[str | None, float] = {}
        self._cleared: deque[tuple[str | None, str]] = deque(maxlen=CLEARED_MAX)
        """The jobs that have run alone here without a crash. Otherwise a postponed one would run alone every time."""

    def clear(self, job: Job) -> None:
        """Records that the job has run alone without a crash, so that this worker no longer suspects it."""
        self._cleared.append((job.topic, job.id))

    def delivery_of(self, job: Job) -> str:
        """Returns which delivery of the job this is, for the log of its failure. Any thread may call it."""
        most = self._deliveries_max.get(job.topic)
        text = f"delivery {_try_of(job)}" + (f" of {most}" if most else "")
        return f"{text}, so it becomes a dead letter" if self.is_last(job) else text

    def is_last(self, job: Job) -> bool:
        """Returns whether a failure of this delivery is known to make a dead letter. Any thread may call it."""
        return 0 < self._deliveries_max.get(job.topic, 0) <= _try_of(job)

    async def first_of(self, jobs: Sequence[Job]) -> Job | None:
        """Returns a job of this pull that must run alone, if there is one."""
        limits, known = self._deliveries_max, self._host.suspects
        has_retries = bool([job for job in jobs if job.delivery_count > 1 or job.crashes])
        is_spread = bool(jobs) and jobs[0].topic is not None
        for job in {job.topic: job for job in (jobs if is_spread else jobs[:1])}.values():
            if has_retries or limits.get(job.topic, 1) == 1:
                await self._read_limit(job)
        if not known and not has_retries:
            return None
        heads: dict[object, Job] = {}  # A job can't run before an earlier one of its ordered key.
        for job in jobs:
            heads.setdefault(ordering_key(job) or job.id, job)
        if marked := next((job for job in heads.values() if job.crashes and job.crashes.must_run_alone), None):
            return marked
        cleared = set(self._cleared)
        candidates = [job for job in heads.values() if not job.crashes and (job.topic, job.id) not in cleared]
        for job in candidates:
            if (*self._source_of(job), job.id) in known:
                return job
        returning = [job for job in candidates if job.delivery_count >= suspect_count(limits.get(job.topic, 0))]
        with suppress(TimeoutError):
            async with asyncio.timeout(LOOKUP_S):
                for start in range(0, len(returning), LOOKUPS_MAX):
                    part = returning[start : start + LOOKUPS_MAX]
                    if any(found := await asyncio.gather(*map(self._has_no_error, part))):
                        return part[found.index(True)]
        return None

    async def announce(self, job: Job, timeout_s: float) -> bool:
        """Tells the cluster that the job now runs alone. If this returns False, it must not run."""
        try:
            return (await self._ask(settle_groups(*self._source_of(job), {"alone": [job.lease.id]}), timeout_s)).ok > 0
        except ProblemError as error:
            return isinstance(error, UnknownField)

    async def withdraw(self, job: Job, timeout_s: float) -> None:
        """Tells the cluster that a kill of this process would no longer be the job's fault."""
        with suppress(ProblemError):
            await self._ask(settle_groups(*self._source_of(job), {"stopping": [job.lease.id]}), timeout_s)

    async def _read_limit(self, job: Job) -> None:
        if time.monotonic() - self._read_at.get(job.topic, -math.inf) < SETTINGS_S:
            return
        self._read_at[job.topic] = time.monotonic()
        with suppress(ProblemError):
            topic = await self._ask(topics.topic(self._source_of(job).topic), LOOKUP_S)
            self._deliveries_max[job.topic] = topic.settings.get("maxDeliveries") or 0

    async def _has_no_error(self, job: Job) -> bool:
        topic, consumer = self._source_of(job)
        try:
            return not (await self._ask(of_jobs.job(topic, job.id, consumer=consumer, fresh=False), LOOKUP_S)).error
        except ProblemError:
            return False


def _try_of(job: Job) -> int:
    """Returns the number of this delivery among those that count toward `maxDeliveries`."""
    return job.delivery_count - (job.crashes.lost_count if job.crashes else 0)
