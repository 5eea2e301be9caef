"""Workers that lease messages from one topic, and atomically acknowledge them and publish results to another.

A worker may be late or crash, and retries through any node. In the end each message has exactly one result, or is still
unsettled.
"""

from collections import Counter
from functools import partial

from falconq_cluster.server.broker.delivery.lease_ids import key_of
from falconq_cluster.server.machine.commands.append import Append, AppendMany, DedupeId, Part
from falconq_cluster.server.machine.commands.deliver import AckAndAppend, Leased, LeasePull
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.publishers import Request
from tests.sim.clients.workers import NONCE_BYTES
from tests.sim.clients.workload import Workload
from tests.sim.world.time import US_PER_MS, Violation

RAW, MADE, CONSUMER = "drafts", "prints", "pipes"
WORKERS = 3
LEASES_MS = (200, 1000, 4000)
FORGETS, IS_LATE, RETRIES_AFTER_SUCCESS = 0.1, 0.2, 0.15
"""The probabilities that a worker abandons a lease, forwards too late, and retries a request that succeeded."""
TRIES_MAX = 30


class Pipelines(Workload):
    """One publisher, and the workers that forward its messages."""

    families = (RAW, MADE)

    def start(self) -> None:
        self._soon(self._publish, 10)
        for _ in range(WORKERS):
            self._soon(self._work, 10)

    def _publish(self) -> None:
        marker = self._clients.next_marker("m")
        operation = Append(0, RAW, 0, self._random.randrange(2), 1, pack_record(b'"' + marker + b'"'), True)
        self._submit(operation, lambda _request: self._soon(self._publish, self._pace_ms), marker)

    def _work(self) -> None:
        random = self._random
        marker = self._clients.next_marker("l")
        lease_ms = random.choice(LEASES_MS)
        operation = LeasePull(
            0, RAW, CONSUMER, random.choice((1, 3)), 1_000_000, lease_ms, 0, marker.ljust(NONCE_BYTES, b"."), 0
        )

        def then(request: Request) -> None:
            leased = request.result
            if isinstance(leased, Leased) and leased.ranges and random.random() >= FORGETS:
                slowness = random.uniform(0.9, 1.5) if random.random() < IS_LATE else random.random() * 0.5
                forward = self._forwarding(leased)
                self._world.at(int(slowness * lease_ms * US_PER_MS), partial(self._forward, forward, 1))
            self._soon(self._work, self._pace_ms)

        self._submit(operation, then, marker)

    def _forwarding(self, leased: Leased) -> AckAndAppend:
        leases = [
            (found.messages.partition, found.messages.offset + number, leased.nonce)
            for found in leased.ranges
            for number in range(found.messages.count)
        ]
        records = [pack_record(f'"of {partition}.{offset}"'.encode()) for partition, offset, _ in leases]
        dedupe_id = DedupeId(key_of(leases), digest=digest_of(*((0, record) for record in records)))
        parts = [Part(0, 0, len(records), b"".join(records))]
        return AckAndAppend(0, RAW, CONSUMER, leases, AppendMany(0, MADE, parts, True, dedupe_id=dedupe_id))

    def _forward(self, operation: AckAndAppend, number: int) -> None:
        def then(request: Request) -> None:
            is_answered = request.result is not None or request.code == "lease_lost"
            if number < TRIES_MAX and (not is_answered or self._random.random() < RETRIES_AFTER_SUCCESS):
                self._soon(partial(self._forward, operation, number + 1), 50)

        self._submit(operation, then)

    def check(self, machine: Machine, reader: Reader) -> None:
        topic = machine.state.topics.get(RAW)
        if topic is None or CONSUMER not in topic.consumers:
            return
        views = Views(machine, reader)
        made = views.peek(MADE, partition=None, offset=0, count=1_000_000, bytes_max=1 << 40)
        results = Counter(message.message for message in made)
        if several := [result for result, count in results.items() if count > 1]:
            raise Violation(f"{len(several)} messages have more than one result, first {several[0]!r}")
        acked_count = topic.partitions[0].next_offset - sum(views.pending(RAW, CONSUMER))
        acked_count -= topic.consumers[CONSUMER].unsettled_count
        if len(results) != acked_count:
            raise Violation(f"{acked_count} messages are acknowledged, and {len(results)} have a result")
        self.done_count = acked_count
