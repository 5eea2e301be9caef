"""One run of a worker: it pulls messages, hands them to the handlers, and settles them.

- It has an event loop in which no handler runs, so it keeps the leases whatever the handlers do.
- It leases only what it can start now or within milliseconds, which leaves the rest to other workers.
- It handles the messages of an ordered key one after the other. Those that wait for their key occupy no handler.
- It extends a lease while the handler runs, and cancels a handler whose lease is lost or whose job is cancelled.
- It keeps a job whose forward finds its target full. If this worker consumes that target, it goes on pulling.
- A drain postpones such a job after the client's timeout (`draining.py`).
- It runs a job alone if that may be killing its processes (`isolation.py`).
- When it stops, it lets handlers finish and releases the other messages (`stopping.py`).
- It logs and retries transient errors. A refusal, such as a missing consumer, ends it.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from falconq_cluster.client.answers import Settled
from falconq_cluster.client.calls import topics
from falconq_cluster.client.calls.building import new_key
from falconq_cluster.client.calls.jobs import RESULTS_PER_PAGE, steps
from falconq_cluster.client.calls.queues import Progress
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import ConsumerNotFound, ProblemError, TopicNotFound, UnknownOutcome
from falconq_cluster.client.identity import with_header, worker_header
from falconq_cluster.client.job_info import JobSteps
from falconq_cluster.client.reserve import Loan, headers_for
from falconq_cluster.client.spread import Spread
from falconq_cluster.client.tracing import in_trace_of_message
from falconq_cluster.client.workers.ahead import (
    AHEAD_S,
    BACK_PRESSURE_S,
    OVERDUE_S,
    REFUSED_S,
    SETTINGS_S,
    SUSPECT_S,
    Ahead,
)
from falconq_cluster.client.workers.draining import RefusedJobs
from falconq_cluster.client.workers.failures import Sweeper, conclude
from falconq_cluster.client.workers.forwards import Forwards
from falconq_cluster.client.workers.host import Host
from falconq_cluster.client.workers.isolation import PROCESS, run_alone, screen
from falconq_cluster.client.workers.job import Job, WorkerLink, jobs_of
from falconq_cluster.client.workers.key_order import KeyOrder
from falconq_cluster.client.workers.lease_time import LeaseTime
from falconq_cluster.client.workers.leases import PAUSE_S, Leases, Source, as_ranges, is_transient, lease_of
from falconq_cluster.client.workers.naming import find_consumer, no_consumer
from falconq_cluster.client.workers.options import STOP_S, WAIT_MS
from falconq_cluster.client.workers.outcomes import NoRoom, Released
from falconq_cluster.client.workers.plan import Plan
from falconq_cluster.client.workers.pulls import Pulled, Pulls
from falconq_cluster.client.workers.runners import Duty, Ended, Runner, Tasks, Threads
from falconq_cluster.client.workers.stopping import finish
from falconq_cluster.client.workers.suspects import Suspects
from falconq_cluster.client.workers.watch import HandlersStuck, Watch

T = TypeVar("T")

log = logging.getLogger("falconq.client")

GATHER_S = 0.003
"""How long the outcomes of finished handlers wait for those of the others, so that they share a request.

It is about the time of one request. Without this wait, fast handlers split their batch into ever smaller pulls and
acks.
"""
COLLECT_S = 0.001
"""While enough jobs wait to keep the handlers busy, the engine collects their outcomes at this interval.

Waking it for each outcome would cost a switch of threads.
"""
PAUSING_S, SPREAD_PAUSING_S = 5.0, 1.0
"""How long pulls wait for the response to a handler's pause. In a spread, a shard that is down must not stop others."""
GREETING_S = 2.0
"""A starting worker warns if the cluster has not responded within this time."""


