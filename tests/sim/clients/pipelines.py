"""Simulated pipelines: workers that take messages from one topic and forward what comes of them to another.

What lives here: the two topics, their publishers and workers, and what must be true of them at the end.
Rules: a worker is slow, crashes, or repeats its request through any node until it is answered. Whatever happens, each
message has exactly one result, or is still to be processed.
"""

from __future__ import annotations

from collections import Counter
from functools import partial

from falconq_cluster.broker.delivery.lease_ids import key_of
from falconq_cluster.machine.commands.append import Append, AppendMany, DedupeId, Part
from falconq_cluster.machine.commands.deliver import AckAndAppend, Leased, LeasePull
from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.machine import Machine
from falconq_cluster.machine.operations.dedupe import digest_of
from falconq_cluster.machine.views.topics import Views
from falconq_cluster.storage.store import Reader
from tests.sim.clients.crowd import Answered, Crowd
from tests.sim.clients.workers import NONCE_BYTES
from tests.sim.world.time import US_PER_MS, Violation

RAW, MADE, CONSUMER = "drafts", "prints", "pipes"
WORKERS = 3
LEASES_MS = (200, 1000, 4000)
FORGETS, IS_LATE, REPEATS_IN_VAIN = 0.1, 0.2, 0.15
"""How often a worker leaves a message to its lease's end, forwards it too late, and repeats what was answered."""
TRIES_MAX = 30


class Pipelines(Crowd):
    """All of them, of one run."""

    def start(self) -> None:
        self._soon(self._publish, 10)
        for _ in range(WORKERS):
            self._soon(self._work, 10)

    def _publish(self) -> None:
        token = self._clients.next_token("m")
        operation = Append(0, RAW, 0, self._random.randrange(2), 1, pack_record(b'"' + token + b'"'), True)
        self._ask(operation, lambda _asked: self._soon(self._publish, self._pace_ms), token)

    def _work(self) -> None:
        random = self._random
        token = self._clients.next_token("l")
        lease_ms = random.choice(LEASES_MS)
        operation = LeasePull(
            0, RAW, CONSUMER, random.choice((1, 3)), 1_000_000, lease_ms, 0, token.ljust(NONCE_BYTES, b"."), 100
        )

        def then(asked: Answered) -> None:
            leased = asked.result
            if isinstance(leased, Leased) and leased.ranges and random.random() >= FORGETS:
                slowness = random.uniform(0.9, 1.5) if random.random() < IS_LATE else random.random() * 0.5
                forward = self._forwarding(leased)
                self._world.at(int(slowness * lease_ms * US_PER_MS), partial(self._forward, forward, 1))
            self._soon(self._work, self._pace_ms)

        self._ask(operation, then, token)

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
        def then(asked: Answered) -> None:
            is_answered = asked.result is not None or asked.code == "lease_lost"
            if number < TRIES_MAX and (not is_answered or self._random.random() < REPEATS_IN_VAIN):
                self._soon(partial(self._forward, operation, number + 1), 50)

        self._ask(operation, then)

    def check(self, machine: Machine, reader: Reader) -> int:
        """How many messages have a result. Raises: Violation."""
        topic = machine.state.topics.get(RAW)
        if topic is None or CONSUMER not in topic.consumers:
            return 0
        views = Views(machine, reader)
        made = views.peek(MADE, partition=None, offset=0, count=1_000_000, bytes_max=1 << 40)
        results = Counter(message.message for message in made)
        if several := [result for result, count in results.items() if count > 1]:
            raise Violation(f"{len(several)} messages have more than one result, first {several[0]!r}")
        acked_count = topic.partitions[0].next_offset - sum(views.pending(RAW, CONSUMER))
        acked_count -= len(topic.consumers[CONSUMER].in_flight)
        if len(results) != acked_count:
            raise Violation(f"{acked_count} messages are acknowledged, and {len(results)} have a result")
        return acked_count
