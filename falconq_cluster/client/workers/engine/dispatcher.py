"""The part of an engine that owns its unfinished jobs: it hands them to the handlers, and records their outcomes.

- It handles the messages of an ordered key one after the other. Those that wait for their key occupy no handler.
- It cancels a handler whose lease is lost or whose job is cancelled.
- It keeps a job whose forward finds its target full (`forwards.py`). A drain postpones it instead (`draining.py`).
"""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any

from falconq_cluster.client.answers import Settled
from falconq_cluster.client.calls.jobs import RESULTS_PER_PAGE, steps
from falconq_cluster.client.job_info import JobSteps
from falconq_cluster.client.log import log
from falconq_cluster.client.reserve import Loan
from falconq_cluster.client.tracing import in_trace_of_message
from falconq_cluster.client.workers.engine.batches import batches_of
from falconq_cluster.client.workers.engine.draining import RefusedJobs
from falconq_cluster.client.workers.engine.forwards import Forwards
from falconq_cluster.client.workers.engine.keeper import Keeper
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.handlers.failures import Sweeper, conclude
from falconq_cluster.client.workers.handlers.runners import Assignment, Ended, Runner, Tasks, Threads
from falconq_cluster.client.workers.handlers.watch import HandlersStuck, HandlerWatch
from falconq_cluster.client.workers.job import Job, jobs_of
from falconq_cluster.client.workers.leasing.ahead import BACK_PRESSURE_S, OVERDUE_S, Ahead
from falconq_cluster.client.workers.leasing.key_order import KeyOrder
from falconq_cluster.client.workers.leasing.outcomes import Cancelled, NoRoom, Released
from falconq_cluster.client.workers.leasing.settings import Settings

COLLECT_S = 0.001
"""While enough jobs wait to keep the handlers busy, the engine collects their outcomes at this interval.

Waking it for each outcome would cost a switch of threads.
"""


