"""The consumer side of the retention model, which checks pulls and settlements.

- A message that has expired, was trimmed or was cancelled is neither delivered nor redelivered.
- No other message is skipped, a message has one lease at a time, and a pull returns as many messages as it may.
- A topic with the strict policy delivers the most urgent level first.
- A current lease can be settled even if its message has expired, but not if its message was trimmed.
- A retried pull with the same attempt id returns the same messages.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from falconq_cluster.server.machine.commands.deliver import (
    Leased,
    LeasePull,
    Pull,
    Pulled,
    Range,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS
from falconq_cluster.server.machine.stored_settings import STRICT, TopicConfig
from tests.sim.models.retries import drawing_position, drawn_wait_ms
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation

Position = LevelId = tuple[int, int]
"""(partition, offset), or (partition, level)."""


@dataclass(slots=True, eq=False)
class Message:
    """A message at one position. The model keeps it even after it is trimmed or cancelled."""

    position: Position
    level: int
    number: int
    """Its index within its level of its partition."""
    stamp_ms: int
    expires_ms: int
    id: str
    record: bytes
    bases: list[int]
    """The first offsets of the record batches that it has been in. Edits split batches, and the last is current."""
    had_id: bool = False
    """Whether it got its id before this position, because it was delayed or moved by an edit."""
    is_gone: bool = False
    """Whether it was trimmed, or replaced by a gap."""
    is_in_gap: bool = False
    is_cancelled: bool = False
    """Whether it was cancelled, or moved elsewhere by an edit. Its offset stays in use."""

    @property
    def level_id(self) -> LevelId:
        return self.position[0], self.level

    @property
    def base(self) -> int:
        return self.bases[-1]

    def is_over(self, now_ms: int) -> bool:
        """Returns whether the message can no longer be delivered."""
        return self.is_gone or self.is_cancelled or 0 < self.expires_ms <= now_ms


@dataclass(frozen=True, slots=True)
class Held:
    """A message that was delivered and has been neither acknowledged nor dead-lettered."""

    message: Message
    priority: int
    nonce: bytes
    """The nonce of its lease. It is empty after a nack."""
    until_ms: int
    wait_ms: int
    """The backoff that applies if its lease expires."""
    failed_count: int
    is_last: bool

    @property
    def ready_ms(self) -> int:
        """The elapsed time from which it may be redelivered."""
        return self.until_ms + (self.wait_ms if self.nonce else 0)

    def is_leased(self, now_ms: int) -> bool:
        return bool(self.nonce) and self.until_ms > now_ms

    def is_dead(self, now_ms: int) -> bool:
        """Returns whether the lease of its last allowed delivery has expired."""
        return self.is_last and bool(self.nonce) and self.until_ms <= now_ms


@dataclass(slots=True)
class Consumer:
    """The progress of one consumer."""

    passed: dict[LevelId, int] = field(default_factory=dict)
    """For each (partition, level), the index after the last delivered message."""
    held: dict[Position, Held] = field(default_factory=dict)
    dead: dict[Position, Message] = field(default_factory=dict)
    """The messages that were rejected, or nacked on their last allowed delivery."""
    attempts: dict[tuple[str, str], tuple[str, int, list[Range]]] = field(default_factory=dict)
    """The id, time and result of remembered pull attempts, by worker, or by attempt id if no worker was named."""
    lost_least: int = 0
    lost_most: int = 0
    """`lost_least` and `lost_most` bound the number of messages that were trimmed before they were settled.

    The number is not exact, because a pull may have skipped an expired message before it was trimmed.
    """

    def has_passed(self, message: Message) -> bool:
        return message.number < self.passed.get(message.level_id, 0)

    def remembered(self, operation: Pull, now_ms: int) -> tuple[str, int, list[Range]] | None:
        """Returns the remembered attempt for this pull. An attempt lasts until it times out or is superseded."""
        known = self.attempts.get(_name(operation)) if operation.attempt else None
        return None if known is None or is_forgotten(known[1], now_ms) else known

    def may_be_done_with(self, message: Message, now: Moment) -> bool:
        """Returns whether the consumer may no longer need the message, apart from dead-lettering it."""
        held = self.held.get(message.position)
        if held is not None and not held.is_dead(now.elapsed):
            return message.is_over(now.log) and not held.is_leased(now.elapsed)
        return self.has_passed(message) or message.is_over(now.log)

    def has_died(self, message: Message, now: Moment) -> bool:
        """Returns whether the message has been dead-lettered, or is about to be."""
        held = self.held.get(message.position)
        return message.position in self.dead or (held is not None and held.is_dead(now.elapsed))

    def is_done_with(self, message: Message) -> bool:
        """Returns whether the consumer has certainly moved past the message and has nothing left to do for it."""
        return self.has_passed(message) and message.position not in self.held and message.position not in self.dead

    def trimmed(self, message: Message, now: Moment) -> None:
        """Updates the bounds on lost messages for a message that is being trimmed."""
        held = self.held.get(message.position)
        if self.has_died(message, now):
            # It may already have been dead-lettered.
            self.lost_most += 1
        elif held is not None or not self.has_passed(message):
            is_sure = held.is_leased(now.elapsed) if held is not None else False
            self.lost_most += 1
            self.lost_least += is_sure or not message.is_over(now.log)


@dataclass(slots=True)
class Stock:
    """The messages of a topic."""

    config: TopicConfig
    partitions: list[list[Message]]
    """The messages of each partition, indexed by offset."""
    queues: dict[LevelId, list[Message]]
    """The messages of each (partition, level), in order."""

    def at(self, position: Position) -> Message:
        return self.partitions[position[0]][position[1]]

    def is_last(self, delivery_count: int) -> bool:
        return 0 < self.config.deliveries_max <= delivery_count

    def messages_of(self, ranges: Sequence[Range]) -> Iterator[Message]:
        """Yields the messages in the ranges. Raises Violation if a range does not match the model."""
        for found in ranges:
            for offset in range(found.offset, found.offset + found.count):
                if offset >= len(self.partitions[found.partition]):
                    raise Violation(f"{found} includes an offset that was never appended")
                message = self.at((found.partition, offset))
                if message.level != found.level or found.batch_offset not in message.bases:
                    raise Violation(f"{found} has the wrong level or batch for {message}")
                yield message


def pulled(stock: Stock, consumer: Consumer, operation: Pull, result: Pulled, now: Moment) -> None:
    """Checks a pull without leases, and applies it to the model. Raises Violation."""
    known = consumer.remembered(operation, now.elapsed)
    if known is not None and known[0] == operation.attempt:
        if not result.is_replay or known[2] != result.ranges:
            raise Violation(f"attempt {operation.attempt} first returned {known}, but its retry returned {result}")
        return
    if result.is_replay:
        raise Violation(f"attempt {operation.attempt} is new, but returned the replay {result}")
    if known is not None and known[0] > operation.attempt:
        raise Violation(f"the stale attempt {operation.attempt} of {operation.worker} got {result} after {known}")
    pull = Giving(stock, consumer, now, 0, has_returned=False)
    for message in stock.messages_of(result.ranges):
        pull.give(message)
    pull.expect_end(operation.count_max, operation.count_max)
    if operation.attempt and result.ranges:
        consumer.attempts[_name(operation)] = operation.attempt, now.elapsed, result.ranges


def refused_attempt(consumer: Consumer | None, operation: Pull, code: str, now_ms: int) -> None:
    """Checks that a pull that was refused for its attempt id is older than its worker's latest. Raises Violation."""
    known = None if consumer is None else consumer.remembered(operation, now_ms)
    if code != "attempt_over" or known is None or known[0] <= operation.attempt:
        raise Violation(f"{operation} was wrongly refused with {code}; the remembered attempt: {known}")


