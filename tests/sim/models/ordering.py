"""What consumers with an order, moved consumers and event streams may be given, found out once more and by itself.

What lives here: a naive model of consumers as resources and of streams, fed with each applied entry.
Rules: a key, or partition, has one message in hand at a time, in order, and what comes again holds it up; a paused
consumer is given nothing; after a seek exactly what lies at or behind its place is to come, and nothing is in hand; a
consumer that was deleted or has expired leaves nothing to its name, and expires not before its time; numbers of
deliveries to streams rise by one; a stream that goes on from n acknowledges what is up to n and gives back the rest;
one that was replaced is given nothing (P15, P16, P20; docs/consumers.md).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from msgspec.structs import asdict
from msgspec.structs import replace as changed

from falconq_cluster.broker.proposals.partitioner import partition_of_key
from falconq_cluster.machine.commands.append import Append, Appended
from falconq_cluster.machine.commands.base import Done, Refused
from falconq_cluster.machine.commands.codec import AnyOperation, Result
from falconq_cluster.machine.commands.consumers import (
    ConsumerConfig,
    ConsumerSet,
    DeleteConsumer,
    Expire,
    Ordering,
    PauseConsumer,
    Seek,
    SetConsumer,
    Start,
    StartKind,
)
from falconq_cluster.machine.commands.deliver import (
    Leased,
    LeasePull,
    LeaseSettled,
    OpenStream,
    Pull,
    Pulled,
    Settle,
    SettleItem,
    SettleKind,
    StreamKind,
    StreamOpened,
)
from falconq_cluster.machine.commands.topics import TopicSet
from falconq_cluster.machine.events import ConsumerUnlinked
from falconq_cluster.machine.format.records import iter_records
from falconq_cluster.machine.machine import DEFAULT_LIMITS, Applied
from falconq_cluster.machine.operations.stream import LINE_BYTES
from falconq_cluster.machine.state.state import State
from falconq_cluster.machine.stored_settings import CONSUMER_STARTS
from falconq_cluster.machine.views.topics import Views
from tests.sim.clients.ordered import USED_GRAIN_MS
from tests.sim.models.dead_letters import buried_of
from tests.sim.models.ordering_pulls import Giving
from tests.sim.models.ordering_state import Consumer, Held, Message, Topic, check_consumer
from tests.sim.models.retries import drawing_place, drawn_wait_ms
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation


class OrderModel:
    """All topics of these names that somebody made with settings."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._topics: dict[str, Topic] = {}
        self._now = Moment()
        self.expired_count = 0

    def applied(self, applied: Applied, operations: Sequence[AnyOperation]) -> None:
        """Judge each result of the entry. Raises: Violation."""
        self._now = self._now.after(applied)
        for operation, result in zip(operations, applied.results, strict=True):
            try:
                if isinstance(operation, Expire):
                    self._reaped(operation, applied)
                else:
                    self._applied(operation, result)
            except Violation as violation:
                text = f"entry {applied.index} at {applied.stamp_ms}: {operation} -> {result}: {violation}"
                raise Violation(text) from violation

    def _applied(self, operation: AnyOperation, result: Result) -> None:
        if isinstance(result, TopicSet) and result.topic in self._names:
            self._topics.setdefault(result.topic, Topic(result.config)).configure(result.config)
            return
        topic = self._topics.get(getattr(operation, "topic", ""))
        if topic is None:
            return
        match operation, result:
            case Append(), Appended():
                self._appended(topic, operation, result)
            case LeasePull(), _:
                self._lease_pull(topic, operation, result)
            case Pull(), Pulled(is_replay=is_replay):
                self._pulled(topic, operation, result, is_replay=is_replay)
            case Settle(), LeaseSettled():
                self._settled(topic, operation, result)
            case OpenStream(), _:
                self._open_stream(topic, operation, result)
            case SetConsumer(), ConsumerSet():
                self._set(topic, operation, result)
            case SetConsumer(), Refused(code="already_exists"):
                known = topic.consumers.get(operation.consumer)
                if known is None or operation.given.start in (None, known.config.start):
                    raise Violation(f"nothing is against it: {known}")
            case Seek() | PauseConsumer(), ConsumerSet():
                self._changed(topic, operation)
            case DeleteConsumer(), Done():
                del topic.consumers[operation.consumer]
            case Seek() | PauseConsumer() | DeleteConsumer(), Refused(code="consumer_not_found"):
                if operation.consumer in topic.consumers:
                    raise Violation("it is there")
            case _:
                # Refused, or a repeat.
                pass

    def _appended(self, topic: Topic, operation: Append, result: Appended) -> None:
        size = -(-len(operation.records) // operation.count)
        for number, record in enumerate(iter_records(operation.records)):
            partitions = topic.config.partitions
            if record.key is not None and result.partition != partition_of_key(record.key, partitions):
                raise Violation(f"key {record.key} belongs elsewhere among {partitions} partitions")
            offset = result.base_offset + number
            topic.append(Message(result.partition, offset, result.level, record.key, size, self._now.log))

    def _use(self, topic: Topic, name: str) -> Consumer:
        """The consumer of a pull, made as its topic says if it is not there."""
        if (consumer := topic.consumers.get(name)) is None:
            if not topic.config.auto_create_consumers:
                raise Violation("pulls make no consumers of this topic")
            start = Start(StartKind(CONSUMER_STARTS.index(topic.config.consumer_start)))
            consumer = topic.consumers[name] = Consumer(self._now.elapsed, config=ConsumerConfig(start))
            self._place(topic, consumer, start, ())
        consumer.used_ms = self._now.elapsed
        return consumer

    # Pulls.

    def _lease_pull(self, topic: Topic, operation: LeasePull, result: Result) -> None:
        known = topic.consumers.get(operation.consumer)
        is_replaced = bool(operation.stream) and (
            known is None or (operation.stream is StreamKind.ALONE and known.stream != operation.nonce)
        )
        if isinstance(result, Refused):
            if result.code == "lease_lost" and not is_replaced:
                raise Violation("the stream is its consumer's")
            return
        assert isinstance(result, Leased)
        if is_replaced:
            raise Violation("another stream took its place")
        consumer = self._use(topic, operation.consumer)
        if operation.auto_commit and consumer.config.ordering is not Ordering.NONE:
            raise Violation("a consumer with an order gives messages without leases")
        if consumer.is_paused:
            _expect_nothing(result)
            return
        lease_ms = operation.lease_ms or consumer.config.lease_ms or topic.config.lease_ms
        expires_ms = 0 if operation.auto_commit else self._now.log + lease_ms
        if result.ranges and result.expires_ms != expires_ms:
            raise Violation(f"its leases end at {result.expires_ms}, not {expires_ms}")
        free = min(operation.count_max, DEFAULT_LIMITS.lease_count_max)
        if not operation.auto_commit:
            most = operation.in_flight_max or consumer.config.in_flight_max or topic.config.in_flight_max
            free = max(min(free, most - consumer.leased_count(self._now.elapsed)), 0)
        self._hand_out(topic, consumer, operation, result, free)

    def _hand_out(self, topic: Topic, consumer: Consumer, operation: LeasePull, result: Leased, free: int) -> None:
        giving = Giving(topic, consumer, self._now, bytes_max=operation.bytes_max, level_min=operation.level_min)
        number = consumer.delivery_number + 1 if operation.stream else 0
        if result.ranges and result.first_number != number:
            raise Violation(f"its first number is {result.first_number}, not {number}")
        for found in result.ranges:
            for offset in range(found.messages.offset, found.messages.offset + found.messages.count):
                place = found.messages.partition, offset
                before = giving.give(place, found.messages.level)
                drawing = drawing_place(found.messages, place, self._now, is_alone=bool(number) or topic.is_last(1))
                held = self._leased(topic, topic.by_place[place], before, result, number, drawing)
                if (held.failed_count + 1, held.acquired_count) != (found.delivery_count, found.acquired_count):
                    raise Violation(f"{place} is delivered as {found}, known is {held}")
                if not operation.auto_commit:
                    consumer.held[place] = held
                if number:
                    consumer.delivery_number, number = number, number + 1
        giving.expect_end(free)

    def _leased(
        self, topic: Topic, message: Message, before: Held | None, result: Leased, number: int, drawing: tuple[int, int]
    ) -> Held:
        failed_count = 0 if before is None else before.failed_count + bool(before.nonce)
        return Held(
            message=message,
            priority=message.level if before is None else before.priority,
            nonce=result.nonce,
            until_ms=result.expires_ms - self._now.ahead,
            wait_ms=drawn_wait_ms(topic.config.retry, failed_count + 1, drawing),
            failed_count=failed_count,
            acquired_count=1 if before is None else before.acquired_count + 1,
            is_last=topic.is_last(failed_count + 1),
            number=number,
            before=(b"", 0) if before is None else before.before,
        )

    def _pulled(self, topic: Topic, operation: Pull, result: Pulled, *, is_replay: bool) -> None:
        consumer = self._use(topic, operation.consumer)
        if is_replay:
            return
        if consumer.config.ordering is not Ordering.NONE:
            raise Violation("a consumer with an order gives messages without leases")
        if consumer.is_paused:
            _expect_nothing(result)
            return
        giving = Giving(
            topic,
            consumer,
            self._now,
            bytes_max=operation.bytes_max,
            partition=operation.partition,
            has_returned=False,
        )
        for found in result.ranges:
            for offset in range(found.offset, found.offset + found.count):
                giving.give((found.partition, offset), found.level)
        giving.expect_end(operation.count_max)

    # What is in hand.

    def _settled(self, topic: Topic, operation: Settle, result: LeaseSettled) -> None:
        consumer = topic.consumers.get(operation.consumer)
        if consumer is not None:
            consumer.used_ms = self._now.elapsed
        failed = [
            number
            for number, item in enumerate(operation.items)
            if consumer is None or not self._settle(topic, consumer, item)
        ]
        if [number for number, _, _ in result.failed] != failed:
            raise Violation(f"those at {failed} have no lease; in hand is {consumer and consumer.held}")

    def _settle(self, topic: Topic, consumer: Consumer, item: SettleItem) -> bool:
        """Whether the item names a lease that is not over; then it has its effect."""
        place = (item.partition, item.offset)
        held = consumer.held.get(place)
        if held is None or held.nonce != item.nonce or not held.is_leased(self._now.elapsed):
            return False
        back = replace(held, nonce=b"", until_ms=self._now.elapsed, number=0)
        match item.kind:
            case SettleKind.ACK:
                del consumer.held[place]
            case SettleKind.EXTEND:
                consumer.held[place] = replace(held, until_ms=self._now.elapsed + item.ms)
            case SettleKind.RELEASE:
                consumer.held[place] = back
            case SettleKind.NACK:
                failed_count = held.failed_count + 1
                wait_ms = drawn_wait_ms(topic.config.retry, failed_count, place) if item.ms < 0 else item.ms
                priority = held.priority if item.priority < 0 else item.priority
                until_ms = self._now.elapsed + wait_ms
                consumer.held[place] = replace(
                    back, until_ms=until_ms, priority=priority, failed_count=failed_count, before=(b"", 0)
                )
            case SettleKind.REJECT:
                pass
        if item.kind is SettleKind.REJECT or (item.kind is SettleKind.NACK and held.is_last):
            del consumer.held[place]
            consumer.dead.add(place)
        return True

    def _open_stream(self, topic: Topic, operation: OpenStream, result: Result) -> None:
        known = topic.consumers.get(operation.consumer)
        is_possible = operation.acked_number <= (0 if known is None else known.delivery_number)
        if isinstance(result, Refused):
            if result.code == "bad_request" and is_possible:
                raise Violation("a delivery has the number")
            return
        assert isinstance(result, StreamOpened)
        if not is_possible:
            raise Violation("no delivery has the number")
        line = operation.acked_nonce
        if known is None and len(line) == LINE_BYTES:
            if not result.is_replaced:
                raise Violation("its consumer was deleted")
            return
        consumer = self._use(topic, operation.consumer)
        is_alone = operation.stream is StreamKind.ALONE
        is_replaced = is_alone and len(line) == LINE_BYTES and consumer.stream[:LINE_BYTES] not in (b"", line)
        if result.is_replaced != is_replaced:
            raise Violation(f"the stream of the consumer is {consumer.stream!r}")
        if is_replaced:
            consumer.acknowledge_replaced(line, operation.acked_number)
        else:
            consumer.open_stream(operation, self._now.elapsed)

    # Consumers as resources.

    def _set(self, topic: Topic, operation: SetConsumer, result: ConsumerSet) -> None:
        consumer = topic.consumers.get(operation.consumer)
        if (consumer is None) is not result.is_new:
            raise Violation(f"known is {consumer}")
        given = {name: value for name, value in asdict(operation.given).items() if value is not None}
        if consumer is None:
            if operation.is_change:
                raise Violation("there was nothing to change")
            config = changed(ConsumerConfig(expire_after_ms=0), **given)
            consumer = topic.consumers[operation.consumer] = Consumer(self._now.elapsed, config=config)
            self._place(topic, consumer, config.start, operation.offsets)
            return
        if given.get("start", consumer.config.start) != consumer.config.start:
            raise Violation(f"it began at {consumer.config.start}")
        is_reordered = given.get("ordering", consumer.config.ordering) is not consumer.config.ordering
        if is_reordered and consumer.held:
            raise Violation(f"it has a new order, and in hand {consumer.held}")
        consumer.config = changed(consumer.config, **given)
        if is_reordered:
            to_come = {message.place for message in consumer.to_come()}
            consumer.arrange([message for message in topic.messages if message.place in to_come])

    def _changed(self, topic: Topic, operation: Seek | PauseConsumer) -> None:
        consumer = topic.consumers[operation.consumer]
        if isinstance(operation, PauseConsumer):
            consumer.is_paused = operation.is_paused
            return
        topic.consumers[operation.consumer] = moved = Consumer(
            self._now.elapsed,
            config=consumer.config,
            is_paused=consumer.is_paused,
            delivery_number=consumer.delivery_number,
            stream=consumer.stream,
        )
        self._place(topic, moved, operation.to, operation.offsets)

    def _place(self, topic: Topic, consumer: Consumer, start: Start, offsets: Sequence[int]) -> None:
        def is_to_come(message: Message) -> bool:
            match start.kind:
                case StartKind.OFFSET:
                    return message.offset >= start.value
                case StartKind.TIME:
                    return message.stamp_ms >= start.value
                case StartKind.LATEST:
                    return False
                case StartKind.EARLIEST:
                    return True

        consumer.arrange([message for message in topic.messages if is_to_come(message)])

    def _reaped(self, operation: Expire, applied: Applied) -> None:
        unlinked = {(e.topic, e.consumer) for e in applied.events if isinstance(e, ConsumerUnlinked)}
        for name in operation.consumers:
            topic = self._topics.get(name[0])
            consumer = None if topic is None else topic.consumers.get(name[1])
            if topic is None or consumer is None:
                continue
            dead = {place for place, held in consumer.held.items() if held.is_dead(self._now.elapsed)}
            idle_ms, after_ms = self._now.elapsed - consumer.used_ms, consumer.config.expire_after_ms
            has_leases = consumer.leased_count(self._now.elapsed) > 0
            if name in unlinked:
                if dead or has_leases or not 0 < after_ms < idle_ms + USED_GRAIN_MS:
                    raise Violation(f"{name} expires after {idle_ms} of {after_ms} ms: {consumer.held}")
                del topic.consumers[name[1]]
                self.expired_count += 1
            elif not dead and not has_leases and 0 < after_ms <= idle_ms:
                raise Violation(f"{name} does not expire after {idle_ms} of {after_ms} ms")
            consumer.dead |= dead
            for place in dead:
                del consumer.held[place]

    # At the end.

    def check_end(self, views: Views, state: State) -> None:
        """Nothing is lost on the way: what is to come, in hand and in the dead letters is all. Raises: Violation."""
        for name, topic in self._topics.items():
            found = state.topics[name].consumers
            if found.keys() != topic.consumers.keys():
                raise Violation(f"{name} has the consumers {sorted(found)}, not {sorted(topic.consumers)}")
            dead_lettered = buried_of(views, name)
            for consumer_name, consumer in topic.consumers.items():
                pending = views.pending(name, consumer_name)
                check_consumer(f"{consumer_name} of {name}", consumer, found[consumer_name], pending)
                if dead_lettered.pop(consumer_name, set()) != consumer.dead:
                    raise Violation(f"{consumer_name} of {name} has other dead letters than {consumer.dead}")
            if dead_lettered:
                raise Violation(f"{name} has dead letters of {list(dead_lettered)}, who had none")


def _expect_nothing(result: Leased | Pulled) -> None:
    if result.ranges:
        raise Violation("a paused consumer is given messages")
