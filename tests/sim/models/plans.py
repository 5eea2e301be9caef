"""A naive model of a topic whose keys have limits of their own, which checks the committed log (P16).

- A job or its retry starts only while its key runs fewer jobs than its limit.
- A key's own limit and rate replace those for all keys, for every consumer, and also after a seek.
- With `batchSize`, a pull has one key, takes one place, and counts once toward each rate.
- While a job could start, the dispatcher is told to pull.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from falconq_cluster.server.machine.commands.append import Append, Appended
from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.consumers import ConfigureConsumer, ConsumerSet, Seek
from falconq_cluster.server.machine.commands.deliver import Leased, LeaseSettled, Settle, SettleKind
from falconq_cluster.server.machine.commands.key_limits import LimitKey
from falconq_cluster.server.machine.commands.topics import TopicSet
from falconq_cluster.server.machine.delivery.rates import RECHECK_MS
from falconq_cluster.server.machine.format.records import iter_records
from falconq_cluster.server.machine.machine import Applied
from falconq_cluster.server.machine.operations.cleanup import is_due
from falconq_cluster.server.machine.stored_settings import NO_RATE, Rate
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.replay import unmerged
from tests.sim.world.time import Violation
from tests.unit.server.machine.mixed.rates import RateCheck


@dataclass(slots=True)
class _Held:
    nonce: bytes
    """This is empty after the job was given back."""
    until_ms: int
    is_counted: bool
    """Whether any key had a limit when the job was delivered."""


@dataclass(slots=True)
class _Consumer:
    waiting: set[int]
    held: dict[int, _Held] = field(default_factory=dict)
    batch_size: int = 1
    key_rate: Rate = NO_RATE
    total: RateCheck = field(default_factory=RateCheck)
    per_key: RateCheck = field(default_factory=RateCheck)


class PlanModel:
    """Follows a topic with one partition and no backoff, whose jobs it names by their offsets. Seeks go to the end."""

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._keys: dict[int, str | None] = {}
        self._consumers: dict[str, _Consumer] = {}
        self._limit = 0
        self._own: dict[str | None, tuple[int, Rate]] = {}
        self._now_ms = 0
        self.empty_count = 0
        """The pulls in the log that have delivered nothing."""

    def replayed(self, applied: Applied, operations: Sequence[AnyOperation], views: Views) -> None:
        """Checks one entry. Raises: Violation."""
        self._now_ms = applied.elapsed_ms
        for operation, result in unmerged(operations, applied.results):
            if getattr(operation, "topic", "") == self._topic:
                try:
                    self._follow(applied, operation, result)
                except (Violation, AssertionError) as error:
                    raise Violation(f"entry {applied.index}: {operation} -> {result}: {error}") from error
        for name, consumer in self._consumers.items() if operations else ():
            topic = views.state.topics[self._topic]
            if not views.leasable_count(self._topic, name, 0, self._now_ms):
                left = self._deliverable(consumer)
                if left and not is_due(views.state, topic, topic.consumers[name], self._now_ms):
                    raise Violation(f"after entry {applied.index}, a long poll of {name} sleeps beside the jobs {left}")

    def _follow(self, applied: Applied, operation: AnyOperation, result: Result) -> None:
        match operation, result:
            case _, TopicSet():
                self._limit = result.later.in_flight_per_key_max or 0
            case LimitKey(), Done():
                self._own[operation.key] = operation.in_flight_max, operation.rate
            case Append(), Appended():
                for offset, record in enumerate(iter_records(operation.records), result.base_offset):
                    self._keys[offset] = record.key
                    for consumer in self._consumers.values():
                        consumer.waiting.add(offset)
            case Seek(), ConsumerSet():
                consumer = self._consumers[operation.consumer]
                consumer.waiting, consumer.held, consumer.per_key = set(), {}, RateCheck()
            case ConfigureConsumer(later=later), ConsumerSet():
                consumer = self._consumers.setdefault(operation.consumer, _Consumer(set(self._keys)))
                consumer.batch_size = later.batch_size or consumer.batch_size
                consumer.key_rate = later.key_rate or consumer.key_rate
                if later.rate is not None:
                    consumer.total.use(self._now_ms, later.rate)
            case _, Leased():
                self._pulled(self._consumers[result.consumer], result, result.expires_ms - applied.stamp_ms)
            case Settle(), LeaseSettled():
                self._settled(self._consumers[operation.consumer], operation, result)
        rates = {key: rate for key, (_, rate) in self._own.items() if rate.messages}
        for consumer in self._consumers.values():
            consumer.per_key.use(self._now_ms, consumer.key_rate, rates)

    def _settled(self, consumer: _Consumer, operation: Settle, result: LeaseSettled) -> None:
        failed = {number for number, _, _ in result.failed}
        for item in (each for number, each in enumerate(operation.items) if number not in failed):
            held = consumer.held[item.offset]
            if item.kind is SettleKind.ACK:
                del consumer.held[item.offset]
            else:
                held.nonce, held.until_ms = b"", self._now_ms + item.ms

    def _pulled(self, consumer: _Consumer, result: Leased, lease_ms: int) -> None:
        offsets = [each.messages.offset + n for each in result.ranges for n in range(each.messages.count)]
        keys, is_batch = {self._keys[offset] for offset in offsets}, consumer.batch_size > 1
        if is_batch and (len(offsets) > consumer.batch_size or len(keys) > 1):
            raise Violation(f"a batch of {consumer.batch_size} has {len(offsets)} jobs of the keys {keys}")
        self.empty_count += not offsets
        for offset in offsets:
            key = self._keys[offset]
            if offset == offsets[0] or not is_batch:
                consumer.total.note(None, self._now_ms)
                consumer.per_key.note(key, self._now_ms)
                if not self._has_place(consumer, key):
                    raise Violation(f"the job {offset} exceeds the limit of the key {key}: {consumer.held}")
            has_limits = bool(self._limit) or any(each != (0, NO_RATE) for each in self._own.values())
            held = consumer.held.setdefault(offset, _Held(b"", 0, has_limits))
            held.nonce, held.until_ms = result.nonce, self._now_ms + lease_ms
            held.is_counted |= has_limits
            consumer.waiting.discard(offset)

    def _has_place(self, consumer: _Consumer, key: str | None) -> bool:
        limit = self._own.get(key, (0, NO_RATE))[0] or self._limit
        own = [held for offset, held in consumer.held.items() if held.is_counted and self._keys[offset] == key]
        own = [held for held in own if held.nonce and held.until_ms > self._now_ms]
        return not limit or len(own if consumer.batch_size == 1 else {held.nonce for held in own}) < limit

    def _deliverable(self, consumer: _Consumer) -> list[int]:
        now_ms, offsets = self._now_ms, sorted(consumer.waiting)
        if now_ms - consumer.per_key.changed_ms > RECHECK_MS:  # A released job may still wait for the earlier rate.
            offsets += [offset for offset, held in consumer.held.items() if held.until_ms + RECHECK_MS <= now_ms]
        keys = {self._keys[offset] for offset in offsets} if consumer.total.must_allow(None, now_ms, 0) else ()
        free = [key for key in keys if self._has_place(consumer, key) and consumer.per_key.must_allow(key, now_ms, 0)]
        return [offset for offset in offsets if self._keys[offset] in free]
