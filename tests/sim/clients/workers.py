"""Workers on topics with several priorities and partitions.

A worker knows only the lease that it was given. It may settle it late, twice, through another node, or not at all.
"""

from functools import partial
from random import Random

from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.consumers import Redrive
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, Pull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic, TopicSet
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.stored_settings import AGED, STRICT, WEIGHTED, Retry, Scheduler, TopicSettings
from tests.sim.clients.publishers import Request
from tests.sim.clients.workload import DEADLINES_MS, Workload, ignore
from tests.sim.world.time import US_PER_MS

QUEUES = ("tasks", "shares", "ages")
"""These have the scheduling policies strict, weighted and aged."""
LEVELS = ("low", "normal", "high")
PARTITIONS = 2
NONCE_BYTES = 16
WORKERS = "workers"
"""The consumer that workers share."""

SETTLED_AS = {
    SettleKind.ACK: 65,
    SettleKind.NACK: 15,
    SettleKind.EXTEND: 10,
    SettleKind.RELEASE: 5,
    SettleKind.REJECT: 5,
}
"""The share of each settlement in percent. A worker that extends a lease acknowledges it later."""
ALL_DONE = {SettleKind.ACK: 100}
"""A request with only acknowledgements is sent as ranges."""

BURST_COUNTS = (1, 1, 1, 4)

AT_ONCE = Retry(min_ms=0)
"""Failed messages are redelivered at once, so that a short run sees many redeliveries."""
REDRIVE_MS = 5000
"""The mean pause between two redrives of a topic's dead letters."""
REDRIVE_RATES = {"tasks": 0, "shares": 10, "ages": 40}
"""The most messages a second, or 0 for no limit."""
FORGETS, SETTLES_TWICE, IS_LATE = 0.1, 0.15, 0.2
"""The probabilities that a worker abandons a lease, sends its settlement twice, and settles too late."""


