"""Workers of ordered consumers, an operator who moves these consumers, and consumers that expire when idle.

Partitions are added during the run. As in the product, a key's partition follows from the possibly stale state of the
node that gets the publish. The clients of the third topic are in streams.py.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from unittest.mock import patch

from falconq_cluster.server.broker.publish.partitioner import partition_of_key
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerOperation,
    ConsumerSet,
    ConsumerSettings,
    DeleteConsumer,
    Ordering,
    PauseConsumer,
    Seek,
    SetConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, Pull, Settle, SettleKind
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic, TopicSet
from falconq_cluster.server.machine.delivery import consumers
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.operations import consumers as managing
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.stored_settings import (
    AGED,
    EARLIEST,
    LATEST,
    STRICT,
    WEIGHTED,
    Retry,
    Scheduler,
    TopicSettings,
)
from tests.sim.clients.publishers import Clients, Request
from tests.sim.clients.streams import CROWD, FEED, Streams
from tests.sim.clients.workers import AT_ONCE, NONCE_BYTES, SETTLED_AS, settlements
from tests.sim.clients.workload import Workload, ignore
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS

LANES, MOVES, FEEDS = "lanes", "moves", "feeds"
ORDERED_TOPICS = (LANES, MOVES, FEEDS)
"""The first has consumers that are paused and rewound, the second also changes and deletes them, the third has
streams."""
LEVELS = ("low", "normal", "high")
KEYS = ("ash", "elm", "fir", "hop", "ivy", "nut", "oak", "pea", "rye", "yew")
PARTITIONS_MAX = 5
KEYED, PARTED = "keyed", "parted"
"""The consumers of LANES, which are ordered by key and by partition."""
MOVED, TAKEN = "moved", "taken"
"""The consumers of MOVES. The first has workers, and the second takes messages without leases."""

PACE_MS_MIN = 200
"""There are a dozen of these clients, so each is slow."""
GROW_MS = 4000
"""The mean pause between two additions of a partition to a topic."""
BURST_COUNT = 8
"""The number of messages just before and after an addition. Only a consumer with a backlog can reorder across it."""
MOVE_MS = 1200
"""The mean pause between two actions of the operator."""
LEAVE_MS = 1500
"""The mean pause between two creations of a consumer that will expire."""
EXPIRE_MS = 2000
USED_GRAIN_MS = 200
"""These two replace the product's constants, so that consumers expire within a run."""

RETURNED_AS: dict[SettleKind, int] = {
    kind: share for kind, share in SETTLED_AS.items() if kind is not SettleKind.REJECT
}
"""The settlements for topics without dead letters."""


@contextmanager
def short_expiry() -> Iterator[None]:
    """Lets consumers expire within a run."""
    with (
        patch.object(managing, "EXPIRE_AFTER_MS_MIN", EXPIRE_MS),
        patch.object(consumers, "USED_GRAIN_MS", USED_GRAIN_MS),
    ):
        yield


def has_expiring_consumers(state: State) -> bool:
    """Whether any consumer has yet to expire."""
    return any(
        0 < consumer.config.expire_after_ms <= 2 * EXPIRE_MS
        for topic in state.topics.values()
        for consumer in topic.consumers.values()
    )


