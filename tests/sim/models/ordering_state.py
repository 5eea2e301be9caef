"""The state of the ordering model: topics, consumers, and the messages that each consumer has yet to receive.

A consumer's pending messages are kept in FIFO queues. With the ordering `key`, each key has
one queue per level, which spans all partitions in log order. With the ordering `partition`, or with no ordering, each
partition has one queue per level. A lane is the unit of ordering, which is a key or a partition. While a lane has a
message in flight, all of its queues are blocked. Without ordering, there are no lanes.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from falconq_cluster.server.machine.commands.consumers import ConsumerConfig, Ordering
from falconq_cluster.server.machine.commands.deliver import OpenStream, StreamKind
from falconq_cluster.server.machine.operations.stream import LINEAGE_BYTES
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage, Phase
from falconq_cluster.server.machine.state.state import ConsumerState
from falconq_cluster.server.machine.stored_settings import TopicConfig
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation

Position = tuple[int, int]
"""(partition, offset)."""
Lane = tuple[str, str] | None
"""The unit of ordering: ("key", key), ("partition", number), or None for an unordered message."""
QueueName = tuple[int, Lane, int]
"""(level, lane, partition). The partition is -1 for a queue that spans all partitions."""


@dataclass(frozen=True, slots=True)
class Message:
    partition: int
    offset: int
    level: int
    key: str | None
    size: int
    stamp_ms: int

    @property
    def position(self) -> Position:
        return self.partition, self.offset


@dataclass(frozen=True, slots=True)
class Held:
    """A message that was delivered and has been neither acknowledged nor dead-lettered."""

    message: Message
    priority: int
    nonce: bytes
    """The nonce of its latest lease. It is empty after a nack or a release."""
    until_ms: int
    """The elapsed time at which its lease ends, or the delay after a nack or a release."""
    wait_ms: int
    """The backoff that applies if its lease expires."""
    failed_count: int
    acquired_count: int
    is_last: bool
    """Whether this is the last delivery that the topic allows."""
    number: int
    """The sequence number of its delivery to an event stream, or 0 if it was pulled."""
    before: tuple[bytes, int] = (b"", 0)
    """The nonce prefix and the sequence number of its delivery to a stream that has since been replaced."""
    is_released: bool = False

    def is_leased(self, now_ms: int) -> bool:
        return bool(self.nonce) and self.until_ms > now_ms

    def is_dead(self, now_ms: int) -> bool:
        """Returns whether the lease of its last allowed delivery has expired."""
        return self.is_last and bool(self.nonce) and self.until_ms <= now_ms

    @property
    def ready_ms(self) -> int:
        """The elapsed time from which it may be redelivered."""
        return self.until_ms + (self.wait_ms if self.nonce else 0)

    @property
    def has_failed(self) -> bool:
        """Whether a delivery of this waiting message has failed. A release is not a failure."""
        return (self.failed_count > 0 and not self.is_released) or bool(self.nonce)

    def is_ready(self, now_ms: int) -> bool:
        return self.ready_ms <= now_ms and not self.is_dead(now_ms)


@dataclass(slots=True)
class Consumer:
    used_ms: int
    """The elapsed time at which the consumer was last used."""
    config: ConsumerConfig = field(default_factory=ConsumerConfig)
    is_paused: bool = False
    held: dict[Position, Held] = field(default_factory=dict)
    dead: set[Position] = field(default_factory=set)
    """The messages that were dead-lettered."""
    queues: dict[QueueName, deque[Message]] = field(default_factory=dict)
    """The messages that have not been delivered yet."""
    opened: set[tuple[int, int]] = field(default_factory=set)
    """The pairs (first added partition, level) for which every message from before the addition was delivered."""
    hungry: dict[int, int] = field(default_factory=dict)
    """For each level, the number of consecutive pulls that had room but left a deliverable message behind."""
    served: list[int] = field(default_factory=lambda: [0] * 16)
    """The number of deliveries from each level in the current round of the weighted policy."""
    again: set[int] = field(default_factory=set)
    """The levels in which a retry came after the last new message. Retries and new messages alternate."""
    delivery_number: int = 0
    stream: bytes = b""

    def order_key(self, message: Message) -> Lane:
        match self.config.ordering:
            case Ordering.KEY:
                return None if message.key is None else ("key", message.key)
            case Ordering.PARTITION:
                return "partition", str(message.partition)
            case Ordering.NONE:
                return None

    def queue_name(self, message: Message) -> QueueName:
        order_key = self.order_key(message)
        is_of_all = order_key is not None and order_key[0] == "key"
        return message.level, order_key, -1 if is_of_all else message.partition

    def add(self, message: Message) -> None:
        """Adds a pending message."""
        self.queues.setdefault(self.queue_name(message), deque()).append(message)

    def take(self, message: Message) -> None:
        """Removes a delivered message, which must be the first of its queue."""
        name = self.queue_name(message)
        self.queues[name].popleft()
        if not self.queues[name]:
            del self.queues[name]

    def to_come(self) -> Iterator[Message]:
        for queue in self.queues.values():
            yield from queue

    def arrange(self, messages: list[Message]) -> None:
        """Replaces the pending messages, and sorts them into queues for the current ordering."""
        self.queues.clear()
        for message in messages:
            self.add(message)

    def leased_count(self, now_ms: int) -> int:
        return sum(1 for held in self.held.values() if held.is_leased(now_ms))

    def acknowledge_replaced(self, lineage: bytes, number: int) -> None:
        """Acknowledges the deliveries of a replaced stream, up to and including `number`."""
        for position, held in list(self.held.items()):
            if held.before[0] == lineage and held.before[1] <= number:
                del self.held[position]

    def open_stream(self, operation: OpenStream, now: Moment) -> None:
        """Acknowledges earlier streams' deliveries up to the resume point, and releases the rest for redelivery."""
        is_alone = operation.stream is StreamKind.ALONE
        if is_alone:
            self.stream = operation.nonce
        for position, held in list(self.held.items()):
            is_mine = held.nonce != operation.nonce if is_alone else held.nonce == operation.acked_nonce
            if not held.number or not is_mine:
                continue
            if held.number <= operation.acked_number:
                del self.held[position]
                continue
            was_taken = is_alone and held.nonce[:LINEAGE_BYTES] != operation.nonce[:LINEAGE_BYTES]
            back = replace(held, number=0, before=(held.nonce[:LINEAGE_BYTES], held.number) if was_taken else (b"", 0))
            released = replace(back, nonce=b"", until_ms=now.elapsed, is_released=True)
            self.held[position] = released if held.is_leased(now.elapsed) else back


