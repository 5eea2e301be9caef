"""The promises that hold on a topic whichever features it combines, checked against the committed log.

- Only published messages are delivered, under one id, and neither before they are due nor after their time to live.
- A cancelled message is never delivered, and a job that is cancelled for one consumer never again to that one.
- A consumer does not get a message again while it is leased, or after it is settled.
- An ordered consumer gets the messages of a key and priority in order, and leases a key to one pull at a time.
  Only a message that its worker has given back may go to another pull while later ones of its key are leased.
- Every response to a pull shows what the log delivered, with the last progress that the log has before it.
- The response to progress or an extension names exactly the leases whose jobs were cancelled.
- The steps of a job are those that it has forwarded.
- A lookup tells only of an end that the log can have, and gives only the result that this consumer sent for this job.
- In the end each consumer has received each acknowledged message, unless a feature was allowed to remove it.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.message import JobLookup
from falconq_cluster.server.broker.api.publish import Published
from falconq_cluster.server.broker.api.settlements import Settled
from falconq_cluster.server.broker.api.steps import JobSteps
from falconq_cluster.server.broker.delivery.lease_ids import lease_id
from falconq_cluster.server.broker.delivery.polls import ranges_of
from falconq_cluster.server.machine.commands.append import Duplicate
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.commands.deliver import (
    AckAndAppend,
    AckRanges,
    CancelJobs,
    GiveUpJobs,
    Leased,
    LeaseSettled,
    Pulled,
    Settle,
    SettleKind,
)
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage, MessageChanged
from falconq_cluster.server.machine.commands.sqs import DELETE, SettleReceipts
from falconq_cluster.server.machine.commands.topics import Purged
from falconq_cluster.server.machine.machine import Applied
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import job_id_of
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import REJECT
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.world.time import Violation

SHARED = "shared"
"""The family of the shared topics."""
VISITOR = "visitor"
"""A consumer that is moved, paused and deleted, and to which the model therefore promises no particular messages."""

Position = tuple[int, int]
STEPS_AT_ONCE = 10
"""A walk reads at least this many steps in one loop iteration."""
_Job = tuple[str, str]
"""A topic and an id."""


def result_of(body: bytes, consumer: str) -> bytes:
    """Returns the result that the workers of this consumer send for this job."""
    return b'"%b by %b"' % (body.strip(b'"~'), consumer.encode())


@dataclass(slots=True)
class Sent:
    """A message as its publisher knows it."""

    topic: str
    key: str | None
    is_delayed: bool
    ttl_ms: int
    may_be_stored_count: int = 0
    """The number of its tries that were not refused."""
    published: Published | None = None


@dataclass(frozen=True, slots=True)
class _Lease:
    message: DeliveredMessage
    nonce: bytes
    until_ms: int


@dataclass(slots=True)
class _Consumer:
    since_index: int
    leases: dict[Position, _Lease] = field(default_factory=dict)
    settled: set[Position] = field(default_factory=set)
    received: set[bytes] = field(default_factory=set)
    acked: set[Position] = field(default_factory=set)
    cancelled: dict[Position, DeliveredMessage | None] = field(default_factory=dict)
    """The jobs that were cancelled for it alone. A message is None if the same entry has removed it."""
    progress: dict[Position, bytes] = field(default_factory=dict)
    ranks: dict[Position, int] = field(default_factory=dict)
    """The order of the first deliveries."""
    last_ids: dict[tuple[str, int], tuple[int, ...]] = field(default_factory=dict)
    """The id of the latest first delivery for each key and priority."""


class SharedModel:
    """Clients fill its public fields during the run. The replay then calls the methods."""

    def __init__(self, topics: Iterable[str]) -> None:
        self.sent: dict[bytes, Sent] = {}
        self.responses: list[Deliveries] = []
        self.lookups: list[JobLookup] = []
        self.steps: list[JobSteps] = []
        self.settlements: list[tuple[Deliveries, Settled]] = []
        self.delivered_count = 0
        self._consumers: dict[str, dict[str, _Consumer]] = {topic: {} for topic in topics}
        self._positions: dict[bytes, set[Position]] = {}
        self._ids: dict[bytes, str] = {}
        self._delivered: set[tuple[int, str, str, str, bytes]] = set()
        self._checkpoints: dict[tuple[int, str, str, Position], bytes] = {}
        """The progress with which an entry has delivered a message to a consumer."""
        self._warned: set[tuple[int, str]] = set()
        """The entries and lease ids for which a worker must learn of a cancellation."""
        self._forwards: defaultdict[_Job, list[tuple[int, _Job, bool]]] = defaultdict(list)
        """For each step of a job, the entry, the step, and whether the first message forwarded it while stored."""
        self._cancelled: set[tuple[str, str]] = set()
        self._changed: set[tuple[str, str]] = set()
        self._purged_at: dict[str, int] = {}

    def applied(self, applied: Applied, outcomes: Iterable[tuple[AnyOperation, Result]], views: Views) -> None:
        """Checks the results of one entry. Raises: Violation."""
        for name, consumers in self._consumers.items():
            for consumer in views.state.topics[name].consumers if name in views.state.topics else ():
                if consumer not in consumers and consumer != VISITOR:
                    consumers[consumer] = _Consumer(applied.index)
        for operation, result in outcomes:
            if getattr(operation, "topic", "") in self._consumers and not isinstance(result, Refused):
                try:
                    self._apply(applied, operation, result, views)
                except Violation as violation:
                    raise Violation(f"entry {applied.index}: {operation}: {violation}") from violation

    def _apply(self, applied: Applied, operation: AnyOperation, result: Result, views: Views) -> None:
        topic, now_ms = operation.topic, applied.elapsed_ms
        consumer = self._consumers[topic].get(getattr(operation, "consumer", "sqs"))
        failed = {number for number, _, _ in result.failed} if isinstance(result, LeaseSettled) else set()
        match operation.one_by_one() if isinstance(operation, AckRanges) else operation, result:
            case _, Pulled() | Leased():
                for message in views.read_ranges(topic, ranges_of(result)):
                    self._deliver(applied, views.state.topics[topic], result, message)
            case Settle(items=items) as settle, _ if consumer is not None:
                for number in (number for number in range(len(items)) if number not in failed):
                    self._settle_item(applied, consumer, settle, number)
            case SettleReceipts(receipts=receipts), _ if consumer is not None:
                for each in (each for number, each in enumerate(receipts) if number not in failed):
                    position, until_ms = (each.partition, each.offset), now_ms + each.visibility_ms
                    _settle(
                        consumer,
                        position,
                        until_ms,
                        is_final=each.visibility_ms == DELETE,
                        is_acked=each.visibility_ms == DELETE,
                    )
            case GiveUpJobs(positions=positions), _ if consumer is not None:
                for position in (each for number, each in enumerate(positions) if number not in failed):
                    _settle(consumer, position, 0, is_final=True, is_acked=False)
            case CancelJobs(positions=positions), _ if consumer is not None:
                for position in (each for number, each in enumerate(positions) if number not in failed):
                    consumer.cancelled[position] = views.message_at(topic, *position)
            case AckAndAppend(leases=leases), _ if consumer is not None and not isinstance(result, Duplicate):
                step = result.topic, f"{applied.index + views.state.imports.id_shift}.{result.first_id}"
                for partition, offset, _ in leases:
                    message = consumer.leases[partition, offset].message
                    # A lease outlives its message. A job that was purged or dropped has ended, and gets no steps.
                    is_gone = views.state.topics[topic].partitions[partition].levels[message.level].is_trimmed(offset)
                    # A job without a kept outcome begins its flow under the id of its redriven message.
                    for job_id in {job_id_of(message.id, message.headers), message.id}:
                        self._forwards[topic, job_id].append((applied.index, step, not (message.headers or is_gone)))
                    _settle(consumer, (partition, offset), 0, is_final=True, is_acked=True)
            case CancelMessage(), Done():
                message_id = f"{operation.log_index}.{operation.number}"
                for name, each in self._consumers[topic].items():
                    if any(self._ids.get(body) == message_id for body in each.received):
                        raise Violation(f"the message is cancelled after {name} has received it")
                self._cancelled.add((topic, message_id))
            case ChangeMessage(), MessageChanged():
                self._changed.add((topic, f"{operation.log_index}.{operation.number}"))
            case _, Purged():
                self._purged_at[topic] = applied.index

    def _settle_item(self, applied: Applied, consumer: _Consumer, operation: Settle, number: int) -> None:
        item = operation.items[number]
        position = item.partition, item.offset
        if position in consumer.cancelled and item.kind in (SettleKind.PROGRESS, SettleKind.EXTEND):
            self._warned.add((applied.index, lease_id(*position, item.nonce)))
        if item.kind is SettleKind.PROGRESS:
            consumer.progress[position] = operation.details[number]
            return
        until_ms = applied.elapsed_ms + item.ms if item.kind is SettleKind.EXTEND else 0
        is_final = item.kind in (SettleKind.ACK, SettleKind.REJECT)
        _settle(consumer, position, until_ms, is_final=is_final, is_acked=item.kind is SettleKind.ACK)

    def _deliver(self, applied: Applied, topic: TopicState, result: Pulled | Leased, message: DeliveredMessage) -> None:
        self._delivered.add((applied.index, topic.name, result.consumer, message.id, message.message))
        if getattr(result, "is_replay", False):
            return
        self.delivered_count += 1
        sent = self.sent.get(message.message)
        if sent is None or not sent.may_be_stored_count or (sent.topic, sent.key) != (topic.name, message.key):
            raise Violation(f"{message} is delivered, but its publisher knows it as {sent}")
        if (sent.topic, message.id) in self._cancelled:
            raise Violation(f"{message} is delivered after it was cancelled")
        is_redriven = message.headers is not None
        is_changed = (topic.name, message.id) in self._changed
        if not is_redriven:
            self._check_message(applied, sent, message, is_changed=is_changed)
        consumer = self._consumers[topic.name].get(result.consumer)
        if consumer is None:
            return
        position = message.partition, message.offset
        self._positions.setdefault(message.message, set()).add(position)
        if position in consumer.settled or position in consumer.cancelled:
            raise Violation(f"{message} is delivered after it was settled or cancelled")
        # The response is read after the entry, whose later operations may have ended the job.
        if position in consumer.progress and topic.consumers[result.consumer].in_flight.get(*position) is not None:
            self._checkpoints[applied.index, topic.name, result.consumer, position] = consumer.progress[position]
        if (lease := consumer.leases.get(position)) is not None and lease.until_ms > applied.elapsed_ms:
            raise Violation(f"{message} is delivered {lease.until_ms - applied.elapsed_ms} ms before its lease ends")
        consumer.ranks.setdefault(position, len(consumer.ranks))
        if message.key is not None and topic.consumers[result.consumer].config.ordering is Ordering.KEY:
            self._check_key_is_free(applied, topic, consumer, message, result.nonce)
            if not (is_redriven or is_changed or sent.is_delayed or message.message in consumer.received):
                _check_order(consumer, message)
        consumer.received.add(message.message)
        if isinstance(result, Leased) and result.expires_ms:
            until_ms = result.expires_ms - applied.stamp_ms + applied.elapsed_ms
            consumer.leases[position] = _Lease(message, result.nonce, until_ms)
        elif isinstance(result, Pulled):
            _settle(consumer, position, 0, is_final=True, is_acked=True)

    def _check_message(self, applied: Applied, sent: Sent, message: DeliveredMessage, *, is_changed: bool) -> None:
        known_id = self._ids.setdefault(message.message, sent.published.id if sent.published else message.id)
        if known_id != message.id:
            raise Violation(f"{message} is stored twice, because it also has the id {known_id}")
        if is_changed:
            return
        if sent.published is not None and applied.stamp_ms < (sent.published.due_ms or 0):
            raise Violation(f"{message} is delivered before it is due at {sent.published.due_ms}")
        if sent.ttl_ms and applied.stamp_ms > message.timestamp_ms + sent.ttl_ms:
            raise Violation(f"{message} is delivered after its time to live of {sent.ttl_ms} ms")

    def _check_key_is_free(
        self, applied: Applied, topic: TopicState, consumer: _Consumer, message: DeliveredMessage, nonce: bytes
    ) -> None:
        for position, lease in consumer.leases.items():
            other = lease.message
            if consumer.ranks[position] > consumer.ranks[message.partition, message.offset]:
                continue
            if other.key == message.key and lease.nonce != nonce and lease.until_ms > applied.elapsed_ms:
                is_trimmed = topic.partitions[other.partition].levels[other.level].is_trimmed(other.offset)
                if not is_trimmed:
                    raise Violation(f"{message} is delivered while another pull has leased {other}")

    def _check_lookups(self, views: Views) -> None:
        bodies = {(sent.topic, sent.published.id): body for body, sent in self.sent.items() if sent.published}
        for lookup in self.lookups:
            topic, body = lookup.topic, bodies[lookup.topic, lookup.id]
            for job in (job for job, _ in lookup.consumers if job.state.consumer in self._consumers[topic]):
                consumer = self._consumers[topic][job.state.consumer]
                is_possible = {
                    "acked": not consumer.acked.isdisjoint(self._positions.get(body, ())),
                    "dead": body in consumer.received,
                    "cancelled": (topic, job.state.id) in self._cancelled
                    or any(one is None or one.message == body for one in consumer.cancelled.values()),
                    "expired": self.sent[body].ttl_ms > 0,
                    "purged": topic in self._purged_at,
                    "dropped": _may_drop(views.state.topics[topic]),
                }
                is_own_result = job.result in (None, result_of(body, job.state.consumer))
                if not is_possible.get(job.state.status, True) or not is_own_result:
                    raise Violation(f"{body.decode()} is told as {job}")

    def _check_steps(self, found: JobSteps) -> None:
        for number, step in enumerate(found.steps):
            shown = {(each.topic, each.id) for each in found.steps if each.parent == number}
            forwards = [each for each in self._forwards[step.topic, step.id] if each[0] <= found.index]
            # A longer walk sees several states.
            is_whole = len(found.steps) < STEPS_AT_ONCE and step.published_ms is not None
            missing = {later for _, later, is_first in forwards if is_first and is_whole}
            missing -= {(each.topic, each.id) for each in found.steps}
            if missing or not shown <= {later for _, later, _ in forwards}:
                raise Violation(f"{step} has forwarded {forwards}, and is told with the steps {shown}")

    def _check_response(self, response: Deliveries) -> None:
        where = response.index, response.topic, response.consumer
        for each in response.messages:
            if (*where, each.id, each.message) not in self._delivered:
                raise Violation(f"{response.consumer} got {each}, which entry {response.index} did not deliver")
        for each in response.slices:
            for offset in range(each.stored.offset, each.stored.offset + each.stored.count):
                if each.progress != (last := self._checkpoints.get((*where, (each.stored.partition, offset)), b"")):
                    raise Violation(f"{response.consumer} got {each}, and the last progress at {offset} is {last}")

    def check_end(self, views: Views) -> None:
        """Checks the responses, and that nothing is lost. The consumers must be drained. Raises: Violation."""
        for response in self.responses:
            self._check_response(response)
        for held, settled in self.settlements:
            warned = {each.lease_id for each in held.messages if (settled.index, each.lease_id) in self._warned}
            if set(settled.cancelled) != warned:
                raise Violation(f"a worker is told {settled}, and the jobs of {sorted(warned)} were cancelled")
        for found in self.steps:
            self._check_steps(found)
        self._check_lookups(views)
        stored = {
            message.message
            for topic in self._consumers
            for message in views.peek(topic, partition=None, offset=0, count=1_000_000, bytes_max=1 << 40)
            if message.headers is None  # A redriven copy may be for one consumer alone, and outlive its original.
        }
        for body, sent in self.sent.items():
            if sent.published is None or sent.ttl_ms or (sent.topic, sent.published.id) in self._cancelled:
                continue
            is_limited = _may_drop(views.state.topics[sent.topic])
            if body not in stored and (is_limited or self._purged_at.get(sent.topic, 0) >= sent.published.index):
                continue
            for name, consumer in self._consumers[sent.topic].items():
                is_owed = consumer.since_index < sent.published.index and body not in consumer.received
                if is_owed and not any(each and each.id == sent.published.id for each in consumer.cancelled.values()):
                    raise Violation(f"{name} never got {body.decode()}, which was {sent.published}")


def _may_drop(topic: TopicState) -> bool:
    return topic.config.retention.messages > 0 and topic.config.overflow != REJECT


def _settle(consumer: _Consumer, position: Position, until_ms: int, *, is_final: bool, is_acked: bool) -> None:
    lease = consumer.leases.pop(position, None)
    if is_acked:
        consumer.acked.add(position)
    if is_final:
        consumer.settled.add(position)
    elif lease is not None:
        consumer.leases[position] = _Lease(lease.message, lease.nonce, until_ms)


def _check_order(consumer: _Consumer, message: DeliveredMessage) -> None:
    own_id, queue = tuple(map(int, message.id.split("."))), (message.key, message.level)
    if own_id < consumer.last_ids.get(queue, ()):
        raise Violation(f"{message} was overtaken by the message {consumer.last_ids[queue]} of its key")
    consumer.last_ids[queue] = own_id
