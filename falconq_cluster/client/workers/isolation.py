"""Runs a suspect with no other job in its process, so that a crash shows who is to blame and harms nobody else."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from falconq_cluster.client.workers.job import Job

if TYPE_CHECKING:
    from falconq_cluster.client.workers.engine import Engine

log = logging.getLogger("falconq.client")

ALONE_WAIT_S = 60.0
"""A suspect waits this long for the other jobs to end. A job that hangs would otherwise halt the worker."""
ALONE_LOOK_S = 0.01


async def screen(engine: Engine, jobs: Sequence[Job]) -> tuple[Sequence[Job], Job | None]:
    """Returns the jobs that may begin, or else one that must run alone. It releases the others."""
    try:
        suspect = await engine.suspects.first_of(jobs)
    except asyncio.CancelledError:
        engine.release_now(jobs)
        raise
    if engine.host.is_isolating:
        suspect = None
    elif suspect is None:
        return jobs, None
    engine.release_now([job for job in jobs if job is not suspect])
    return (), suspect


async def run_alone(engine: Engine, job: Job) -> None:
    """Waits until the process holds no other lease, and keeps it so until the job has ended."""
    text = "Message %s of topic %s runs alone, because it may have crashed or frozen a process."
    log.warning(text, job.id, engine.source.topic)
    host, has_begun = engine.host, False
    host.is_isolating = True
    try:
        await _wait_for_others(engine)
        if not engine.runner.is_stopped and await engine.suspects.announce(job, engine.timeout_s):
            has_begun = True
            engine.receive([job], is_ahead=False)
            while engine.is_handling(job) and not engine.runner.is_stopped:
                await engine.wait_for_move()
            engine.suspects.clear(job)
    finally:
        if not has_begun:
            engine.release_now([job])
        host.is_isolating = False
        for each in host.engines:
            each.wake()


async def _wait_for_others(engine: Engine) -> None:
    deadline = time.monotonic() + ALONE_WAIT_S
    while any(each.is_working for each in engine.host.engines):
        if engine.runner.is_stopped or time.monotonic() > deadline:
            return
        await asyncio.sleep(ALONE_LOOK_S)
