"""Drains several queues, whose handlers may publish to each other. `rounds.ts` in TypeScript has the same rules.

- Each round lists the queues by their names, and drains only those that store a job.
- The drain ends after a round without a delivery, once the cluster has started the jobs that flows make due. Postponed
  jobs could return for ever, so it also ends after `STALE_ROUNDS_MAX` rounds in a row in which no job was new or has
  succeeded.
- If there is no job at all, it visits the queues that the list lacks. That shows a wrong token or a missing topic.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from falconq_cluster.client.answers import Topic
from falconq_cluster.client.calls import jobs as of_jobs
from falconq_cluster.client.calls import topics
from falconq_cluster.client.errors import Forbidden, TopicNotFound
from falconq_cluster.client.workers.base import BaseWorker, run_workers
from falconq_cluster.client.workers.engine.engine import Engine
from falconq_cluster.client.workers.engine.host import Host
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leasing.leases import Source

STALE_ROUNDS_MAX = 2
LOOK_S, DUE_S_MAX = 0.02, 10.0
"""A drain looks this often whether a job that is about to start has started, and at most this long after its last job.

A notice can stay due for longer, as when its topic is full.
"""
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
    deadline = time.monotonic() + DUE_S_MAX
    is_last_round = False
    while stale_count < STALE_ROUNDS_MAX:
        found = await _topics(workers)
        chosen = [each for each in workers if _stores_job(found.get(each.topic))]
        if not chosen and not seen:
            chosen = [each for each in workers if each.topic not in found]
        before, delivered = total, set[tuple[str, str]]()
        for worker in chosen:
            total += await run_workers([worker], is_draining=True, host=_RecordingHost(delivered))
        if delivered:
            stale_count = stale_count + 1 if total == before and delivered <= seen else 0
            seen |= delivered
            deadline = time.monotonic() + DUE_S_MAX
            is_last_round = False
            continue
        with_flows = [each.name for each in found.values() if each.outcome_bytes]
        if is_last_round or not with_flows:
            break
        await _wait_for_due_flows(workers[0], with_flows, deadline)
        is_last_round = True
    return total


def _stores_job(topic: Topic | None) -> bool:
    return topic is not None and topic.stored_count + topic.delayed_count > 0


async def _topics(workers: Sequence[BaseWorker[Any]]) -> dict[str, Topic]:
    """Returns each worker's topic, unless it is missing or the token may not see it."""
    plan, found = workers[0]._plan, dict[str, Topic]()  # noqa: SLF001
    for first in range(0, len(workers), NAMES_MAX):
        names = [each.topic for each in workers[first : first + NAMES_MAX]]
        page = await plan.ask(topics.topics(names=names, count=NAMES_MAX, fresh=True), plan.timeout_s)
        found.update((each.name, each) for each in page)
    return found


async def _wait_for_due_flows(worker: BaseWorker[Any], names: Sequence[str], deadline: float) -> None:
    """Waits until none of these topics has had a due flow since the last wait, as one may make another due."""
    plan, unchecked = worker._plan, list(names)  # noqa: SLF001
    while unchecked and time.monotonic() < deadline:
        with suppress(Forbidden, TopicNotFound):
            if await plan.ask(of_jobs.has_due_flows(unchecked.pop()), plan.timeout_s):
                await asyncio.sleep(LOOK_S)
                unchecked = list(names)
