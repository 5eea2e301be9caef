"""Guesses which jobs may be killing their processes, for a cluster before version 12, which does not mark them.

A job is then a suspect if the supervisor remembers it, or if it keeps returning without an error: a worker reports an
error with each failure, but a process that dies reports nothing. Innocent jobs that ran in the same process become
suspects too, and succeed once they run alone.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Collection
from contextlib import suppress

from falconq_cluster.client.calls import jobs as of_jobs
from falconq_cluster.client.calls.cluster import cluster
from falconq_cluster.client.errors import ProblemError
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.plan import RunState
from falconq_cluster.client.workers.settings import Settings

MARKS_VERSION = 12
VERSION_S = 60.0
"""An older cluster is asked for its version again after this time, since it may have been upgraded."""
SUSPECT_COUNT = 3
"""From this delivery on, and in its last one, a job counts as one that keeps failing."""
LOOKUP_S = 1.0
"""The jobs of a pull wait at most this long for the lookups that tell whether one of them must run alone."""
LOOKUPS_MAX = 10
"""So many jobs are looked up at a time."""
CLEARED_MAX = 1_000


class Guesses:
    """The guesses of one run. It asks for the cluster's version when it first has a reason to guess."""

    def __init__(self, state: RunState, settings: Settings) -> None:
        self._state, self._settings = state, settings
        self.are_needed = False
        """Whether the cluster is older than version 12, or did not tell its version when it was asked."""
        self._ask_at = -math.inf
        self.cleared: deque[tuple[str | None, str]] = deque(maxlen=CLEARED_MAX)
        """The topics and ids of the jobs that have run alone here. A postponed one would otherwise do so every time."""

    def keeps_failing(self, job: Job) -> bool:
        most = self._settings.deliveries_max(job)
        return job.delivery_count >= (most if 1 < most < SUSPECT_COUNT else SUSPECT_COUNT)

    async def first_of(self, jobs: Collection[Job]) -> Job | None:
        """Returns a job that must run alone, if there is one."""
        state = self._state
        remembered = [job for job in jobs if (*state.source_of(job.topic), job.id) in state.host.suspects]
        returning = list(filter(self.keeps_failing, jobs))
        if (remembered or returning) and time.monotonic() >= self._ask_at:
            await self._ask_version()
        if not self.are_needed:
            return None
        cleared = set(self.cleared)
        remembered, returning = (
            [job for job in each if not job.crashes and (job.topic, job.id) not in cleared]
            for each in (remembered, returning)
        )
        if remembered:
            return remembered[0]
        with suppress(TimeoutError):
            async with asyncio.timeout(LOOKUP_S):
                for start in range(0, len(returning), LOOKUPS_MAX):
                    part = returning[start : start + LOOKUPS_MAX]
                    if any(found := await asyncio.gather(*map(self._has_no_error, part))):
                        return part[found.index(True)]
        return None

    async def _ask_version(self) -> None:
        try:
            version = (await self._state.plan.ask(cluster(), LOOKUP_S)).cluster_version or 0
        except ProblemError:
            version = 0
        self.are_needed = version < MARKS_VERSION
        self._ask_at = time.monotonic() + VERSION_S if self.are_needed else math.inf

    async def _has_no_error(self, job: Job) -> bool:
        topic, consumer = self._state.source_of(job.topic)
        try:
            found = await self._state.ask(of_jobs.job(topic, job.id, consumer=consumer, fresh=False), LOOKUP_S)
        except ProblemError:
            return False
        return not found.error