def _name(operation: Pull) -> tuple[str, str]:
    return (operation.worker, "") if operation.worker else ("", operation.attempt)


def is_forgotten(since_ms: int, now_ms: int) -> bool:
    """Returns whether an attempt from `since_ms` is too old to be remembered."""
    return now_ms - since_ms >= DEFAULT_LIMITS.attempt_ms


def leased(stock: Stock, consumer: Consumer, operation: LeasePull, result: Leased, now: Moment) -> None:
    """Checks a pull with leases, and applies it to the model. Raises Violation."""
    in_flight = [held for held in consumer.held.values() if held.is_leased(now.elapsed)]
    gone_count = sum(held.message.is_gone for held in in_flight)
    free = (operation.in_flight_max or stock.config.in_flight_max) - len(in_flight)
    pull = Giving(stock, consumer, now, operation.level_min, has_returned=True)
    for found in result.ranges:
        for message in stock.messages_of([found.messages]):
            before = pull.give(message)
            failed_count = 0 if before is None else before.failed_count + bool(before.nonce)
            if failed_count + 1 != found.delivery_count:
                raise Violation(f"{message} has the wrong delivery count in {found} after {failed_count} failures")
            drawing = drawing_position(found.messages, message.position, is_alone=stock.is_last(1))
            consumer.held[message.position] = Held(
                message,
                message.level if before is None else before.priority,
                result.nonce,
                result.expires_ms - now.ahead,
                drawn_wait_ms(stock.config.retry, failed_count + 1, drawing),
                failed_count,
                stock.is_last(failed_count + 1),
            )
    # The lease of a trimmed message ends a little later, so it may still count towards the limit.
    pull.expect_end(*(max(min(operation.count_max, room), 0) for room in (free, free + gone_count)))


