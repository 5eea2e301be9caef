"""Drains several queues, whose handlers may publish to each other. `rounds.ts` in TypeScript has the same rules.

- Each round lists the queues by their names, and drains only those that store a job.
- The drain ends after a round without a delivery. Postponed jobs could return for ever, so it also ends after
  `STALE_ROUNDS_MAX` rounds in a row in which no job was new or has succeeded.
- If there is no job at all, it visits the queues that the list lacks. That shows a wrong token or a missing topic.
"""

from collections.abc import Sequence
from typing import Any

from falconq_cluster.client.calls import topics
from falconq_cluster.client.workers.base import BaseWorker, run_workers
from falconq_cluster.client.workers.engine import Engine
from falconq_cluster.client.workers.host import Host
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leases import Source

STALE_ROUNDS_MAX = 2
NAMES_MAX = 32
"""So many of the longest names fit into a request line."""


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
    """Returns how many messages each worker's topic stores, unless it is missing or the token may not see it."""
    plan, counts = workers[0]._plan, dict[str, int]()  # noqa: SLF001
    for first in range(0, len(workers), NAMES_MAX):
        names = [each.topic for each in workers[first : first + NAMES_MAX]]
        page = await plan.ask(topics.topics(names=names, count=NAMES_MAX, fresh=True), plan.timeout_s)
        counts.update((each.name, each.stored_count + each.delayed_count) for each in page)
    return counts
