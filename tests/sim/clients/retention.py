"""Clients of topics with times to live, size limits and purges.

Publishers retry with a key and race for an expected offset, consumers retry attempts, and workers lease and settle. All
messages have the same size, so that a limit of bytes is also a limit of messages.
"""

from functools import partial
from random import Random

from falconq_cluster.server.machine.commands.append import AppendMany, DedupeId, Part
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, SetConsumer
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, Pull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, Purge, SetTopic, TopicSet
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.stored_settings import (
    AGED,
    OVERFLOWS,
    RETENTION_DEFAULT_MS,
    STRICT,
    WEIGHTED,
    Retention,
    Scheduler,
    TopicSettings,
)
from tests.sim.clients.editors import Editors
from tests.sim.clients.publishers import Clients, Request
from tests.sim.clients.workers import AT_ONCE
from tests.sim.clients.workload import Workload, ignore
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS

RETENTION_TOPICS = ("fading", "capped", "done")
"""These have messages with a time to live, size limits, and removal of settled messages."""
LEVELS = ("low", "normal", "high")
PARTITIONS = 2
TAKERS, SLOW, WORKERS = "takers", "slow", "workers"
TAKER_NAMES = ("", "w1")
NONCE_BYTES = 16
TEXT_BYTES = 30
RECORD_BYTES = len(pack_record(b"." * (TEXT_BYTES + 2)))
PACE_MS_LEAST = 250
CHANGE_MS, PURGE_MS = 4000, 9000
"""The mean pauses between two changes of a topic's retention, and between two purges."""
LATE_MS = 3000
"""The mean time until a topic's consumers start. Nothing is settled before then."""
TRIES_MAX = 5
RETRIES_AN_ATTEMPT, EXPECTS, RACES = 0.5, 0.3, 0.5
"""The probabilities that a successful attempt is retried, that a publish expects an offset, and that it has a rival."""
SETTLED_AS = {SettleKind.ACK: 60, SettleKind.NACK: 20, SettleKind.EXTEND: 10, SettleKind.REJECT: 10}
"""The share of each settlement in percent."""
FORGETS = 0.15