class Dispatcher:
    """The jobs of one run, from their pull until they have an outcome."""

    on_room: Callable[[], None]
    """Is called when jobs have ended. The puller sets it."""

    def __init__(self, state: RunState, settings: Settings, keeper: Keeper, ahead: Ahead) -> None:
        """Raises: TypeError if the handlers and the middleware don't fit together."""
        self._state, self._keeper, self._ahead = state, keeper, ahead
        self._batching = state.options.batching
        handle, is_async = state.plan.handling.chained()
        if self._batching is None:
            handle = in_trace_of_message(handle, lambda: state.source, is_async=is_async)
        loan = Loan(state.reserve_headers, lambda: bool(self.runner.running))
        outcome_of = partial(conclude, state.source.topic, settings, loan)
        assignment = Assignment(state, handle, outcome_of, on_ended=partial(state.call_soon, self.collect))
        self.runner: Runner = Tasks(assignment) if is_async else Threads(assignment)
        self.watch = HandlerWatch(self.runner, state)
        self.order = KeyOrder(settings.lease_ms, is_spread=state.is_spread)
        self.forwards = Forwards(state, keeper, on_wait=self._forward_waits, on_ended=self._forward_ended)
        self._sweeper, self._refused = Sweeper(), RefusedJobs()
        self._unfinished: dict[str, float] = {}
        """The jobs that wait for a handler, run or are being forwarded: their lease ids, and since when."""
        self._batches: set[int] = set()
        """The `id` of each batch that waits for the handler or runs."""
        self.has_full_batches = False
        """Whether the jobs that were begun last have filled all their batches."""
        self._overdue: asyncio.TimerHandle | None = None
        self._collecting: asyncio.TimerHandle | None = None
        self.stuck: HandlersStuck | None = None
        self.done_count = 0
        """The number of messages whose handlers have succeeded."""
        self.stopped = asyncio.Event()
        self._may_need_watch = asyncio.Event()
        """This wakes `watch_handlers`, which rests while the worker is idle."""

    def stop(self) -> None:
        """Starts no further handler. Any thread may call it."""
        self.runner.is_stopped = True
        self._state.call_soon(self.stopped.set)
        self._state.call_soon(self._may_need_watch.set)

    @property
    def is_busy(self) -> bool:
        """Whether a job is unfinished, or the cluster has yet to learn an outcome."""
        return bool(self._unfinished) or not self._keeper.is_settled

    @property
    def is_working(self) -> bool:
        """Like `is_busy`, but it ignores jobs whose forwards wait for room in one of this worker's own topics.

        Those may end only after the worker has pulled further jobs.
        """
        return self.placed_count > 0 or not self._keeper.is_settled

    @property
    def unfinished_count(self) -> int:
        return len(self._unfinished)

    def is_handling(self, job: Job) -> bool:
        """Returns whether the job waits for a handler or runs. It is false once its forward only waits for a retry."""
        return job.lease.id in self._unfinished and not self.forwards.is_waiting(job.lease.id)

    @property
    def placed_count(self) -> int:
        """The number of unfinished jobs, without those whose forwards wait for room in this worker's own topics."""
        return len(self._unfinished) - self.forwards.aside_count

    @property
    def call_count(self) -> int:
        """The number of the handler's calls that wait or run. Jobs that are being forwarded count too."""
        return max(len(self._batches), math.ceil(self.placed_count / self._state.options.call_size))

    @property
    def _ahead_count(self) -> int:
        """How many calls' worth of jobs are leased beyond the concurrency.

        A pull with more keys than free calls does not count. Releasing its rest would repeat with each pull.
        """
        options = self._state.options
        return math.ceil(self.placed_count / options.call_size) - options.concurrency

    def receive(self, jobs: Sequence[Job]) -> None:
        """Begins the jobs of one pull, except for those that must wait for an earlier one of their ordered key."""
        ready, outdated = self.order.admit(jobs)
        self._keeper.release(outdated)
        self._begin(ready)

    def _begin(self, jobs: Sequence[Job]) -> None:
        if not jobs:
            return
        now = time.monotonic()
        self._may_need_watch.set()
        self._unfinished.update(dict.fromkeys([job.lease.id for job in jobs], now))
        if self._state.is_draining and self._refused and not (jobs := self._without_refused(jobs)):
            return
        count = 0 if self.runner.is_stopped else min(len(jobs), self._state.host.jobs_left)
        self._state.host.jobs_left -= count
        if count < len(jobs):
            self.record([(job, Released()) for job in jobs[count:]])
            if not (jobs := jobs[:count]):
                return
        self._ahead.pace.begun(now)
        if self._batching is None:
            self.runner.begin(jobs)
        else:
            batches = batches_of(jobs, self._batching)
            self._batches.update(map(id, batches))
            self.has_full_batches = len(jobs) == len(batches) * self._batching.size
            self.runner.begin(batches)
        if self._overdue is None and self._ahead_count > 0:
            self._overdue = asyncio.get_running_loop().call_later(OVERDUE_S, self._release_overdue)

    def _without_refused(self, jobs: Sequence[Job]) -> Sequence[Job]:
        """Returns the jobs that a drain may run, and postpones the others again."""
        may_run = partial(self._refused.may_run, done_count=self.done_count)
        ready = list(filter(may_run, jobs))
        self.record([(job, NoRoom()) for job in jobs if not may_run(job)])
        return ready

    def release_waiting(self) -> None:
        """Releases every job that has not started."""
        self._keeper.release(self.order.take_all_waiting())
        self.record([(work, Released()) for work in self.runner.take_waiting()])

    def _release_overdue(self) -> None:
        """Releases the jobs that were leased ahead if the first of them has waited for too long."""
        self.collect()
        self._overdue = None
        try:
            since = self._unfinished[jobs_of(self.runner.waiting[0])[0].lease.id]
        except IndexError:
            return
        if self._ahead_count <= 0:
            return
        if (left_s := since + OVERDUE_S - time.monotonic()) > 0:
            self._overdue = asyncio.get_running_loop().call_later(left_s, self._release_overdue)
        else:
            self._ahead.pace.forget()
            while self._ahead_count > 0 and (taken := self.runner.take_waiting(self._ahead_count)):
                self.record([(work, Released()) for work in taken])

    def collect(self) -> None:
        if self._collecting is not None:
            self._collecting.cancel()
        has_stock = self.runner.has_stock
        self._collecting = asyncio.get_running_loop().call_later(COLLECT_S, self.collect) if has_stock else None
        if ended := self.runner.take_ended(will_return=has_stock):
            is_busy = bool(self.runner.waiting or self.runner.running)
            self._ahead.pace.ended(len(ended), time.monotonic(), is_busy=is_busy)
            self.record(ended)
        if self.watch.given_up and (ended := self.watch.take_ended()):
            self.record(ended)

    def record(self, ended: Sequence[Ended]) -> None:
        """Records the outcomes of handlers, and begins the jobs that have waited for them."""
        if self._batching is not None:
            self._batches.difference_update(id(work) for work, _ in ended)
            ended = [(job, error) for work, error in ended for job in jobs_of(work)]
        topic, by_topic = self._state.source.topic, self._keeper.leases
        acks: defaultdict[str, list[str]] = defaultdict(list)
        following: list[Job] = []
        for job, raised in ended:
            state = job.__dict__  # Its properties would cost as much as the rest of this loop.
            lease_id, error, leases = job.lease.id, state.get("failure", raised), by_topic[job.topic]
            if error is None and "forwarded" in state and lease_id in leases:
                # The job is unfinished until the response, so that the next message of its key waits for it.
                self.forwards.begin(job, leases)
                continue
            del self._unfinished[lease_id]
            if job.ordering is not None:
                following += self._following(job, is_done=error is None and lease_id in leases)
            if job.keeps_outcome and error is None and (completion := state.get("completion")) is not None:
                self.done_count += 1
                if completion.result_error is not None:
                    text = "The handler for message %s of topic %s has succeeded, but %s"
                    log.warning(text, job.id, topic, completion.result_error)
                leases.finish_with(completion)
            elif error is None:
                acks[job.topic].append(lease_id)
            else:
                if isinstance(error, Cancelled) and job.is_cancelled:  # It is an item of a batch.
                    error = Released()
                if self._state.is_draining:
                    error = self._refused.outcome(job, error, self.done_count)
                leases.finish(lease_id, error)
                self._sweeper.is_due |= isinstance(error, Exception)
        for name, lease_ids in acks.items():
            self._keeper.leases[name].acknowledge(self._state.source_of(name), lease_ids)
            self.done_count += len(lease_ids)
        self._begin(following)
        self.on_room()

    def _following(self, job: Job, *, is_done: bool) -> Sequence[Job]:
        """Returns the jobs that have waited for this one's key. After a failure it releases them instead."""
        following, rest = self.order.ended(job, may_continue=is_done and not self.runner.is_stopped)
        self._keeper.release(rest)
        for each in following:
            self._keeper.leases[each.topic].note_start(each.lease.id, self.order.delivery_of(each))
        return following

    def _forward_waits(self, is_aside: bool) -> None:  # noqa: FBT001
        if not is_aside:
            self._ahead.pause(BACK_PRESSURE_S)  # However quick the handlers are, more jobs would only wait too.
        self._state.has_moved.set()

    def _forward_ended(self, job: Job, error: BaseException | None) -> None:
        if error is not None:
            self.record([(job, error)])
            return
        del self._unfinished[job.lease.id]
        self._state.host.settled([job.lease.id])
        self._begin(self._following(job, is_done=True))
        if "reopening" not in job.__dict__:
            self.done_count += 1
        self.on_room()

    async def watch_handlers(self) -> None:
        while True:
            has_remains = self.watch.given_up or self.runner.leftovers or self._sweeper.is_due
            if not (self._unfinished or has_remains or self.runner.is_stopped):
                self._may_need_watch.clear()
                await self._may_need_watch.wait()
            await asyncio.sleep(self.watch.interval_s)
            self._sweeper.sweep()
            if due := self.watch.take_ended():
                self.record(due)
            self._stop_if_stuck()  # This precedes `look`, so that handlers which it cancels get time to end.
            due = self.watch.look()
            if self.watch.is_starved:
                self._stop_if_stuck()  # Stop first, or this worker would pull the released job into its full pool.
            if due:
                self.record(due)
            if self.runner.is_stopped:
                self._state.has_moved.set()  # A stop also waits for deadlines and other engines, which set no event.

    def _stop_if_stuck(self) -> None:
        if not self.runner.is_stopped and (stuck := self.watch.stuck()) is not None:
            fate = " in this process, which will be replaced" if self._state.host.is_supervised else ""
            log.error("The worker stops%s, because %s.", fate, stuck)
            self.stuck = stuck
            self.stop()

    def kept(self, extended: Sequence[str], sent_at: float, result: Settled, lost: list[str]) -> None:
        """Takes a response of the keeper, and ends the jobs that are cancelled or have lost their leases."""
        self.order.extended(extended, sent_at=sent_at, lost=lost)
        if result.cancelled:
            self._cancel(set(result.cancelled))
        self.forwards.give_up(lost)
        if lost:
            self._give_up(set(lost))

    def _give_up(self, lease_ids: Collection[str]) -> None:
        """Cancels the handlers of lost leases, and starts none for those that still wait."""
        self._drop_waiting(lease_ids)
        for running in self.runner.running.copy().values():
            if all(job.lease.id in lease_ids for job in jobs_of(running[0])):
                self.runner.cancel(running)

    def _cancel(self, lease_ids: Collection[str]) -> None:
        """Tells each running handler once that its job is cancelled, and releases the cancelled jobs that still wait.

        A batch handler is interrupted only if all of its jobs are cancelled. It hears of single ones only if its queue
        has results, because otherwise nothing would show whether it has skipped a job or has returned early.
        """
        self._keeper.release_now(self.order.take(lease_ids))
        self.forwards.give_up(lease_ids)
        self._drop_waiting(lease_ids)
        has_results = self._state.plan.handling.results is not None
        for running in self.runner.running.copy().values():
            jobs = jobs_of(running[0])
            for job in jobs:
                if job.lease.id in lease_ids:
                    job.__dict__["cancel_requested"] = True
            # Reading the job's properties would count as the handler's look.
            requested = [job for job in jobs if "cancel_requested" in job.__dict__]
            if not has_results and len(requested) < len(jobs):
                continue
            told = [job for job in requested if "is_cancelled" not in job.__dict__]
            for job in told:
                text = "Message %s of topic %s was cancelled, and its handler is told."
                log.info(text, job.id, self._state.source.topic)
                job.__dict__["is_cancelled"] = True
            if told and all("is_cancelled" in job.__dict__ for job in jobs):
                self.runner.cancel(running)

    def _drop_waiting(self, lease_ids: Collection[str]) -> None:
        waiting = self.runner.take_waiting()
        dropped = [job for work in waiting for job in jobs_of(work) if job.lease.id in lease_ids]
        if self._batching is None:
            self.runner.begin([job for job in waiting if job.lease.id not in lease_ids])
        else:
            for batch in waiting:
                batch[:] = [job for job in batch if job.lease.id not in lease_ids]
            self._batches.difference_update(id(batch) for batch in waiting if not batch)
            self.runner.begin(filter(None, waiting))
        self.record([(job, Released()) for job in dropped])

    def read_steps(self, job: Job, result_type: Any, consumer: str | None, after: str | None) -> Future[JobSteps]:
        """Begins to read one page of the steps before a final job, in its handler's thread."""
        call = steps(
            job.topic,
            job.id,
            consumer=consumer,
            result_type=result_type,
            count=RESULTS_PER_PAGE,
            after=after,
            awaited=True,
        )
        assert self._state.loop is not None
        return asyncio.run_coroutine_threadsafe(self._state.ask(call, self._state.timeout_s), self._state.loop)
