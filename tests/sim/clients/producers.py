"""Simulated producers that go through each node's real publisher, coalescer and planner.

They send bursts of single messages, batches and atomic batches, with and without keys, delays and a trace context.
Requests with a key are retried through any node, some requests are cancelled, and an operator adds partitions. At the
end every response is compared with what is stored.
"""

from dataclasses import dataclass, field
from functools import partial
from random import Random

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import Options, PublishBatch, Published, PublishResult
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.publish.partitioner import partitions_in
from falconq_cluster.server.broker.publish.publisher import Publisher
from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import iter_records
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DelayedRow
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.stored_settings import TopicSettings
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.publishers import Clients
from tests.sim.clients.workload import DEADLINES_MS, Workload
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS, Violation

PRODUCED = "produced"
LEVELS = ("low", "high")
PRODUCER_COUNT, BURST_MAX, BATCH_MAX = 2, 6, 12
TRIES_MAX = 5
GIVES_UP, RETRIES_AFTER_SUCCESS = 0.1, 0.25
GROW_MS, PARTITIONS_MAX = 1000, 8
RETRY_MS = 300


@dataclass(slots=True)
class _Request:
    batch: PublishBatch
    bodies: list[bytes]
    has_key: bool
    try_count: int = 0
    partition_counts: set[int] = field(default_factory=set)
    """The topic's numbers of partitions when tries began and ended."""
    outcomes: list[list[Published | FalconQError]] = field(default_factory=list)
    """The outcome of each message, for each try that got a response."""


class Producers(Workload):
    """All such producers of one run."""

    pace_ms_min = 150
    families = (PRODUCED,)

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._publishers: dict[RunningNode, Publisher] = {}
        self._requests: list[_Request] = []

    def start(self) -> None:
        for _ in range(PRODUCER_COUNT):
            self._soon(self._burst, 10)
        self._soon(partial(self._grow, 2), GROW_MS)

    def _grow(self, count: int) -> None:
        if count <= PARTITIONS_MAX:
            operation = SetTopic(0, PRODUCED, 0, is_change=True, given=TopicSettings(partitions=count))
            self._submit(operation, lambda _request: self._soon(partial(self._grow, count + 1), GROW_MS))

    def _burst(self) -> None:
        if not self._is_over:
            self._send([self._new_request() for _ in range(self._random.randint(1, BURST_MAX))])
            self._soon(self._burst, self._pace_ms)

    def _new_request(self) -> _Request:
        random, name = self._random, f"request-{len(self._requests)}"
        count = 1 if random.random() < 0.7 else random.randint(2, BATCH_MAX)
        key = name if random.random() < 0.6 else None
        batch = PublishBatch(PRODUCED, is_atomic=count > 1 and random.random() < 0.3)
        own_key, batch.idempotency_key = (key, None) if count == 1 else (None, key)
        bodies = [f'"{name}.{index}"'.encode() for index in range(count)]
        for body in bodies:
            delay_ms = 200 if random.random() < 0.2 else 0
            options = Options(delay_ms=delay_ms, idempotency_key=own_key) if delay_ms or own_key else None
            batch.add(body, random.choice(LEVELS), random.choice(("a", "b", None)), None, options)
        self._requests.append(_Request(batch, bodies, has_key=key is not None))
        return self._requests[-1]

    def _send(self, requests: list[_Request]) -> None:
        """Starts the requests in one loop iteration of one node, so that single messages share operations."""
        if self._is_over or not requests:
            return
        host, within_ms = self._any_host(), self._random.choice(DEADLINES_MS)
        self._cluster.run_as(host, partial(self._begin, host, requests, within_ms))
        self._soon(lambda: self._send(list(filter(self._is_retried, requests))), RETRY_MS)

    def _is_retried(self, request: _Request) -> bool:
        is_stored = any(all(isinstance(each, Published) for each in outcome) for outcome in request.outcomes)
        is_wanted = not is_stored or self._random.random() < RETRIES_AFTER_SUCCESS
        return request.has_key and request.try_count < TRIES_MAX and is_wanted

    def _begin(self, host: Host, requests: list[_Request], within_ms: int) -> None:
        node, random = host.node, self._random
        assert isinstance(node, RunningNode)
        engine = node.node.engine
        if node not in self._publishers:
            self._publishers[node] = Publisher(engine)
        deadline_ms = engine.clock.monotonic_ms() + within_ms
        for request in requests:
            request.try_count += 1
            request.partition_counts.add(partitions_in(engine.topic_config(PRODUCED)))
            # A retry has another trace context than the first try, and must still be recognised.
            trace = f"00-{random.getrandbits(128):032x}-{1:016x}-00" if random.random() < 0.3 else None
            batch, done = replace(request.batch, traceparent=trace), partial(_record, request, engine)
            try:
                pending = self._publishers[node].publish(batch, deadline_ms=deadline_ms, done=done, reads_nothing=True)
            except FalconQError as error:
                done(error)
                continue
            if random.random() < GIVES_UP:
                self._world.at(random.choice((0, 1, 50)) * US_PER_MS, pending.cancel, host.process)

    def check(self, machine: Machine, reader: Reader) -> None:
        stored = _stored_messages(machine, reader)
        for request in self._requests:
            is_there = [body in stored for body in request.bodies]
            if request.batch.is_atomic and any(is_there) and not all(is_there):
                raise Violation(f"only a part of the atomic batch {request.bodies} is stored: {is_there}")
            if not request.has_key or request.batch.is_atomic:
                _check_order(request, stored)
        self.done_count = sum(
            _check_message(each, index, stored) for each in self._requests for index in range(len(each.bodies))
        )


