"""Runs a job alone in its process if it is a *suspect*, which means that it may have crashed earlier processes.

Another crash then shows that this job is to blame, and harms no other job.

A drain never waits for the jobs of other runs, because one of their handlers may be waiting for that drain.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from falconq_cluster.client.workers.host import Host
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.plan import EngineView

log = logging.getLogger("falconq.client")

ALONE_WAIT_S = 60.0
"""A job that must run alone waits at most this long for the others to end, or one that hangs would halt the worker."""
ALONE_LOOK_S, STOP_LOOK_S = 0.01, 0.1
WITHDRAW_S = 2.0


class Process:
    """All running workers of this process, across its threads. A job that kills the process would end them all."""

    def __init__(self) -> None:
        self._hosts: tuple[Host[Any], ...] = ()
        self._lock = threading.Lock()
        self.is_isolating = False
        """Whether a job runs alone or waits to do so. Meanwhile only a drain takes another."""

    @property
    def engines(self) -> list[EngineView]:
        return [engine for host in self._hosts for engine in host.engines]

    @contextmanager
    def running(self, host: Host[Any]) -> Iterator[None]:
        with self._lock:
            self._hosts += (host,)
        try:
            yield
        finally:
            with self._lock:
                self._hosts = tuple(each for each in self._hosts if each is not host)

    def begin_isolating(self) -> bool:
        """Returns False if another job is alone already."""
        with self._lock:
            was_free, self.is_isolating = not self.is_isolating, True
        return was_free

    def forked(self) -> None:
        """Detaches a forked child from the workers, and drops its copies of their sockets.

        If the worker died, such a copy would keep its pull open, and the node would lease jobs to nobody.
        """
        for host in self._hosts:
            host.forked()
        for engine in self.engines:
            engine.runner.is_forked = True
            if engine.plan.transport is not None:
                engine.plan.transport.disown_sockets()
        self._hosts, self._lock, self.is_isolating = (), threading.Lock(), False


PROCESS = Process()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=PROCESS.forked)


async def screen(engine: EngineView, jobs: Sequence[Job]) -> tuple[Sequence[Job], Job | None]:
    """Returns the jobs that may begin, or else one that must run alone. It releases the others."""
    try:
        suspect = await engine.suspects.first_of(jobs)
    except asyncio.CancelledError:
        engine.release_now(jobs)
        raise
    if PROCESS.is_isolating and not engine.is_draining:
        suspect = None
    elif suspect is None:
        return jobs, None
    engine.release_now([job for job in jobs if job is not suspect])
    return (), suspect


async def run_alone(engine: EngineView, job: Job) -> None:
    """Runs the job alone: it waits for the other jobs of the process to end, and lets none start meanwhile."""
    is_isolating = PROCESS.begin_isolating()
    if not is_isolating and not engine.is_draining:
        engine.release_now([job])
        return
    text = "Message %s of topic %s runs alone, because it may have crashed or frozen a process."
    log.warning(text, job.id, engine.source.topic)
    suspects, has_begun = engine.suspects, False
    try:
        is_alone = await _wait_for_others(engine) and is_isolating
        # If another job still runs, the cluster is not told that this one is alone, or it could get the other's blame.
        if not engine.runner.is_stopped and (not is_alone or await suspects.announce(job, engine.timeout_s)):
            has_begun = True
            engine.receive([job], is_ahead=False)
            while engine.is_handling(job) and not engine.runner.is_stopped:
                await engine.wait_for_move(STOP_LOOK_S)
            if is_alone and engine.is_handling(job):
                await suspects.withdraw(job, WITHDRAW_S)
            suspects.clear(job)
    finally:
        if not has_begun:
            engine.release_now([job])
        if is_isolating:
            PROCESS.is_isolating = False
        for each in PROCESS.engines:
            each.wake_soon()


async def _wait_for_others(engine: EngineView) -> bool:
    """Waits up to `ALONE_WAIT_S` for the other jobs of this process, and returns whether they have all ended."""
    deadline = time.monotonic() + ALONE_WAIT_S
    while any(each.is_working for each in PROCESS.engines):
        if engine.runner.is_stopped or time.monotonic() > deadline or (engine.is_draining and not engine.is_working):
            return False
        await asyncio.sleep(ALONE_LOOK_S)
    return True
