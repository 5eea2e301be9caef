"""Runs a job alone in its process if it is a *suspect*, which means that it may have crashed earlier processes.

The cluster marks a suspect when it delivers it. Another crash then shows that this job is to blame, and harms no other.

A drain never waits for the jobs of other runs, because one of their handlers may be waiting for that drain.
"""

import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from falconq_cluster.client.calls.settlements import settle_groups
from falconq_cluster.client.errors import ProblemError
from falconq_cluster.client.log import log
from falconq_cluster.client.workers.engine.dispatcher import Dispatcher
from falconq_cluster.client.workers.engine.keeper import Keeper
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leasing.key_order import ordering_key
from falconq_cluster.client.workers.leasing.settings import Settings

ALONE_WAIT_S = 60.0
"""A job that must run alone waits at most this long for the others to end, or one that hangs would halt the worker."""
ALONE_LOOK_S, STOP_LOOK_S = 0.01, 0.1
WITHDRAW_S = 2.0


class Process:
    """All running workers of this process, across its threads. A job that kills the process would end them all."""

    def __init__(self) -> None:
        self.runs: tuple[Isolation, ...] = ()
        self._lock = threading.Lock()
        self.is_isolating = False
        """Whether a job runs alone or waits to do so. Meanwhile only a drain takes another."""

    @contextmanager
    def running(self, runs: Sequence[Isolation]) -> Iterator[None]:
        with self._lock:
            self.runs += tuple(runs)
        try:
            yield
        finally:
            with self._lock:
                self.runs = tuple(each for each in self.runs if each not in runs)

    def begin_isolating(self) -> bool:
        """Returns False if another job is alone already."""
        with self._lock:
            was_free, self.is_isolating = not self.is_isolating, True
        return was_free

    def forked(self) -> None:
        """Detaches a forked child from the workers, and drops its copies of their sockets.

        If the worker died, such a copy would keep its pull open, and the node would lease jobs to nobody.
        """
        for run in self.runs:
            run.state.host.forked()
            run.dispatcher.runner.is_forked = True
            if run.state.plan.transport is not None:
                run.state.plan.transport.disown_sockets()
        self.runs, self._lock, self.is_isolating = (), threading.Lock(), False


PROCESS = Process()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=PROCESS.forked)


class Isolation:
    """Finds the suspects among the jobs of one run, and runs them alone."""

    def __init__(
        self, state: RunState, settings: Settings, keeper: Keeper, dispatcher: Dispatcher, wake: Callable[[], None]
    ) -> None:
        self.wake = wake
        """Lets the pulls of this run go on."""
        self.state, self._settings, self._keeper, self.dispatcher = state, settings, keeper, dispatcher

    async def screen(self, jobs: Sequence[Job]) -> tuple[Sequence[Job], Job | None]:
        """Returns the jobs that may begin, or else one that must run alone. It releases the others."""
        try:
            suspect = await self._first_suspect(jobs)
        except asyncio.CancelledError:
            self._keeper.release_now(jobs)
            raise
        if PROCESS.is_isolating and not self.state.is_draining:
            suspect = None
        elif suspect is None:
            return jobs, None
        self._keeper.release_now([job for job in jobs if job is not suspect])
        return (), suspect

    async def _first_suspect(self, jobs: Sequence[Job]) -> Job | None:
        has_retries = bool([job for job in jobs if job.delivery_count > 1 or job.crashes])
        for job in {job.topic: job for job in jobs}.values() if self.state.is_spread else jobs[:1]:
            await self._settings.refresh_deliveries_max(job, has_retries=has_retries)
        if not has_retries:
            return None
        heads: dict[object, Job] = {}  # A job can't run before an earlier one of its ordered key.
        for job in jobs:
            heads.setdefault(ordering_key(job) or job.id, job)
        return next((job for job in heads.values() if job.crashes and job.crashes.must_run_alone), None)

    async def run_alone(self, job: Job, begin: Callable[[], None]) -> None:
        """Runs the job alone: it waits for the other jobs of the process to end, and lets none start meanwhile."""
        state, dispatcher = self.state, self.dispatcher
        is_isolating = PROCESS.begin_isolating()
        if not is_isolating and not state.is_draining:
            self._keeper.release_now([job])
            return
        text = "Message %s of topic %s runs alone, because it may have crashed or frozen a process."
        log.warning(text, job.id, state.source.topic)
        has_begun = False
        try:
            is_alone = await self._wait_for_others() and is_isolating
            # If another job still runs, the cluster is not told that this one is alone, or it could get the blame.
            if not dispatcher.runner.is_stopped and (not is_alone or await self._announce(job)):
                has_begun = True
                begin()
                while dispatcher.is_handling(job) and not dispatcher.runner.is_stopped:
                    await state.wait_for_move(STOP_LOOK_S)
                if is_alone and dispatcher.is_handling(job):
                    call = settle_groups(*state.source_of(job.topic), {"stopping": [job.lease.id]})
                    with suppress(ProblemError):  # A kill of this process would no longer be the job's fault.
                        await state.ask(call, WITHDRAW_S)
        finally:
            if not has_begun:
                self._keeper.release_now([job])
            if is_isolating:
                PROCESS.is_isolating = False
            for run in PROCESS.runs:
                run.state.call_soon(run.wake)

    async def _announce(self, job: Job) -> bool:
        """Tells the cluster that the job now runs alone. If this returns False, it must not run."""
        call = settle_groups(*self.state.source_of(job.topic), {"alone": [job.lease.id]})
        try:
            return (await self.state.ask(call, self.state.timeout_s)).ok > 0
        except ProblemError:
            return False

    async def _wait_for_others(self) -> bool:
        """Waits up to `ALONE_WAIT_S` for the other jobs of this process, and returns whether they have all ended."""
        own, deadline = self.dispatcher, time.monotonic() + ALONE_WAIT_S
        while any(run.dispatcher.is_working for run in PROCESS.runs):
            if own.runner.is_stopped or time.monotonic() > deadline or (self.state.is_draining and not own.is_working):
                return False
            await asyncio.sleep(ALONE_LOOK_S)
        return True
