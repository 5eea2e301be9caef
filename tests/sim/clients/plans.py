"""Customers with limits of their own, workers that wait in long polls and often fail, and an operator (P16).

The clients begin at any cluster version, so a rolling upgrade finds retries that hold the places of their keys. In the
last phase, a long poll waits beside a due retry of a full key. It must propose no pulls until the key has a place, and
must then get the retry.
"""

from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.proposals.waiters import accepted
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.codec import AnyOperation, ClientOperation
from falconq_cluster.server.machine.commands.consumers import (
    ConfigureConsumer,
    ConsumerSettings,
    Seek,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.key_limits import LimitKey
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetFairTopic
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings
from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.stored_settings import NO_RATE, Rate, Retention, Retry, TopicSettings
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.brokers import BrokerCall, BrokerClients, BrokerNode
from tests.sim.clients.publishers import Clients
from tests.sim.models.plans import PlanModel
from tests.sim.world.cluster import SimCluster
from tests.sim.world.time import NOT_CONVERGED, US_PER_MS, US_PER_S, Violation

TOPIC, LAST_TOPIC = "plans", "last-plans"
SINGLES, BATCHES = CONSUMERS = "singles", "batches"
CUSTOMERS = "paying", "free", "trial"
RATES = NO_RATE, NO_RATE, Rate(2, 1000), Rate(10, 1000, 3)
OUTCOMES = (*[(SettleKind.ACK, 0)] * 4, (SettleKind.NACK, 0), (SettleKind.NACK, 400), (SettleKind.RELEASE, 0))
FORGETS = 0.1
POLL_MS, WAKES_WITHIN_US = 25_000, 10 * US_PER_S
EMPTY_PULLS_MAX = 5
"""A pull may find nothing after it has sorted a due retry, or has met the end of a wait."""


class _UnknownOutcomeError(Exception):
    """A request of the last phase has failed, because a fault has ended only after the healing."""


class Plans(BrokerClients):
    """`done_count` is the number of deliveries."""

    families = (TOPIC, LAST_TOPIC)
    pace_ms_min = 200

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._model, self._last_model = PlanModel(TOPIC), PlanModel(LAST_TOPIC)

    def start(self) -> None:
        self._set_up(
            _set_topic(TOPIC, self._random.choice((0, 2, 2))), *(_configure(TOPIC, each) for each in CONSUMERS)
        )

    def _set_up(self, *operations: ClientOperation) -> None:
        if operations:
            self._until_ok(_proposal(operations[0]), partial(self._set_up, *operations[1:]))
            return
        self._publish()
        self._operate()
        for consumer in CONSUMERS * 2:
            self._work(consumer)

    def _publish(self) -> None:
        if not self._is_over:
            keys = self._random.choices((*CUSTOMERS, None), k=self._random.randint(1, 6))
            again = partial(self._soon, self._publish, self._pace_ms)
            self._request(self._any_host(), _proposal(_append(TOPIC, keys)), lambda _: again())

    def _operate(self) -> None:
        if self._is_over:
            return
        pick = self._random.choice
        operations = (
            LimitKey(0, TOPIC, pick(CUSTOMERS), pick((0, 1, 1, 4)), pick(RATES)),
            _configure(TOPIC, BATCHES, batch_size=pick((1, 3, 3, 64))),
            _configure(TOPIC, pick(CONSUMERS), rate=pick(RATES), key_rate=pick(RATES)),
            _set_topic(TOPIC, pick((0, 1, 2))),
            Seek(0, TOPIC, pick(CONSUMERS), Start(StartKind.LATEST)),
        )
        self._request(self._any_host(), _proposal(*self._random.choices(operations, (8, 5, 2, 1, 1))))
        self._soon(self._operate, 400)

    def _work(self, consumer: str) -> None:
        def then(result: Deliveries | FalconQError) -> None:
            if isinstance(result, Deliveries) and result.count:
                self.done_count += result.count
                if self._random.random() >= FORGETS:
                    settle = _settle(result, self._random.choices(OUTCOMES, k=result.count))
                    self._soon(lambda: self._request(self._any_host(), _proposal(settle)), 250)
            self._soon(partial(self._work, consumer), self._pace_ms // 2)

        if not self._is_over:
            count, wait_ms = self._random.choice((1, 1, 5)), self._random.choice((0, 300))
            self._request(self._any_host(), _pull(TOPIC, consumer, count=count, wait_ms=wait_ms, lease_ms=1000), then)

    # The verdicts.

    def run_last_phase(self) -> None:
        self.deadlines_ms = (POLL_MS + 10_000,)
        try:
            self._wait_beside_a_full_key()
        except _UnknownOutcomeError:
            return
        self.totals["long polls beside a full key"] += 1

    def _wait_beside_a_full_key(self) -> None:
        key, world = CUSTOMERS[0], self._world
        pull = _pull(LAST_TOPIC, SINGLES, count=1, wait_ms=POLL_MS, lease_ms=600_000)
        consumer = _configure(LAST_TOPIC, SINGLES, batch_size=self._random.choice((1, 3)))
        limit = partial(LimitKey, 0, LAST_TOPIC, key, rate=NO_RATE)
        for operation in (_set_topic(LAST_TOPIC, 0), consumer, limit(1), _append(LAST_TOPIC, [key] * 2)):
            self._call(_proposal(operation))
        self._call(_proposal(_settle(self._call(pull), [(SettleKind.NACK, 1000)])))
        running, responses = self._call(pull), list[Any]()
        if not running.count:
            raise Violation(f"{NOT_CONVERGED}: a failed job has stopped its key")
        host = self._any_host()
        node = host.node
        self._request(host, pull, responses.append)
        world.run(world.now_us + 2500 * US_PER_MS)
        frees = self._random.choice((limit(2), limit(0), _settle(running, [(SettleKind.ACK, 0)])))
        self._call(_proposal(frees))
        if not responses and not world.run(world.now_us + WAKES_WITHIN_US, stop=lambda: bool(responses)):
            if host.node is not node:  # A shutdown from the time of faults may end only now.
                raise _UnknownOutcomeError
            raise Violation(f"{NOT_CONVERGED}: a long poll still sleeps after {frees}")
        if isinstance(responses[0], FalconQError):
            raise _UnknownOutcomeError
        if not responses[0].count:
            raise Violation(f"{NOT_CONVERGED}: a long poll has ended without the retry that {frees} lets start")

    def _call(self, request: BrokerCall) -> Any:
        results: list[Any] = []
        self._request(self._any_host(), request, results.append)
        self._world.run(self._world.now_us + 2 * POLL_MS * US_PER_MS, stop=lambda: bool(results))
        if isinstance(results[0], FalconQError):
            raise _UnknownOutcomeError
        return results[0]

    def replayed(self, applied: Applied, operations: Sequence[AnyOperation], views: Views) -> None:
        self._model.replayed(applied, operations, views)
        self._last_model.replayed(applied, operations, views)

    def check(self, machine: Machine, reader: Reader) -> None:
        if self._last_model.empty_count > EMPTY_PULLS_MAX:
            raise Violation(f"a long poll beside a full key has made {self._last_model.empty_count} empty pulls")


def _set_topic(topic: str, limit: int) -> SetFairTopic:
    given = TopicSettings(deliveries_max=0, retry=Retry(0, 0), retention=Retention())
    return SetFairTopic(0, topic, ANY_VERSION, False, given, in_flight_per_key_max=limit)


def _configure(topic: str, consumer: str, **later: Any) -> ConfigureConsumer:
    return ConfigureConsumer(0, topic, consumer, ConsumerSettings(), later=LaterConsumerSettings(**later))


def _append(topic: str, keys: Sequence[str | None]) -> Append:
    return Append(0, topic, 0, 0, len(keys), b"".join(pack_record(b"1", key) for key in keys), may_create=False)


def _settle(held: Deliveries, outcomes: Sequence[tuple[SettleKind, int]]) -> Settle:
    leases = [(each.stored.offset + n, each.nonce) for each in held.slices for n in range(each.stored.count)]
    items = [SettleItem(kind, 0, *lease, ms) for lease, (kind, ms) in zip(leases, outcomes, strict=True)]
    return Settle(0, held.topic, held.consumer, items)


def _proposal(operation: ClientOperation) -> BrokerCall:
    async def propose(node: BrokerNode, deadline_ms: int) -> object:
        return accepted(await node.awaited.propose(operation, deadline_ms), object)

    return propose


def _pull(topic: str, consumer: str, **options: int) -> BrokerCall:
    return lambda node, ms: node.broker.pull(PullRequest(topic=topic, consumer=consumer, deadline_ms=ms, **options))
