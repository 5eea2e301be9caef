"""Drains several queues, whose handlers may publish to each other. `rounds.ts` in TypeScript has the same rules.

- Each round lists the topics, and drains only the queues that store a job.
- The drain ends after a round without a delivery. Postponed jobs could return for ever, so it also ends after
  `STALE_ROUNDS_MAX` rounds in a row in which no job was new or has succeeded.
- If there is no job at all, it visits the queues that the list lacks. That shows a wrong token or a missing topic.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from falconq_cluster.client.calls import topics
from falconq_cluster.client.workers.base import BaseWorker, run_workers
from falconq_cluster.client.workers.engine import Engine
from falconq_cluster.client.workers.host import Host
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leases import Source

STALE_ROUNDS_MAX = 2
PAGE_COUNT = 1000


class _RecordingHost(Host[Engine]):
    """Adds the topic and the id of each delivered job to a set."""

    def __init__(self, delivered: set[tuple[str, str]]) -> None:
        super().__init__()
        self._delivered = delivered

    def received(self, engine: Engine, source: Source, jobs: Sequence[Job], lease_ids: Sequence[str]) -> None:  # noqa: ARG002
        self._delivered.update((source.topic, job.id) for job in jobs)


async def drain_in_rounds(workers: Sequence[BaseWorker[Any]]) -> int:
    """Returns how many jobs have succeeded."""
    total, stale_count, seen = 0, 0, set[tuple[str, str]]()
    while stale_count < STALE_ROUNDS_MAX:
        counts = await _job_counts(workers)
        chosen = [each for each in workers if counts.get(each.topic)]
        if not chosen and not seen:
            chosen = [each for each in workers if each.topic not in counts]
        before, delivered = total, set[tuple[str, str]]()
        for worker in chosen:
            total += await run_workers([worker], is_draining=True, host=_RecordingHost(delivered))
        if not delivered:
            break
        stale_count = stale_count + 1 if total == before and delivered <= seen else 0
        seen |= delivered
    return total


async def _job_counts(workers: Sequence[BaseWorker[Any]]) -> dict[str, int]:
    """Returns how many messages each topic stores."""
    plan, counts, after = workers[0]._plan, dict[str, int](), None  # noqa: SLF001
    while True:
        page = await plan.ask(topics.topics(after=after, count=PAGE_COUNT, fresh=True), plan.timeout_s)
        counts.update((each.name, each.stored_count + each.delayed_count) for each in page)
        if len(page) < PAGE_COUNT:
            return counts
        after = page[-1].name