@dataclass(slots=True)
class Topic:
    config: TopicConfig
    messages: list[Message] = field(default_factory=list)
    """All messages, in log order."""
    by_position: dict[Position, Message] = field(default_factory=dict)
    ends: dict[int, int] = field(default_factory=dict)
    """The next offset of each partition."""
    additions: dict[int, dict[int, int]] = field(default_factory=dict)
    """For each increase of the partition count, the first new partition and the value of `ends` at that time."""
    consumers: dict[str, Consumer] = field(default_factory=dict)

    def configure(self, config: TopicConfig) -> None:
        if config.partitions > self.config.partitions and self.ends:
            self.additions[self.config.partitions] = dict(self.ends)
        self.config = config

    def append(self, message: Message) -> None:
        self.messages.append(message)
        self.by_position[message.position] = message
        self.ends[message.partition] = message.offset + 1
        for consumer in self.consumers.values():
            consumer.add(message)

    def limit_ms(self, level: int) -> int | None:
        """Returns the age at which a message of this level is overdue and goes first, or None if it never is."""
        return dict(self.config.scheduler.overdue_after_ms).get(self.config.levels[level])

    def is_last(self, delivery_count: int) -> bool:
        return 0 < self.config.deliveries_max <= delivery_count


def check_consumer(
    name: str, consumer: Consumer, found: ConsumerState, unsettled: list[InFlightMessage], pending: list[int]
) -> None:
    """Checks the machine's pending and in-flight messages against the model. Raises Violation."""
    in_flight: set[Position] = set()
    to_come = [0] * len(pending)
    for message in consumer.to_come():
        to_come[message.level] += 1
    for held in unsettled:
        if held.phase is Phase.BLOCKED or not held.row.acquired_count:
            pending[held.row.level] += 1
        else:
            in_flight.add((held.partition, held.offset))
    if pending != to_come or in_flight != consumer.held.keys():
        raise Violation(
            f"{name} has {pending} pending and {sorted(in_flight)} in flight, not {to_come} and {sorted(consumer.held)}"
        )
    known = consumer.is_paused, consumer.delivery_number, consumer.stream
    if known != (found.is_paused, found.delivery_number, found.stream):
        raise Violation(f"{name} is {found}; expected (paused, delivery number, stream) to be {known}")
