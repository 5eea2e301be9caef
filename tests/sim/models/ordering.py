"""A reference model of ordered consumers, consumer management and event streams.

The model is given each applied entry, and checks the results against docs/guides/queues.md and the rules P15, P16
and P20 of docs/internals/protocol.md:

- An ordered key or partition has one message in flight at a time, in order. A message that awaits a retry blocks it.
- A paused consumer receives nothing.
- After a seek, exactly the messages from the new position on are pending, and none is in flight.
- A consumer never expires early. A deleted or expired consumer leaves no state behind.
- Deliveries to streams are numbered consecutively. A stream that resumes from n acknowledges the deliveries up to n,
  and releases the rest. A stream that was replaced receives nothing.
"""

from collections.abc import Sequence
from dataclasses import replace

from msgspec.structs import asdict
from msgspec.structs import replace as changed

from falconq_cluster.server.broker.publish.partitioner import partition_of_key
from falconq_cluster.server.machine.commands.append import Append, Appended
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.consumers import (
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
from falconq_cluster.server.machine.commands.deliver import (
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
from falconq_cluster.server.machine.commands.topics import TopicSet
from falconq_cluster.server.machine.events import ConsumerUnlinked
from falconq_cluster.server.machine.format.records import iter_records
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS, Applied
from falconq_cluster.server.machine.operations.stream import LINEAGE_BYTES
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.stored_settings import CONSUMER_STARTS
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.clients.ordered import USED_GRAIN_MS
from tests.sim.models.dead_letters import buried_of
from tests.sim.models.ordering_pulls import Giving
from tests.sim.models.ordering_state import Consumer, Held, Message, Topic, check_consumer
from tests.sim.models.retries import drawing_position, drawn_wait_ms
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation
from tests.unsettled import all_unsettled


class OrderModel:
    """Follows the named topics, which must be created explicitly."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._topics: dict[str, Topic] = {}
        self._now = Moment()
        self.expired_count = 0

    def applied(self, applied: Applied, operations: Sequence[AnyOperation]) -> None:
        """Checks each result of the entry. Raises Violation."""
        self._now = self._now.after(applied)
        for operation, result in zip(operations, applied.results, strict=True):
            try:
                if isinstance(operation, Expire):
                    self._expired(operation, applied)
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
                    raise Violation(f"the request was refused although it does not conflict with {known}")
            case Seek() | PauseConsumer(), ConsumerSet():
                self._changed(topic, operation)
            case DeleteConsumer(), Done():
                del topic.consumers[operation.consumer]
            case Seek() | PauseConsumer() | DeleteConsumer(), Refused(code="consumer_not_found"):
                if operation.consumer in topic.consumers:
                    raise Violation("the consumer was not found although it exists")
            case _:
                # Other refusals, duplicates and other operations do not change the model.
                pass

    def _appended(self, topic: Topic, operation: Append, result: Appended) -> None:
        size = -(-len(operation.records) // operation.count)
        for number, record in enumerate(iter_records(operation.records)):
            partitions = topic.config.partitions
            if record.key is not None and result.partition != partition_of_key(record.key, partitions):
                raise Violation(f"key {record.key} is in the wrong one of {partitions} partitions")
            offset = result.base_offset + number
            topic.append(Message(result.partition, offset, result.level, record.key, size, self._now.log))

    def _use(self, topic: Topic, name: str) -> Consumer:
        """Marks a consumer as used and returns it. A missing one is created with the topic's defaults."""
        if (consumer := topic.consumers.get(name)) is None:
            if not topic.config.auto_create_consumers:
                raise Violation("a consumer was created although the topic disables automatic creation")
            start = Start(StartKind(CONSUMER_STARTS.index(topic.config.consumer_start)))
            consumer = topic.consumers[name] = Consumer(self._now.elapsed, config=ConsumerConfig(start))
            self._seek(topic, consumer, start, ())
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
                raise Violation("the consumer's current stream was refused as replaced")
            return
        assert isinstance(result, Leased)
        if is_replaced:
            raise Violation("a pull succeeded for a stream that was replaced")
        consumer = self._use(topic, operation.consumer)
        if operation.auto_commit and consumer.config.ordering is not Ordering.NONE:
            raise Violation("an ordered consumer accepted a pull without leases")
        if consumer.is_paused:
            _expect_nothing(result)
            return
        lease_ms = operation.lease_ms or consumer.config.lease_ms or topic.config.lease_ms
        expires_ms = 0 if operation.auto_commit else self._now.log + lease_ms
        if result.ranges and result.expires_ms != expires_ms:
            raise Violation(f"the leases end at {result.expires_ms}, not {expires_ms}")
        free = min(operation.count_max, DEFAULT_LIMITS.lease_count_max)
        if not operation.auto_commit:
            most = operation.in_flight_max or consumer.config.in_flight_max or topic.config.in_flight_max
            free = max(min(free, most - consumer.leased_count(self._now.elapsed)), 0)
        self._check_deliveries(topic, consumer, operation, result, free)

    def _check_deliveries(
        self, topic: Topic, consumer: Consumer, operation: LeasePull, result: Leased, free: int
    ) -> None:
        pull = Giving(topic, consumer, self._now, bytes_max=operation.bytes_max, level_min=operation.level_min)
        number = consumer.delivery_number + 1 if operation.stream else 0
        if result.ranges and result.first_number != number:
            raise Violation(f"the first delivery number is {result.first_number}, not {number}")
        for found in result.ranges:
            for offset in range(found.messages.offset, found.messages.offset + found.messages.count):
                position = found.messages.partition, offset
                before = pull.give(position, found.messages.level)
                drawing = drawing_position(found.messages, position, is_alone=bool(number) or topic.is_last(1))
                held = self._leased(topic, topic.by_position[position], before, result, number, drawing)
                if (held.failed_count + 1, held.acquired_count) != (found.delivery_count, found.acquired_count):
                    raise Violation(f"{position} has the wrong delivery counts in {found}; the model: {held}")
                if not operation.auto_commit:
                    consumer.held[position] = held
                if number:
                    consumer.delivery_number, number = number, number + 1
        pull.expect_end(free)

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
            raise Violation("an ordered consumer accepted a pull without leases")
        if consumer.is_paused:
            _expect_nothing(result)
            return
        pull = Giving(
            topic,
            consumer,
            self._now,
            bytes_max=operation.bytes_max,
            partition=operation.partition,
            has_returned=False,
        )
        for found in result.ranges:
            for offset in range(found.offset, found.offset + found.count):
                pull.give((found.partition, offset), found.level)
        pull.expect_end(operation.count_max)

    # Settlements and streams.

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
            raise Violation(f"items {failed} should have failed; in flight: {consumer and consumer.held}")

    def _settle(self, topic: Topic, consumer: Consumer, item: SettleItem) -> bool:
        """Applies the settlement if it names a current lease, and returns whether it does."""
        position = (item.partition, item.offset)
        held = consumer.held.get(position)
        if held is None or held.nonce != item.nonce or not held.is_leased(self._now.elapsed):
            return False
        back = replace(held, nonce=b"", until_ms=self._now.elapsed, number=0)
        match item.kind:
            case SettleKind.ACK:
                del consumer.held[position]
            case SettleKind.EXTEND:
                consumer.held[position] = replace(held, until_ms=self._now.elapsed + item.ms)
            case SettleKind.RELEASE:
                consumer.held[position] = replace(back, is_released=True)
            case SettleKind.NACK:
                failed_count = held.failed_count + 1
                wait_ms = drawn_wait_ms(topic.config.retry, failed_count, position) if item.ms < 0 else item.ms
                priority = held.priority if item.priority < 0 else item.priority
                until_ms = self._now.elapsed + wait_ms
                consumer.held[position] = replace(
                    back, until_ms=until_ms, priority=priority, failed_count=failed_count, before=(b"", 0)
                )
            case SettleKind.REJECT:
                pass
        if item.kind is SettleKind.REJECT or (item.kind is SettleKind.NACK and held.is_last):
            del consumer.held[position]
            consumer.dead.add(position)
        return True

    def _open_stream(self, topic: Topic, operation: OpenStream, result: Result) -> None:
        known = topic.consumers.get(operation.consumer)
        is_possible = operation.acked_number <= (0 if known is None else known.delivery_number)
        if isinstance(result, Refused):
            if result.code == "bad_request" and is_possible:
                raise Violation("a stream was refused although it resumes from a valid delivery number")
            return
        assert isinstance(result, StreamOpened)
        if not is_possible:
            raise Violation("a stream resumed from a delivery number that was never issued")
        lineage = operation.acked_nonce
        if known is None and len(lineage) == LINEAGE_BYTES:
            if not result.is_replaced:
                raise Violation("a stream resumed although its consumer was deleted")
            return
        consumer = self._use(topic, operation.consumer)
        is_alone = operation.stream is StreamKind.ALONE
        is_resuming = is_alone and len(lineage) == LINEAGE_BYTES
        is_replaced = is_resuming and consumer.stream[:LINEAGE_BYTES] not in (b"", lineage)
        if result.is_replaced != is_replaced:
            raise Violation(f"is_replaced should be {is_replaced}; the consumer's stream is {consumer.stream!r}")
        if is_replaced:
            consumer.acknowledge_replaced(lineage, operation.acked_number)
        else:
            consumer.open_stream(operation, self._now)

    # Consumer management.

    def _set(self, topic: Topic, operation: SetConsumer, result: ConsumerSet) -> None:
        consumer = topic.consumers.get(operation.consumer)
        if (consumer is None) is not result.is_new:
            raise Violation(f"is_new is wrong; the model: {consumer}")
        given = {name: value for name, value in asdict(operation.given).items() if value is not None}
        if consumer is None:
            if operation.is_change:
                raise Violation("an update succeeded for a consumer that does not exist")
            config = changed(ConsumerConfig(expire_after_ms=0), **given)
            consumer = topic.consumers[operation.consumer] = Consumer(self._now.elapsed, config=config)
            self._seek(topic, consumer, config.start, operation.offsets)
            return
        if given.get("start", consumer.config.start) != consumer.config.start:
            raise Violation(f"an update with another start than {consumer.config.start} was accepted")
        is_reordered = given.get("ordering", consumer.config.ordering) is not consumer.config.ordering
        if is_reordered and consumer.held:
            raise Violation(f"the ordering changed with messages in flight: {consumer.held}")
        if given.get("expire_after_ms") not in (None, consumer.config.expire_after_ms):
            consumer.used_ms = self._now.elapsed  # Its idle time counts from now.
        consumer.config = changed(consumer.config, **given)
        if is_reordered:
            to_come = {message.position for message in consumer.to_come()}
            consumer.arrange([message for message in topic.messages if message.position in to_come])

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
        self._seek(topic, moved, operation.to, operation.offsets)

    def _seek(self, topic: Topic, consumer: Consumer, start: Start, offsets: Sequence[int]) -> None:
        def is_pending(message: Message) -> bool:
            match start.kind:
                case StartKind.OFFSET:
                    return message.offset >= start.value
                case StartKind.TIME:
                    return message.stamp_ms >= start.value
                case StartKind.LATEST:
                    return False
                case StartKind.EARLIEST:
                    return True

        consumer.arrange([message for message in topic.messages if is_pending(message)])

    def _expired(self, operation: Expire, applied: Applied) -> None:
        unlinked = {(e.topic, e.consumer) for e in applied.events if isinstance(e, ConsumerUnlinked)}
        for name in operation.consumers:
            topic = self._topics.get(name[0])
            consumer = None if topic is None else topic.consumers.get(name[1])
            if topic is None or consumer is None:
                continue
            dead = {position for position, held in consumer.held.items() if held.is_dead(self._now.elapsed)}
            idle_ms, after_ms = self._now.elapsed - consumer.used_ms, consumer.config.expire_after_ms
            has_leases = consumer.leased_count(self._now.elapsed) > 0
            if name in unlinked:
                if dead or has_leases or not 0 < after_ms < idle_ms + USED_GRAIN_MS:
                    raise Violation(
                        f"{name} must not expire after {idle_ms} of {after_ms} idle ms; in flight: {consumer.held}"
                    )
                del topic.consumers[name[1]]
                self.expired_count += 1
            elif not dead and not has_leases and 0 < after_ms <= idle_ms:
                raise Violation(f"{name} should have expired after {idle_ms} of {after_ms} idle ms")
            consumer.dead |= dead
            for position in dead:
                del consumer.held[position]

    # Checks at the end of a run.

    def check_end(self, views: Views, state: State) -> None:
        """Checks that every unacknowledged message is pending, in flight or dead-lettered. Raises Violation."""
        for name, topic in self._topics.items():
            found = state.topics[name].consumers
            if found.keys() != topic.consumers.keys():
                raise Violation(f"{name} has the consumers {sorted(found)}, not {sorted(topic.consumers)}")
            dead_lettered = buried_of(views, name)
            for consumer_name, consumer in topic.consumers.items():
                pending, unsettled = views.pending(name, consumer_name), all_unsettled(views, name, consumer_name)
                check_consumer(f"{consumer_name} of {name}", consumer, found[consumer_name], unsettled, pending)
                if dead_lettered.pop(consumer_name, set()) != consumer.dead:
                    raise Violation(f"the dead letters of {consumer_name} of {name} should be {consumer.dead}")
            if dead_lettered:
                raise Violation(f"{name} has dead letters of unknown consumers: {list(dead_lettered)}")


def _expect_nothing(result: Leased | Pulled) -> None:
    if result.ranges:
        raise Violation("a paused consumer received messages")