class OrderedConsumers(Workload):
    """The publishers, workers and operator of ordered consumers."""

    families = (LANES, MOVES)
    pace_factor = 2
    pace_ms_min = PACE_MS_MIN

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._partitions: dict[str, int] = {}
        self._has_policy_for_orders: dict[str, bool] = {}
        self._has_dead_letters: dict[str, bool] = {}
        """Consumers of these topics are never rewound, because a message would then become a dead letter twice."""

    def start(self) -> None:
        for topic in self.families:
            self._soon(partial(self._make, topic), 10)

    # Topics.

    def _make(self, topic: str) -> None:
        given = self._settings(topic)
        self._has_policy_for_orders[topic] = given.scheduler is not None and given.scheduler.policy != WEIGHTED

        self._has_dead_letters[topic] = bool(given.deliveries_max)

        def then(request: Request) -> None:
            if isinstance(request.result, TopicSet):
                self._partitions[topic] = request.result.config.partitions
                self._open(topic)
            else:
                self._soon(partial(self._make, topic), 100)

        self._submit(SetTopic(0, topic, ANY_VERSION, is_change=False, given=given), then)

    def _settings(self, topic: str) -> TopicSettings:
        random = self._random
        schedulers = [
            Scheduler(STRICT),
            Scheduler(AGED, (), tuple((name, random.choice((100, 1000, 5000))) for name in ("low", "normal"))),
        ]
        if topic == MOVES:
            schedulers.append(Scheduler(WEIGHTED, tuple((name, random.randrange(1, 6)) for name in sorted(LEVELS))))
        partitions, scheduler = random.choice((1, 2)), random.choice(schedulers)
        return TopicSettings(
            partitions=partitions,
            levels=LEVELS,
            scheduler=scheduler,
            deliveries_max=random.choice((0, 3)) if topic == LANES else 0,
            auto_create_consumers=topic != MOVES or partitions == 2 or scheduler.policy != AGED,
            consumer_start=LATEST if topic == MOVES and partitions == 2 else EARLIEST,
            retry=Retry() if topic == FEEDS else AT_ONCE,
        )

    def _open(self, topic: str) -> None:
        self._soon(partial(self._grow, topic), GROW_MS)
        for _ in range(2):
            self._soon(partial(self._publish, topic), 10)
        if topic == LANES:
            self._begin(topic, KEYED, Ordering.KEY, worker_count=3)
            self._begin(topic, PARTED, Ordering.PARTITION, worker_count=2)
            self._soon(partial(self._halt, topic, KEYED), MOVE_MS)
        elif topic == MOVES:
            self._begin(topic, MOVED, self._random_order(topic), worker_count=2)
            self._soon(partial(self._take, topic), 10)
            self._soon(partial(self._move, topic, (MOVED, MOVED, TAKEN), 1), MOVE_MS)
            self._soon(partial(self._leave, topic), LEAVE_MS)
        else:
            self._begin(topic, CROWD, self._random_order(topic), worker_count=0)
            Streams(self._soon, self._submit_to, self._clients, self._cluster, self._random).start(topic)
            self._soon(partial(self._move, topic, (FEED, CROWD), 3), 3 * MOVE_MS)

    def _grow(self, topic: str) -> None:
        count = self._partitions[topic] + 1
        if count > PARTITIONS_MAX:
            return

        def then(request: Request) -> None:
            if isinstance(request.result, TopicSet):
                self._partitions[topic] = request.result.config.partitions
                self._burst(topic)
            self._soon(partial(self._grow, topic), GROW_MS)

        self._burst(topic)
        self._submit(SetTopic(0, topic, ANY_VERSION, is_change=True, given=TopicSettings(partitions=count)), then)

    def _burst(self, topic: str) -> None:
        for _ in range(BURST_COUNT if topic == LANES else 0):
            self._publish_one(topic, ignore)

    def _publish(self, topic: str) -> None:
        self._publish_one(topic, lambda _request: self._soon(partial(self._publish, topic), self._pace_ms))

    def _publish_one(self, topic: str, then: Callable[[Request], None]) -> None:
        random = self._random
        marker = self._clients.next_marker("m")
        key = random.choice((*KEYS, None))
        host = self._any_host()
        partitions = self._partitions_at(host, topic)
        operation = Append(
            not_after_ms=0,
            topic=topic,
            partition=random.randrange(partitions) if key is None else partition_of_key(key, partitions),
            level=random.choice((0, 0, 1, 2)),
            count=1,
            records=pack_record(b'"' + marker + b'"', key),
            may_create=False,
            routed_by=partitions,
        )
        self._submit_to(host, operation, then, marker)

    def _partitions_at(self, host: Host, topic: str) -> int:
        """Returns the number of partitions that the node knows of."""
        node = host.node
        state = node.node.machine.state.topics.get(topic) if isinstance(node, RunningNode) else None
        return 1 if state is None else state.config.partitions

    # Workers.

    def _begin(self, topic: str, consumer: str, ordering: Ordering, *, worker_count: int) -> None:
        operation = SetConsumer(0, topic, consumer, ConsumerSettings(ordering=ordering))

        def then(request: Request) -> None:
            if not isinstance(request.result, ConsumerSet):
                self._soon(partial(self._begin, topic, consumer, ordering, worker_count=worker_count), 100)
                return
            for _ in range(worker_count):
                self._soon(partial(self._work, topic, consumer), 10)

        self._submit(operation, then)

    def _work(self, topic: str, consumer: str) -> None:
        self._lease(topic, consumer, lambda: self._soon(partial(self._work, topic, consumer), self._pace_ms))

    def _lease(self, topic: str, consumer: str, then_again: Callable[[], None]) -> None:
        random = self._random
        marker = self._clients.next_marker("l")
        lease_ms = random.choice((200, 1000, 3000))
        operation = LeasePull(
            not_after_ms=0,
            topic=topic,
            consumer=consumer,
            count_max=random.choice((1, 1, 3, 10)),
            bytes_max=random.choice((60, 1_000_000, 1_000_000)),
            lease_ms=lease_ms,
            level_min=random.choice((0, 0, 0, 1)),
            nonce=marker.ljust(NONCE_BYTES, b"."),
            in_flight_max=random.choice((0, 0, 4)),
        )

        def then(request: Request) -> None:
            if isinstance(request.result, Leased):
                settled_as = SETTLED_AS if self._has_dead_letters[topic] else RETURNED_AS
                for after_ms, settle in settlements(random, request.result, lease_ms, settled_as):
                    self._world.at(int(after_ms * US_PER_MS), partial(self._settle, settle))
            then_again()

        self._submit(operation, then, marker)

    def _settle(self, operation: Settle) -> None:
        self._submit(operation, ignore)

    def _take(self, topic: str) -> None:
        """Takes messages without leases, by a consume or by a pull with auto-commit."""
        random = self._random
        marker = self._clients.next_marker("l")
        count, bytes_max, level = random.randrange(1, 12), random.choice((60, 1_000_000)), random.choice((0, 0, 1))
        nonce = marker.ljust(NONCE_BYTES, b".")
        operation: ClientOperation = LeasePull(0, topic, TAKEN, count, bytes_max, 0, level, nonce, 0, auto_commit=True)
        if random.random() < 0.5:
            operation = Pull(0, topic, TAKEN, random.choice((-1, 0)), count, bytes_max, marker.decode())
        self._submit(operation, lambda _request: self._soon(partial(self._take, topic), 2 * self._pace_ms), marker)

    # Management of consumers.

    def _move(self, topic: str, names: tuple[str, ...], slowness: int) -> None:
        """Makes one change to a consumer. A paused consumer is resumed soon."""
        consumer, host = self._random.choice(names), self._any_host()
        operation = self._act(host, topic, consumer)
        again = partial(self._move, topic, names, slowness)

        def then(_request: Request) -> None:
            if isinstance(operation, PauseConsumer) and operation.is_paused:
                self._soon(partial(self._go_on, topic, consumer), MOVE_MS // 2)
            self._soon(again, slowness * MOVE_MS)

        self._submit_to(host, operation, then)

    def _halt(self, topic: str, consumer: str) -> None:
        """Pauses or rewinds the consumer, so that it has a backlog when partitions are added."""
        operation: ConsumerOperation = PauseConsumer(0, topic, consumer, is_paused=True)
        if not self._has_dead_letters[topic] and self._random.random() < 0.6:
            operation = Seek(0, topic, consumer, Start())

        def then(_request: Request) -> None:
            self._soon(partial(self._go_on, topic, consumer), MOVE_MS)
            self._soon(partial(self._halt, topic, consumer), 3 * MOVE_MS)

        self._submit(operation, then)

    def _act(self, host: Host, topic: str, consumer: str) -> ConsumerOperation:
        random = self._random
        kind = random.random()
        if kind < 0.4:
            start, offsets = self._start_at(host, topic)
            return Seek(0, topic, consumer, start, offsets)
        if kind < 0.65:
            return PauseConsumer(0, topic, consumer, is_paused=random.random() < 0.8)
        if kind < 0.8:
            return DeleteConsumer(0, topic, consumer)
        start, offsets = self._start_at(host, topic)
        ordering = Ordering.NONE if consumer in (TAKEN, FEED) else self._random_order(topic)
        is_moved = random.random() < 0.5
        config = ConsumerSettings(
            start if is_moved else None, random.choice((0, 500, None)), random.choice((0, 5, None)), ordering=ordering
        )
        return SetConsumer(0, topic, consumer, config, offsets)

    def _go_on(self, topic: str, consumer: str) -> None:
        self._submit(PauseConsumer(0, topic, consumer, is_paused=False), ignore)

    def _start_at(self, host: Host, topic: str) -> tuple[Start, tuple[int, ...]]:
        random = self._random
        kind = random.choice(tuple(StartKind))
        value = random.randrange(60) if kind is StartKind.OFFSET else 0
        node = host.node
        if kind is not StartKind.TIME or not isinstance(node, RunningNode) or host.process is None:
            return Start(StartKind.OFFSET if kind is StartKind.TIME else kind, value), ()
        value = max(node.node.machine.log_time_ms - random.randrange(5000), 0)
        offsets: list[int] = []

        def look() -> None:
            views = node.node.engine.views().consumers
            found: list[int] = []
            while (offset := views.offset_at(topic, len(found), value)) is not None:
                found.append(offset)
            offsets.extend(found)

        self._cluster.read_as(host, look)
        return Start(kind, value), tuple(offsets)

    def _random_order(self, topic: str) -> Ordering:
        return self._random.choice((*Ordering, Ordering.KEY)) if self._has_policy_for_orders[topic] else Ordering.NONE

    def _leave(self, topic: str) -> None:
        """Creates a consumer that is used briefly and then left to expire. Its name may be used again later."""
        random = self._random
        name = f"left{random.randrange(4)}"
        config = ConsumerSettings(expire_after_ms=random.choice((EXPIRE_MS, 2 * EXPIRE_MS)))
        again = partial(self._leave, topic)

        def then(_request: Request) -> None:
            for _ in range(random.randrange(4)):
                self._soon(partial(self._lease, topic, name, _nothing), EXPIRE_MS)
            self._soon(again, LEAVE_MS)

        self._submit(SetConsumer(0, topic, name, config), then)


class StreamConsumers(OrderedConsumers):
    """The same publishers and operator on a topic whose consumers are read by event streams."""

    families = (FEEDS,)


def _nothing() -> None:
    return
