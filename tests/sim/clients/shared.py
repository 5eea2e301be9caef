"""Clients that use all the features of a seed on the same two topics, through each node's real `Broker`.

So their publishes pass the publisher and the coalescer, and their pulls the dispatcher. They send bursts of different
requests to one node at one instant, which puts the operations of several features into one log entry. Topics and
consumers are created in random order. After the run they drain every consumer. `models/shared.py` checks the outcome.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.consumers import ConsumerRequest, SeekRequest
from falconq_cluster.server.broker.api.dead_letters import DeadLettersRequest, RedriveRequest
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.job_lists import Selection
from falconq_cluster.server.broker.api.message import ChangeRequest, JobLookup, LookupRequest, MessageId
from falconq_cluster.server.broker.api.publish import ForwardRequest, Options, PublishBatch, Published, PublishResult
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, Settled, SettleRequest
from falconq_cluster.server.broker.api.steps import JobSteps, StepsRequest
from falconq_cluster.server.broker.api.token_quota import TokenLimits
from falconq_cluster.server.broker.api.topics import TopicRequest
from falconq_cluster.server.broker.proposals.waiters import accepted
from falconq_cluster.server.broker.quotas.token_quotas import Usage
from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Ordering, Start, StartKind
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER, LeaseSettled
from falconq_cluster.server.machine.commands.key_limits import LimitKey
from falconq_cluster.server.machine.commands.sqs import DELETE, NO_QUEUE, QueueConfig, Receipt, SetQueue, SettleReceipts
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings, LaterTopicSettings
from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import (
    BY_KEY,
    DROP_OLDEST,
    NO_RATE,
    RETENTION_DEFAULT_MS,
    UNFAIR,
    Quotas,
    Rate,
    Retention,
    Retry,
    TopicSettings,
)
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.brokers import BrokerCall, BrokerClients, BrokerNode
from tests.sim.clients.publishers import Clients
from tests.sim.clients.workload import ignore
from tests.sim.models.shared import SHARED, VISITOR, Sent, SharedModel, result_of
from tests.sim.replay import unmerged
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.time import US_PER_MS, Violation

TOPICS = (f"{SHARED}.jobs", f"{SHARED}.events.fifo")
CONSUMERS = ("workers", "audit", "mail")
READER = "reader"
"""This consumer takes its messages without leases."""
LEVELS = ("low", "high")
KEYS = ("ash", "ash", "ash", "elm", "fir", "oak", None)
BURST_MAX = 12
PARTITIONS_MAX = 3
TRIES_MAX = 4
SETTLEMENTS = {ActionKind.ACK: 75, ActionKind.NACK: 10, ActionKind.RELEASE: 5, ActionKind.EXTEND: 5}


@dataclass(slots=True)
class _Topic:
    name: str
    consumers: list[str] = field(default_factory=list)
    """The consumers that are known to exist."""
    is_ready: bool = False
    partitions: int = 1
    recent_ids: deque[str] = field(default_factory=lambda: deque(maxlen=15))
    forwarded_ids: deque[str] = field(default_factory=lambda: deque(maxlen=5))
    """The latest jobs whose workers have tried to forward them."""
    held: deque[Deliveries] = field(default_factory=deque)
    """Responses whose leases no client has settled yet."""


class SharedTopics(BrokerClients):
    """Chooses random actions from those that the seed's kinds allow."""

    pace_ms_min = 120
    families = (SHARED,)

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._has = cluster.profile.has
        self._topics = [_Topic(name) for name in random.sample(TOPICS, len(TOPICS))]
        self._model = SharedModel(TOPICS)
        actions = (
            # The kind that enables an action, its weight, and the action.
            ("shared_topics", 22, self._publish),
            ("shared_topics", 10, self._pull),
            ("shared_topics", 9, self._pull_all),
            ("shared_topics", 24, self._settle),
            ("shared_topics", 4, self._consume),
            ("shared_topics", 2, self._visit),
            ("shared_topics", 0.3, self._add_partition),
            ("edits", 12, self._cancel),
            ("edits", 5, self._change),
            ("fairness", 0.7, self._set_fairness),
            ("key_limits", 2, self._limit_key),
            ("key_limits", 1, self._set_batch_size),
            ("ordering", 1, self._set_batching),
            ("schedules", 1, self._set_rates),
            ("retention", 0.8, self._purge),
            ("leases", 2, self._redrive),
            ("forwarding", 4, self._forward),
            ("outcomes", 8, self._await_outcome),
            ("outcomes", 4, self._act_on_jobs),
            ("outcomes", 0.3, self._delete_outcomes),
            ("sqs", 1, self._set_queue),
            ("tokens", 2, self._set_quotas),
        )
        self._actions = {action: weight for kind, weight, action in actions if self._has(kind)}

    def start(self) -> None:
        for topic in self._topics:
            self._create(topic)
        self._burst()

    def stop(self) -> None:
        super().stop()
        self._drain()

    def _limit(self, node: BrokerNode) -> None:
        if self._has("tokens"):
            whose, patterns = "token 'shared'", (f"{SHARED}.*",)
            node.usage = Usage(whose, node.engine.clock.monotonic_ms, node.broker.stored_bytes)
            node.usage.limit(Quotas(publishes_per_second=60), patterns)
            limits = {"keys_max": 300, "in_flight_max": 80, "polls_max": 3}
            node.token_quota = node.broker.token_quota(
                TokenLimits(whose=whose, publish_patterns=patterns, consume_patterns=patterns, **limits)
            )

    def _burst(self) -> None:
        if self._is_over:
            return
        random, host = self._random, self._any_host()
        if ready := [topic for topic in self._topics if topic.is_ready]:
            topic, count = random.choice(ready), random.randint(1, BURST_MAX)
            for action in random.choices(list(self._actions), list(self._actions.values()), k=count):
                action(host, topic if random.random() < 0.9 else random.choice(ready))
        self._soon(self._burst, min(self._pace_ms, 200))

    # Topics and consumers.

    def _create(self, topic: _Topic) -> None:
        random = self._random
        limits = Retention(messages=40), Retention(acked=True), Retention(acked=True, messages=100)
        retention = random.choice(limits) if self._has("retention") else None
        # On a work queue, no pull would create the visitor.
        drops = retention is not None and (retention.acked or random.random() < 0.5)
        given = TopicSettings(
            deliveries_max=2 if self._has("leases") else 0,
            retry=Retry(0, 0),
            retention=retention,
            overflow=DROP_OLDEST if drops else None,
        )
        names = [*random.sample(CONSUMERS, random.randint(2, 3)), READER]
        random.shuffle(names)
        self._until_ok(_set_topic(topic, is_change=False, given=given), partial(self._create_consumers, topic, names))

    def _create_consumers(self, topic: _Topic, names: list[str]) -> None:
        if not names:
            topic.is_ready = True
            # The first tries come at once. An old cluster refuses them, and later bursts try again.
            for action in (self._set_fairness, self._set_queue):
                if action in self._actions:
                    action(self._any_host(), topic)
            return
        is_ordered = self._has("ordering") and names[0] != READER and self._random.random() < 0.6
        given = ConsumerSettings(ordering=Ordering.KEY if is_ordered else Ordering.NONE)

        def created() -> None:
            topic.consumers.append(names[0])
            self._create_consumers(topic, names[1:])

        self._until_ok(_set_consumer(topic, names[0], given), created)

    def _add_partition(self, host: Host, topic: _Topic) -> None:
        topic.partitions = min(topic.partitions + 1, PARTITIONS_MAX)
        self._request(host, _set_topic(topic, given=TopicSettings(partitions=topic.partitions)))

    def _set_fairness(self, host: Host, topic: _Topic) -> None:
        fairness, limit = self._random.choice((BY_KEY,) * 7 + (UNFAIR,)), self._random.choice((0, 0, 2))
        self._request(host, _set_topic(topic, later=LaterTopicSettings(None, fairness, limit)), uses=["fairness"])

    def _set_quotas(self, host: Host, topic: _Topic) -> None:
        quotas = self._random.choice((Quotas(), Quotas(publishes_per_second=40), Quotas(stored_bytes=20_000)))
        self._request(host, _set_topic(topic, later=LaterTopicSettings(quotas)), uses=["tokens"])

    def _set_batching(self, host: Host, topic: _Topic) -> None:
        name, count = self._random.choice(CONSUMERS), self._random.choice((1, 3))
        later = LaterConsumerSettings(messages_per_key=count)
        request = _set_consumer(topic, name, ConsumerSettings(), later=later, is_change=True)
        self._request(host, request, uses=["ordering"])

    def _set_rates(self, host: Host, topic: _Topic) -> None:
        rate, key_rate = (self._random.choice((NO_RATE, Rate(count, 1000, 3))) for count in (150, 100))
        name = self._random.choice(topic.consumers)
        later = LaterConsumerSettings(rate=rate, key_rate=key_rate)
        request = _set_consumer(topic, name, ConsumerSettings(), later=later, is_change=True)
        self._request(host, request, uses=["schedules"])

    def _limit_key(self, host: Host, topic: _Topic) -> None:
        pick = self._random.choice
        operation = LimitKey(0, topic.name, pick(KEYS) or "idle", pick((0, 1, 3)), pick((NO_RATE, Rate(100, 1000, 3))))

        async def request(node: BrokerNode, deadline_ms: int) -> object:
            return accepted(await node.awaited.propose(operation, deadline_ms), Done)

        self._request(host, request, uses=["key_limits"])

    def _set_batch_size(self, host: Host, topic: _Topic) -> None:
        name, later = (
            self._random.choice(topic.consumers),
            LaterConsumerSettings(batch_size=self._random.choice((1, 4))),
        )
        request = _set_consumer(topic, name, ConsumerSettings(), later=later, is_change=True)
        self._request(host, request, uses=["key_limits"])

    def _set_queue(self, host: Host, topic: _Topic) -> None:
        """Makes the topic an SQS queue as well, or changes the queue's visibility timeout."""
        config = QueueConfig(self._random.choice((300, 900)), 0, RETENTION_DEFAULT_MS, "", 0, {}, {})

        async def request(node: BrokerNode, deadline_ms: int) -> object:
            queue = getattr(node.engine.views().state.topics.get(topic.name), "sqs", None)
            operation = SetQueue(0, topic.name, NO_QUEUE if queue is None else queue.version, config)
            return accepted(await node.awaited.propose(operation, deadline_ms), Done)

        def then(result: object) -> None:
            if isinstance(result, Done) and SQS_CONSUMER not in topic.consumers:
                topic.consumers.append(SQS_CONSUMER)

        self._request(host, request, then, uses=["sqs"])

    def _purge(self, host: Host, topic: _Topic) -> None:
        delayed = self._random.random() < 0.7
        request = lambda node, deadline_ms: node.broker.purge_topic(  # noqa: E731
            topic.name, delayed=delayed, deadline_ms=deadline_ms
        )
        self._request(host, request, uses=["retention"])

    def _visit(self, host: Host, topic: _Topic) -> None:
        """Pulls for a consumer that comes and goes, or moves, pauses or deletes it."""
        name, random = topic.name, self._random
        to, is_paused = Start(StartKind.OFFSET, random.randrange(100)), random.random() < 0.5
        if to.value % 2:
            to = {0: to.value}
        requests: list[BrokerCall] = [
            _pull(topic, VISITOR, count=5, lease_ms=500),
            lambda node, ms: node.broker.seek_consumer(
                SeekRequest(topic=name, consumer=VISITOR, to=to, deadline_ms=ms)
            ),
            lambda node, ms: node.broker.pause_consumer(name, VISITOR, is_paused=is_paused, deadline_ms=ms),
            lambda node, ms: node.broker.delete_consumer(name, VISITOR, deadline_ms=ms),
        ]
        self._request(host, random.choices(requests, (3, 1, 1, 3))[0])

    # Publishing and editing.

    def _batch(self, topic: _Topic, count: int, *, is_atomic: bool) -> tuple[PublishBatch, dict[bytes, Sent]]:
        random, batch, messages = self._random, PublishBatch(topic.name, is_atomic=is_atomic, may_create=False), {}
        for _ in range(count):
            body, key = b'"%b"' % self._clients.next_marker("x"), random.choice(KEYS)
            delay_ms = random.choice((0, 0, 0, 100, 1000)) if self._has("delays") else 0
            ttl_ms = random.choice((0, 0, 0, 0, 300, 2000)) if self._has("retention") else 0
            keep_ms = random.choice((0, 1500, 3_600_000)) if self._has("outcomes") else 0
            options = Options(delay_ms=delay_ms, ttl_ms=ttl_ms, keep_outcome_ms=keep_ms)
            options = options if delay_ms or ttl_ms or keep_ms else None
            batch.add(body, random.choices(LEVELS, (4, 1))[0], key, None, options)
            messages[body] = Sent(topic.name, key, delay_ms > 0, ttl_ms)
        self._model.sent |= messages
        return batch, messages

    def _await_outcome(self, host: Host, topic: _Topic) -> None:
        def then(result: JobLookup | JobSteps | FalconQError) -> None:
            if not isinstance(result, FalconQError):
                (self._model.steps if isinstance(result, JobSteps) else self._model.lookups).append(result)

        if not topic.recent_ids:
            return
        has_steps = bool(topic.forwarded_ids) and self._random.random() < 0.4
        message = _message_id(self._random.choice(topic.forwarded_ids if has_steps else topic.recent_ids))
        asked = partial(LookupRequest, topic=topic.name, id=message, wait_ms=self._random.choice((0, 300)))

        async def request(node: BrokerNode, deadline_ms: int) -> object:
            if has_steps:
                return await node.broker.steps.look_up(
                    StepsRequest(job=asked(deadline_ms=deadline_ms), check_topic=ignore)
                )
            return await node.broker.look_up_job(asked(deadline_ms=deadline_ms))

        self._request(host, request, then, uses=["outcomes"])

    def _act_on_jobs(self, host: Host, topic: _Topic) -> None:
        """Retries, gives up or cancels some of the latest jobs of one consumer, or those that a worker holds."""
        random = self._random
        ids = random.sample(list(topic.recent_ids), min(len(topic.recent_ids), 4))
        consumer, action = random.choice(topic.consumers), random.choice(("retry", "give up", "cancel"))
        if action == "cancel" and topic.held and random.random() < 0.5:
            consumer, ids = topic.held[-1].consumer, [each.id for each in topic.held[-1].messages]

        async def request(node: BrokerNode, deadline_ms: int) -> object:
            selection, selections = _selection(topic, ids, deadline_ms), node.broker.selections
            if action == "give up":
                return await selections.give_up(selection, consumer, None, "")
            return await (selections.retry if action == "retry" else selections.cancel)(selection, consumer, None)

        if ids:
            self._request(host, request)

    def _delete_outcomes(self, host: Host, topic: _Topic) -> None:
        self._request(host, lambda node, ms: node.broker.delete_outcomes(topic.name, deadline_ms=ms), uses=["outcomes"])

    def _publish(self, host: Host, topic: _Topic) -> None:
        random = self._random
        count = random.choice((1, 1, 3, 8))
        batch, messages = self._batch(topic, count, is_atomic=count > 1 and random.random() < 0.3)
        has_key = self._has("deduplication") and random.random() < 0.6
        if has_key:
            batch.idempotency_key = next(iter(messages)).decode().strip('"~')
        request = lambda node, deadline_ms: node.broker.publish(batch, account=node, deadline_ms=deadline_ms)  # noqa: E731
        uses = {"deduplication": has_key, "delays": any(sent.is_delayed for sent in messages.values())}
        self._send(
            host,
            topic,
            request,
            messages,
            TRIES_MAX if has_key else 1,
            [k for k, used in uses.items() if used],
            is_atomic=batch.is_atomic,
        )

    def _send(
        self,
        host: Host,
        topic: _Topic,
        request: BrokerCall,
        messages: dict[bytes, Sent],
        tries: int,
        uses: list[str],
        *,
        is_atomic: bool,
    ) -> None:
        def then(result: PublishResult | FalconQError) -> None:
            outcomes = [result] * len(messages) if isinstance(result, FalconQError) else result.each()
            # After partitions were added, the response to the retry of an atomic batch may be in another order.
            may_be_regrouped = is_atomic and len(messages) > 1 and topic.partitions > 1
            for (body, sent), outcome in zip(messages.items(), outcomes, strict=True):
                if not isinstance(outcome, Published):
                    sent.may_be_stored_count -= outcome.code.status != 504
                elif may_be_regrouped and outcome.duplicate:
                    continue
                elif sent.published is None:
                    sent.published = outcome
                    topic.recent_ids.append(outcome.id)
                    self._clients.durable(body.strip(b'"'), outcome.index, host)
                elif sent.published.id != outcome.id:
                    raise Violation(f"{body.decode()} was acknowledged as {sent.published} and as {outcome}")
            is_stored = all(sent.published for sent in messages.values())
            if tries > 1 and not self._is_over and (not is_stored or self._random.random() < 0.2):
                self._soon(
                    lambda: self._send(
                        self._any_host(), topic, request, messages, tries - 1, uses, is_atomic=is_atomic
                    ),
                    100,
                )

        for sent in messages.values():
            sent.may_be_stored_count += 1
        self._request(host, request, then, uses=uses)

    def _cancel(self, host: Host, topic: _Topic) -> None:
        if topic.recent_ids:
            message = _message_id(self._random.choice(topic.recent_ids))
            self._request(
                host, lambda node, ms: node.broker.cancel_message(topic.name, message, deadline_ms=ms), uses=["edits"]
            )

    def _change(self, host: Host, topic: _Topic) -> None:
        if topic.recent_ids:
            random = self._random
            change = {"delay_ms": 300} if self._has("delays") and random.random() < 0.5 else {"priority": "high"}
            request = partial(
                ChangeRequest, topic=topic.name, id=_message_id(random.choice(topic.recent_ids)), **change
            )
            self._request(host, lambda node, ms: node.broker.change_message(request(deadline_ms=ms)), uses=["edits"])

    def _redrive(self, host: Host, topic: _Topic) -> None:
        """Moves a few dead letters back, or the oldest ones by their own ids or those of their jobs."""
        name, is_single = topic.name, self._random.random() < 0.6
        is_to_failed, is_by_job = (self._has("outcomes") and self._random.random() < 0.5 for _ in range(2))
        count = self._random.choice((1, 3))

        async def request(node: BrokerNode, deadline_ms: int) -> object:
            page = await node.broker.dead_letters(DeadLettersRequest(topic=name, after=(0, -1), limit=count))
            if is_single and page.letters:
                ids = dict.fromkeys(each.job_id if is_by_job else each.id for each in reversed(page.letters))
                selection = _selection(topic, list(ids), deadline_ms)
                result = await node.broker.selections.redrive(selection, is_to_failed=is_to_failed)
                for failure in result.failed:
                    raise failure.error
                return result
            return await node.broker.redrive(
                RedriveRequest(topic=name, count_max=3, rate=0, is_to_failed=is_to_failed, deadline_ms=deadline_ms)
            )

        self._request(host, request, uses=["leases"])

    # Consuming.

    def _pull(self, host: Host, topic: _Topic, consumer: str = "") -> None:
        random = self._random
        consumer = consumer or random.choice([name for name in topic.consumers if name != READER])
        count, lease_ms = random.choice((1, 1, 2, 5)), random.choice((300, 1500))
        wait_ms = random.choice((0, 250)) if self._has("long_polls") else 0

        def then(result: Deliveries | FalconQError) -> None:
            if isinstance(result, Deliveries) and result.slices:
                self._model.responses.append(result)
                topic.held.append(result)

        request = _pull(topic, consumer, count=count, lease_ms=lease_ms, wait_ms=wait_ms, is_limited=True)
        self._request(host, request, then)

    def _pull_all(self, host: Host, topic: _Topic) -> None:
        for consumer in self._random.sample(topic.consumers, len(topic.consumers)):
            if consumer != READER:
                self._pull(host, topic, consumer)

    def _consume(self, host: Host, topic: _Topic) -> None:
        def then(result: Deliveries | FalconQError) -> None:
            if isinstance(result, Deliveries):
                self._model.responses.append(result)

        attempt = self._clients.next_marker("a").decode() if self._random.random() < 0.5 else ""
        self._request(host, _pull(topic, READER, count=self._random.choice((2, 8)), attempt=attempt), then)

    def _settle(self, host: Host, topic: _Topic) -> None:
        if topic.held:
            shares = SETTLEMENTS | {ActionKind.REJECT: 8 * self._has("leases")}
            held = topic.held.pop() if self._random.random() < 0.7 else topic.held.popleft()
            kinds = self._random.choices(list(shares), list(shares.values()), k=held.count)
            reporting = [each for each in held.messages if self._has("outcomes") and self._random.random() < 0.4]
            progress = {each.lease_id: b'"%b"' % self._clients.next_marker("p") for each in reporting}

            def then(result: object) -> None:
                if isinstance(result, Settled):
                    self._model.settlements.append((held, result))

            request = _settle(held, kinds, progress, has_results=self._has("outcomes"))
            self._request(host, request, then, uses=["sqs"] * (held.consumer == SQS_CONSUMER))

    def _forward(self, host: Host, topic: _Topic) -> None:
        """Acknowledges a response and publishes a result to either topic, in one operation."""
        target = self._random.choice(self._topics)
        if topic.held and topic.held[-1].consumer != SQS_CONSUMER and target.is_ready:
            held = topic.held.pop()
            topic.forwarded_ids.append(held.messages[0].id)
            batch, messages = self._batch(target, 1, is_atomic=True)
            forward = ForwardRequest(topic=topic.name, consumer=held.consumer, lease_ids=held.lease_ids, results=batch)
            request = lambda node, deadline_ms: node.broker.forward(forward, deadline_ms=deadline_ms)  # noqa: E731
            self._send(host, target, request, messages, TRIES_MAX, ["forwarding"], is_atomic=True)

    # The end of the run.

    def _drain(self) -> None:
        def acknowledge(result: Deliveries | FalconQError) -> None:
            if isinstance(result, Deliveries) and result.lease_ids:
                self._model.responses.append(result)
                self._request(self._any_host(), _settle(result, [ActionKind.ACK] * result.count, {}))

        unfinished = self._unfinished()
        for topic, consumer, _ in unfinished:
            self._request(self._any_host(), _pull(topic, consumer, count=200, lease_ms=2000), acknowledge)
        self._world.at((50 if unfinished else 300) * US_PER_MS, self._drain)

    def _unfinished(self) -> list[tuple[_Topic, str, int]]:
        """Returns the consumers that have messages left, and how many, as the node that has applied most sees it."""
        machines = [host.node.node.machine for host in self._cluster.live_hosts()]
        state = max(machines, key=lambda machine: machine.applied_index).state if machines else None
        return [
            (topic, name, count)
            for topic in self._topics
            if state is not None and (found := state.topics.get(topic.name)) is not None
            for name, consumer in sorted(found.consumers.items())
            if name != VISITOR and (count := _left_count(found, consumer))
        ]

    def backlog_count(self) -> int:
        return sum(count for _, _, count in self._unfinished())

    def is_finished(self) -> bool:
        return all(topic.is_ready for topic in self._topics) and not self._unfinished()

    def replayed(self, applied: Applied, operations: Sequence[AnyOperation], views: Views) -> None:
        self._model.applied(applied, unmerged(operations, applied.results), views)

    def check(self, machine: Machine, reader: Reader) -> None:
        self._model.check_end(Views(machine, reader))
        self.done_count = self._model.delivered_count