class RetentionClients(Workload):
    """The publishers, consumers and operator of the three topics."""

    families = RETENTION_TOPICS
    pace_ms_min = PACE_MS_LEAST

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._editors = Editors(cluster, self._submit, random)
        self._is_deadly = {topic: random.random() < 0.5 for topic in RETENTION_TOPICS}
        """Whether a topic gets dead letters. They soon fill one that refuses publishes."""

    def start(self) -> None:
        for topic in RETENTION_TOPICS:
            self._soon(partial(self._make, topic), 10)

    # Topics.

    def _make(self, topic: str) -> None:
        random = self._random
        scheduler = random.choice((Scheduler(STRICT), Scheduler(WEIGHTED), Scheduler(AGED, (), (("low", 500),))))
        given = TopicSettings(
            partitions=PARTITIONS,
            levels=LEVELS,
            scheduler=scheduler,
            deliveries_max=random.choice((0, 2)) * self._is_deadly[topic],
            retry=AT_ONCE,
            retention=self._retention(topic),
            overflow=random.choice((*OVERFLOWS, None)),
        )

        def then(request: Request) -> None:
            if not isinstance(request.result, TopicSet):
                self._soon(partial(self._make, topic), 100)
                return
            self._soon(partial(self._publish, topic), 10)
            self._soon(partial(self._change, topic), CHANGE_MS)
            self._soon(partial(self._purge, topic), PURGE_MS)
            for worker in TAKER_NAMES:
                self._soon(partial(self._take, topic, TAKERS, worker), LATE_MS)
            self._soon(partial(self._take, topic, SLOW, ""), LATE_MS)
            for _ in range(2):
                self._soon(partial(self._work, topic), LATE_MS)

        self._submit(SetTopic(0, topic, ANY_VERSION, is_change=False, given=given), then)

    def _retention(self, topic: str) -> Retention:
        random = self._random
        if topic == "fading":
            return Retention(ms=random.choice((0, RETENTION_DEFAULT_MS, 2000, 2000)))
        if topic == "done":
            return Retention(acked=random.random() < 0.8, messages=random.choice((0, 0, 30)))
        count = random.choice((3, 10, 30))
        return random.choice(
            (
                Retention(messages=count),
                Retention(bytes=count * RECORD_BYTES + random.randrange(RECORD_BYTES)),
                Retention(ms=3000, messages=count),
            )
        )

    def _change(self, topic: str) -> None:
        given = TopicSettings(retention=self._retention(topic), overflow=self._random.choice((*OVERFLOWS, None)))
        operation = SetTopic(0, topic, ANY_VERSION, is_change=True, given=given)
        self._submit(operation, lambda _request: self._soon(partial(self._change, topic), CHANGE_MS))

    def _purge(self, topic: str) -> None:
        self._submit(Purge(0, topic), lambda _request: self._soon(partial(self._purge, topic), PURGE_MS))

    # Publishers.

    def _publish(self, topic: str) -> None:
        random = self._random
        host, partition = self._any_host(), random.randrange(PARTITIONS)
        next_offset = self._next_offset(host, topic, partition) if random.random() < EXPECTS else None
        if next_offset is None:
            self._try(topic, *self._append(topic, partition, ()))
            return
        expected = ((partition, next_offset - 1),)
        if random.random() < RACES:
            rival, marker = self._append(topic, partition, expected)
            self._submit(rival, ignore, marker)
        self._try(topic, *self._append(topic, partition, expected))

    def _append(self, topic: str, partition: int, expected: tuple[tuple[int, int], ...]) -> tuple[AppendMany, bytes]:
        """Returns an append of one to three parts, and its marker."""
        random, marker = self._random, self._clients.next_marker("k")
        is_fading = topic == "fading"
        parts = []
        for number in range(random.choice((1, 1, 1, 2, 3))):
            count = random.choice((1, 1, 3))
            records = b"".join(_record(marker, f"{number}.{place}") for place in range(count))
            delay_ms = random.choice((0, 0, 0, 100, 1500) if is_fading else (0, 0, 0, 0, 0, 400))
            ttl_ms = random.choice((0, 1, 300, 1000, 3000) if is_fading else (0, 0, 0, 800))
            place = partition if number == 0 else random.randrange(PARTITIONS)
            parts.append(Part(place, random.randrange(len(LEVELS)), count, records, delay_ms, ttl_ms))
        dedupe_id = DedupeId(marker.decode(), digest=digest_of((0, b"".join(part.records for part in parts))))
        is_once = bool(expected) or random.random() < 0.5
        return AppendMany(0, topic, parts, False, expected, dedupe_id if is_once else None), marker

    def _try(self, topic: str, operation: AppendMany, marker: bytes, number: int = 1) -> None:
        def then(request: Request) -> None:
            if self._cluster.profile.has("edits"):
                self._editors.published(operation, request)
            is_open = request.result is None and request.code in ("", "expired")
            if number < TRIES_MAX and (is_open or self._random.random() < 0.05):
                self._soon(partial(self._try, topic, operation, marker, number + 1), 50)
            else:
                self._soon(partial(self._publish, topic), self._pace_ms)

        if operation.dedupe_id is None:
            number = TRIES_MAX
        self._submit(operation, then, marker)

    def _next_offset(self, host: Host, topic: str, partition: int) -> int | None:
        """Returns the partition's next offset on this node, or None if the node does not know it."""
        found: list[int] = []

        def look() -> None:
            node = host.node
            assert isinstance(node, RunningNode)
            found.extend(status.next_offset for status in node.node.engine.views().partition_status(topic))

        self._cluster.read_as(host, look)
        return found[partition] if found else None

    # Consumers without leases.

    def _take(self, topic: str, consumer: str, worker: str) -> None:
        """Consumes messages. A named worker numbers its attempts, and others give some attempts an id."""
        random = self._random
        attempt = b""
        if worker:
            attempt = self._clients.next_number()
        elif random.random() < 0.6:
            attempt = self._clients.next_marker("a")
        count = random.randrange(1, 8) if consumer == TAKERS else random.randrange(1, 4)
        operation = Pull(0, topic, consumer, -1, count, 1_000_000, attempt.decode(), worker)
        pace_ms = 2 * self._pace_ms if consumer == TAKERS else 5 * self._pace_ms
        self._take_again(operation, attempt, pace_ms, tries=3 if attempt else 1)

    def _take_again(self, operation: Pull, attempt: bytes, pace_ms: int, *, tries: int) -> None:
        def then(request: Request) -> None:
            self._create_if_missing(operation, request)
            if tries > 1 and (request.result is None or self._random.random() < RETRIES_AN_ATTEMPT):
                self._soon(partial(self._take_again, operation, attempt, pace_ms, tries=tries - 1), 400)
            else:
                self._soon(partial(self._take, operation.topic, operation.consumer, operation.worker), pace_ms)

        self._submit(operation, then, attempt)

    def _create_if_missing(self, pull: Pull | LeasePull, request: Request) -> None:
        """A pull creates only the first consumer of a work queue."""
        if request.code == "consumer_not_found":
            self._submit(SetConsumer(0, pull.topic, pull.consumer, ConsumerSettings()), ignore)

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
            lease_ms=random.choice((200, 1000, 3000)),
            level_min=random.choice((0, 0, 0, 1)),
            nonce=marker.ljust(NONCE_BYTES, b"."),
            in_flight_max=random.choice((0, 0, 5)),
        )

        def then(request: Request) -> None:
            self._create_if_missing(operation, request)
            leased = request.result
            if isinstance(leased, Leased) and leased.ranges:
                self._settle_later(topic, leased, operation.lease_ms)
            self._soon(partial(self._work, topic), 2 * self._pace_ms)

        self._submit(operation, then, marker)

    def _settle_later(self, topic: str, leased: Leased, lease_ms: int) -> None:
        random = self._random
        items = [
            self._item(topic, found.messages.partition, found.messages.offset + number, leased.nonce)
            for found in leased.ranges
            for number in range(found.messages.count)
            if random.random() >= FORGETS
        ]
        if items:
            # Some workers settle after the lease has ended.
            after_ms = random.choice((0.1, 0.5, 0.5, 0.9, 1.1)) * lease_ms
            self._world.at(int(after_ms * US_PER_MS), partial(self._submit, Settle(0, topic, WORKERS, items), ignore))

    def _item(self, topic: str, partition: int, offset: int, nonce: bytes) -> SettleItem:
        random = self._random
        kind = random.choices(tuple(SETTLED_AS), tuple(SETTLED_AS.values()))[0]
        if kind is SettleKind.NACK or (kind is SettleKind.REJECT and not self._is_deadly[topic]):
            priority = random.choice((-1, -1, 0, 2))
            return SettleItem(SettleKind.NACK, partition, offset, nonce, random.choice((-1, 0, 500)), priority)
        return SettleItem(kind, partition, offset, nonce, 1000 if kind is SettleKind.EXTEND else 0)


def _record(marker: bytes, place: str) -> bytes:
    return pack_record(b'"' + (marker + place.encode()).ljust(TEXT_BYTES, b".") + b'"')
