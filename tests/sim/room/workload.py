"""Fills a pipeline of work queues to its limits, and ends the run with a phase that judges liveness.

During the faults, publishers fill the first queue until they are refused, and slow workers take a few jobs. The last
phase fills it once more, stops the publishers and leaves every limit in force. All jobs must then end, and all room
must return. Only if the judge excuses a standstill, and the nodes report it, are the limits raised.

Capacity limits and low disks also refuse other clients, whose models and final checks don't expect that. So the former
hold only during this last phase, and the disks have room again between the end of the faults and that phase.
"""

from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha256

from msgspec.structs import astuple, replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.consumers import ConsumerRequest
from falconq_cluster.server.broker.api.publish import PublishResult
from falconq_cluster.server.broker.api.token_quota import TokenLimits
from falconq_cluster.server.broker.api.topics import TopicRequest
from falconq_cluster.server.broker.proposals.waiters import accepted
from falconq_cluster.server.broker.quotas.token_quotas import Usage
from falconq_cluster.server.machine.commands.access import CreateLimitedToken
from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.capacity import Capacity
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.stored_settings import (
    DROP_OLDEST,
    NO_QUOTAS,
    REJECT,
    Quotas,
    Retention,
    Retry,
    TopicSettings,
)
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.brokers import BrokerCall, BrokerNode
from tests.sim.faults.low_disks import set_disks
from tests.sim.replay import unmerged
from tests.sim.room.plan import CONSUMER, FAMILY, JOBS_MAX, KEEP_MS, WINDOW_MS, Queue
from tests.sim.room.rule import describe, exhausted_limits, held_beyond_dead_jobs, stored_bytes
from tests.sim.room.workers import NO_ROOM, PipelineWorkers, Running, batch_of, error_of
from tests.sim.world.moment import Moment
from tests.sim.world.time import NOT_CONVERGED, US_PER_MS, US_PER_S, Violation

TOKEN, PATTERNS = "pipeline", (f"{FAMILY}.*",)
PUBLISH_MS = 3000
"""The publisher's mean pause after an error."""
LOOK_US = 50 * US_PER_MS
WITHIN_US = 30 * US_PER_S
DRAINED_WITHIN_US = 120 * US_PER_S
STANDSTILL_US = 8 * US_PER_S
"""This is longer than it takes a lost lease to end, and outcomes, keys and delays to free their room."""
RAISED_TIMES = 100


