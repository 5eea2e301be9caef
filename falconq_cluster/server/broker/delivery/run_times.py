"""Passes on a worker's report of how long its handlers ran."""

from collections.abc import Mapping
from contextlib import suppress
from itertools import batched

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.delivery.lease_ids import read_lease_id
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.deliver import JOBS_MAX, ReportRuns


async def report_runs(
    waits: AsyncEngine, topic: str, consumer: str, ran_ms: Mapping[str, int], deadline_ms: int
) -> None:
    """Returns once the report is applied, so that it precedes the settlement. `ran_ms` is keyed by lease id.

    Nothing is raised, because a lost report must not cost a job its outcome.
    """
    runs = []
    for lease_id, duration_ms in ran_ms.items():
        with suppress(FalconQError):
            runs.append((*read_lease_id(lease_id)[0], duration_ms))
    parts = batched(runs, JOBS_MAX, strict=False)
    with suppress(FalconQError):
        await waits.propose_all([ReportRuns(NO_DEADLINE, topic, consumer, list(part)) for part in parts], deadline_ms)