def _left_count(topic: TopicState, consumer: ConsumerState) -> int:
    waiting_count = sum(
        cursor.left_count(level)
        for partition in topic.partitions
        for level, cursor in zip(partition.levels, consumer.cursors_of(partition), strict=True)
    )
    return topic.delayed_count + consumer.unsettled_count + waiting_count


def _message_id(text: str) -> MessageId:
    return MessageId(*map(int, text.split(".")))


def _selection(topic: _Topic, ids: Sequence[str], deadline_ms: int) -> Selection:
    checks = {"check_topic": ignore, "check_queue": ignore}
    return Selection(topic=topic.name, ids=list(map(_message_id, ids)), deadline_ms=deadline_ms, **checks)


def _set_topic(topic: _Topic, *, is_change: bool = True, **settings: Any) -> BrokerCall:
    request = partial(TopicRequest, topic=topic.name, is_change=is_change, **settings)
    return lambda node, deadline_ms: node.broker.set_topic(request(deadline_ms=deadline_ms))


def _set_consumer(topic: _Topic, consumer: str, given: ConsumerSettings, **settings: Any) -> BrokerCall:
    request = partial(ConsumerRequest, topic=topic.name, consumer=consumer, given=given, **settings)
    return lambda node, deadline_ms: node.broker.set_consumer(request(deadline_ms=deadline_ms))


