"""Runs the workers of a flow within a test."""

from __future__ import annotations

import time
from typing import Any

from falconq_cluster.client import AsyncClient, AsyncWorker, Client, FlowProgress, Handlers, Queue, Worker
from falconq_cluster.client.log import log

IDLE_S = 3.0
_PAUSE_MS = 20


def drain_flow(
    client: Client, topic: Queue[Any, Any] | str, job_id: str, *workers: Handlers | Worker[Any], idle_s: float = IDLE_S
) -> FlowProgress:
    """Drains the workers in turn until the kept job and all its steps have ended, and returns their counts.

    A final job is due a moment after its last step, so a single `drain` may miss it. If no worker has had anything to
    do for `idle_s`, as when a step waits for its retry, this logs a warning and returns, so check `ended`.
    """
    if any(isinstance(each, AsyncClient | AsyncWorker) for each in (client, *workers)):
        raise TypeError("drain_flow blocks; with an AsyncClient or its workers, await drain_flow_async instead")
    flow = _Flow(topic, job_id, idle_s)
    while True:
        count = sum(each.drain(client) if isinstance(each, Handlers) else each.drain() for each in workers)
        if flow.is_over(count, progress := client.flow_progress(flow.topic, job_id, wait_ms=_PAUSE_MS)):
            return progress


async def drain_flow_async(
    client: AsyncClient,
    topic: Queue[Any, Any] | str,
    job_id: str,
    *workers: Handlers | AsyncWorker[Any],
    idle_s: float = IDLE_S,
) -> FlowProgress:
    """Works like `drain_flow`, for an `AsyncClient`. Handlers that are `async` run in the test's event loop."""
    if any(isinstance(each, Client | Worker) for each in (client, *workers)):
        raise TypeError("drain_flow_async takes an AsyncClient and its workers; for a Client, call drain_flow instead")
    flow = _Flow(topic, job_id, idle_s)
    while True:
        count = sum([await (each.drain(client) if isinstance(each, Handlers) else each.drain()) for each in workers])
        if flow.is_over(count, progress := await client.flow_progress(flow.topic, job_id, wait_ms=_PAUSE_MS)):
            return progress


class _Flow:
    """Decides when the drain of a flow ends."""

    def __init__(self, topic: Queue[Any, Any] | str, job_id: str, idle_s: float) -> None:
        self.topic = topic if isinstance(topic, str) else topic.name
        self._job_id = job_id
        self._idle_s = idle_s
        self._idle_until = time.monotonic() + idle_s

    def is_over(self, succeeded_count: int, progress: FlowProgress) -> bool:
        if succeeded_count:
            self._idle_until = time.monotonic() + self._idle_s
        if progress.ended or time.monotonic() < self._idle_until:
            return progress.ended
        text = "The flow of job %s has not ended, but no worker has had a job for %g s."
        log.warning(text, self._job_id, self._idle_s)
        return True
