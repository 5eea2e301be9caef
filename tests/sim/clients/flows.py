"""Documents whose pages are steps, with final jobs, questions, deaths, retries, expiries, purges, seeks and
cancellations (P33).

`models/flows.py` judges the committed log. The clients themselves require that a question's step sees the answer whose
caller was told that it counted. In the last phase, each final job must run or be blocked by a failure. An operator then
gives up the failed flows and deletes all outcomes, and nothing may be left.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.consumers import SeekRequest
from falconq_cluster.server.broker.api.job_lists import Selection
from falconq_cluster.server.broker.api.message import LookupRequest, MessageId
from falconq_cluster.server.broker.api.publish import ForwardRequest, Options, PublishBatch
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, SettleRequest
from falconq_cluster.server.broker.api.steps import FIRST_PAGE, AnswerRequest, StepsRequest
from falconq_cluster.server.broker.api.topics import TopicRequest
from falconq_cluster.server.machine.commands.consumers import Start, StartKind
from falconq_cluster.server.machine.format import keys, pairs
from falconq_cluster.server.machine.format.flow_rows import FlowTaskRow
from falconq_cluster.server.machine.format.records import ANSWER, read_headers
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import REJECT, Retention, Retry, TopicSettings
from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.clients.brokers import BrokerClients
from tests.sim.clients.workload import ignore
from tests.sim.models.flows import DOCUMENTS, FINALS, LETTERS, PAGES, TOPICS, FlowsModel, document_of, name_of
from tests.sim.world.cluster import SimCluster
from tests.sim.world.time import NOT_CONVERGED, US_PER_MS, US_PER_S, Violation

CONSUMER = "workers"
DOCUMENT_COUNT, LEASE_MS, KEEP_MS = 8, 1000, 20 * 86_400_000
KEEPS_MS = 0, 100, 100, 1000, KEEP_MS
"""Most flows last longer than their keep time. A document without one gets it with its final job."""
TIMEOUTS_MS = 200, 1000, 5000
WITHIN_US = 120 * US_PER_S


def _latest_views(cluster: SimCluster) -> Views | None:
    machines = [host.node.node.machine for host in cluster.live_hosts()]
    machine = max(machines, key=lambda each: each.applied_index, default=None)
    return None if machine is None else Views(machine, machine.reader)


def _tasks(views: Views, names: Sequence[str]) -> list[FlowTaskRow]:
    tasks = map(views.flow_task, views.flow_tasks(keys.FLOW_TASK))
    return [task for task in tasks if task.job.topic in names]


def _are_idle(views: Views, names: Sequence[str], blocked_count: int = 0) -> bool:
    """Whether these topics have no unfinished job, apart from this many delayed ones."""
    topics = [views.state.topics[name] for name in names if name in views.state.topics]
    consumers = [topic.consumers[CONSUMER] for topic in topics if CONSUMER in topic.consumers]
    return (
        sum(topic.delayed_count for topic in topics) == blocked_count
        and not any(consumer.unsettled_count for consumer in consumers)
        and not any(sum(views.pending(topic.name, CONSUMER)) for topic in topics)
    )


def have_all_ended(cluster: SimCluster, names: Sequence[str]) -> bool:
    """Whether these topics have no unfinished job, and the leader has nothing left to do for their flows."""
    views = _latest_views(cluster)
    return views is not None and _are_idle(views, names) and not _tasks(views, names)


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
        self._seeks = self._random.random() < 0.3
        self._questions: list[str] = []
        """The pages that have tried to ask their question."""
        self._answer_count = 0
        self._counted: dict[str, set[str]] = defaultdict(set)
        self._unknown: dict[str, set[str]] = defaultdict(set)
        """By page, the answers that have succeeded, and those that may have."""
        self._seen: dict[str, set[str | None]] = defaultdict(set)
        self._blocked: list[str] = []
        self._set_up(list(TOPICS))

    @property
    def _version(self) -> int:
        return min((host.node.node.machine.state.cluster.version for host in self._cluster.live_hosts()), default=0)

    def _set_up(self, left: list[str]) -> None:
        if self._version < OLDEST_SERVED_VERSION:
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
            self._answer_some()
            for topic in TOPICS:
                self._pull_soon(topic)

    def _publish(self, number: int) -> None:
        def published(result) -> None:
            if not isinstance(result, FalconQError) and result.ranges:
                self._ids[str(number)] = MessageId.of(result.ranges[0].first.id)
            if number + 1 < DOCUMENT_COUNT and not self._is_over:
                self._soon(partial(self._publish, number + 1), 500)

        batch = PublishBatch(DOCUMENTS, may_create=False)
        keep_ms = self._random.choice(KEEPS_MS)
        batch.add(b'"%d"' % number, options=Options(keep_outcome_ms=keep_ms))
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
            name, chance = name_of(job.message), self._random.random()
            is_page = name.count(".") == 1 and not name.endswith("?")
            if name.endswith("?"):
                self._seen[name[:-1]].add(answer := read_headers(job.headers).get(ANSWER))
                self.totals["questions that timed out" if answer is None else "answered questions"] += 1
            if topic == FINALS:
                self._run_final(job)
            elif topic == DOCUMENTS:
                self._ids[name] = MessageId.of(job.id)
                self._forward(topic, job)
            elif is_page and chance < 0.25:
                self._forward(topic, job)
            elif is_page and chance < 0.55:
                self._ask(job)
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
        name, steps, final = name_of(job.message), PublishBatch(PAGES, is_atomic=True, may_create=False), None
        for number in range(self._random.randint(0, 4) if topic == DOCUMENTS else 2):
            options = Options(ttl_ms=300) if self._random.random() < 0.1 else None
            steps.add(f'"{name}.{number}"'.encode(), options=options)
        if topic == DOCUMENTS:
            final = PublishBatch(FINALS, is_atomic=True, may_create=False)
            final.add(f'"{name}!"'.encode())
        request = ForwardRequest(
            topic=topic,
            consumer=CONSUMER,
            lease_ids=[job.lease_id],
            results=steps,
            final=final,
            despite_failures=final is not None and self._random.random() < 0.3,
        )
        self._request(self._any_host(), lambda node, ms: node.broker.forward(request, deadline_ms=ms))

    def _ask(self, job) -> None:
        page, step = name_of(job.message), PublishBatch(PAGES, is_atomic=True, may_create=False)
        step.add(f'"{page}?"'.encode(), options=Options(delay_ms=self._random.choice(TIMEOUTS_MS)))
        self._questions.append(page)
        request = ForwardRequest(
            topic=PAGES, consumer=CONSUMER, lease_ids=[job.lease_id], results=step, questions=[page]
        )
        self._request(self._any_host(), lambda node, ms: node.broker.forward(request, deadline_ms=ms))

    def _run_final(self, job) -> None:
        def read(found) -> None:
            if isinstance(found, FalconQError):
                return
            names = [name_of(step.job.result) for step in found.steps if step.is_last and step.job.result]
            is_whole = len(names) == sum(step.is_last for step in found.steps) or found.status != "acked"
            if (
                not is_whole
                or names != sorted(set(names))
                or {*map(document_of, names)} - {document_of(name_of(job.message))}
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
        if chance < 0.15 and self._ids:
            job = self._random.choice(list(self._ids.values())[-3:])
            self.done_count += 1
            self._request(self._any_host(), partial(self._cancel, job), again)
        elif chance < 0.25 and self._seeks:
            seek = partial(SeekRequest, topic=PAGES, consumer=CONSUMER, to=Start(StartKind.EARLIEST))
            self._request(self._any_host(), lambda node, ms: node.broker.seek_consumer(seek(deadline_ms=ms)), again)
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

    def _cancel(self, job: MessageId, node, deadline_ms: int):
        return node.broker.steps.cancel(self._asked(DOCUMENTS, job, deadline_ms))

    # Those who answer.

    def _answer_some(self, _result: object = None) -> None:
        """Most answers are for the latest questions, so that they race each other and the timeouts."""
        if self._is_over:
            return
        self._soon(self._answer_some, 200)
        if self._questions and self._random.random() < 0.6:
            page = self._random.choice(self._questions[-2:])
        else:
            page = f"{self._random.choice(list(self._ids)[-3:] or ['0'])}.{self._random.randrange(4)}"
        if document_of(page) in self._ids:
            self._answer_count += 1
            self._answer(page, str(self._answer_count))

    def _answer(self, page: str, answer: str) -> None:
        def told(result) -> None:
            if not isinstance(result, FalconQError):
                self._counted[page].add(answer)
                self.totals["counted answers"] += 1
            elif result.code.status < 500:
                self._unknown[page].discard(answer if is_first else None)
            elif not self._is_over and self._random.random() < 0.7:
                self._soon(partial(self._answer, page, answer), 100)

        def send(node, deadline_ms: int):
            first = LookupRequest(topic=DOCUMENTS, id=self._ids[document_of(page)], deadline_ms=deadline_ms)
            return node.broker.steps.answer(AnswerRequest(first, PAGES, page, answer))

        is_first = answer not in self._unknown[page]
        self._unknown[page].add(answer)
        self._request(self._any_host(), send, told)

    # The verdicts.

    def run_last_phase(self) -> None:
        self._is_draining = True
        for topic in self._idle:
            self._pull_soon(topic)
        if not self._wait_until(self._is_at_rest):
            raise Violation(f"{NOT_CONVERGED}: final jobs neither run nor are blocked")
        for name in self._blocked:
            self._until_ok(partial(self._cancel, self._ids[name]), lambda: None)
        self._keep_asking(lambda node, ms: node.broker.purge_topic(LETTERS, delayed=False, deadline_ms=ms))
        if not self._wait_until(partial(have_all_ended, self._cluster, TOPICS)):
            raise Violation(f"{NOT_CONVERGED}: flows don't end")
        for topic in TOPICS:
            self._keep_asking(lambda node, ms, topic=topic: node.broker.delete_outcomes(topic, deadline_ms=ms))
        if not self._wait_until(lambda: not self._left_over()):
            raise Violation(f"{NOT_CONVERGED}: ended flows have left {self._left_over()}")
        self._is_draining = False

    def _wait_until(self, is_true: Callable[[], bool]) -> bool:
        """Looks only now and then, because each look scans the store."""
        until_us = self._world.now_us + WITHIN_US
        while not is_true():
            if self._world.now_us >= until_us:
                return False
            self._world.run(self._world.now_us + 100 * US_PER_MS)
        return True

    def _keep_asking(self, request) -> None:
        if self._is_draining:
            self._request(self._any_host(), request)
            self._soon(partial(self._keep_asking, request), 1000)

    def _is_at_rest(self) -> bool:
        """Whether only blocked final jobs are left. It notes their documents."""
        views = _latest_views(self._cluster)
        if views is None or not _are_idle(views, [DOCUMENTS, PAGES]):
            return False
        finals = [task for task in _tasks(views, [FINALS]) if task.awaited]
        states = (views.jobs(0).follow(FINALS, task.job.log_index, task.job.number, None) for task in finals)
        if not _are_idle(views, [FINALS], len(finals)) or not all(
            job and job.together.status == "skipped" for job in states
        ):
            return False
        firsts = {task.first.id for task in finals}
        self._blocked = [name for name, job in self._ids.items() if str(job) in firsts]
        return True

    def _left_over(self) -> list[str]:
        """Names the stored rows and the counted bytes of the topics' outcomes. A timer is empty, and goes by itself."""
        if (views := _latest_views(self._cluster)) is None:
            return ["no node is running"]
        topics = [views.state.topics[name] for name in TOPICS if name in views.state.topics]
        ranges = (keys.topic_range(table, topic.number) for topic in topics for table in keys.OF_OUTCOMES)
        rows = [
            pairs.name_of(key) for each in ranges for key, value in views.jobs(0).machine.reader.scan(*each) if value
        ]
        return rows + [f"{size} bytes in {topic.name}" for topic in topics if (size := topic.outcomes.size_bytes)]

    def watching_replay(self):
        self._model = FlowsModel(self._ids)
        return super().watching_replay()

    def replayed(self, applied, operations, views) -> None:
        self._model.follow(applied, operations, views)

    def check(self, machine, reader) -> None:
        for name in self._blocked:
            self._model.check_blocked(name)
        for page, counted in self._counted.items():
            if len(counted) > 1:
                raise Violation(f"the question of page {page} has accepted the answers {sorted(counted)}")
        for page, seen in self._seen.items():
            allowed = self._counted[page] or {None, *self._unknown[page]}
            if len(seen) > 1 or not seen <= allowed:
                raise Violation(f"the question of page {page} has seen {seen}, and not one of {allowed}")