def _pull(topic: _Topic, consumer: str, *, is_limited: bool = False, **options: Any) -> BrokerCall:
    """With `is_limited`, the pull counts toward the quotas of the clients' token."""
    request = partial(PullRequest, topic=topic.name, consumer=consumer, is_consume=consumer == READER, **options)
    return lambda node, ms: node.broker.pull(
        request(token_quota=node.token_quota if is_limited else None, deadline_ms=ms)
    )


def _settle(
    held: Deliveries, kinds: Sequence[ActionKind], progress: Mapping[str, bytes], *, has_results: bool = False
) -> BrokerCall:
    """Returns the request that reports this progress by lease id, and settles each message in the given way."""
    outcomes = list(zip(held.messages, kinds, strict=True))

    async def by_lease(node: BrokerNode, deadline_ms: int) -> object:
        actions = [LeaseAction(kind=ActionKind.PROGRESS, lease_id=at, progress=own) for at, own in progress.items()]
        actions += [
            LeaseAction(
                kind=kind,
                lease_id=each.lease_id,
                ms=1000 if kind is ActionKind.EXTEND else 0,
                result=result_of(each.message, held.consumer) if has_results and kind is ActionKind.ACK else b"",
            )
            for each, kind in outcomes
        ]
        request = SettleRequest(
            topic=held.topic,
            consumer=held.consumer,
            actions=actions,
            has_details=any(each.has_details for each in actions),
            deadline_ms=deadline_ms,
        )
        return await node.broker.settle(request)

    async def by_receipt(node: BrokerNode, deadline_ms: int) -> object:
        number = getattr(node.engine.views().state.topics.get(held.topic), "number", 0)
        timeouts = {ActionKind.ACK: DELETE, ActionKind.EXTEND: 1000}
        nonce = held.slices[0].nonce
        receipts = [
            Receipt(number, each.partition, each.offset, nonce, timeouts.get(kind, 0)) for each, kind in outcomes
        ]
        return accepted(await node.awaited.propose(SettleReceipts(0, held.topic, receipts), deadline_ms), LeaseSettled)

    return by_receipt if held.consumer == SQS_CONSUMER else by_lease
