"""The part of an engine that owns its pulls: when to send one, for how many jobs, and with which acknowledgements.

- It leases only what the worker can start now or within milliseconds, which leaves the rest to other workers.
- It acknowledges the messages that the worker's filter skips, which never reach the dispatcher.
- Once a long poll of an idle worker has ended empty, it keeps a *standing pull*, which waits ten times as long. A node
  that can't serve ends that pull itself, and `silence.py` leaves a silent one.
- A stop withdraws a standing pull by closing its connection. The pull may just have leased jobs, so it is then repeated
  with its id, which brings those jobs for their release.
- It logs and retries transient errors, and waits for a topic that is missing. Any other refusal ends it.
"""

import asyncio
import math
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from falconq_cluster.client.calls.building import new_id
from falconq_cluster.client.calls.pulls import pull_headers
from falconq_cluster.client.errors import ConsumerNotFound, ProblemError, TopicNotFound, UnknownOutcome
from falconq_cluster.client.log import log
from falconq_cluster.client.workers.engine.batches import Filling
from falconq_cluster.client.workers.engine.dispatcher import Dispatcher
from falconq_cluster.client.workers.engine.isolation import PROCESS, Isolation
from falconq_cluster.client.workers.engine.keeper import Keeper
from falconq_cluster.client.workers.engine.naming import LOOK_S, find_consumer, no_consumer
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.job import Job, WorkerLink
from falconq_cluster.client.workers.leasing.ahead import REFUSED_S, Ahead
from falconq_cluster.client.workers.leasing.leases import PAUSE_S, as_ranges, is_transient
from falconq_cluster.client.workers.leasing.pulls import Pulled, Pulls
from falconq_cluster.client.workers.leasing.settings import SETTINGS_S, Settings
from falconq_cluster.client.workers.options import STANDING_MS, WAIT_MS

GATHER_S = 0.003
"""How long the outcomes of finished handlers wait for those of the others, so that they share a request.

It is about the time of one request. Without this wait, fast handlers split their batch into ever smaller pulls and
acks.
"""
QUIET_S = 0.01
"""A topic counts as quiet if a long poll has waited this long for its jobs."""
WITHDRAWN_S = 0.25
"""The pause before a withdrawn pull is repeated. Its repeat finds only the leases that have been committed by then."""
PAUSING_S, SPREAD_PAUSING_S = 5.0, 1.0
"""How long pulls wait for the response to a handler's pause. In a spread, a shard that is down must not stop others."""