_Stored = dict[bytes, DeliveredMessage | None]
"""Each message by its body. A message that is still delayed is None."""


def _record(request: _Request, engine: BrokerEngine, result: PublishResult | FalconQError) -> None:
    request.partition_counts.add(partitions_in(engine.topic_config(PRODUCED)))
    request.outcomes.append([result] * len(request.bodies) if isinstance(result, FalconQError) else result.each())


def _stored_messages(machine: Machine, reader: Reader) -> _Stored:
    views = Views(machine, reader)
    found: list[tuple[bytes, DeliveredMessage | None]] = [
        (message.message, message)
        for status in views.partition_status(PRODUCED)
        for message in views.peek(PRODUCED, partition=status.partition, offset=0, count=1_000_000, bytes_max=1 << 40)
    ]
    for _, row in reader.scan(keys.DELAYED, keys.prefix_end(keys.DELAYED)):
        bodies = [record.message for record in iter_records(decode_row(row, DelayedRow).records)]
        found += [(body, None) for body in bodies if body.startswith(b'"request-')]
    stored: _Stored = {}
    for body, message in found:
        if body in stored:
            raise Violation(f"{body.decode()} is stored twice: {stored[body]} and {message}")
        stored[body] = message
    return stored


def _check_message(request: _Request, index: int, stored: _Stored) -> bool:
    """Returns whether the message was acknowledged. Raises: Violation."""
    body, outcomes = request.bodies[index], [outcome[index] for outcome in request.outcomes]
    acknowledged = [each for each in outcomes if isinstance(each, Published)]
    errors = [each.code for each in outcomes if isinstance(each, FalconQError)]
    if any(error.code in ("key_reused", "internal", "partitions_changed") or error.status == 400 for error in errors):
        raise Violation(f"the valid message {body.decode()} got {errors}")
    if body in stored and sum(error.status != 504 for error in errors) == request.try_count:
        raise Violation(f"{body.decode()} was refused with {errors}, and is stored")
    if acknowledged and body not in stored:
        raise Violation(f"{body.decode()} was acknowledged as {acknowledged[0]}, and is missing")
    if sum(not each.duplicate for each in acknowledged) > 1:
        raise Violation(f"{body.decode()} was acknowledged as new twice: {acknowledged}")
    if (message := stored.get(body)) is not None:
        # If partitions were added between its tries, an atomic batch may get its first positions in another order.
        is_regrouped = request.batch.is_atomic and len(request.partition_counts) > 1
        for each in [each for each in acknowledged if not (is_regrouped and each.duplicate)]:
            told = each.id, each.partition, each.priority, request.batch.priorities[index]
            is_in_time = each.offset == message.offset if each.due_ms is None else each.due_ms <= message.timestamp_ms
            if not is_in_time or told != (message.id, message.partition, *[LEVELS[message.level]] * 2):
                raise Violation(f"{body.decode()} was acknowledged as {each}, and is {message}")
    return bool(acknowledged)


def _check_order(request: _Request, stored: _Stored) -> None:
    """Checks that the undelayed messages of one partition key and priority were appended in request order."""
    last: dict[tuple[str, int], list[int]] = {}
    for index, message in enumerate(map(stored.get, request.bodies)):
        if message is not None and message.key is not None and index not in request.batch.options:
            position = list(map(int, message.id.split(".")))
            if position < last.get((message.key, message.level), []):
                raise Violation(f"{message} has overtaken an earlier message of its batch")
            last[message.key, message.level] = position
