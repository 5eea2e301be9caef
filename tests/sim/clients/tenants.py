"""Simulated tenants of a fair topic, its workers, and an operator who does everything else to it.

One tenant floods the topic. The operator switches fairness and the limit for each key, adds partitions, purges, seeks,
and cancels messages or changes their priority. Retention removes messages by count, or once they are settled.
"""

from functools import partial

from falconq_cluster.server.broker.publish.partitioner import partition_of_key
from falconq_cluster.server.machine.commands.append import Append, Appended
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSet,
    ConsumerSettings,
    Ordering,
    Seek,
    SetBatchingConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, Pull
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage
from falconq_cluster.server.machine.commands.topics import (
    ANY_VERSION,
    Purge,
    SetFairTopic,
    SetTopicWithDefault,
    TopicSet,
)
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.operations.leases.pull_and_settle import NONCE_BYTES
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, Retention, Retry, TopicSettings
from tests.sim.clients.ordered import RETURNED_AS
from tests.sim.clients.publishers import Request
from tests.sim.clients.workers import settlements
from tests.sim.clients.workload import Workload, ignore
from tests.sim.world.time import US_PER_MS

TENANTS = "tenants"
TURNS, FIFO, MIXED = "turns", "fifo", "mixed"
"""The consumers: an unordered one, an ordered one, and one that both pulls with autoCommit and consumes."""
FLOOD = "flood"
KEYS = (FLOOD, FLOOD, "ash", "elm", "fir", None)
MESSAGES_PER_KEY = 3
PARTITIONS_MAX = 4
OPERATOR_MS = 1200


class Tenants(Workload):
    """The clients of the fair topic in one run."""

    families = (TENANTS,)
    pace_ms_min = 100
    _partitions = 1

    def start(self) -> None:
        retention = self._random.choice((Retention(messages=60), Retention(acked=True), Retention()))
        overflow = self._random.choice((DROP_OLDEST, DROP_OLDEST, None)) if retention.messages else DROP_OLDEST
        given = TopicSettings(deliveries_max=0, retry=Retry(0, 0), retention=retention, overflow=overflow)
        ordered = ConsumerSettings(ordering=Ordering.KEY)
        self._set_up(
            SetFairTopic(0, TENANTS, ANY_VERSION, is_change=False, given=given, fairness="key"),
            SetBatchingConsumer(0, TENANTS, FIFO, ordered, messages_per_key=MESSAGES_PER_KEY),
        )

    def _set_up(self, *operations: ClientOperation) -> None:
        if operations:

            def then(request: Request) -> None:
                is_done = isinstance(request.result, TopicSet | ConsumerSet)
                self._soon(partial(self._set_up, *operations[is_done:]), 50)

            self._submit(operations[0], then)
            return
        for begin in (self._publish, self._publish, self._operate, self._take):
            self._soon(begin, 10)
        for consumer in (TURNS, TURNS, FIFO, FIFO):
            self._soon(partial(self._work, consumer), 10)

    def _publish(self) -> None:
        random, marker = self._random, self._clients.next_marker("t")
        key, partitions = random.choice(KEYS), self._partitions
        count, level = random.randrange(1, 12 if key == FLOOD else 3), random.choice((0, 0, 0, 1))
        partition = random.randrange(partitions) if key is None else partition_of_key(key, partitions)
        neighbours = [each for each in KEYS if each is None or partition_of_key(each, partitions) == partition]
        keys = [key if random.random() < 0.7 else random.choice(neighbours) for _ in range(count)]
        records = b"".join(pack_record(b'"' + marker + b'"', each) for each in keys)

        def then(request: Request) -> None:
            if isinstance(request.result, Appended) and random.random() < 0.4:
                number = random.randrange(count)
                named = 0, TENANTS, request.id_index, request.result.first_id + number, partition
                offset = request.result.base_offset + number
                edit = random.choice((CancelMessage(*named, offset), ChangeMessage(*named, offset, level=1 - level)))
                self._soon(partial(self._submit, edit, ignore), 300)
            self._soon(self._publish, self._pace_ms)

        self._submit(Append(0, TENANTS, partition, level, count, records, False, routed_by=partitions), then, marker)

    def _lease(self, consumer: str, *, auto_commit: bool = False) -> LeasePull:
        nonce = self._clients.next_marker("l").ljust(NONCE_BYTES, b".")
        count, lease_ms = self._random.choice((1, 3, 6)), self._random.choice((300, 1000))
        return LeasePull(0, TENANTS, consumer, count, 1_000_000, lease_ms, 0, nonce, 0, auto_commit)

    def _work(self, consumer: str) -> None:
        operation = self._lease(consumer)

        def then(request: Request) -> None:
            if isinstance(request.result, Leased):
                for after_ms, settle in settlements(self._random, request.result, operation.lease_ms, RETURNED_AS):
                    self._world.at(int(after_ms * US_PER_MS), partial(self._submit, settle, ignore))
            self._soon(partial(self._work, consumer), self._pace_ms)

        self._submit(operation, then)

    def _take(self) -> None:
        operation = self._random.choice(
            (self._lease(MIXED, auto_commit=True), Pull(0, TENANTS, MIXED, -1, 4, 1000, ""))
        )
        self._submit(operation, lambda _request: self._soon(self._take, self._pace_ms))

    def _operate(self) -> None:
        random = self._random
        change = partial(SetFairTopic, 0, TENANTS, ANY_VERSION, True)
        operations: list[ClientOperation] = [
            change(TopicSettings(), fairness=random.choice(("key", "key", "none"))),
            change(TopicSettings(), in_flight_per_key_max=random.choice((0, 2))),
            change(TopicSettings(partitions=min(self._partitions + 1, PARTITIONS_MAX))),
            Seek(0, TENANTS, random.choice((TURNS, FIFO, MIXED)), Start(StartKind.OFFSET, random.randrange(40))),
            Purge(0, TENANTS),
            SetTopicWithDefault(0, TENANTS, ANY_VERSION, True, TopicSettings(), default_priority="high"),
        ]

        def then(request: Request) -> None:
            if isinstance(request.result, TopicSet):
                self._partitions = request.result.config.partitions
            self._soon(self._operate, OPERATOR_MS)

        self._submit(random.choices(operations, (3, 4, 3, 2, 1, 1))[0], then)
