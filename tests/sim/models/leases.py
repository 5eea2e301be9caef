"""A reference model of work queues: priority levels, schedulers, leases and dead letters.

The model is given each applied entry, keeps its own simple copy of the state, and checks the results against
docs/guides/topics.md and docs/guides/queues.md:

- A message has at most one lease at a time, and is never delivered again after it was acknowledged.
- No new message is skipped, and a pull returns as many messages as its limits allow.
- A new consumer gets the originals of the messages that were redriven before it began, and not their copies (P35).
- Every delivery follows the topic's scheduling policy.
- A settlement takes effect if and only if it names the message's current lease.
- A message that was rejected or ran out of deliveries is dead-lettered once, and a redrive returns it once.
"""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from math import gcd

from falconq_cluster.server.machine.commands.append import Append, Appended
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.consumers import Expire, Redrive
from falconq_cluster.server.machine.commands.deliver import (
    Leased,
    LeasePull,
    LeaseSettled,
    Pull,
    Pulled,
    Range,
    Settle,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.commands.topics import TopicSet
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS, Applied
from falconq_cluster.server.machine.operations.dead_letters import dead_letters as dead_letter_headers
from falconq_cluster.server.machine.stored_settings import AGED, WEIGHTED, TopicConfig
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.models.dead_letters import RedrivePace, buried_of
from tests.sim.models.retries import drawing_position, drawn_wait_ms
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation
from tests.unsettled import all_unsettled

FOREVER_MS = 1 << 60

Position = LevelId = tuple[int, int]
"""(partition, offset)."""


@dataclass(frozen=True, slots=True)
class _InFlight:
    """A message that was delivered and has been neither acknowledged nor dead-lettered."""

    level: int
    priority: int
    nonce: bytes
    """The nonce of its lease. It is empty after a nack or a release."""
    until_ms: int
    """The elapsed time at which its lease ends, or the delay after a nack or a release."""
    wait_ms: int
    """The backoff that applies if its lease expires."""
    failed_count: int
    acquired_count: int
    is_last: bool
    """Whether this is the last delivery that the topic allows."""
    is_released: bool = False

    @property
    def ready_ms(self) -> int:
        """The elapsed time from which it may be redelivered."""
        return self.until_ms + (self.wait_ms if self.nonce else 0)

    @property
    def has_failed(self) -> bool:
        """Whether a delivery of this waiting message has failed. A release is not a failure."""
        return (self.failed_count > 0 and not self.is_released) or bool(self.nonce)

    def is_dead(self, now_ms: int) -> bool:
        """Returns whether the lease of its last allowed delivery has expired."""
        return self.is_last and bool(self.nonce) and self.until_ms <= now_ms


@dataclass(slots=True)
class _Consumer:
    earlier_retries: frozenset[Position] = frozenset()
    """The redriven messages that existed when the consumer began."""
    passed: dict[LevelId, int] = field(default_factory=dict)
    """The number of messages that were delivered from each (partition, level)."""
    held: dict[Position, _InFlight] = field(default_factory=dict)
    dead: set[Position] = field(default_factory=set)
    """The messages that were rejected, or nacked on their last allowed delivery."""
    served: list[int] = field(default_factory=lambda: [0] * 16)
    """The number of deliveries from each level in the current round of the weighted policy."""
    again: set[int] = field(default_factory=set)
    """The levels in which a retry came after the last new message. Retries and new messages alternate."""

    def own_part(self, partition: int, queue: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Returns the messages of a partition's level that this consumer gets."""
        if not self.earlier_retries:
            return queue
        return [each for each in queue if (partition, each[0]) not in self.earlier_retries]


@dataclass(frozen=True, slots=True)
class _Head:
    """The message at the head of one FIFO queue. It is fresh if it has never been delivered."""

    priority: int
    since_ms: int
    position: Position
    is_fresh: bool
    has_failed: bool = False
    is_released: bool = False


@dataclass(slots=True)
class _Topic:
    config: TopicConfig
    queues: dict[LevelId, list[tuple[int, int]]] = field(default_factory=dict)
    """The offset and log time of every message, by (partition, level)."""
    consumers: dict[str, _Consumer] = field(default_factory=dict)
    redrive: RedrivePace = field(default_factory=RedrivePace)
    retries: set[Position] = field(default_factory=set)
    """The redriven messages, since the cluster marks them as retries."""

    def consumer(self, name: str) -> _Consumer:
        """Returns the consumer, which begins with its first pull."""
        if name not in self.consumers:
            self.consumers[name] = _Consumer(frozenset(self.retries))
        return self.consumers[name]

    def limit_ms(self, level: int) -> int:
        return dict(self.config.scheduler.overdue_after_ms).get(self.config.levels[level], FOREVER_MS)

    def is_last(self, delivery_count: int) -> bool:
        return 0 < self.config.deliveries_max <= delivery_count

    def share(self, level: int) -> int:
        weights = dict(self.config.scheduler.weights)
        shares = [weights.get(name, 1) for name in self.config.levels]
        return shares[level] // gcd(*shares)


class QueueModel:
    """Follows the named topics, which must be created explicitly and never deleted."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._topics: dict[str, _Topic] = {}
        self._now = Moment()
        self.lease_count, self.dead_count = 0, 0

    def applied(self, applied: Applied, operations: Sequence[AnyOperation], views: Views) -> None:
        """Checks each result of the entry. `views` shows the state after the entry. Raises Violation."""
        self._now = self._now.after(applied)
        for number, (operation, result) in enumerate(zip(operations, applied.results, strict=True)):
            try:
                self._applied(operation, result, self._now)
                if isinstance(operation, Redrive) and operation.topic in self._topics:
                    self._topics[operation.topic].redrive = RedrivePace(operation.rate)
                if isinstance(operation, Redrive | Expire):
                    self._redriven(applied.results[number + 1 :], views)
            except Violation as violation:
                raise Violation(f"entry {applied.index} at {applied.stamp_ms}: {result}: {violation}") from violation

    def _redriven(self, later: Sequence[Result], views: Views) -> None:
        """Adds redriven messages to the model. They precede the messages that later operations of the entry append."""
        for name, topic in self._topics.items():
            for partition in range(topic.config.partitions):
                appended = (
                    result.base_offset
                    for result in later
                    if isinstance(result, Appended) and (result.topic, result.partition) == (name, partition)
                )
                first = sum(len(queue) for level_id, queue in topic.queues.items() if level_id[0] == partition)
                end = next(appended, FOREVER_MS)
                found = views.peek(name, partition=partition, offset=first, count=1000)
                back = [message for message in found if message.offset < end]
                for message in back:
                    topic.queues.setdefault((partition, message.level), []).append((message.offset, self._now.log))
                topic.retries.update((partition, message.offset) for message in back)
                if back:
                    topic.redrive.came_back(len(back), self._now.elapsed)

    def _applied(self, operation: AnyOperation, result: Result, now: Moment) -> None:
        if isinstance(result, TopicSet) and result.topic in self._names:
            self._topics.setdefault(result.topic, _Topic(result.config)).config = result.config
            return
        topic = self._topics.get(getattr(operation, "topic", ""))
        if topic is None:
            return
        match operation, result:
            case Append(), Appended():
                queue = topic.queues.setdefault((result.partition, result.level), [])
                queue += [(result.base_offset + number, now.log) for number in range(result.count)]
            case Pull(), Pulled(is_replay=False):
                consumer = topic.consumer(result.consumer)
                pull = _PullCheck(topic, consumer, now, operation.partition, 0, has_returned=False)
                for message in _each(result.ranges):
                    pull.deliver(message)
                pull.expect_end(operation.count_max)
            case LeasePull(), Leased():
                self._leased(topic, operation, result, now)
            case Settle(), LeaseSettled():
                consumer = topic.consumers.get(operation.consumer, _Consumer())
                failed = [
                    number for number, item in enumerate(operation.items) if not _settle(topic, consumer, item, now)
                ]
                if [number for number, _, _ in result.failed] != failed:
                    raise Violation(
                        f"items {failed} of {operation.items} should have failed; in flight: {consumer.held}"
                    )
            case _:
                # Refusals, replayed pulls and other operations do not change the model.
                pass

    def _leased(self, topic: _Topic, operation: LeasePull, result: Leased, now: Moment) -> None:
        consumer = topic.consumer(result.consumer)
        if result.ranges and result.expires_ms != now.log + operation.lease_ms:
            raise Violation(f"a lease of {operation.lease_ms} ms ends at {result.expires_ms}")
        until_ms = now.elapsed + operation.lease_ms
        leased_count = sum(1 for held in consumer.held.values() if held.nonce and held.until_ms > now.elapsed)
        pull = _PullCheck(topic, consumer, now, -1, operation.level_min, has_returned=True)
        for found in result.ranges:
            for message in _each([found.messages]):
                before = pull.deliver(message)
                retry = topic.config.retry
                wait_ms = drawn_wait_ms(
                    retry, 1, drawing_position(found.messages, message[0], is_alone=topic.is_last(1))
                )
                held = _InFlight(message[1], message[1], result.nonce, until_ms, wait_ms, 0, 1, topic.is_last(1))
                if before is not None:
                    failed_count = before.failed_count + bool(before.nonce)
                    held = replace(
                        before,
                        nonce=result.nonce,
                        until_ms=until_ms,
                        wait_ms=drawn_wait_ms(retry, failed_count + 1, message[0]),
                        failed_count=failed_count,
                        acquired_count=before.acquired_count + 1,
                        is_last=topic.is_last(failed_count + 1),
                        is_released=False,
                    )
                if (held.failed_count + 1, held.acquired_count) != (found.delivery_count, found.acquired_count):
                    raise Violation(f"{message} has the wrong delivery counts in {found}; the model: {held}")
                consumer.held[message[0]] = held
                self.lease_count += 1
        free = (operation.in_flight_max or topic.config.in_flight_max) - leased_count
        pull.expect_end(max(min(operation.count_max, free, DEFAULT_LIMITS.lease_count_max), 0))

    def check_end(self, views: Views) -> None:
        """Checks that every unacknowledged message is pending, in flight or dead-lettered. Raises Violation."""
        for name, topic in self._topics.items():
            dead_lettered, moved = buried_of(views, name), Counter[tuple[str, bytes]]()
            stored = {
                (message.partition, message.offset): message
                for message in views.peek(name, partition=None, offset=0, count=1_000_000, bytes_max=1 << 40)
            }
            for consumer_name, consumer in topic.consumers.items():
                in_flight = {(held.partition, held.offset) for held in all_unsettled(views, name, consumer_name)}
                gone = self._check_dead(consumer_name, in_flight, consumer, dead_lettered.get(consumer_name, set()))
                moved.update((consumer_name, stored[position].message) for position in gone)
            if dead_lettered.keys() - topic.consumers.keys():
                raise Violation(f"{name} has dead letters of unknown consumers: {list(dead_lettered)}")
            back = Counter(
                (json.loads(message.headers)[dead_letter_headers.CONSUMER], message.message)
                for message in stored.values()
                if message.headers and dead_letter_headers.CONSUMER.encode() in message.headers
            )
            if back != moved:
                raise Violation(f"{moved} left the dead letters of {name}, but {back} were redriven")
            for consumer_name, consumer in topic.consumers.items():
                pending = [0] * len(topic.config.levels)
                for level_id, queue in topic.queues.items():
                    pending[level_id[1]] += len(consumer.own_part(level_id[0], queue)) - consumer.passed.get(
                        level_id, 0
                    )
                if views.pending(name, consumer_name) != pending:
                    raise Violation(f"{consumer_name} of {name} should have {pending} pending, but the machine differs")

    def _check_dead(
        self, name: str, in_flight: set[Position], consumer: _Consumer, dead_lettered: set[Position]
    ) -> set[Position]:
        """Checks that each failed message is in flight or was dead-lettered, and returns those that were redriven."""
        dead = consumer.dead | {position for position, held in consumer.held.items() if held.is_dead(self._now.elapsed)}
        moved = dead - in_flight
        self.dead_count += len(moved)
        if dead_lettered - moved or (consumer.dead | consumer.held.keys()) != moved | in_flight:
            raise Violation(
                f"{name}: failed {sorted(dead)}, dead-lettered {sorted(dead_lettered)}, "
                f"in flight {sorted(in_flight)}; the model has {sorted(consumer.held)} in flight"
            )
        return moved - dead_lettered


def _each(ranges: Sequence[Range]) -> Iterator[tuple[Position, int]]:
    """Yields the position and the level of each message."""
    for found in ranges:
        for number in range(found.count):
            yield (found.partition, found.offset + number), found.level


class _PullCheck:
    """Checks one pull, message by message."""

    def __init__(
        self, topic: _Topic, consumer: _Consumer, now: Moment, partition: int, level_min: int, *, has_returned: bool
    ) -> None:
        self._topic, self._consumer, self._now = topic, consumer, now
        self._partition, self._level_min, self._has_returned = partition, level_min, has_returned
        self._taken: set[Position] = set()
        """The messages that this pull has delivered, and so cannot deliver again."""
        self._count = 0

    def deliver(self, message: tuple[Position, int]) -> _InFlight | None:
        """Checks and records one delivery, and returns the message's previous state if it is a redelivery."""
        position, level = message
        heads = self._heads()
        found = next((head for head in heads if head.position == position), None)
        if found is None:
            held = self._consumer.held.get(position)
            raise Violation(f"{message} must not be delivered now; its state: {held}; deliverable: {heads}")
        self._check_policy(found, heads)
        self._taken.add(position)
        self._count += 1
        self._consumer.served[found.priority] += 1
        if found.is_fresh:
            self._consumer.again.discard(found.priority)
        elif found.has_failed:
            self._consumer.again.add(found.priority)
        if found.is_fresh:
            level_id = (position[0], level)
            self._consumer.passed[level_id] = self._consumer.passed.get(level_id, 0) + 1
            return None
        return self._consumer.held.pop(position)

    def expect_end(self, count_max: int) -> None:
        """Checks that the pull delivered exactly as many messages as it could."""
        if self._count > count_max or (self._count < count_max and self._heads()):
            raise Violation(f"the pull delivered {self._count} of at most {count_max}; deliverable: {self._heads()}")

    def _heads(self) -> list[_Head]:
        """Returns the next new message of each partition and level, and each priority's next redeliveries."""
        heads = []
        for (partition, level), stored in self._topic.queues.items():
            queue = self._consumer.own_part(partition, stored)
            passed = self._consumer.passed.get((partition, level), 0)
            if passed < len(queue) and level >= self._level_min and self._partition in (-1, partition):
                offset, since_ms = queue[passed]
                heads.append(_Head(level, since_ms, (partition, offset), is_fresh=True))
        returned: dict[tuple[int, bool], _Head] = {}
        for position, held in self._consumer.held.items() if self._has_returned else ():
            is_ready = held.ready_ms <= self._now.elapsed and not held.is_dead(self._now.elapsed)
            if is_ready and held.priority >= self._level_min and position not in self._taken:
                waiting = _Head(
                    held.priority, held.ready_ms + self._now.ahead, position, False, held.has_failed, held.is_released
                )
                first = returned.setdefault((held.priority, held.is_released), waiting)
                if (waiting.since_ms, position) < (first.since_ms, first.position):
                    returned[held.priority, held.is_released] = waiting
        return heads + list(returned.values())

    def _check_policy(self, given: _Head, heads: list[_Head]) -> None:
        """Checks that the scheduling policy allows this message to go next."""
        policy = self._topic.config.scheduler.policy
        if policy == AGED:
            overdue = [head for head in heads if self._overdue_from_ms(head) <= self._now.log]
            if overdue:
                if self._overdue_from_ms(given) > min(map(self._overdue_from_ms, overdue)):
                    raise Violation(f"{given} is delivered before a message that is more overdue: {overdue}")
                return
        levels = {head.priority for head in heads}
        if policy == WEIGHTED:
            served = self._consumer.served
            if all(served[level] >= self._topic.share(level) for level in levels):
                served[:] = [0] * len(served)
            levels = {level for level in levels if served[level] < self._topic.share(level)}
        if given.priority != max(levels):
            raise Violation(f"{given} is delivered before level {max(levels)}, against the policy {policy}: {heads}")
        if not given.is_released and any(head.is_released and head.priority == given.priority for head in heads):
            raise Violation(f"{given} is delivered before a released message: {heads}")
        rivals = [head for head in heads if head.priority == given.priority and head.is_fresh is not given.is_fresh]
        is_turn_of_fresh = given.priority in self._consumer.again
        if given.is_fresh:
            is_out_of_turn = any(not (is_turn_of_fresh and head.has_failed) for head in rivals)
        else:
            is_out_of_turn = bool(rivals) and is_turn_of_fresh and given.has_failed
        if is_out_of_turn:
            raise Violation(
                f"{given} is delivered out of turn; levels {self._consumer.again} had a retry last: {heads}"
            )

    def _overdue_from_ms(self, head: _Head) -> int:
        since_ms = head.since_ms if head.since_ms <= self._now.log else self._now.set_back or head.since_ms
        return since_ms + self._topic.limit_ms(head.priority)


def _settle(topic: _Topic, consumer: _Consumer, item: SettleItem, now: Moment) -> bool:
    """Applies the settlement if it names a current lease, and returns whether it does."""
    position, now_ms = (item.partition, item.offset), now.elapsed
    held = consumer.held.get(position)
    if held is None or not item.nonce or held.nonce != item.nonce or held.until_ms <= now_ms:
        return False
    match item.kind:
        case SettleKind.ACK:
            del consumer.held[position]
        case SettleKind.EXTEND:
            consumer.held[position] = replace(held, until_ms=now_ms + item.ms)
        case SettleKind.RELEASE:
            consumer.held[position] = replace(held, nonce=b"", until_ms=now_ms, is_released=True)
        case SettleKind.NACK:
            failed_count = held.failed_count + 1
            wait_ms = drawn_wait_ms(topic.config.retry, failed_count, position) if item.ms < 0 else item.ms
            priority = held.priority if item.priority < 0 else item.priority
            consumer.held[position] = replace(
                held, priority=priority, nonce=b"", until_ms=now_ms + wait_ms, failed_count=failed_count
            )
            if held.is_last:
                del consumer.held[position]
                consumer.dead.add(position)
        case SettleKind.REJECT:
            del consumer.held[position]
            consumer.dead.add(position)
    return True
