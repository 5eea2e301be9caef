"""What is known of topics with keys and of their consumers, as simply as it can be said.

What lives here: messages, what a consumer has in hand, and the lines in which messages wait for it.
Rules: a line is what a consumer gets in its order, one after the other. With the order `key` a key has one line for
each level, over all partitions, in the order of the log; with `partition` a partition has; without an order each level
of a partition is a line too, but no line waits for what is in hand of it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from falconq_cluster.machine.commands.consumers import ConsumerConfig, Ordering
from falconq_cluster.machine.commands.deliver import OpenStream, StreamKind
from falconq_cluster.machine.operations.stream import LINE_BYTES
from falconq_cluster.machine.state.leases_in_flight import Phase
from falconq_cluster.machine.state.state import ConsumerState
from falconq_cluster.machine.stored_settings import TopicConfig
from tests.sim.world.time import Violation

Place = tuple[int, int]
"""(partition, offset)."""
Lane = tuple[str, str] | None
"""("key", key), ("partition", number), or of nothing."""
LineName = tuple[int, Lane, int]
"""(level, lane, partition); the partition is -1 for a line over all of them."""


@dataclass(frozen=True, slots=True)
class Message:
    partition: int
    offset: int
    level: int
    key: str | None
    size: int
    stamp_ms: int

    @property
    def place(self) -> Place:
        return self.partition, self.offset


@dataclass(frozen=True, slots=True)
class Held:
    """A message that was handed out and is not settled."""

    message: Message
    priority: int
    nonce: bytes
    """Of its lease, or its last one; empty after it was given back."""
    until_ms: int
    """The end of its lease, or of the time for which it was given back."""
    wait_ms: int
    """How long it waits after the end of its lease."""
    failed_count: int
    acquired_count: int
    is_last: bool
    """Whether its topic gives it no more after this delivery fails."""
    number: int
    """Of the delivery to an event stream; 0 without one."""
    before: tuple[bytes, int] = (b"", 0)
    """(line, number) of its delivery to a stream that was replaced since."""

    def is_leased(self, now_ms: int) -> bool:
        return bool(self.nonce) and self.until_ms > now_ms

    def is_dead(self, now_ms: int) -> bool:
        """Whether its last delivery failed by time."""
        return self.is_last and bool(self.nonce) and self.until_ms <= now_ms

    @property
    def ready_ms(self) -> int:
        """When it may be given again."""
        return self.until_ms + (self.wait_ms if self.nonce else 0)

    @property
    def has_failed(self) -> bool:
        """Whether it was not only given back untouched."""
        return self.failed_count > 0 or bool(self.nonce)

    def is_ready(self, now_ms: int) -> bool:
        return self.ready_ms <= now_ms and not self.is_dead(now_ms)


@dataclass(slots=True)
class Consumer:
    used_ms: int
    """When it was used last."""
    config: ConsumerConfig = field(default_factory=ConsumerConfig)
    is_paused: bool = False
    held: dict[Place, Held] = field(default_factory=dict)
    dead: set[Place] = field(default_factory=set)
    """What went to the dead letters."""
    lines: dict[LineName, deque[Message]] = field(default_factory=dict)
    """What is to come."""
    opened: set[tuple[int, int]] = field(default_factory=set)
    """(first partition of an addition, level) of which all is given that was there before."""
    hungry: dict[int, int] = field(default_factory=dict)
    """level -> how many pulls in a row left something of it lying, though they had room."""
    served: list[int] = field(default_factory=lambda: [0] * 16)
    """By level, of the present round."""
    again: set[int] = field(default_factory=set)
    """Levels of which a message that had failed was given after the last fresh one."""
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

    def line_name(self, message: Message) -> LineName:
        order_key = self.order_key(message)
        is_of_all = order_key is not None and order_key[0] == "key"
        return message.level, order_key, -1 if is_of_all else message.partition

    def add(self, message: Message) -> None:
        """The message is to come."""
        self.lines.setdefault(self.line_name(message), deque()).append(message)

    def take(self, message: Message) -> None:
        """The message, the first of its line, is given."""
        name = self.line_name(message)
        self.lines[name].popleft()
        if not self.lines[name]:
            del self.lines[name]

    def to_come(self) -> Iterator[Message]:
        for line in self.lines.values():
            yield from line

    def arrange(self, messages: list[Message]) -> None:
        """Exactly these are to come, in lines of the present order."""
        self.lines.clear()
        for message in messages:
            self.add(message)

    def leased_count(self, now_ms: int) -> int:
        return sum(1 for held in self.held.values() if held.is_leased(now_ms))

    def acknowledge_replaced(self, line: bytes, number: int) -> None:
        """The client of a replaced stream has seen its deliveries up to this one."""
        for place, held in list(self.held.items()):
            if held.before[0] == line and held.before[1] <= number:
                del self.held[place]

    def open_stream(self, operation: OpenStream, now_ms: int) -> None:
        """What earlier streams had is acknowledged up to a number, or comes again."""
        is_alone = operation.stream is StreamKind.ALONE
        if is_alone:
            self.stream = operation.nonce
        for place, held in list(self.held.items()):
            is_mine = held.nonce != operation.nonce if is_alone else held.nonce == operation.acked_nonce
            if not held.number or not is_mine:
                continue
            if held.number <= operation.acked_number:
                del self.held[place]
                continue
            was_taken = is_alone and held.nonce[:LINE_BYTES] != operation.nonce[:LINE_BYTES]
            back = replace(held, number=0, before=(held.nonce[:LINE_BYTES], held.number) if was_taken else (b"", 0))
            self.held[place] = replace(back, nonce=b"", until_ms=now_ms) if held.is_leased(now_ms) else back


@dataclass(slots=True)
class Topic:
    config: TopicConfig
    messages: list[Message] = field(default_factory=list)
    """In the order of the log."""
    by_place: dict[Place, Message] = field(default_factory=dict)
    ends: dict[int, int] = field(default_factory=dict)
    """partition -> offset of its next message."""
    additions: dict[int, dict[int, int]] = field(default_factory=dict)
    """First of the partitions that were added together -> `ends` then."""
    consumers: dict[str, Consumer] = field(default_factory=dict)

    def configure(self, config: TopicConfig) -> None:
        if config.partitions > self.config.partitions and self.ends:
            self.additions[self.config.partitions] = dict(self.ends)
        self.config = config

    def append(self, message: Message) -> None:
        self.messages.append(message)
        self.by_place[message.place] = message
        self.ends[message.partition] = message.offset + 1
        for consumer in self.consumers.values():
            consumer.add(message)

    def limit_ms(self, level: int) -> int | None:
        """How long a message of the level waits before it goes first; None for as long as it takes."""
        return dict(self.config.scheduler.overdue_after_ms).get(self.config.levels[level])

    def is_last(self, delivery_count: int) -> bool:
        return 0 < self.config.deliveries_max <= delivery_count


def check_consumer(name: str, consumer: Consumer, found: ConsumerState, pending: list[int]) -> None:
    """What is to come and in hand is what the machine says. Raises: Violation."""
    in_hand: set[Place] = set()
    to_come = [0] * len(pending)
    for message in consumer.to_come():
        to_come[message.level] += 1
    for held in found.in_flight:
        if held.phase is Phase.BLOCKED or not held.row.acquired_count:
            pending[held.row.level] += 1
        else:
            in_hand.add((held.partition, held.offset))
    if pending != to_come or in_hand != consumer.held.keys():
        raise Violation(
            f"{name} has {pending} to come and {sorted(in_hand)} in hand, not {to_come} and {sorted(consumer.held)}"
        )
    known = consumer.is_paused, consumer.delivery_number, consumer.stream
    if known != (found.is_paused, found.delivery_number, found.stream):
        raise Violation(f"{name} is {found}, not {known}")