class Workers(Workload):
    """The publishers and workers of one topic for each scheduling policy."""

    families = QUEUES

    def start(self) -> None:
        for topic in QUEUES:
            self._soon(partial(self._make, topic), 10)

    # Topics.

    def _make(self, topic: str) -> None:
        operation = SetTopic(0, topic, ANY_VERSION, is_change=False, given=self._settings(topic))

        def then(request: Request) -> None:
            if not isinstance(request.result, TopicSet):
                self._soon(partial(self._make, topic), 100)
                return
            for _ in range(2):
                self._soon(partial(self._publish, topic), 10)
            self._soon(partial(self._take, topic), 10)
            self._soon(partial(self._redrive, topic), REDRIVE_MS)
            for _ in range(self._random.choice((2, 3))):
                self._soon(partial(self._work, topic), 10)

        self._submit(operation, then)

    def _settings(self, topic: str) -> TopicSettings:
        random = self._random
        schedulers = (
            Scheduler(STRICT),
            Scheduler(WEIGHTED, tuple((name, random.randrange(1, 6)) for name in sorted(LEVELS))),
            Scheduler(AGED, (), tuple((name, random.choice((100, 1000, 5000))) for name in ("low", "normal"))),
        )
        return TopicSettings(
            partitions=PARTITIONS,
            levels=LEVELS,
            scheduler=schedulers[QUEUES.index(topic)],
            deliveries_max=random.choice((0, 2, 4)),
            retry=Retry() if topic == QUEUES[0] else AT_ONCE,
        )

    def _publish(self, topic: str) -> None:
        """Publishes a burst. Its messages share a record batch, so that a pull leases them as a run."""
        if self._is_over:
            return
        random = self._random
        host, deadline_ms, count = self._any_host(), random.choice(DEADLINES_MS), random.choice(BURST_COUNTS)
        partition, level = random.randrange(PARTITIONS), random.randrange(len(LEVELS))

        def go_on(_request: Request) -> None:
            self._soon(partial(self._publish, topic), count * self._pace_ms)

        for number in range(count):
            marker = self._clients.next_marker("m")
            operation = Append(0, topic, partition, level, 1, pack_record(b'"' + marker + b'"'), may_create=False)
            self._clients.submit(host, operation, marker, deadline_ms, ignore if number else go_on)

    # Consumers without leases.

    def _take(self, topic: str) -> None:
        random = self._random
        attempt = self._clients.next_marker("a") if random.random() < 0.5 else b""
        partition = random.choice((-1, -1, 0))
        operation = Pull(0, topic, "takers", partition, random.randrange(1, 12), 1_000_000, attempt.decode())
        self._submit(operation, lambda _request: self._soon(partial(self._take, topic), 2 * self._pace_ms), attempt)

    # Workers.

    def _work(self, topic: str) -> None:
        random = self._random
        marker = self._clients.next_marker("l")
        operation = LeasePull(
            not_after_ms=0,
            topic=topic,
            consumer=WORKERS,
            count_max=random.choice((1, 3, 10)),
            bytes_max=1_000_000,
            lease_ms=random.choice((200, 1000, 4000)),
            level_min=random.choice((0, 0, 0, 1)),
            nonce=marker.ljust(NONCE_BYTES, b"."),
            in_flight_max=random.choice((0, 0, 5)),
        )

        def then(request: Request) -> None:
            leased = request.result
            if isinstance(leased, Leased) and leased.ranges:
                self._settle_later(leased, operation.lease_ms)
            self._soon(partial(self._work, topic), self._pace_ms)

        self._submit(operation, then, marker)

    def _settle_later(self, leased: Leased, lease_ms: int) -> None:
        settled_as = self._random.choice((SETTLED_AS, SETTLED_AS, ALL_DONE))
        for after_ms, operation in settlements(self._random, leased, lease_ms, settled_as):
            self._world.at(int(after_ms * US_PER_MS), partial(self._settle, operation))

    def _settle(self, operation: Settle) -> None:
        self._submit(operation, ignore)

    def _redrive(self, topic: str) -> None:
        operation = Redrive(0, topic, self._random.choice((0, 1, 3)), rate=REDRIVE_RATES[topic])
        self._submit(operation, lambda _request: self._soon(partial(self._redrive, topic), REDRIVE_MS))


def settlements(
    random: Random, leased: Leased, lease_ms: int, settled_as: dict[SettleKind, int]
) -> list[tuple[float, Settle]]:
    """Returns the settlements that a worker sends for these leases, each with its delay in milliseconds."""
    items = [
        _item(random, found.messages.partition, found.messages.offset + number, leased.nonce, settled_as)
        for found in leased.ranges
        for number in range(found.messages.count)
        if random.random() >= FORGETS
    ]
    if not items:
        return []
    operation = Settle(0, leased.topic, leased.consumer, items)
    after_ms = random.uniform(0.9, 1.5) * lease_ms if random.random() < IS_LATE else random.random() * 0.5 * lease_ms
    sent = [(after_ms, operation)] * (2 if random.random() < SETTLES_TWICE else 1)
    extended = [item for item in items if item.kind is SettleKind.EXTEND]
    if extended:
        acks = [SettleItem(SettleKind.ACK, item.partition, item.offset, item.nonce) for item in extended]
        sent.append((after_ms + lease_ms, Settle(0, leased.topic, leased.consumer, acks)))
    return sent


def _item(random: Random, partition: int, offset: int, nonce: bytes, settled_as: dict[SettleKind, int]) -> SettleItem:
    kind = random.choices(tuple(settled_as), tuple(settled_as.values()))[0]
    if kind is SettleKind.NACK:
        return SettleItem(kind, partition, offset, nonce, random.choice((-1, 0, 500)), random.choice((-1, -1, 0, 2)))
    return SettleItem(kind, partition, offset, nonce, 2000 if kind is SettleKind.EXTEND else 0)