class Engine:
    """One run of a worker, which pulls jobs, hands them to the handlers, and settles them.

    It is created in the application's event loop, and runs once in another loop. Any thread may stop or abort it.
    """

    def __init__(self, plan: Plan, host: Host[Engine], *, is_draining: bool = False) -> None:
        """Raises: TypeError if the handlers and the middleware don't fit together."""
        topic, options = plan.topic, plan.options
        self.plan, self.host, self._options, self.is_draining = plan, host, options, is_draining
        self.header = worker_header(options.name, isolates=True)
        self._is_spread, self._takes_batches = isinstance(topic, Spread), plan.handling.takes_batches
        self.source = Source(topic.name if isinstance(topic, Spread) else topic, plan.consumer or "")
        self.sources = [Source(each, self.source.consumer) for each in getattr(topic, "topics", [topic])]
        """The topic and consumer of each topic to pull from. The engine's helpers share this list.

        If the worker names no consumer, the consumer is "" until it has been looked up.
        """

        handle, is_async = plan.handling.chained()
        if not self._takes_batches:
            handle = in_trace_of_message(handle, lambda: self.source, is_async=is_async)
        self.suspects = Suspects(self._ask, host, self._source_of)
        self._reserve_headers = headers_for(None if self._is_spread else self.source)
        self._unanswered: list[str] = []
        """The ids of pulls whose responses were lost. The next pulls reuse them, to get any jobs that were leased."""
        loan = Loan(self._reserve_headers, lambda: bool(self.runner.running))
        duty = Duty(
            handle=handle,
            conclude=partial(conclude, self.source.topic, self.suspects, loan),
            on_ended=partial(self._call, self.collect),
            host=host,
            count=options.concurrency,
            has_time_limit=options.time_limit_s is not None,
            reserve_headers=self._reserve_headers,
        )
        self.runner: Runner = Tasks(duty) if is_async else Threads(duty)
        # A thread can't be cancelled, so giving up on it cuts its job off at any point, without cleaning up.
        default_stop_s = STOP_S if is_async or host.is_supervised else math.inf
        self.stop_s = default_stop_s if options.stop_s is None else options.stop_s
        self.watch = Watch(self.runner, host, self.source.topic, options)
        self._sweeper = Sweeper()
        self.lease_time = LeaseTime(plan.ask, self.sources, options.lease_ms)
        self._order = KeyOrder(self.lease_time.ms)
        linger_s = 0.0 if self._is_spread else AHEAD_S  # The pulls of a spread carry no acks.
        self._leases = {
            each: Leases(self.lease_time.ms, linger_s=linger_s, on_settled=host.settled) for each in self.sources
        }
        """The leases of each topic. Each has its own requests, so a topic whose shard is down delays no other."""
        may_lease_ahead = options.lease_ahead and not self._takes_batches
        self._ahead = Ahead(plan.ask, self.sources, concurrency=options.concurrency, is_enabled=may_lease_ahead)
        # A drain ends at an empty pull, so it uses only one. A parallel pull might be about to bring more work.
        self._pull_count = 1 if is_draining else math.ceil(options.concurrency / options.pull_max)
        self.timeout_s = plan.timeout_s if is_draining else plan.run_timeout_s
        self.pulls = Pulls(
            self._ask,
            self.sources,
            is_spread=self._is_spread,
            lease_ms=self.lease_time.ms,
            timeout_s=self.timeout_s,
            parallel_count=self._pull_count,
            on_no_room=partial(self._ahead.pause, REFUSED_S),
            worker=WorkerLink(self._report, self._read_steps),
        )
        self.forwards = Forwards(
            self._ask,
            {each.topic for each in self.sources},
            timeout_s=self.timeout_s,
            is_draining=is_draining,
            send_progress=self._send_progress,
            on_wait=self._forward_waits,
            on_ended=self._forward_ended,
        )

        self.has_interrupted_jobs = False
        """Whether its stop has given up a running job."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._context = contextvars.copy_context()
        """The context of the callbacks that other threads schedule here, so that they don't see a job's variables."""
        self._unfinished: dict[str, float] = {}
        """The jobs that wait for a handler, run or are being forwarded: their lease ids, and since when."""
        self._requested_count = 0
        """The number of messages that the pulls in progress may return."""
        self._recent: deque[tuple[Sequence[str], Sequence[str]]] = deque(maxlen=self._pull_count + 1)
        """The lease ids of the last pulls, singly and as ranges."""
        self._has_backlog = False
        """Whether the last pull got all that it asked for."""
        self._has_outcomes = asyncio.Event()
        self.has_moved = asyncio.Event()
        """This is set when a handler ends or leases are settled."""
        self._gathering: asyncio.TimerHandle | None = None
        self._overdue: asyncio.TimerHandle | None = None
        self._collecting: asyncio.TimerHandle | None = None
        self._stopped = asyncio.Event()
        self.is_aborted = False
        self._is_connected = False
        self.has_finished = False
        """Whether the engine has stopped waiting for handlers, and for their outcomes to be sent."""
        self.stuck: HandlersStuck | None = None
        self._refused = RefusedJobs()
        self.done_count = 0
        """The number of messages whose handlers have succeeded."""
        self.ended: Future[None] = Future()
        """This future is completed by `run_engines` once the run has ended."""
        self.ended.set_running_or_notify_cancel()  # Somebody who stops waiting for it can't cancel it now.

    @property
    def is_ready(self) -> bool:
        """Whether the cluster has responded to the last pull, and the worker is not stopping."""
        return self._is_connected and not self.runner.is_stopped

    @property
    def is_busy(self) -> bool:
        """Whether a job is unfinished, or the cluster has yet to learn an outcome."""
        return bool(self._unfinished) or not self.is_settled

    @property
    def is_working(self) -> bool:
        """Like `is_busy`, but it ignores jobs whose forwards wait for room in one of this worker's own topics.

        Those may end only after the worker has pulled further jobs.
        """
        return self._placed_count > 0 or not self.is_settled

    @property
    def unfinished_count(self) -> int:
        return len(self._unfinished)

    @property
    def held_count(self) -> int:
        """The number of its leases, including those whose outcomes are on their way."""
        return sum(map(len, self._leases.values()))

    def is_handling(self, job: Job) -> bool:
        """Returns whether the job waits for a handler or runs. It is false once its forward only waits for a retry."""
        return job.lease.id in self._unfinished and not self.forwards.is_waiting(job.lease.id)

    @property
    def _placed_count(self) -> int:
        """The number of unfinished jobs, without those whose forwards wait for room in this worker's own topics."""
        return len(self._unfinished) - self.forwards.aside_count

    @property
    def is_settled(self) -> bool:
        return all(leases.is_settled for leases in self._leases.values())

    def stop(self) -> None:
        """Starts no further handler, and ends the run when the running ones have ended."""
        self.runner.is_stopped = True
        self._call(self._stopped.set)

    def abort(self) -> None:
        """Stops without waiting for the handlers."""
        self.is_aborted = True
        self.stop()
        self._call(self.has_moved.set)

    async def _ask(self, call: Call[T], timeout_s: float) -> T:
        return await self.plan.ask(with_header(call, self.header), timeout_s)

    def _call(self, function: Callable[[], object]) -> None:
        if self._loop is not None:
            with suppress(RuntimeError):  # The loop is closed, so the run is over.
                self._loop.call_soon_threadsafe(function, context=self._context)

    async def run(self) -> None:
        """Raises: ProblemError for an error that a retry can't fix, and HandlersStuck."""
        self._loop = asyncio.get_running_loop()
        if self.runner.is_stopped:
            log.info("The worker of topic %s does not start, because it was stopped before.", self.source.topic)
            self.has_finished = True
            return
        greeting = asyncio.create_task(self._greet())
        try:
            if self.plan.consumer is not None or await self._find_consumer(greeting):
                await self._work(greeting)
        finally:
            self.has_finished = True
            greeting.cancel()

    async def _find_consumer(self, greeting: asyncio.Task[None]) -> bool:
        """Returns False if the worker is stopped first, or if a drain finds no topic."""
        finding = find_consumer(
            self._ask,
            self.source.topic,
            [each.topic for each in self.sources],
            drain_timeout_s=self.timeout_s if self.is_draining else None,
            on_look=partial(setattr, self, "_is_connected"),
        )
        found, stopped = asyncio.create_task(finding), asyncio.create_task(self._stopped.wait())
        try:
            await asyncio.wait([found, stopped], return_when=asyncio.FIRST_COMPLETED)
        finally:
            found.cancel()
            stopped.cancel()
        if not found.done():
            return False
        if (consumer := found.result()) is None:
            await greeting  # It explains why there was nothing to do.
            return False
        self.source = self.source._replace(consumer=consumer)
        self._leases = {each._replace(consumer=consumer): leases for each, leases in self._leases.items()}
        self.sources[:] = self._leases
        self._reserve_headers |= headers_for(None if self._is_spread else self.source)
        self.host.consumer_found()
        return True

    async def _work(self, greeting: asyncio.Task[None]) -> None:
        name, options = "The worker of topic {} and consumer {}".format(*self.source), self._options
        log.info("%s has started with concurrency %d at %s.", name, options.concurrency, self.plan.cluster)
        following = asyncio.create_task(self.lease_time.follow(self._follow_lease_time))
        following.add_done_callback(lambda _: self.lease_time.is_read.set())
        keeping = [asyncio.create_task(self._keep(leases)) for leases in self._leases.values()]
        pulls = [asyncio.create_task(self._pull()) for _ in range(self._pull_count)]
        others = (self._watch_handlers(), self._ahead.follow_settings(), self._stopped.wait())
        tasks = [following, *pulls, *keeping, *map(asyncio.create_task, others)]
        for task in tasks:
            task.add_done_callback(lambda _: self.has_moved.set())
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if self.is_draining and not self.done_count and not self.runner.is_stopped:
                await greeting  # It may explain why there was nothing to do.
            await finish(self, pulls, keeping)
        finally:
            self.has_finished = True
            self.runner.close()
            self.forwards.release_all()
            for task in (greeting, *tasks):
                task.cancel()
        log.info("%s has stopped after %d successful jobs.", name, self.done_count)
        for end in await asyncio.gather(*tasks, greeting, return_exceptions=True):
            if isinstance(end, Exception):
                raise end
        if self.stuck is not None:
            raise self.stuck

    async def _greet(self) -> None:
        """Warns early of a wrong address or topic.

        A pull would take long to fail at a wrong address, and would not fail at all for a mistyped topic.
        """
        topic = self.sources[0].topic
        try:
            await self._ask(topics.topic(topic), min(GREETING_S, self.timeout_s))
        except TopicNotFound:
            text = "Topic %s does not exist at %s. Unless its name is mistyped, the first publish will create it."
            log.warning(text, topic, self.plan.cluster)
        except ProblemError as error:
            if is_transient(error) and not self._is_connected:
                log.warning("The worker of topic %s can't reach the cluster yet: %s", topic, error)

    def _follow_lease_time(self) -> None:
        lease_ms = self.lease_time.ms
        self._order.lease_s = lease_ms / 1000
        self.pulls.lease_for(lease_ms)
        for leases in self._leases.values():
            leases.extend_by(lease_ms)
        self._has_outcomes.set()

    # Pulling.

    async def _pull(self) -> None:
        await self.lease_time.is_read.wait()
        last = Pulled()
        while not self.runner.is_stopped:
            count, ahead_count = self._room()
            if not count:
                await self.wait_for_move()
                continue
            if (left_s := self._pausing_left_s()) > 0:  # A pull could overtake the pause, and lease its jobs.
                await self.wait_for_move(left_s)
                continue
            was_idle = self._is_idle
            self._requested_count += count
            try:
                last = await self._next_jobs(last, count, is_ahead=ahead_count > 0)
                jobs, suspect = await screen(self, last.jobs)
            except ProblemError as error:
                self._is_connected = False
                if self.plan.consumer is None and isinstance(error, ConsumerNotFound):
                    raise no_consumer(self.source.topic) from error
                if self.is_draining or not is_transient(error):
                    raise
                log.warning("A pull from topic %s failed, and will be retried: %s", self.source.topic, error)
                await asyncio.sleep(PAUSE_S)
                continue
            finally:
                self._requested_count -= count
            self._is_connected = True
            had_backlog, self._has_backlog = self._has_backlog, len(last.jobs) == count
            if had_backlog and not last.jobs:
                self._gather()  # No further pull is about to take the acks along.
            if suspect is not None:
                await run_alone(self, suspect)
            elif last.jobs:
                self.receive(jobs, is_ahead=ahead_count > 0)
                self.has_moved.clear()
                self._gather()
                await self.has_moved.wait()  # Quick handlers end meanwhile, and then the next pull carries their acks.
            elif was_idle:  # Otherwise a handler or an outcome may have made more messages available since.
                self._ahead.pace.forget()  # The next jobs may be of another kind, and other workers are idle too.
                if self.is_draining and not last.is_rate_limited:
                    return
            elif self.is_draining and not last.is_rate_limited and not self._is_idle:
                await self.wait_for_move(self._options.wait_ms / 1000)

    @property
    def _is_idle(self) -> bool:
        return not self._unfinished and not any(self._leases.values())

    def _pausing_left_s(self) -> float:
        since = max(leases.pausing_since for leases in self._leases.values())
        return since + (SPREAD_PAUSING_S if self._is_spread else PAUSING_S) - time.monotonic()

    def _room(self) -> tuple[int, int]:
        """Returns how many jobs to pull now, and how many the worker may hold beyond its concurrency."""
        options, ahead_count = self._options, self._ahead.count(time.monotonic())
        count = options.concurrency + ahead_count - self._placed_count - self._requested_count
        # Pull once half of the jobs leased in advance have started. The rest keep the handlers busy meanwhile.
        is_enough = count >= min(ahead_count // 2, options.pull_max)
        if (PROCESS.is_isolating and not self.is_draining) or self.forwards.is_full:
            is_enough = False
        for leases in self._leases.values():
            # A topic whose shard is down must not stop the others, and it gets no further jobs meanwhile.
            if leases.is_congested and not (leases.is_failing and self._is_spread):
                is_enough = False
        return min(count, options.pull_max, self.host.jobs_left) if is_enough else 0, ahead_count

    async def _next_jobs(self, last: Pulled, count: int, *, is_ahead: bool) -> Pulled:
        """Pulls up to `count` jobs, and sends acks in the same request if it can.

        It sends those of the `last` pull's jobs if all of them have succeeded. While the worker leases beyond its
        concurrency (`is_ahead`), it sends whichever acks are waiting.
        """
        source, done = self.sources[0], list[str]()
        leases = self._leases[source]
        ack: Sequence[str] = ()
        if self._is_spread or self._unanswered:
            pass
        elif last.leases and (done := leases.take_acks(source, last.lease_ids)):
            ack = last.leases
        elif is_ahead:
            done = leases.take_acks(source)
            # Most often these are the jobs of one recent pull, whose ranges the node has named.
            ack = next((ranges for ids, ranges in self._recent if ids == done), ()) or as_ranges(done)
        if not done:
            wait_ms = self._options.wait_ms
            if self.is_draining:
                wait_ms = (wait_ms or WAIT_MS) if last.is_rate_limited else 0
            return await self._lease(count, wait_ms=wait_ms)
        has_failed = True
        try:
            pulled = await self._lease(count, wait_ms=0, ack=ack)
            has_failed = pulled.has_failed_acks
            return pulled
        finally:
            leases.acks_sent(source, done, failed=done if has_failed else ())
            self.has_moved.set()
            if has_failed:
                self._has_outcomes.set()

    async def _lease(self, count: int, *, wait_ms: int, ack: Sequence[str] = ()) -> Pulled:
        """Sends one pull, and begins to extend its leases.

        The `host` is told the pull's id first, so that a supervisor can find the leases if this process dies meanwhile.
        """
        host, sent_at, lease_ms, is_retry = self.host, time.monotonic(), self.lease_time.ms, bool(self._unanswered)
        pull_id = self._unanswered.pop() if is_retry else new_key()
        if not self._is_spread:
            host.pull_sent(self, self.source, pull_id, count)
        try:
            pulled = await self.pulls.pull(count, wait_ms=wait_ms, ack=ack, pull_id=pull_id, is_retry=is_retry)
        except ProblemError as error:
            if host.pull_ended(pull_id) and (is_retry or isinstance(error, UnknownOutcome)):
                self._unanswered.append(pull_id)
            raise
        if lease_ms < self.lease_time.ms:  # These leases are shorter than the next, so they are extended at once.
            sent_at = -math.inf
            self._has_outcomes.set()
        if pulled.jobs:
            self._recent.append((pulled.lease_ids, pulled.leases))
        for source, jobs in self._by_source(pulled.jobs).items():
            lease_ids = [job.lease.id for job in jobs] if self._is_spread else pulled.lease_ids
            host.received(self, source, jobs, lease_ids)
            self._leases[source].hold(source, lease_ids, since=sent_at)
        if host.pull_ended(pull_id):
            return pulled
        self.release_now(pulled.jobs)
        return Pulled(has_failed_acks=pulled.has_failed_acks)

    def _gather(self) -> None:
        """Wakes the tasks that pull and settle, once all handlers have ended or after `GATHER_S`.

        While the worker leases beyond its concurrency, a pull is instead woken as soon as there is room, and carries
        the acks. If more jobs are waiting in the topic, that holds even when all handlers have ended, since the next
        pull is then about to be sent.
        """
        count, ahead_count = self._room()
        is_ahead = ahead_count > 0 and not self.runner.is_stopped
        if not self._placed_count and not (is_ahead and self._has_backlog):
            self.wake()
        elif is_ahead:
            self._has_outcomes.set()
            if count:
                self.has_moved.set()
        elif self._gathering is None:
            self._gathering = asyncio.get_running_loop().call_later(GATHER_S, self.wake)

    def wake_soon(self) -> None:
        """Schedules `wake` in the engine's event loop. Any thread may call it."""
        self._call(self.wake)

    def wake(self) -> None:
        """Lets the pulls and the settlement go on. Only the engines' loop may call it."""
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        self._flush()
        self.has_moved.set()  # The pull wakes first, so that it can carry the acks.
        self._has_outcomes.set()

    def _flush(self) -> None:
        for leases in self._leases.values():
            leases.flush()

    async def wait_for_move(self, timeout_s: float | None = None) -> None:
        self.has_moved.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.has_moved.wait()

    # Handling.

    def receive(self, jobs: Sequence[Job], *, is_ahead: bool) -> None:
        if not jobs:
            return
        if jobs[0].ordering is not None:
            self._ahead.pause(SETTINGS_S)
        elif self._ahead.is_enabled:
            jobs = self._without_suspects(jobs, is_ahead=is_ahead)
        ready, outdated = self._order.admit(jobs)
        self._release(outdated)
        self._begin(ready)

    def _without_suspects(self, jobs: Sequence[Job], *, is_ahead: bool) -> Sequence[Job]:
        """Returns the jobs to run. If one keeps failing, the worker leases none beyond its concurrency for a while.

        If this pull went beyond the concurrency (`is_ahead`), the failing jobs are released. Such a job may kill its
        process. The jobs that are leased beside it then fail too, and return together with it until all are dead
        letters.
        """
        suspect_count = self._ahead.suspect_count
        if suspects := [job for job in jobs if job.delivery_count >= suspect_count]:
            self._ahead.pause(SUSPECT_S)
            if is_ahead:
                self.release_now(suspects)
                return [job for job in jobs if job.delivery_count < suspect_count]
        return jobs

    def _source_of(self, job: Job) -> Source:
        return self.source._replace(topic=str(job.topic)) if self._is_spread else self.source

    def _by_source(self, jobs: Sequence[Job]) -> Mapping[Source, Sequence[Job]]:
        if not self._is_spread:
            return {self.source: jobs} if jobs else {}
        groups: defaultdict[Source, list[Job]] = defaultdict(list)
        for job in jobs:
            groups[self._source_of(job)].append(job)
        return groups

    def _leases_of(self, job: Job) -> Leases:
        return self._leases[self._source_of(job)]

    def _begin(self, jobs: Sequence[Job]) -> None:
        if not jobs:
            return
        now = time.monotonic()
        self._unfinished.update(dict.fromkeys([job.lease.id for job in jobs], now))
        if self.is_draining and self._refused and not (jobs := self._without_refused(jobs)):
            return
        count = 0 if self.runner.is_stopped else min(len(jobs), self.host.jobs_left)
        self.host.jobs_left -= count
        if count < len(jobs):
            self.record([(job, Released()) for job in jobs[count:]])
            if not (jobs := jobs[:count]):
                return
        self._ahead.pace.begun(now)
        self.runner.begin([list(jobs)] if self._takes_batches else jobs)
        if self._overdue is None and self._placed_count > self._options.concurrency:
            self._overdue = asyncio.get_running_loop().call_later(OVERDUE_S, self._release_overdue)

    def _without_refused(self, jobs: Sequence[Job]) -> Sequence[Job]:
        """Returns the jobs that a drain may run, and postpones the others again."""
        may_run = partial(self._refused.may_run, done_count=self.done_count)
        ready = list(filter(may_run, jobs))
        self.record([(job, NoRoom()) for job in jobs if not may_run(job)])
        return ready

    def _release(self, jobs: Iterable[Job]) -> None:
        for job in jobs:
            self._leases_of(job).finish(lease_of(job), Released())

    def release_now(self, jobs: Iterable[Job]) -> None:
        self._release(jobs)
        self._flush()
        self._has_outcomes.set()

    def release_waiting(self) -> None:
        """Releases every job that has not started."""
        self._release(self._order.take_all_waiting())
        self.record([(work, Released()) for work in self.runner.take_waiting()])

    def _release_overdue(self) -> None:
        """Releases the jobs that were leased ahead if the first of them has waited for too long."""
        self.collect()
        self._overdue = None
        ahead_count = self._placed_count - self._options.concurrency
        try:
            since = self._unfinished[jobs_of(self.runner.waiting[0])[0].lease.id]
        except IndexError:
            return
        if ahead_count <= 0:
            return
        if (left_s := since + OVERDUE_S - time.monotonic()) > 0:
            self._overdue = asyncio.get_running_loop().call_later(left_s, self._release_overdue)
        else:
            self._ahead.pace.forget()
            self.record([(work, Released()) for work in self.runner.take_waiting(ahead_count)])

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

    def record(self, ended: Iterable[Ended]) -> None:
        """Records the outcomes of handlers, and begins the jobs that have waited for them."""
        if self._takes_batches:
            ended = [(job, error) for work, error in ended for job in jobs_of(work)]
        topic = self.source.topic
        acks: defaultdict[str | None, list[str]] = defaultdict(list)
        following: list[Job] = []
        for job, raised in ended:
            state = job.__dict__  # Its properties would cost as much as the rest of this loop.
            lease_id, error = job.lease.id, state.get("failure", raised)
            if error is None and "forwarded" in state and lease_id in self._leases_of(job):
                # The job is unfinished until the response, so that the next message of its key waits for it.
                self.forwards.begin(job, self._source_of(job), self._leases_of(job))
                continue
            del self._unfinished[lease_id]
            if job.ordering is not None:
                following += self._following(job, is_done=error is None and lease_id in self._leases_of(job))
            if job.keeps_outcome and error is None and (completion := state.get("completion")) is not None:
                self.done_count += 1
                if completion.result_error is not None:
                    log.warning("Message %s of topic %s has succeeded, but %s", job.id, topic, completion.result_error)
                self._leases_of(job).finish_with(completion)
            elif error is None:
                acks[job.topic].append(lease_id)
            else:
                if self.is_draining:
                    error = self._refused.outcome(job, error, self.done_count)
                self._leases_of(job).finish(lease_id, error)
                self._sweeper.is_due |= isinstance(error, Exception)
        for name, lease_ids in acks.items():
            source = self.source if name is None else self.source._replace(topic=name)
            self._leases[source].acknowledge(source, lease_ids)
            self.done_count += len(lease_ids)
        self._begin(following)
        self._gather()

    def _following(self, job: Job, *, is_done: bool) -> Sequence[Job]:
        """Returns the jobs that have waited for this one's key. After a failure it releases them instead."""
        following, rest = self._order.ended(job, may_continue=is_done and not self.runner.is_stopped)
        self._release(rest)
        return following

    async def _send_progress(self, job: Job) -> None:
        self._has_outcomes.set()
        await self.wait_until(lambda: not self._leases_of(job).has_progress(job.lease.id), self.timeout_s)

    def _forward_waits(self, is_aside: bool) -> None:  # noqa: FBT001
        if not is_aside:
            self._ahead.pause(BACK_PRESSURE_S)  # However quick the handlers are, more jobs would only wait too.
        self.has_moved.set()

    def _forward_ended(self, job: Job, error: BaseException | None) -> None:
        if error is not None:
            self.record([(job, error)])
            return
        del self._unfinished[job.lease.id]
        self.host.settled([job.lease.id])
        self._begin(self._following(job, is_done=True))
        self.done_count += 1
        self._gather()

    async def _watch_handlers(self) -> None:
        while True:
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
                self.has_moved.set()  # A stop also waits for deadlines and other engines, which set no event.

    def _stop_if_stuck(self) -> None:
        if not self.runner.is_stopped and (stuck := self.watch.stuck()) is not None:
            fate = " in this process, which will be replaced" if self.host.is_supervised else ""
            log.error("The worker stops%s, because %s.", fate, stuck)
            self.stuck = stuck
            self.stop()

    # Keeping leases.

    async def _keep(self, leases: Leases) -> None:
        """Sends the requests that extend and settle leases."""
        while True:
            while request := leases.next_request():
                result: Settled | ProblemError
                sent_at = time.monotonic()
                try:
                    result = await self._ask(request.call, leases.timeout_s)
                except ProblemError as error:
                    result = error
                lost = leases.complete(request, result)
                if isinstance(result, Settled):
                    self._order.extended(request.extended, sent_at=sent_at, lost=lost)
                    if result.cancelled:
                        self._cancel(set(result.cancelled))
                self.forwards.give_up(lost)
                if lost and not self._takes_batches:
                    self._give_up(set(lost))
                self.has_moved.set()
            self._has_outcomes.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(leases.idle_s()):
                    await self._has_outcomes.wait()

    def _give_up(self, lease_ids: Collection[str]) -> None:
        """Cancels the handlers of lost leases, and starts none for those that still wait."""
        self._drop_waiting(lease_ids)
        for running in self.runner.running.copy().values():
            if running[0].lease.id in lease_ids:
                self.runner.cancel(running)

    def _cancel(self, lease_ids: Collection[str]) -> None:
        """Tells each running handler once that its job is cancelled, and releases the cancelled jobs that still wait.

        A batch handler is interrupted only if all of its jobs are cancelled.
        """
        self.release_now(self._order.take(lease_ids))
        self.forwards.give_up(lease_ids)
        if not self._takes_batches:
            self._drop_waiting(lease_ids)
        for running in self.runner.running.copy().values():
            jobs = jobs_of(running[0])
            told = [job for job in jobs if job.lease.id in lease_ids and not job.is_cancelled]
            for job in told:
                log.info("Message %s of topic %s was cancelled, and its handler is told.", job.id, self.source.topic)
                job.__dict__.update({"cancel_requested": True, "is_cancelled": True})
            if told and all(job.is_cancelled for job in jobs):
                self.runner.cancel(running)

    def _drop_waiting(self, lease_ids: Collection[str]) -> None:
        waiting = self.runner.take_waiting()
        self.runner.begin([job for job in waiting if job.lease.id not in lease_ids])
        self.record([(job, Released()) for job in waiting if job.lease.id in lease_ids])

    def _report(self, job: Job, progress: Progress) -> None:
        """Takes a job's progress, in its handler's thread."""
        self.host.progressed(progress)
        if self._leases_of(job).report(progress):
            self._call(self._has_outcomes.set)

    def _read_steps(self, job: Job, result_type: Any, consumer: str | None, after: str | None) -> Future[JobSteps]:
        """Begins to read one page of the steps before a final job, in its handler's thread."""
        topic = self._source_of(job).topic
        call = steps(
            topic, job.id, consumer=consumer, result_type=result_type, count=RESULTS_PER_PAGE, after=after, awaited=True
        )

        async def read() -> JobSteps:
            page: JobSteps = await self._ask(call, self.timeout_s)
            return page

        assert self._loop is not None
        return asyncio.run_coroutine_threadsafe(read(), self._loop)

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                while not condition():
                    await self.wait_for_move()
        return condition()