def settled(stock: Stock, consumer: Consumer, item: SettleItem, now_ms: int) -> bool:
    """Applies the settlement if it names a current lease, and returns whether it does."""
    position = (item.partition, item.offset)
    held = consumer.held.get(position)
    if held is None or held.nonce != item.nonce or not held.is_leased(now_ms) or held.message.is_gone:
        return False
    match item.kind:
        case SettleKind.ACK:
            del consumer.held[position]
        case SettleKind.EXTEND:
            consumer.held[position] = replace(held, until_ms=now_ms + item.ms)
        case SettleKind.NACK if not held.is_last:
            failed_count = held.failed_count + 1
            wait_ms = drawn_wait_ms(stock.config.retry, failed_count, position) if item.ms < 0 else item.ms
            priority = held.priority if item.priority < 0 else item.priority
            consumer.held[position] = replace(
                held, priority=priority, nonce=b"", until_ms=now_ms + wait_ms, failed_count=failed_count
            )
        case _:
            del consumer.held[position]
            consumer.dead[position] = held.message
    return True


@dataclass(frozen=True, slots=True)
class _Head:
    """The message at the head of one FIFO queue. It is fresh if it has never been delivered."""

    priority: int
    since_ms: int
    message: Message
    is_fresh: bool


class Giving:
    """Checks one pull, message by message."""

    def __init__(self, stock: Stock, consumer: Consumer, now: Moment, level_min: int, *, has_returned: bool) -> None:
        self._stock, self._consumer, self._now = stock, consumer, now
        self._level_min, self._has_returned = level_min, has_returned
        self._given: set[Position] = set()

    def give(self, message: Message) -> Held | None:
        """Checks and records one delivery, and returns the message's previous state if it is a redelivery."""
        waiting = self._waiting()
        found = next((each for each in waiting if each.message is message), None)
        if found is None:
            held = self._consumer.held.get(message.position)
            text = f"{message} must not be delivered at {self._now}; its state: {held}; deliverable: {waiting}"
            raise Violation(text)
        if self._stock.config.scheduler.policy == STRICT:
            most = max(each.priority for each in waiting)
            if found.priority != most:
                raise Violation(f"{found} is delivered before level {most}: {waiting}")
        self._given.add(message.position)
        if not found.is_fresh:
            return self._consumer.held.pop(message.position)
        self._consumer.passed[message.level_id] = message.number + 1
        return None

    def expect_end(self, count_least: int, count_most: int) -> None:
        """Checks that the pull stayed within its limit, and delivered as many messages as it had to."""
        count, waiting = len(self._given), self._waiting()
        if count > count_most:
            raise Violation(f"the pull delivered {count} messages, but its limit is {count_most}")
        if count < count_least and waiting:
            raise Violation(f"the pull delivered only {count} of {count_least} messages; deliverable: {waiting}")

    def _waiting(self) -> list[_Head]:
        """Returns the next new message of each partition and level, and the next redelivery of each priority."""
        waiting = []
        for (partition, level), queue in self._stock.queues.items():
            if level < self._level_min:
                continue
            for message in queue[self._consumer.passed.get((partition, level), 0) :]:
                if not message.is_over(self._now.log):
                    waiting.append(_Head(level, message.stamp_ms, message, is_fresh=True))
                    break
        returned: dict[int, _Head] = {}
        for held in self._returned():
            if not held.message.is_over(self._now.log):
                again = _Head(held.priority, held.ready_ms, held.message, is_fresh=False)
                first = returned.setdefault(held.priority, again)
                if (again.since_ms, again.message.position) < (first.since_ms, first.message.position):
                    returned[held.priority] = again
        return waiting + list(returned.values())

    def _returned(self) -> Iterator[Held]:
        """Yields the messages that are due for redelivery, and that this pull has not delivered yet."""
        for position, held in self._consumer.held.items() if self._has_returned else ():
            is_ready = held.ready_ms <= self._now.elapsed and not held.is_dead(self._now.elapsed)
            if is_ready and held.priority >= self._level_min and position not in self._given:
                yield held
