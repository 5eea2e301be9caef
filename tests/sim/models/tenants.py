"""A naive model of the fair topic, which checks every delivery of the committed log (docs/guides/tenants.md).

- A message is first delivered after the earlier ones of its key and level, and never after it was cancelled.
- A key stays within its limit, which counts only the running messages of an unordered key.
- An ordered key's message goes only together with all earlier unsettled ones.
- A key gets no second turn while another key of its level waits for its first.
- A pull is empty only if no key may deliver.
- A consumer's lag and its lost messages add up, and retention of settled messages removes no unsettled one.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from falconq_cluster.server.machine.commands.append import Append, Appended
from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.consumers import ConsumerSet, Seek
from falconq_cluster.server.machine.commands.deliver import (
    Leased,
    LeasePull,
    LeaseSettled,
    Pulled,
    Range,
    Settle,
    SettleKind,
)
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage, MessageChanged
from falconq_cluster.server.machine.commands.topics import DropOverflow, Purged, RemoveSettled, TopicSet
from falconq_cluster.server.machine.format.records import iter_records
from falconq_cluster.server.machine.machine import Applied
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import BY_KEY, NO_FAIRNESS, REJECT, Fairness
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.tenants import FIFO, MESSAGES_PER_KEY, TENANTS
from tests.sim.world.time import Violation
from tests.unsettled import all_unsettled

Position = tuple[int, int]


@dataclass(frozen=True, slots=True)
class Message:
    id: tuple[int, int]
    key: str | None
    partition: int
    offset: int
    level: int
    stamp_ms: int


@dataclass(slots=True)
class Consumer:
    is_ordered: bool
    waiting: list[Message]
    unsettled: dict[Message, bool] = field(default_factory=dict)
    """The unsettled messages in order of first delivery, each with whether it counts towards its key's limit."""
    leased_until: dict[Message, int] = field(default_factory=dict)
    """The elapsed time at which the last lease of each message ends or has ended."""
    owed: dict[tuple[int, str | None], set[str | None]] = field(default_factory=dict)
    """For each (level, key), the keys that have waited since its last turn, and so must come before its next."""
    lost_max: int = 0
    """The number of messages that were trimmed before the consumer settled them."""

    has_trimmed_in_flight: bool = False
    index_number: int = 0
    """A trimmed message may still hold its key, until the leader or a pull ends its lease."""

    def holders(self, key: str | None) -> list[Message]:
        return [message for message, counts in self.unsettled.items() if counts and message.key == key]


