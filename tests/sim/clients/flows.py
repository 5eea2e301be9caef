"""Documents whose pages are steps, with final jobs, deaths, retries, expiries, purges and cancellations (P33).

A body names its place: `7` is a document, `7.2` its third page, `7.2.0` a part of that page, and `7!` its final job.
The committed log must show that no final job is released beside an unfinished step, and that nothing of a cancelled
flow forwards, dies or starts. In the last phase all flows must end, long before their deadlines.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial

from falconq_cluster.broker.api.job_lists import Selection
from falconq_cluster.broker.api.message import LookupRequest, MessageId
from falconq_cluster.broker.api.publish import ForwardRequest, Options, PublishBatch
from falconq_cluster.broker.api.pulls import PullRequest
from falconq_cluster.broker.api.settlements import ActionKind, LeaseAction, SettleRequest
from falconq_cluster.broker.api.steps import FIRST_PAGE, StepsRequest
from falconq_cluster.broker.api.topics import TopicRequest
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.append import Appended, AppendedMany
from falconq_cluster.machine.commands.base import Done
from falconq_cluster.machine.commands.deliver import Leased, LeasedEach
from falconq_cluster.machine.commands.flows import AdvanceFlows, CancelFlow, ForwardSteps, JobRef
from falconq_cluster.machine.commands.topics import Purge
from falconq_cluster.machine.delivery.flows import task_key
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.records import iter_records
from falconq_cluster.machine.later_settings import LaterTopicSettings
from falconq_cluster.machine.stored_settings import REJECT, Retention, Retry, TopicSettings
from falconq_cluster.machine.versions import OLDEST_SERVED_VERSION
from falconq_cluster.machine.views.jobs import ENDED
from falconq_cluster.machine.views.topics import Views
from tests.sim.clients.brokers import BrokerClients
from tests.sim.clients.workload import ignore
from tests.sim.world.cluster import SimCluster
from tests.sim.world.time import NOT_CONVERGED, US_PER_MS, US_PER_S, Violation

DOCUMENTS, PAGES, FINALS = TOPICS = "flows", "flows.pages", "flows.finals"
CONSUMER = "workers"
DOCUMENT_COUNT, LEASE_MS, KEEP_MS = 8, 1000, 20 * 86_400_000
WITHIN_US = 120 * US_PER_S


def _name(body: bytes) -> str:
    return body.decode().strip('"')


def _document(name: str) -> str:
    return name.partition(".")[0].rstrip("!")


def have_all_ended(cluster: SimCluster, names: Sequence[str]) -> bool:
    """Whether these topics have no unfinished job, and the leader has nothing left to do for their flows."""
    machines = [host.node.node.machine for host in cluster.live_hosts()]
    if (machine := max(machines, key=lambda each: each.applied_index, default=None)) is None:
        return False
    views, topics = Views(machine, machine.reader), machine.state.topics
    for topic in (topics[name] for name in names if name in topics):
        consumer = topic.consumers.get(CONSUMER)
        if topic.delayed_count or (consumer and consumer.unsettled_count) or sum(views.pending(topic.name, CONSUMER)):
            return False
    return not any(views.flow_task(key).job.topic in names for key in views.flow_tasks(keys.FLOW_TASK))


class Flows(BrokerClients):
    """`done_count` is the number of final jobs that have run, and of flows that were cancelled."""

    families = TOPICS
    deadlines_ms = (500,)
    _is_draining = False

    def start(self) -> None:
        self._ids: dict[str, MessageId] = {}
        self._dead: list[str] = []
        self._idle: list[str] = []
        """The topics whose workers have stopped."""
        self._set_up(list(TOPICS))

    def _set_up(self, left: list[str]) -> None:
        versions = [host.node.node.machine.state.cluster.version for host in self._cluster.live_hosts()]
        if min(versions, default=0) < OLDEST_SERVED_VERSION:
            self._world.at(200 * US_PER_MS, partial(self._set_up, left))
        elif left:
            # The pages of a few documents fill their topic, so that forwards are refused. Parts fit into its reserve.
            retention = Retention(messages=self._random.choice((0, 16)) * (left[0] == PAGES), acked=True)
            given = TopicSettings(2, retry=Retry(0, 0), deliveries_max=0, retention=retention, overflow=REJECT)
            request = partial(TopicRequest, topic=left[0], is_change=False, given=given, later=LaterTopicSettings())
            self._until_ok(
                lambda node, ms: node.broker.set_topic(request(deadline_ms=ms)), partial(self._set_up, left[1:])
            )
        else:
            self._publish(0)
            self._operate()
            for topic in TOPICS:
                self._pull_soon(topic)

    def _publish(self, number: int) -> None:
        def published(result) -> None:
            if not isinstance(result, FalconQError) and result.ranges:
                self._ids[str(number)] = MessageId.of(result.ranges[0].first.id)
            if number + 1 < DOCUMENT_COUNT and not self._is_over:
                self._soon(partial(self._publish, number + 1), 500)

        batch = PublishBatch(DOCUMENTS, may_create=False)
        batch.add(b'"%d"' % number, options=Options(keep_outcome_ms=KEEP_MS))
        self._request(self._any_host(), lambda node, ms: node.broker.publish(batch, deadline_ms=ms), published)

    # The workers.

    def _pull_soon(self, topic: str, _result: object = None) -> None:
        self._soon(partial(self._pull, topic), 30 if self._is_draining else 150)

    def _pull(self, topic: str) -> None:
        if self._is_over and not self._is_draining:
            self._idle.append(topic)
            return
        request = partial(PullRequest, topic=topic, consumer=CONSUMER, count=3, lease_ms=LEASE_MS)
        pulled = partial(self._pulled, topic)
        self._request(self._any_host(), lambda node, ms: node.broker.pull(request(deadline_ms=ms)), pulled)

    def _pulled(self, topic: str, result) -> None:
        for job in () if isinstance(result, FalconQError) else result.messages:
            name, chance = _name(job.message), self._random.random()
            if topic == FINALS:
                self._run_final(job)
            elif topic == DOCUMENTS or (name.count(".") == 1 and chance < 0.25):
                self._forward(topic, job)
            elif chance > 0.85 and not self._is_draining:
                self._dead.append(job.id)
                self._settle(topic, LeaseAction(kind=ActionKind.REJECT, lease_id=job.lease_id))
            else:
                self._settle(topic, LeaseAction(kind=ActionKind.ACK, lease_id=job.lease_id, result=job.message))
        self._pull_soon(topic)

    def _settle(self, topic: str, action: LeaseAction) -> None:
        request = partial(SettleRequest, topic=topic, consumer=CONSUMER, actions=[action], has_details=True)
        self._request(self._any_host(), lambda node, ms: node.broker.settle(request(deadline_ms=ms)))

    def _forward(self, topic: str, job) -> None:
        name, steps, final = _name(job.message), PublishBatch(PAGES, is_atomic=True, may_create=False), None
        for number in range(self._random.randint(0, 4) if topic == DOCUMENTS else 2):
            options = Options(ttl_ms=300) if self._random.random() < 0.1 else None
            steps.add(f'"{name}.{number}"'.encode(), options=options)
        if topic == DOCUMENTS:
            final = PublishBatch(FINALS, is_atomic=True, may_create=False)
            final.add(f'"{name}!"'.encode())
        request = ForwardRequest(topic=topic, consumer=CONSUMER, lease_ids=[job.lease_id], results=steps, final=final)
        self._request(self._any_host(), lambda node, ms: node.broker.forward(request, deadline_ms=ms))

    def _run_final(self, job) -> None:
        def read(found) -> None:
            if isinstance(found, FalconQError):
                return
            names = [_name(step.job.result) for step in found.steps if step.is_last and step.job.result]
            is_whole = len(names) == sum(step.is_last for step in found.steps) or found.status != "acked"
            if (
                not is_whole
                or names != sorted(set(names))
                or {*map(_document, names)} - {_document(_name(job.message))}
            ):
                raise Violation(f"the final job {job.message} has read {names} in {found}")
            self.done_count += 1
            self._settle(FINALS, LeaseAction(kind=ActionKind.ACK, lease_id=job.lease_id))

        asked = partial(self._asked, FINALS, MessageId.of(job.id), is_awaited=True, start=FIRST_PAGE)
        self._request(self._any_host(), lambda node, ms: node.broker.steps.look_up(asked(ms)), read)

    @staticmethod
    def _asked(topic: str, job: MessageId, deadline_ms: int, **more) -> StepsRequest:
        return StepsRequest(job=LookupRequest(topic=topic, id=job, deadline_ms=deadline_ms), check_topic=ignore, **more)

    # The operator.

    def _operate(self, _result: object = None) -> None:
        if self._is_over:
            return
        chance, again = self._random.random(), lambda _=None: self._soon(self._operate, 500)
        if chance < 0.25 and self._ids:
            asked = partial(self._asked, DOCUMENTS, self._random.choice(list(self._ids.values())[-3:]))
            self.done_count += 1
            self._request(self._any_host(), lambda node, ms: node.broker.steps.cancel(asked(ms)), again)
        elif chance < 0.9 and self._dead:
            ids = [MessageId.of(self._dead.pop())]
            selection = partial(Selection, topic=PAGES, ids=ids, check_topic=ignore, check_queue=ignore)
            self._request(
                self._any_host(),
                lambda node, ms: node.broker.selections.retry(selection(deadline_ms=ms), CONSUMER, "dead"),
                again,
            )
        elif chance > 0.95:
            self._request(
                self._any_host(), lambda node, ms: node.broker.purge_topic(PAGES, delayed=False, deadline_ms=ms), again
            )
        else:
            again()

    # The verdicts.

    def run_last_phase(self) -> None:
        self._is_draining = True
        for topic in self._idle:
            self._pull_soon(topic)
        if not self._world.run(self._world.now_us + WITHIN_US, stop=partial(have_all_ended, self._cluster, TOPICS)):
            raise Violation(f"{NOT_CONVERGED}: flows don't end")
        self._is_draining = False

    def watching_replay(self):
        self._steps: dict[str, list[str]] = defaultdict(list)
        """By document, the ids of its pages and their parts."""
        self._finals: dict[str, str] = {}
        self._released: set[str] = set()
        self._cancelled: dict[str, JobRef] = {}
        self._stopped: set[str] = set()
        """The documents whose cancellation has taken effect."""
        self._letters: set[str] = set()
        self._purged: set[str] = set()
        """The documents that had pages at a purge."""
        self._cut_off: set[str] = set()
        """The parts of pages that were purged while they ran. They belong to no flow."""
        return super().watching_replay()

    def replayed(self, applied, operations, views) -> None:
        index, was_cancelled = applied.index + views.state.imports.id_shift, set(self._cancelled)
        for operation, result in zip(operations, applied.results, strict=False):
            if isinstance(operation, AdvanceFlows):
                self._check_releases(operation, views)
            elif getattr(operation, "topic", "") not in TOPICS:
                continue
            elif isinstance(operation, ForwardSteps) and isinstance(result, Appended | AppendedMany):
                self._forwarded(operation, [f"{index}.{result.first_id + n}" for n in range(result.count + 1)], views)
            elif isinstance(operation, Purge):
                self._purged.update(self._steps)
            elif isinstance(operation, CancelFlow) and isinstance(result, Done):
                job = JobRef(DOCUMENTS, operation.topic_number, operation.log_index, operation.number)
                self._cancelled[next(name for name, own in self._ids.items() if str(own) == job.id)] = job
            for leased in result.results if isinstance(result, LeasedEach) else [result]:
                if isinstance(leased, Leased):
                    self._check_starts(leased, views)
        for document, job in self._cancelled.items():
            if views.flow_task(task_key(views.state.topics[DOCUMENTS], job)) is None:
                self._stopped.add(document)
        has_letters = f"{PAGES}.dead" in views.state.topics
        for letter in (
            views.peek(f"{PAGES}.dead", partition=0, offset=0, count=1000, bytes_max=1 << 40) if has_letters else ()
        ):
            if letter.id not in self._letters and self._flow_of(letter.message) in was_cancelled:
                raise Violation(f"{letter.message} has become a dead letter after its flow was cancelled")
            self._letters.add(letter.id)

    def _flow_of(self, body: bytes) -> str | None:
        return None if _name(body) in self._cut_off else _document(_name(body))

    def _forwarded(self, operation: ForwardSteps, ids: list[str], views: Views) -> None:
        names = [_name(record.message) for part in operation.append.parts for record in iter_records(part.records)]
        document, first = _document(names[0]), MessageId.of(ids[0])
        if document in self._purged and views.jobs(0).follow(PAGES, first.log_index, first.number, None) is None:
            self._cut_off.update(names)
            return
        if document in self._cancelled:
            raise Violation(f"document {document} has forwarded after its cancellation")
        if operation.topic == DOCUMENTS:
            if document in self._finals.values():
                raise Violation(f"document {document} has a second final job")
            self._finals[ids[0] if operation.is_only_final else ids[-1]] = document
        if operation.is_only_final:
            self._released.add(document)
        else:
            self._steps[document] += ids[:-1]

    def _check_releases(self, operation: AdvanceFlows, views: Views) -> None:
        jobs = views.jobs(0)
        for final, _ in operation.finished:
            if final.topic != FINALS or views.flow_task(task_key(views.state.topics[FINALS], final)) is not None:
                continue
            self._released.add(document := self._finals[final.id])
            for step in map(MessageId.of, self._steps[document] if document not in self._cancelled else ()):
                state = jobs.follow(PAGES, step.log_index, step.number, None).together
                if state.status not in ENDED:
                    raise Violation(f"the final job of document {document} is released beside {state}")

    def _check_starts(self, leased: Leased, views: Views) -> None:
        for message in views.read_ranges(leased.topic, [each.messages for each in leased.ranges]):
            document = self._flow_of(message.message)
            if leased.topic == FINALS and document not in self._released:
                raise Violation(f"{message.message} has started before its release")
            if document in self._stopped:
                raise Violation(f"{message.message} has started after the cancellation of its flow had taken effect")
