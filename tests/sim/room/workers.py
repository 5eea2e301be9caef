"""The workers of the pipeline, which behave as those of the client libraries do.

A worker extends its leases. If a forward is refused for room, it keeps the lease and tries again for as long as that
takes. Such a job holds its slot, unless it waits for its own topic, whose other jobs may be the ones that free room.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.publish import ForwardRequest, Options, PublishBatch, PublishResult
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, Settled, SettleRequest
from falconq_cluster.server.broker.delivery.retried_pulls import nonce_of
from tests.sim.clients.brokers import BrokerCall, BrokerClients, BrokerNode
from tests.sim.clients.publishers import Clients
from tests.sim.room.judge import RoomJudge
from tests.sim.room.plan import CONSUMER, KEEP_MS, PROGRESS, RESULT, Job, Plan, Queue
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.time import US_PER_MS, Violation

LEASE_MS, EXTEND_AFTER_MS = 5000, 1500
"""A lease outlasts two slow responses and the pause between them, so it ends only if a request has failed."""
POLL_MS = 700
RETRY_MS_MIN, RETRY_MS_MAX = 200, 1000
PULLS_DURING_FAULTS = 3
"""A worker pulls about this often while faults are injected, so that the publishers outrun it."""
NO_ROOM = ("topic_full", "quota_exceeded", "disk_low", "dedupe_full", "delayed_full", "leases_full")
TROUBLE = ("overloaded", "expired", "operation_unknown", "topic_not_found")
"""Beside the errors of servers, these come from a node that is slow, lags or has an earlier release."""
LEASE_LOST = "lease_lost"


@dataclass(slots=True, eq=False)
class Running:
    """A job whose lease a worker holds."""

    job: Job
    worker: Worker
    lease_id: str
    nonce: bytes
    refusal: FalconQError | None = None
    """Why its forward waits for room."""
    retry_ms: int = RETRY_MS_MIN

    @property
    def holds_slot(self) -> bool:
        return self.refusal is None or self.job.steps[0].topic != self.job.topic


@dataclass(slots=True, eq=False)
class Worker:
    """The worker of one queue. It stays with a node until a request fails."""

    queue: Queue
    host: Host
    running: list[Running] = field(default_factory=list)
    is_pulling: bool = False


class PipelineWorkers(BrokerClients):
    """One worker for each queue of the plan."""

    deadlines_ms = (1000,)

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._plan = Plan(random)
        self._judge = RoomJudge(self._plan)
        self._workers = [Worker(queue, self._any_host()) for queue in self._plan.queues.values()]
        self._is_draining = False
        """Whether the workers take jobs as fast as they can."""
        self._pull_count = 0
        self._progress_us = 0
        """The last time at which a worker got a job or ended one."""

    def _work_slowly(self, worker: Worker) -> None:
        if not self._is_over:
            self._pull(worker)
            self._soon(partial(self._work_slowly, worker), self._cluster.profile.chaos_ms // PULLS_DURING_FAULTS + 1)

    def _pull_soon(self, worker: Worker, after_ms: int = 1) -> None:
        self._world.at(after_ms * US_PER_MS, lambda: self._pull(worker) if self._is_draining else None)

    def _pull(self, worker: Worker) -> None:
        free_count = worker.queue.slots - sum(each.holds_slot for each in worker.running)
        if worker.is_pulling or free_count < 1:
            return
        self._pull_count += 1
        worker.is_pulling, pull_id = True, f"pull {self._pull_count}"
        nonce = nonce_of(pull_id)
        if not self._is_draining:
            self._judge.disturbed.add(nonce)
        options = {"count": free_count, "wait_ms": POLL_MS} if self._is_draining else {"count": 1}
        request = partial(
            PullRequest, topic=worker.queue.name, consumer=CONSUMER, lease_ms=LEASE_MS, pull_id=pull_id, **options
        )

        def then(result: Deliveries | FalconQError) -> None:
            worker.is_pulling = False
            messages = [] if isinstance(result, FalconQError) else result.messages
            if isinstance(result, FalconQError) and result.code.code not in NO_ROOM:
                self._leave_node(worker, nonce, result)
            for message in messages:
                self._progress_us = self._world.now_us
                running = Running(self._plan.jobs[message.message], worker, message.lease_id, nonce)
                worker.running.append(running)
                self._extend_later(running, EXTEND_AFTER_MS)
                self._handle(running, message.delivery_count)
            self._pull_soon(worker, 1 if messages else 100)

        self._request(
            worker.host, lambda node, ms: node.broker.pull(request(token_quota=node.token_quota, deadline_ms=ms)), then
        )

    def _leave_node(self, worker: Worker, nonce: bytes, error: FalconQError) -> None:
        """Handles an error that is not about room. A real worker would fail its job unless a retry may help."""
        if error.code.status < 500 and error.code.code not in TROUBLE:
            raise Violation(f"a worker of {worker.queue.name} gets {error.code.code}: {error.message}")
        self._judge.disturbed.add(nonce)
        worker.host = self._any_host()

    # Handlers.

    def _handle(self, running: Running, delivery_count: int) -> None:
        job, action = running.job, partial(LeaseAction, lease_id=running.lease_id)
        reports = [action(kind=ActionKind.PROGRESS, progress=PROGRESS)] * job.has_progress
        if job.fails_once and delivery_count == 1:
            self._settle(running, [*reports, action(kind=ActionKind.NACK)])
        elif job.is_rejected:
            self._settle(running, [*reports, action(kind=ActionKind.REJECT, reason="bad")])
        elif not job.steps:
            self._settle(running, [*reports, action(kind=ActionKind.ACK, result=RESULT * job.has_result)])
        elif reports:
            self._request(running.worker.host, _settlement(job, reports), lambda _result: self._forward(running))
        else:
            self._forward(running)

    def _settle(self, running: Running, actions: list[LeaseAction]) -> None:
        def then(result: Settled | FalconQError) -> None:
            if isinstance(result, Settled):
                self._end(running)
            else:
                self._leave_node(running.worker, running.nonce, result)
                self._retry(running, partial(self._settle, running, actions))

        self._request(running.worker.host, _settlement(running.job, actions), then)

    def _forward(self, running: Running) -> None:
        job, batch = running.job, batch_of(running.job.steps)

        def request(node: BrokerNode, deadline_ms: int) -> Awaitable[PublishResult]:
            if job.publishes:
                own = replace(batch, idempotency_key=job.name, uses_reserve=True, source=(job.topic, CONSUMER))
                return node.broker.publish(own, account=node, deadline_ms=deadline_ms)
            forward = ForwardRequest(topic=job.topic, consumer=CONSUMER, lease_ids=[running.lease_id], results=batch)
            return node.broker.forward(forward, account=node, deadline_ms=deadline_ms)

        def then(result: PublishResult | FalconQError) -> None:
            error = error_of(result)
            if error is None and job.publishes:
                running.refusal = None
                self._settle(running, [LeaseAction(kind=ActionKind.ACK, lease_id=running.lease_id)])
                return
            if error is None or error.code.code == LEASE_LOST:
                self._end(running)
                return
            if error.code.code in NO_ROOM:
                self.totals["forwards that waited for room"] += running.refusal is None
                running.refusal = error
                self._pull_soon(running.worker)
            else:
                self._leave_node(running.worker, running.nonce, error)
            self._retry(running, partial(self._forward, running))

        self._request(running.worker.host, request, then)

    def _retry(self, running: Running, call: Callable[[], None]) -> None:
        self._world.at(running.retry_ms * US_PER_MS, lambda: call() if running in running.worker.running else None)
        running.retry_ms = min(2 * running.retry_ms, RETRY_MS_MAX)

    def _extend_later(self, running: Running, after_ms: int) -> None:
        def extend() -> None:
            if running in running.worker.running:
                action = LeaseAction(kind=ActionKind.EXTEND, lease_id=running.lease_id, ms=LEASE_MS)
                self._request(running.worker.host, _settlement(running.job, [action]), then)

        def then(result: Settled | FalconQError) -> None:
            if isinstance(result, FalconQError):
                self._leave_node(running.worker, running.nonce, result)
                self._extend_later(running, RETRY_MS_MAX)
            elif result.failed:
                self._end(running)
            else:
                self._extend_later(running, EXTEND_AFTER_MS)

        self._world.at(after_ms * US_PER_MS, extend)

    def _end(self, running: Running) -> None:
        """The job was settled or its lease is lost. The judge sees in the log which of the two."""
        if running in running.worker.running:
            running.worker.running.remove(running)
            self._progress_us = self._world.now_us
            self._pull_soon(running.worker)


def batch_of(jobs: list[Job], *, asks_to_keep: bool = False) -> PublishBatch:
    """Steps need not ask for their outcomes, because they inherit that from their job."""
    batch = PublishBatch(jobs[0].topic, is_atomic=True, may_create=False)
    for job in jobs:
        options = Options(delay_ms=job.delay_ms, keep_outcome_ms=KEEP_MS * (asks_to_keep and job.is_kept))
        batch.add(job.body, options=None if options == Options() else options)
    return batch


def error_of(result: PublishResult | FalconQError) -> FalconQError | None:
    return result if isinstance(result, FalconQError) else next(iter(result.errors.values()), None)


def _settlement(job: Job, actions: list[LeaseAction]) -> BrokerCall:
    has_details = any(action.has_details for action in actions)
    request = partial(SettleRequest, topic=job.topic, consumer=CONSUMER, actions=actions, has_details=has_details)

    async def settle(node: BrokerNode, deadline_ms: int) -> Settled:
        return await node.broker.settle(request(deadline_ms=deadline_ms))

    return settle