class FullPipeline(PipelineWorkers):
    """The operator and the publisher of the pipeline. `done_count` is the number of jobs that have ended."""

    families = (FAMILY,)
    _is_ready = _is_full = False

    def start(self) -> None:
        plan = self._plan
        requests = [_set_queue(queue, KEEP_MS * plan.keeps_by_default) for queue in plan.queues.values()]
        requests += [_set_consumer(queue) for queue in plan.queues.values()]
        requests += [_limit_dead_letters(plan.first)] * plan.limits_dead_letters
        requests += [_create_token(plan.token_quotas)] * (plan.token_quotas != NO_QUOTAS)
        self._one_by_one(requests, self._begin)
        if "low disks" in plan.limits:
            at_us = int(self._cluster.profile.chaos_ms * US_PER_MS * self._random.uniform(0.7, 0.95))
            self._world.at(at_us, partial(self._set_disks, is_low=True))

    def _begin(self) -> None:
        self._is_ready = True
        self._publish_during_faults()
        for worker in self._workers:
            self._soon(partial(self._work_slowly, worker), 1000)

    def heal(self) -> None:
        self.stop()
        self._set_disks(is_low=False)

    def _one_by_one(self, requests: Sequence[BrokerCall], then: Callable[[], None]) -> None:
        if requests:
            self._until_ok(requests[0], partial(self._one_by_one, requests[1:], then))
        else:
            then()

    # Limits.

    def _limit(self, node: BrokerNode) -> None:
        quotas, whose = self._plan.token_quotas, f"token {TOKEN!r}"
        if quotas != NO_QUOTAS:
            node.usage = Usage(whose, node.engine.clock.monotonic_ms, node.broker.stored_bytes)
            node.usage.limit(quotas, PATTERNS)
            limits = {"keys_max": quotas.remembered_keys, "in_flight_max": quotas.in_flight, "polls_max": 0}
            node.token_quota = node.broker.token_quota(
                TokenLimits(whose=whose, publish_patterns=PATTERNS, consume_patterns=PATTERNS, **limits)
            )

    def _set_disks(self, *, is_low: bool) -> None:
        if "low disks" in self._plan.limits:
            set_disks(self._cluster, is_low=is_low)

    def _restart_with(self, capacity: Capacity) -> None:
        if capacity != self._cluster.capacity:
            self._cluster.capacity = capacity
            for host in self._cluster.live_hosts():
                self._cluster.crash(host, restart=False)
                self._cluster.start(host)

    def _lower_limits(self) -> None:
        plan, first = self._plan, self._plan.first
        plan.token_quotas = replace(plan.token_quotas, stored_bytes=plan.token_quotas.stored_bytes // 2)
        self._nodes.clear()
        first.retention = replace(
            first.retention, messages=first.retention.messages // 2, bytes=first.retention.bytes // 2
        )
        first.quotas = replace(first.quotas, stored_bytes=first.quotas.stored_bytes // 2)
        self._do("the limits are lowered", [_change_limits(first)])

    def _raise_limits(self) -> None:
        plan = self._plan
        plan.token_quotas = _raised(plan.token_quotas)
        self._nodes.clear()
        self._restart_with(Capacity())
        for queue in plan.queues.values():
            count, size = queue.retention.messages * RAISED_TIMES, queue.retention.bytes * RAISED_TIMES
            queue.retention, queue.quotas = replace(queue.retention, messages=count, bytes=size), _raised(queue.quotas)
        self._do("the limits are raised", [_change_limits(queue) for queue in plan.queues.values()])

    # The publisher.

    def _publish_during_faults(self) -> None:
        if not self._is_over:
            self._fill(lambda _is_full: self._soon(self._publish_during_faults, PUBLISH_MS), is_last=False)

    def _fill(self, then: Callable[[bool], None], *, is_last: bool, count_max: int = 6) -> None:
        """Publishes until an error, and tells `then` whether the pipeline is full."""
        random, state = self._random, self._state()
        first = state.topics.get(self._plan.first.name)
        count = 0 if first is None else min(count_max, JOBS_MAX - first.retained_count - first.delayed_count)
        if count < 1 or (self._is_over and not is_last):
            then(count < 1)
            return
        jobs = [self._plan.new_job() for _ in range(random.randint((count + 1) // 2, count))]
        batch = batch_of(jobs, asks_to_keep=not self._plan.keeps_by_default)
        batch.idempotency_key = jobs[0].name

        def published(result: PublishResult | FalconQError) -> None:
            error = error_of(result)
            if error is None:
                self._judge.accepted += jobs
                self._fill(then, is_last=is_last, count_max=count_max)
                return
            if error.code.status != 504:
                self._plan.discard(jobs)
            is_refused = error.code.code in (*NO_ROOM, "body_too_large")
            if is_refused and len(jobs) > 1:
                self._fill(then, is_last=is_last, count_max=len(jobs) // 2)
            else:
                then(is_refused)

        request = lambda node, ms: node.broker.publish(batch, account=node, deadline_ms=ms)  # noqa: E731
        self._request(self._any_host(), request, published)

    def _fill_for_the_last_time(self, is_full: bool = False) -> None:
        self._is_full = is_full
        if not is_full:
            self._soon(partial(self._fill, self._fill_for_the_last_time, is_last=True), 50)

    # The last phase.

    def run_last_phase(self) -> None:
        plan = self._plan
        self._world.note("checker", "last phase", plan.limits)
        self._await("the pipeline exists", lambda: self._is_ready and self._state().cluster.version >= LATEST_VERSION)
        self._restart_with(plan.capacity)
        plan.has_delays = plan.capacity.delayed_per_topic_max > 0
        self._fill_for_the_last_time()
        self._await("the pipeline is full", lambda: self._is_full)
        if plan.lowers_limits:
            self._lower_limits()
        self._set_disks(is_low=True)
        if "low disks" in plan.limits:
            self._await("the nodes know that their disks are low", self._are_disks_low)
        self._is_draining = True
        for worker in self._workers:
            self._pull(worker)
        if not self._drain():
            self._check_standstill()
            self._raise_limits()
            if not self._drain():
                raise Violation(f"{NOT_CONVERGED}: jobs don't end, although the limits are raised: {self._describe()}")
        self._is_draining = False
        self._await_room("dead jobs hold only their own room", lambda: not held_beyond_dead_jobs(plan, self._state()))
        if dead := [queue for queue in plan.queues.values() if queue.dead_name in self._state().topics]:
            self._do("the dead letters are deleted", [_delete_dead_letters(queue) for queue in dead])
        self._await_room("all room returns", lambda: not stored_bytes(plan, self._state()))
        self._set_disks(is_low=False)
        self._restart_with(Capacity())
        self._await("all nodes serve again", lambda: all(host.node.is_serving for host in self._cluster.live_hosts()))

    def _await_room(self, what: str, is_true: Callable[[], bool]) -> None:
        """A flow's outcomes may stay longer by a quarter of its age, which includes the small jumps of the clocks."""
        self._await("the cluster has a leader", lambda: True)
        age_ms = max(Moment.of(self._machine()).age_of(self._state().topics[self._plan.first.name].created_ms), 0)
        self._await(what, is_true, WITHIN_US + age_ms // 4 * US_PER_MS)

    def _drain(self) -> bool:
        """Returns whether all jobs have ended. Otherwise the pipeline stands still."""
        self._progress_us = self._world.now_us
        self._await(
            "all jobs end",
            lambda: not self._unfinished() or self._world.now_us - self._progress_us > STANDSTILL_US,
            DRAINED_WITHIN_US,
        )
        return not self._unfinished()

    def _check_standstill(self) -> None:
        """A standstill needs a forward that waits in every unfinished queue, and an excuse and a report for each."""
        for worker in self._workers:
            name, waiting = worker.queue.name, [each for each in worker.running if each.refusal is not None]
            if name in self._unfinished() and not waiting:
                raise Violation(f"{NOT_CONVERGED}: the worker of {name} gets none of its jobs: {self._describe()}")
            for each in waiting:
                self._check_wait(each)
        self.totals["excused standstills"] += 1

    def _check_wait(self, running: Running) -> None:
        job, target = running.job, running.job.steps[0].topic
        what = f"the write of {job.name} from {job.topic} into {target}"
        if not (limits := exhausted_limits(self._plan, self._state(), job)):
            text = f"{what} is within the reserve, but gets: {running.refusal.message}"
            raise Violation(f"{NOT_CONVERGED}: {text}: {self._describe()}")
        source = job.topic, CONSUMER
        waits = [wait for host in self._cluster.live_hosts() for wait in host.node.node.engine.room_waits.current()]
        if not any((wait.target, wait.source) == (target, source) and wait.limit in limits for wait in waits):
            raise Violation(f"{what} waits for {limits}, but the nodes report {waits}")

    def _do(self, what: str, requests: Sequence[BrokerCall]) -> None:
        done: list[bool] = []
        self._one_by_one(requests, lambda: done.append(True))
        self._await(what, lambda: bool(done))

    def _await(self, what: str, is_true: Callable[[], bool], within_us: int = WITHIN_US) -> None:
        until_us = self._world.now_us + within_us
        while not (self._is_known() and is_true()):
            if self._world.now_us >= until_us:
                raise Violation(f"{NOT_CONVERGED}: {what}, within {within_us // US_PER_S} s: {self._describe()}")
            self._world.run(self._world.now_us + LOOK_US)

    # Observations of the cluster.

    def _machine(self) -> Machine | None:
        """Returns the machine of the node that has applied most."""
        machines = (host.node.node.machine for host in self._cluster.live_hosts())
        return max(machines, key=lambda machine: machine.applied_index, default=None)

    def _is_known(self) -> bool:
        """Whether that machine is up to date, which it need not be after a restart."""
        return any(host.node.node.raft.is_leader and host.node.is_serving for host in self._cluster.live_hosts())

    def _state(self) -> State:
        return State() if (machine := self._machine()) is None else machine.state

    def _views(self) -> Views:
        machine = self._machine()
        return Views(machine, machine.reader)

    def _are_disks_low(self) -> bool:
        return all(host.node.node.raft.disks_low() for host in self._cluster.live_hosts())

    def _unfinished(self) -> list[str]:
        """Returns the queues that have jobs which have not ended."""
        views = self._views()
        return [
            name
            for name in self._plan.queues
            if (topic := views.state.topics[name]).delayed_count
            or topic.consumers[CONSUMER].unsettled_count
            or any(views.pending(name, CONSUMER))
        ]

    def _describe(self) -> str:
        return describe(self._plan, self._state())

    # The replay.

    def replayed(self, applied: Applied, operations: Sequence[AnyOperation], views: Views) -> None:
        self._judge.applied(applied, list(unmerged(operations, applied.results)), views)

    def check(self, machine: Machine, reader: Reader) -> None:
        self.done_count = self._judge.check_end()


def _raised(quotas: Quotas) -> Quotas:
    return Quotas(*(most * RAISED_TIMES for most in astuple(quotas)))


def _set_topic(name: str, **settings: object) -> BrokerCall:
    request = partial(TopicRequest, topic=name, is_change=False, **settings)
    return lambda node, deadline_ms: node.broker.set_topic(request(deadline_ms=deadline_ms))


def _set_queue(queue: Queue, keep_ms: int) -> BrokerCall:
    given = TopicSettings(retention=queue.retention, overflow=REJECT, retry=Retry(0, 0), dedupe_window_ms=WINDOW_MS)
    later = LaterTopicSettings(quotas=queue.quotas, is_work_queue=True, keep_outcome_ms=keep_ms)
    return _set_topic(queue.name, given=given, later=later)


def _change_limits(queue: Queue) -> BrokerCall:
    """Names nothing but the limits, as an operator would. The topic must remain a work queue."""
    has_size = queue.retention.messages or queue.retention.bytes
    given = TopicSettings(retention=replace(queue.retention, acked=False) if has_size else queue.retention)
    return _set_topic(queue.name, given=given, later=LaterTopicSettings(quotas=queue.quotas))


def _limit_dead_letters(queue: Queue) -> BrokerCall:
    """Under a queue with a size, the operator names no overflow, so the limit must drop nothing."""
    overflow = None if queue.retention.messages or queue.retention.bytes else DROP_OLDEST
    return _set_topic(queue.dead_name, given=TopicSettings(retention=Retention(messages=1), overflow=overflow))


def _set_consumer(queue: Queue) -> BrokerCall:
    request = partial(ConsumerRequest, topic=queue.name, consumer=CONSUMER, given=ConsumerSettings())
    return lambda node, deadline_ms: node.broker.set_consumer(request(deadline_ms=deadline_ms))


def _create_token(quotas: Quotas) -> BrokerCall:
    roles = tuple(f"{role}:{pattern}" for role in ("publish", "consume") for pattern in PATTERNS)
    operation = CreateLimitedToken(0, TOKEN, sha256(TOKEN.encode()).digest(), roles, 0, quotas=quotas)

    async def create(node: BrokerNode, deadline_ms: int) -> object:
        return accepted(await node.awaited.propose(operation, deadline_ms), Done)

    return create


def _delete_dead_letters(queue: Queue) -> BrokerCall:
    return lambda node, deadline_ms: node.broker.selections.delete_all(queue.name, deadline_ms)