class Puller:
    """The pulls of one run. The host knows them by the `engine` to which they belong."""

    def __init__(
        self, engine: object, state: RunState, settings: Settings, keeper: Keeper, ahead: Ahead, dispatcher: Dispatcher
    ) -> None:
        self._engine, self._state, self._settings = engine, state, settings
        self._keeper, self._ahead, self._dispatcher = keeper, ahead, dispatcher
        self.isolation = Isolation(state, settings, keeper, dispatcher, self.wake)
        dispatcher.on_room = self._gather
        handling = state.plan.handling
        link = WorkerLink(keeper.report, dispatcher.read_steps, handling.is_typed, handling.results)
        self.pulls = Pulls(state, settings.lease_ms, link, on_no_room=partial(ahead.pause, REFUSED_S))
        self._unanswered: list[str] = []
        """The ids of pulls whose responses were lost. The next pulls reuse them, to get any jobs that were leased."""
        self._requested_count = 0
        """The number of messages that the pulls in progress may return."""
        self._recent: deque[tuple[Sequence[str], Sequence[str]]] = deque(maxlen=self.pulls.parallel_count + 1)
        """The lease ids of the last pulls, singly and as ranges."""
        self._has_backlog = False
        """Whether the last pull got all that it asked for."""
        self._is_quiet = False
        """Whether the last pull had to wait, and got less than it asked for. The next one will most likely wait too."""
        self._may_stand = state.options.has_standing_pull and not (state.is_draining or state.is_spread)
        """A spread has no standing pull, because a shard that is back from an outage joins only its next pull."""
        self._has_run_out = False
        """Whether the last pull was a long poll that found nothing."""
        self._standing: set[asyncio.Timeout] = set()
        """Each standing pull runs within one of these, which ends it when it is withdrawn."""
        self._skipped_count = 0
        """How many messages of the last pull the filter has skipped. The next pull asks for that many more."""
        batching = state.options.batching
        self._filling = None if batching is None or state.is_draining else Filling(batching)
        self._gathering: asyncio.TimerHandle | None = None
        self._is_topic_missing = False
        """Whether a missing topic has been logged since the last pull that succeeded."""

    async def pull(self) -> None:
        """Pulls until the worker is stopped, or a drain finds nothing. Several of these may run at a time."""
        await self._settings.is_read.wait()
        last = Pulled()
        while not self._dispatcher.runner.is_stopped:
            count, ahead_count = self._room()
            if not count:
                await self._state.wait_for_move()
                continue
            if (left_s := self._pausing_left_s()) > 0:  # A pull could overtake the pause, and lease its jobs.
                await self._state.wait_for_move(left_s)
                continue
            if self._filling is not None and (left_s := self._filling.rest_left_s) > 0:
                await self._state.wait_for_move(left_s)
                continue
            was_idle, consumer = self._is_idle, self._state.source.consumer
            self._requested_count += count
            try:
                last = await self._next_jobs(last, count, is_ahead=ahead_count > 0)
                jobs, suspect = await self.isolation.screen(self._without_skipped(last.jobs))
            except ProblemError as error:
                if await self._recover(error, consumer):
                    continue
                return
            finally:
                self._requested_count -= count
            self._state.is_connected, self._is_topic_missing = True, False
            had_backlog, self._has_backlog = self._has_backlog, len(last.jobs) == count
            if had_backlog and not last.jobs:
                self._gather()  # No further pull is about to take the acks along.
            if suspect is not None:
                await self.isolation.run_alone(suspect, partial(self._hand_over, [suspect]))
            elif last.jobs:
                if self._is_quiet and len(last.jobs) == 1:
                    self._ahead.pace.forget()  # A pull ahead would find nothing, and take the GIL from the handler.
                self._hand_over(jobs)
                self._state.has_moved.clear()
                self._gather()
                await self._state.has_moved.wait()  # Quick handlers end meanwhile, so the next pull carries their acks.
            elif was_idle:  # Otherwise a handler or an outcome may have made more messages available since.
                self._ahead.pace.forget()  # The next jobs may be of another kind, and other workers are idle too.
                if self._state.is_draining and not last.is_rate_limited:
                    return
            elif self._state.is_draining and not last.is_rate_limited and not self._is_idle:
                await self._state.wait_for_move(self._state.options.wait_ms / 1000)

    def _without_skipped(self, jobs: Sequence[Job]) -> Sequence[Job]:
        """Returns the jobs that pass the worker's filter, and acknowledges the others."""
        if (only := self._state.options.only) is None:
            return jobs
        taken, skipped = only.split(jobs)
        self._skipped_count = len(skipped)
        self._keeper.leases[self._state.source.topic].acknowledge(self._state.source, skipped)
        return taken

    async def _recover(self, error: ProblemError, consumer: str) -> bool:
        """Waits until a failed pull from this consumer is worth repeating, and returns False if the pulls are over.

        Raises: ProblemError if waiting can't help.
        """
        state, topic, stopped = self._state, self._state.source.topic, self._dispatcher.stopped
        if self._may_stand and error.details.get("field") == "waitMs":
            self._may_stand = False  # The nodes allow only shorter waits.
            return True
        state.is_connected = self._has_run_out = False
        if isinstance(error, ConsumerNotFound) and state.plan.consumer is None:
            # The topic may have been deleted, and created again with another consumer.
            if not await find_consumer(state, stopped):
                return False
            if state.source.consumer == consumer:
                raise no_consumer(topic) from error
            return True
        if state.is_draining:
            if isinstance(error, TopicNotFound) and state.plan.consumer is None:
                log.warning("Topic %s does not exist, so there is nothing to drain.", topic)
                return False
            raise error
        if isinstance(error, TopicNotFound):
            if not self._is_topic_missing:
                log.warning("The worker of topic %s waits until its topic exists: %s", topic, error)
            self._is_topic_missing = True
            await asyncio.sleep(LOOK_S)
            return await find_consumer(state, stopped, was_missing=True)
        if not is_transient(error):
            raise error
        log.warning("A pull from topic %s failed, and will be retried: %s", topic, error)
        await asyncio.sleep(PAUSE_S)
        return True

    @property
    def _is_idle(self) -> bool:
        return not self._dispatcher.unfinished_count and not any(self._keeper.leases.values())

    def _pausing_left_s(self) -> float:
        since = max(leases.pausing_since for leases in self._keeper.leases.values())
        return since + (SPREAD_PAUSING_S if self._state.is_spread else PAUSING_S) - time.monotonic()

    def _room(self) -> tuple[int, int]:
        """Returns how many jobs to pull now, and for how many calls the worker may lease beyond its concurrency."""
        options = self._state.options
        calls_max = self._calls_per_pull_max()
        ahead_count = self._ahead.count(time.monotonic()) if options.batching is None or calls_max > 1 else 0
        used_count = self._dispatcher.call_count + self._requested_count // options.call_size
        count = min(max(options.concurrency + ahead_count - used_count, 0), calls_max)
        # Pull once half of the jobs leased in advance have started. The rest keep the handlers busy meanwhile.
        is_enough = count >= min(ahead_count // 2, calls_max)
        if count > 0 and self._skipped_count and options.batching is None:
            count += self._ahead.count_with_skipped(self._skipped_count, time.monotonic()) - ahead_count
        if (PROCESS.is_isolating and not self._state.is_draining) or self._dispatcher.forwards.is_full:
            is_enough = False
        for leases in self._keeper.leases.values():
            # A topic whose shard is down must not stop the others, and it gets no further jobs meanwhile.
            if leases.is_congested and not (leases.is_failing and self._state.is_spread):
                is_enough = False
        if not is_enough:
            return 0, ahead_count
        return min(count * options.call_size, options.pull_max, self._state.host.jobs_left), ahead_count

    def _calls_per_pull_max(self) -> int:
        """A pull is for one batch, unless a backlog fills all batches and the settings allow leasing ahead."""
        options = self._state.options
        if options.batching is None:
            return options.pull_max
        if not (self._has_backlog and self._dispatcher.has_full_batches):
            return 1
        return max(min(self._settings.ahead_count_max(time.monotonic()), options.pull_max) // options.call_size, 1)

    async def _next_jobs(self, last: Pulled, count: int, *, is_ahead: bool) -> Pulled:
        """Pulls up to `count` jobs, and sends acks in the same request if it can.

        It sends those of the `last` pull's jobs if all of them have succeeded. While the worker leases beyond its
        concurrency (`is_ahead`), it sends whichever acks are waiting. A pull with acks does not wait, so at a quiet
        topic it would only delay the long poll, and the keeper sends them instead.
        """
        source, done = self._state.sources[0], list[str]()
        leases = next(iter(self._keeper.leases.values()))
        ack: Sequence[str] = ()
        if self._state.is_spread or self._unanswered or self._is_quiet:
            pass
        elif last.leases and (done := leases.take_acks(source, last.lease_ids)):
            ack = last.leases
        elif is_ahead:
            done = leases.take_acks(source)
            # Most often these are the jobs of one recent pull, whose ranges the node has named.
            ack = next((ranges for ids, ranges in self._recent if ids == done), ()) or as_ranges(done)
        if not done:
            wait_ms = self._state.options.wait_ms
            if self._state.is_draining:
                wait_ms = (wait_ms or WAIT_MS) if last.is_rate_limited else 0
            elif self._filling is not None and not self._filling.may_wait:
                wait_ms = 0
            elif self._may_stand and self._has_run_out and self._is_idle:
                return await self._lease(count, wait_ms=STANDING_MS, is_standing=True)
            return await self._lease(count, wait_ms=wait_ms)
        has_failed = True
        try:
            pulled = await self._lease(count, wait_ms=0, ack=ack)
            has_failed = pulled.has_failed_acks
            return pulled
        finally:
            leases.acks_sent(source, done, failed=done if has_failed else ())
            self._state.has_moved.set()
            if has_failed:
                self._keeper.has_outcomes.set()

    async def _lease(self, count: int, *, wait_ms: int, ack: Sequence[str] = (), is_standing: bool = False) -> Pulled:
        """Sends one pull, and begins to extend its leases.

        The `host` is told the pull's id first, so that a supervisor can find the leases if this process dies meanwhile.
        """
        host, lease_ms = self._state.host, self._settings.lease_ms
        sent_at, is_retry = time.monotonic(), bool(self._unanswered)
        pull_id = self._unanswered.pop() if is_retry else new_id()
        if not self._state.is_spread:
            host.pull_sent(self._engine, self._state.source, pull_id, count)
        try:
            sending = self.pulls.pull(count, pull_headers(pull_id, is_retry=is_retry), wait_ms=wait_ms, ack=ack)
            pulled = await (self._until_withdrawn(sending, pull_id, count) if is_standing else sending)
        except ProblemError as error:
            if host.pull_ended(pull_id) and (is_retry or isinstance(error, UnknownOutcome)):
                self._unanswered.append(pull_id)
            raise
        self._has_run_out = wait_ms > 0 and not pulled.jobs and not pulled.is_rate_limited
        self._is_quiet = wait_ms > 0 and len(pulled.jobs) < count and time.monotonic() - sent_at > QUIET_S
        if lease_ms < self._settings.lease_ms:  # These leases are shorter than the next, so they are extended at once.
            sent_at = -math.inf
            self._keeper.has_outcomes.set()
        # A pull with acks doesn't wait, so its being empty doesn't show that the worker has caught up.
        if self._filling is not None and (pulled.jobs or not ack):
            self._filling.record(pulled, min(count, self._settings.pull_count_max))
        if pulled.jobs:
            self._recent.append((pulled.lease_ids, pulled.leases))
        for topic, jobs in self._by_topic(pulled.jobs).items():
            source = self._state.source_of(topic)
            lease_ids = [job.lease.id for job in jobs] if self._state.is_spread else pulled.lease_ids
            host.received(self._engine, source, jobs, lease_ids)
            self._keeper.leases[topic].hold(source, lease_ids, since=sent_at)
        if host.pull_ended(pull_id):
            return pulled
        self._keeper.release_now(pulled.jobs)
        return Pulled(has_failed_acks=pulled.has_failed_acks)

    async def _until_withdrawn(self, standing: Awaitable[Pulled], pull_id: str, count: int) -> Pulled:
        """Returns the response to a standing pull, or to its repeat if it is withdrawn. Raises: ProblemError."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as withdrawal:
                self._standing.add(withdrawal)
                try:
                    return await standing
                finally:
                    self._standing.discard(withdrawal)
        await asyncio.sleep(WITHDRAWN_S)
        return await self.pulls.pull(count, pull_headers(pull_id, is_retry=True), wait_ms=0)

    def withdraw_standing_pulls(self) -> None:
        """Makes the standing pulls end soon. Call it only after the stop, when no further one can begin."""
        while self._standing:
            self._standing.pop().reschedule(0)

    def _by_topic(self, jobs: Sequence[Job]) -> Mapping[str, Sequence[Job]]:
        if not self._state.is_spread:
            return {self._state.source.topic: jobs} if jobs else {}
        groups: defaultdict[str, list[Job]] = defaultdict(list)
        for job in jobs:
            groups[job.topic].append(job)
        return groups

    def _hand_over(self, jobs: Sequence[Job]) -> None:
        """Gives the jobs to the dispatcher. Jobs with an order end the leasing ahead for a while."""
        if jobs and jobs[0].ordering is not None:
            self._ahead.pause(SETTINGS_S)
        self._dispatcher.receive(jobs)

    def _gather(self) -> None:
        """Wakes the tasks that pull and settle, once all handlers have ended or after `GATHER_S`.

        While the worker leases beyond its concurrency, a pull is instead woken as soon as there is room, and carries
        the acks. If more jobs are waiting in the topic, that holds even when all handlers have ended, since the next
        pull is then about to be sent.
        """
        count, ahead_count = self._room()
        is_ahead = ahead_count > 0 and not self._dispatcher.runner.is_stopped
        if not self._dispatcher.placed_count and not (is_ahead and self._has_backlog):
            self.wake()
        elif is_ahead:
            self._keeper.has_outcomes.set()
            if count:
                self._state.has_moved.set()
        elif self._gathering is None:
            self._gathering = asyncio.get_running_loop().call_later(GATHER_S, self.wake)

    def wake(self) -> None:
        """Lets the pulls and the settlement go on. Only the engines' loop may call it."""
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        self._state.has_moved.set()  # The pull wakes first, so that it can carry the acks.
        self._keeper.flush()