class TenantModel:
    """Follows the topic `TENANTS`."""

    def __init__(self, store: Reader) -> None:
        self._store = store
        self._stored: dict[Position, Message] = {}
        self._consumers: dict[str, Consumer] = {}
        self._fairness = NO_FAIRNESS
        self._skipped_count = 0
        """The tombstones of edits and the messages in gaps, which a consumer may count as lost."""
        self._now_ms = 0
        self.delivered_count = 0

    def applied(self, applied: Applied, operations: Sequence[AnyOperation], state: State, views: Views) -> None:
        """Checks each result of the entry. Raises Violation."""
        topic = state.topics.get(TENANTS)
        if topic is None:
            return
        self._now_ms = applied.elapsed_ms
        for name, consumer in self._consumers.items():
            index = topic.consumers[name].key_index
            if index is not None and index.number != consumer.index_number:
                consumer.index_number = index.number
                consumer.owed.clear()  # The turns begin anew with each index.
        for operation, result in zip(operations, applied.results, strict=True):
            if getattr(operation, "topic", "") == TENANTS:
                try:
                    self._applied(applied, applied.index + state.imports.id_shift, operation, result)
                except Violation as violation:
                    raise Violation(f"entry {applied.index}: {operation} -> {result}: {violation}") from violation
        self._check_trimming(topic, any(isinstance(each, RemoveSettled | DropOverflow) for each in operations))
        for name, consumer in self._consumers.items():
            self._check_counts(views, topic, name, consumer)

    def _applied(self, applied: Applied, id_index: int, operation: AnyOperation, result: Result) -> None:
        match operation, result:
            case _, TopicSet():
                self._fairness = Fairness(result.later.fairness, result.later.in_flight_per_key_max)
                self._forget_turns()
            case Append(), Appended():
                for number, record in enumerate(iter_records(operation.records)):
                    at = result.partition, result.base_offset + number, result.level
                    self._add(Message((id_index, result.first_id + number), record.key, *at, applied.stamp_ms))
            case Seek(), ConsumerSet():
                waiting = [message for message in self._stored.values() if message.offset >= operation.to.value]
                self._consumers[operation.consumer] = Consumer(operation.consumer == FIFO, waiting)
            case _, ConsumerSet():
                self._consumer(result.consumer)
            case LeasePull(), Leased():
                self._pulled(self._consumer(result.consumer), [each.messages for each in result.ranges], operation)
            case _, Pulled():
                self._pulled(self._consumer(result.consumer), result.ranges, None)
            case Settle(), LeaseSettled():
                failed = {number for number, _, _ in result.failed}
                for item in (each for number, each in enumerate(operation.items) if number not in failed):
                    consumer, message = self._consumers[operation.consumer], self._stored[item.partition, item.offset]
                    consumer.leased_until[message] = self._now_ms + item.ms if item.kind is SettleKind.EXTEND else 0
                    if item.kind is SettleKind.ACK:
                        del consumer.unsettled[message]
            case CancelMessage(), Done():
                self._remove((operation.log_index, operation.number))
            case ChangeMessage(), MessageChanged() if (result.partition, result.offset) not in self._stored:
                message = self._remove((operation.log_index, operation.number))
                self._add(replace(message, offset=result.offset, level=result.level, stamp_ms=applied.stamp_ms))
            case _, Purged():
                self._trim(list(self._stored.values()))

    def _consumer(self, name: str) -> Consumer:
        if name not in self._consumers:
            self._consumers[name] = Consumer(name == FIFO, list(self._stored.values()))
        return self._consumers[name]

    def _add(self, message: Message) -> None:
        self._stored[message.partition, message.offset] = message
        for consumer in self._consumers.values():
            consumer.waiting.append(message)

    def _remove(self, identity: tuple[int, int]) -> Message:
        message = next((message for message in self._stored.values() if message.id == identity), None)
        if message is None:
            raise Violation(f"the message {identity} is edited, although it is not stored")
        del self._stored[message.partition, message.offset]
        for consumer in self._consumers.values():
            if message not in consumer.waiting:
                raise Violation(f"{message} is edited after a consumer has received it")
            consumer.waiting.remove(message)
        self._skipped_count += 1
        self._forget_turns()
        return message

    def _forget_turns(self) -> None:
        """Resets the turns, because the machine may rebuild its index of keys."""
        for consumer in self._consumers.values():
            consumer.owed.clear()

    def _check_trimming(self, topic: TopicState, has_new_gaps: bool) -> None:
        def is_gone(message: Message) -> bool:
            level = topic.partitions[message.partition].levels[message.level]
            return level.is_trimmed(message.offset) or (
                has_new_gaps and level.last_batch(self._store, message.offset).is_gap
            )

        gone = list(filter(is_gone, self._stored.values()))
        self._skipped_count += len(gone) if has_new_gaps else 0
        is_safe = topic.config.retention.acked or topic.config.overflow == REJECT
        for name, consumer in self._consumers.items() if is_safe else ():
            if needed := [each for each in gone if each in consumer.waiting or each in consumer.unsettled]:
                raise Violation(f"retention has removed {needed}, which {name} has not settled")
        if gone:
            self._trim(gone)

    def _trim(self, gone: list[Message]) -> None:
        for message in gone:
            del self._stored[message.partition, message.offset]
            for consumer in self._consumers.values():
                if message in consumer.waiting:
                    consumer.waiting.remove(message)
                    consumer.lost_max += 1
                elif message in consumer.unsettled:
                    del consumer.unsettled[message]
                    consumer.has_trimmed_in_flight = True
                    consumer.lost_max += 1
        self._forget_turns()

    def _check_counts(self, views: Views, topic: TopicState, name: str, consumer: Consumer) -> None:
        lag = lost_count = 0
        in_flight = all_unsettled(views, topic.name, name)
        consumer.has_trimmed_in_flight = any((held.partition, held.offset) not in self._stored for held in in_flight)
        for partition in topic.partitions:
            for level, cursor in zip(partition.levels, topic.consumers[name].cursors_of(partition), strict=True):
                lag += cursor.left_count(level)
                lost_count += cursor.lost_count
        if lag < len(consumer.waiting) or lost_count > consumer.lost_max + self._skipped_count:
            raise Violation(f"{name} has a lag of {lag} and has lost {lost_count}: {consumer}")

    def _pulled(self, consumer: Consumer, ranges: Sequence[Range], lease: LeasePull | None) -> None:
        """Checks the deliveries of one pull. `lease` is None for a pull without leases."""
        limit, before = self._fairness.in_flight_per_key_max, list[Message]()
        is_keyed = lease is not None and (consumer.is_ordered or self._fairness != NO_FAIRNESS)
        for position in [(each.partition, each.offset + n) for each in ranges for n in range(each.count)]:
            message = self._stored.get(position)
            if message is None:
                raise Violation(f"{position} is delivered, although it was cancelled or trimmed")
            is_ordered, earlier = consumer.is_ordered and message.key is not None, consumer.holders(message.key)
            if not is_ordered:
                earlier = [each for each in earlier if consumer.leased_until[each] > self._now_ms]
            if 0 < limit <= len(earlier) and (not is_ordered or message not in consumer.unsettled):
                raise Violation(f"{message} exceeds the limit of {limit} with {earlier}")
            consumer.leased_until[message] = self._now_ms + (lease.lease_ms if lease else 0)
            if message in consumer.unsettled:
                consumer.unsettled[message] |= not is_ordered and limit > 0
                earlier = earlier[: earlier.index(message)] if is_ordered else []
                for keys in consumer.owed.values():
                    keys.discard(message.key)  # A redelivery uses its key's turn.
            else:
                self._check_first(consumer, message, is_keyed=is_keyed)
                if lease is not None and not lease.auto_commit:
                    consumer.unsettled[message] = is_ordered or limit > 0
            if is_ordered and (len(earlier) >= MESSAGES_PER_KEY or not set(earlier) <= set(before)):
                raise Violation(f"{message} is delivered while its key has {earlier}")
            before.append(message)
        self.delivered_count += len(before)
        if lease is None:
            consumer.owed.clear()
        elif not before:
            free = [each for each in consumer.waiting if not consumer.holders(each.key)]
            if free and not consumer.has_trimmed_in_flight:
                raise Violation(f"nothing is delivered, although the key of {free[0]} is free")

    def _check_first(self, consumer: Consumer, message: Message, *, is_keyed: bool) -> None:
        if message not in consumer.waiting:
            raise Violation(f"{message} is delivered a second time")
        same_level = [each for each in consumer.waiting if each.level == message.level]
        for other in same_level[: same_level.index(message)]:
            is_earlier = other.partition == message.partition or (is_keyed and other.stamp_ms < message.stamp_ms)
            if other.key == message.key and is_earlier:
                raise Violation(f"{message} overtakes {other}")
        consumer.waiting.remove(message)
        if is_keyed and not consumer.is_ordered and self._fairness == Fairness(BY_KEY):
            if owed := consumer.owed.get((message.level, message.key)):
                raise Violation(f"{message} has a second turn before {owed}")
            for (level, _), keys in consumer.owed.items():
                if level == message.level:
                    keys.discard(message.key)
            consumer.owed[message.level, message.key] = {each.key for each in same_level} - {message.key}
