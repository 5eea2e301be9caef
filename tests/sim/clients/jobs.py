"""Callers that publish jobs and ask any node for their outcomes, with the workers and an operator.

Two consumers report progress and run times, and each return a result of their own, fail, or forward the job. The
operator retries, gives up, cancels, redrives and deletes outcomes. No caller may be told anything but what the log
says (models/outcomes.py).
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import Random

from falconq_cluster.server.broker.delivery.lease_ids import key_of
from falconq_cluster.server.machine.commands.append import (
    AppendEachKept,
    Appended,
    AppendedKeyed,
    AppendManyKept,
    DedupeId,
    Part,
)
from falconq_cluster.server.machine.commands.codec import AnyOperation, ClientOperation
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Ordering, RedriveToFailed, SetConsumer
from falconq_cluster.server.machine.commands.deliver import (
    AckAndAppendKept,
    CancelJobs,
    ForwardJobs,
    GiveUpJobs,
    LeasePull,
    ReportRuns,
    RetryJobs,
    SettleItem,
    SettleJobs,
    SettleKind,
    SettleWithDetails,
)
from falconq_cluster.server.machine.commands.edit import CancelMessage, RedriveInOrder, RedriveMessageToFailed
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, DeleteOutcomes, SetTopic
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.stored_settings import Retention, Retry, TopicSettings
from falconq_cluster.server.machine.views.job_states import JobState
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.publishers import DONE, Clients, Request
from tests.sim.clients.workers import NONCE_BYTES
from tests.sim.clients.workload import Workload, ignore
from tests.sim.models.outcomes import CONSUMERS, DEAD_TOPIC, DELIVERIES_MAX, TOPIC, Answer, Job, OutcomeModel, Told
from tests.sim.replay import unmerged
from tests.sim.world.cluster import SimCluster
from tests.sim.world.time import US_PER_MS
from tests.unit.server.machine.edits import position_of, split_id

KEEPS_MS = 1500, 3_600_000
LEASE_MS = 1000
SETTLEMENTS = {SettleKind.ACK: 7, SettleKind.NACK: 2, SettleKind.REJECT: 1}
FORGETS, FORWARDS, CANCELS, ACTS = 0.05, 0.1, 0.1, 0.3
"""The probabilities that a worker abandons or forwards its jobs, that a job is cancelled, and that the operator acts on
what a lookup shows."""
REPORTS, REDRIVES, DELETES = 0.4, 0.1, 0.015
"""The probabilities that a worker reports progress, and that the operator redrives several jobs or deletes outcomes."""
ASKED_MAX = 40
"""Callers keep asking for this many of the latest jobs, also after their ends."""


class Jobs(Workload):
    pace_ms_min = 100
    families = (TOPIC,)

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._model = OutcomeModel()
        self._asked: deque[Job] = deque(maxlen=ASKED_MAX)
        self._keeps_ms: dict[bytes, int] = {}
        """They are by body, and include the jobs whose publishes have an unknown outcome."""

    def start(self) -> None:
        given = TopicSettings(deliveries_max=DELIVERIES_MAX, retry=Retry(1000, 2000), retention=Retention(acked=True))
        orderings = (self._random.choice((Ordering.NONE, Ordering.KEY)) for _ in CONSUMERS)
        consumers = [SetConsumer(0, TOPIC, name, ConsumerSettings(ordering=next(orderings))) for name in CONSUMERS]
        self._set_up([SetTopic(0, TOPIC, ANY_VERSION, is_change=False, given=given), *consumers])

    def _set_up(self, operations: list[ClientOperation]) -> None:
        if operations:
            self._submit(
                operations[0], lambda sent: self._soon(partial(self._set_up, operations[sent.state == DONE :]), 20)
            )
            return
        for action in (self._publish, self._ask, *(partial(self._work, name) for name in CONSUMERS)):
            self._repeat(action)

    def _repeat(self, action: Callable[[], None]) -> None:
        if not self._is_over:
            action()
            self._soon(partial(self._repeat, action), self._pace_ms)

    # Callers.

    def _new_jobs(self, count: int, keep_ms: int = 0) -> tuple[list[bytes], list[bytes], int]:
        """Returns their bodies, their records, and for how long their outcomes are kept."""
        bodies = [b'"%b"' % self._clients.next_marker("j") for _ in range(count)]
        records = [pack_record(body, self._random.choice((None, *"abcdef"))) for body in bodies]
        keep_ms = keep_ms or self._random.choice(KEEPS_MS)
        self._keeps_ms |= dict.fromkeys(bodies, keep_ms)
        return bodies, records, keep_ms

    def _publish(self) -> None:
        bodies, records, keep_ms = self._new_jobs(self._random.choice((1, 1, 3)))
        part = Part(0, self._random.randrange(2), len(records), b"".join(records), self._random.choice((0, 0, 300)))
        operation: ClientOperation = AppendManyKept(0, TOPIC, [part], may_create=False, keeps_ms=[keep_ms])
        if self._random.random() < 0.3:
            operation = AppendEachKept(
                *(0, TOPIC, 0, part.level, part.count, part.records, False),
                keys=[body.decode().strip('"~') for body in bodies],
                digests=[digest_of((0, record)) for record in records],
                sizes=list(map(len, records)),
                timing=(part.delay_ms, 0, 0, 0),
                keep_ms=keep_ms,
            )
        self._submit(operation, partial(self._published, bodies, keep_ms), bodies[0].strip(b'"'))

    def _published(self, bodies: list[bytes], keep_ms: int, request: Request) -> None:
        result = request.result.appended if isinstance(request.result, AppendedKeyed) else request.result
        for number, body in enumerate(bodies, result.first_id) if isinstance(result, Appended) else ():
            job = self._model.jobs[request.id_index, number] = Job((request.id_index, number), body, keep_ms)
            self._asked.append(job)
            if self._random.random() < CANCELS:
                offset = result.base_offset + number - result.first_id
                self._submit(CancelMessage(0, TOPIC, *job.id, 0, offset), ignore)

    def _ask(self) -> None:
        host, actions = self._any_host(), list[ClientOperation]()

        def look_up() -> None:
            views = host.node.node.engine.views()
            for job in self._random.sample(list(self._asked), min(len(self._asked), 4)):
                states, answer = _look_up(views, host.node.node.machine, job)
                self._model.answers[host.node.node.machine.applied_index].append((job, answer))
                actions.extend(filter(None, (self._action(views, state) for state in states)))
            actions.extend(self._actions_on_topic(views))

        self._cluster.read_as(host, look_up)
        for operation in actions:
            self._submit(operation, ignore)

    # The operator.

    def _action(self, views: Views, state: JobState) -> ClientOperation | None:
        random = self._random
        if random.random() >= ACTS:
            return None
        kinds = [RetryJobs, RetryJobs, GiveUpJobs] * (state.status in ("running", "retrying"))
        if state.position is not None and state.position.offset >= 0:
            kinds += [CancelJobs] * (3 if state.status == "running" else random.random() < CANCELS)
        if kinds:
            kind, at = random.choice(kinds), state.position
            fields = {} if kind is RetryJobs else {"spares_running": state.status == "retrying"}
            number = views.state.topics[TOPIC].receipt_number
            return kind(0, TOPIC, number, state.consumer, [(at.partition, at.offset)], **fields)
        if state.dead_letter is None:
            return None
        if random.random() < 0.3:
            return RedriveToFailed(0, TOPIC, 3)
        letter = split_id(state.dead_letter[1])
        at = position_of(views, DEAD_TOPIC, *letter)
        return RedriveMessageToFailed(0, TOPIC, *letter, at.partition, at.offset)

    def _actions_on_topic(self, views: Views) -> Iterator[ClientOperation]:
        if self._random.random() < DELETES:
            yield DeleteOutcomes(0, TOPIC)
        if self._random.random() < REDRIVES and DEAD_TOPIC in views.state.topics:
            letters = views.peek(DEAD_TOPIC, partition=None, offset=0, count=4)
            self._random.shuffle(letters)
            if letters:
                redrives = [
                    RedriveMessageToFailed(0, TOPIC, *split_id(each.id), each.partition, each.offset)
                    for each in letters
                ]
                yield RedriveInOrder(0, TOPIC, redrives)

    # Workers.

    def _work(self, consumer: str) -> None:
        nonce = self._clients.next_marker("l").ljust(NONCE_BYTES, b".")

        def then(request: Request) -> None:
            if not request.messages:
                return
            after_us = int(self._random.choice((5, 50, 200)) * self._random.random() * US_PER_MS)
            if self._random.random() < REPORTS:
                self._world.at(after_us // 2, partial(self._report, consumer, request.messages, nonce))
            if self._random.random() >= FORGETS:
                end = self._forward if self._random.random() < FORWARDS else self._settle
                self._world.at(after_us, partial(end, consumer, request.messages, nonce))

        self._submit(LeasePull(0, TOPIC, consumer, 5, 1_000_000, LEASE_MS, 0, nonce, 0), then)

    def _report(self, consumer: str, jobs: list[DeliveredMessage], nonce: bytes) -> None:
        items = [SettleItem(SettleKind.PROGRESS, job.partition, job.offset, nonce) for job in jobs]
        details = [b'"%b"' % self._clients.next_marker("p") for _ in items]
        self._submit(SettleJobs(0, TOPIC, consumer, items, details, {}), ignore, details[0].strip(b'"'))

    def _forward(self, consumer: str, jobs: list[DeliveredMessage], nonce: bytes) -> None:
        leases = [(job.partition, job.offset, nonce) for job in jobs]
        inherits = self._random.random() < 0.5
        bodies, (record,), keep_ms = self._new_jobs(1, inherits * max(self._keeps_ms[job.message] for job in jobs))
        dedupe_id, keeps_ms = DedupeId(key_of(leases), digest=digest_of((0, record))), [0 if inherits else keep_ms]
        append = AppendManyKept(0, TOPIC, [Part(0, 0, 1, record)], False, dedupe_id=dedupe_id, keeps_ms=keeps_ms)
        fields = 0, TOPIC, consumer, leases, append
        operation = ForwardJobs(*fields, {}) if inherits else AckAndAppendKept(*fields)
        self._submit(operation, partial(self._published, bodies, keep_ms))

    def _settle(self, consumer: str, jobs: list[DeliveredMessage], nonce: bytes) -> None:
        kinds = self._random.choices(list(SETTLEMENTS), list(SETTLEMENTS.values()), k=len(jobs))
        items = [
            SettleItem(kind, job.partition, job.offset, nonce, -(kind is SettleKind.NACK))
            for kind, job in zip(kinds, jobs, strict=True)
        ]
        details = [b'"%b"' % self._clients.next_marker("r") for _ in items]
        if self._random.random() < REPORTS:
            runs = [(job.partition, job.offset, nonce, self._random.randrange(50)) for job in jobs]
            self._submit(ReportRuns(0, TOPIC, consumer, runs), ignore)
        self._submit(SettleWithDetails(0, TOPIC, consumer, items, details), ignore, details[0].strip(b'"'))

    # The end of the run.

    def replayed(self, applied: Applied, operations: Sequence[AnyOperation], views: Views) -> None:
        self._model.applied(applied, unmerged(operations, applied.results), views)

    def check(self, machine: Machine, reader: Reader) -> None:
        """Every job that was acknowledged must still have its outcome and its results, unless their time is over."""
        self.done_count = self._model.result_count
        for job in self._model.jobs.values():
            self._model.check(job, _look_up(Views(machine, reader), machine, job)[1], "at the end")


def _look_up(views: Views, machine: Machine, job: Job) -> tuple[list[JobState], Answer]:
    jobs = views.jobs(machine.elapsed_ms)
    view = jobs.follow(TOPIC, *job.id, None)
    states = [] if view is None else view.consumers
    return states, {state.consumer: Told.of(state, jobs.result(state)[0]) for state in states}
