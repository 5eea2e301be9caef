"""A reference model of retention, purges, delays, time to live and expected offsets.

The model is given each applied entry, and checks its results:

- An append is stored, recognised as a duplicate, or refused, exactly as the model predicts.
- A delayed message is released once, unchanged, and not before it is due.
- Only a message that has expired, or that every consumer is done with, is replaced by a gap or left out of a limit.
- A message is trimmed only if it is too old, if every consumer is done with it, or if the topic is over its limit. In
  the last case, the overflow policy chooses the messages, and no more are trimmed than necessary.
- A topic with `reject` loses only messages that every consumer is done with. A log loses those only if they are old or
  it exceeds a limit, or early, which takes a refusal or low disks.
- A pull creates only the first consumer of a work queue.

`retention_consumers` checks pulls, `edits` checks edits, and `retention_end` checks the final state.
"""

from collections.abc import Sequence

from falconq_cluster.server.machine.commands.append import (
    Appended,
    AppendedMany,
    AppendMany,
    BatchPosition,
    Duplicate,
    ReleaseDelayed,
)
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.consumers import ConsumerSet
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, LeaseSettled, Pull, Pulled, Settle
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage
from falconq_cluster.server.machine.commands.topics import (
    ApplyRetention,
    DropOverflow,
    NeedRoom,
    Purge,
    Purged,
    RemoveSettled,
    TopicSet,
)
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.machine import Applied
from falconq_cluster.server.machine.stored_settings import DROP_LOWEST, DROP_OLDEST, REJECT
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.retention import PARTITIONS, RECORD_BYTES, RETENTION_TOPICS
from tests.sim.models.dead_letters import is_buried
from tests.sim.models.edits import amended
from tests.sim.models.retention_consumers import Consumer, LevelId, Message, leased, pulled, refused_attempt, settled
from tests.sim.models.retention_topics import Delayed, KeptTopic, record_of
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation
from tests.unit.server.machine.mixed.keeping import is_log

PEEKED_MAX = 100_000
BATCH_COUNT_MAX = 3
"""A record batch has at most this many messages, and a log makes room by whole batches."""


class KeepModel:
    """Follows the topics in `KEPT_TOPICS`."""

    def __init__(self, store: Reader) -> None:
        self._reader = store
        self.topics: dict[str, KeptTopic] = {}
        self._now = Moment()
        self.results: dict[int, list[Result]] = {}
        """The results by log index, for comparison with the responses that clients received."""
        self.trimmed_count = 0
        self._history_bytes: dict[str, tuple[int, int]] = {}
        """By topic, the size of its histories before and after the present entry."""
        self._short_of_room: Sequence[str] = ()
        """The topics for which the present entry needs room."""
        self._freed_for_disks: list[str] = []
        """The topics for which an entry needed room before they had refused anything."""

    def applied(self, applied: Applied, operations: Sequence[AnyOperation], views: Views) -> None:
        """Checks each result of the entry. `views` shows the state after the entry. Raises Violation."""
        self._now, self._short_of_room = self._now.after(applied), ()
        for name in self.topics.keys() & views.state.topics.keys():
            size = views.state.topics[name].outcomes.size_bytes
            self._history_bytes[name] = self._history_bytes.get(name, (0,))[-1], size
        for operation, result in zip(operations, applied.results, strict=True):
            try:
                self._applied(operation, result, applied.index, views)
            except Violation as violation:
                raise Violation(f"entry {applied.index} at {applied.stamp_ms}: {operation}: {violation}") from violation

    def check_early_removals(self, *, had_low_disks: bool) -> None:
        if self._freed_for_disks and not had_low_disks:
            raise Violation(f"{self._freed_for_disks[0]} was freed early, without a refusal or a low disk")

    def _applied(self, operation: AnyOperation, result: Result, index: int, views: Views) -> None:
        if isinstance(operation, NeedRoom):
            self._short_of_room = [name for name in operation.topics if name in self.topics]
            self._freed_for_disks += [name for name in self._short_of_room if not self.topics[name].has_refused]
            return
        if isinstance(operation, ApplyRetention):
            for name in dict.fromkeys([*operation.topics, *(scan.topic for scan in operation.scans)]):
                if name in self.topics:
                    self._trimmed(self.topics[name], views)
            return
        if isinstance(operation, RemoveSettled):
            for named in operation.levels:
                if named.topic in self.topics:
                    self._removed(self.topics[named.topic], (named.partition, named.level), views)
            return
        if isinstance(operation, DropOverflow):
            for full in (each for each in operation.topics if each.scan.topic in self.topics):
                for named in full.settled:
                    self._removed(self.topics[named.topic], (named.partition, named.level), views, may_drop=True)
                self._trimmed(self.topics[full.scan.topic], views)
            return
        if isinstance(operation, ReleaseDelayed):
            for topic in self.topics.values():
                self._released(topic, views)
            return
        if isinstance(result, TopicSet) and result.topic in RETENTION_TOPICS:
            new = KeptTopic(result.config, [[] for _ in range(PARTITIONS)], {}, result.topic)
            topic = self.topics.setdefault(result.topic, new)
            topic.config, topic.is_work_queue = result.config, result.config.retention.acked and self.is_safe(new)
            return
        known = self.topics.get(getattr(operation, "topic", ""))
        if known is None:
            return
        self.results.setdefault(index, []).append(result)
        match operation, result:
            case ChangeMessage() | CancelMessage(), _:
                amended(known, operation, result, self._now.log)
            case AppendMany(), _:
                self._appended(known, operation, result, index + views.state.imports.id_shift, views)
            case _, ConsumerSet():
                self._consumer(known, result.consumer)
            case Pull() | LeasePull(), Refused(code="consumer_not_found"):
                if operation.consumer in known.consumers or not (known.config.retention.acked and self.is_safe(known)):
                    raise Violation(f"the pull should have found or created its consumer, got {result}")
            case Purge(), Purged():
                kept = list(known.kept())
                if result.count != len(kept):
                    raise Violation(f"a purge of {len(kept)} messages returned {result}")
                self._drop(known, kept)
            case Pull() | LeasePull(), Pulled() | Leased():
                self._delivered(known, operation, result, views)
            case Pull(), Refused(code="attempt_over" | "attempts_full"):
                refused_attempt(known.consumers.get(operation.consumer), operation, result.code, self._now.elapsed)
            case Settle(), LeaseSettled():
                consumer = known.consumers.get(operation.consumer, Consumer())
                failed = [
                    number
                    for number, item in enumerate(operation.items)
                    if not settled(known, consumer, item, self._now.elapsed)
                ]
                if [number for number, _, _ in result.failed] != failed:
                    raise Violation(f"items {failed} should have failed, got {result}; in flight: {consumer.held}")
            case _:
                # Other refusals and other operations do not change the model.
                pass

    # Appends.

    def _appended(self, topic: KeptTopic, operation: AppendMany, result: Result, index: int, views: Views) -> None:
        key = operation.dedupe_id.name if operation.dedupe_id is not None else ""
        first, kept = topic.first(key, self._now.elapsed), list(topic.kept())
        if not isinstance(result, Refused):
            kept = [message for message in kept if not self.may_be_settled(topic, message)]
        refusal = _refusal_of(topic, operation, kept)
        if isinstance(result, Refused) and not refusal and self._may_be_full_of_remains(topic, operation, kept, views):
            refusal = "topic_full"
        topic.has_refused |= isinstance(result, Refused) and result.code == "topic_full"
        match result:
            case Refused(code="expired"):
                return
            case Duplicate():
                if first != (result.first, result.first_index):
                    raise Violation(f"{result} does not match the first append, which is {first}")
            case Refused():
                if first is not None or result.code != refusal:
                    raise Violation(f"expected {refusal or 'no refusal'}, got {result}; an earlier append: {first}")
            case Appended() | AppendedMany():
                if first is not None or refusal:
                    raise Violation(f"expected {refusal or 'a duplicate'}, got {result}")
                self._store(topic, operation, result, index)
                if key:
                    topic.known[key] = result, index, self._now.elapsed
            case _:
                raise Violation(f"an append returned {result}")

    def _may_be_full_of_remains(
        self, topic: KeptTopic, operation: AppendMany, kept: Sequence[Message], views: Views
    ) -> bool:
        """A topic that rejects shares its limits with dead letters and their histories."""
        size = len(kept) * RECORD_BYTES + sum(len(part.records) for part in operation.parts)
        remains_bytes = max(self._history_bytes.get(topic.name, (0,)))
        if self.is_safe(topic) and (letters := views.state.topics.get(f"{topic.name}.dead")) is not None:
            count = len(kept) + sum(part.count for part in operation.parts) + letters.retained_count
            if 0 < topic.config.retention.messages < count:
                return True
            remains_bytes += letters.retained_bytes
        is_shared = topic.config.overflow == REJECT and remains_bytes > 0
        return is_shared and 0 < topic.config.retention.bytes <= size + remains_bytes

    def _store(self, topic: KeptTopic, operation: AppendMany, result: Appended | AppendedMany, index: int) -> None:
        positions = result.places if isinstance(result, AppendedMany) else [_position_of(result)]
        number = result.first_id
        for part, position in zip(operation.parts, positions, strict=True):
            ids = [f"{index}.{number + i}" for i in range(part.count)]
            number += part.count
            base = -1 if part.delay_ms else len(topic.partitions[part.partition])
            due_ms = self._now.log + part.delay_ms if part.delay_ms else 0
            if position != BatchPosition(part.partition, part.level, base, part.count, due_ms):
                raise Violation(f"{part} was stored at {position}; expected offset {base} and due time {due_ms}")
            if part.delay_ms:
                topic.waiting |= {
                    message_id: Delayed(part, due_ms, record_of(part, i), i) for i, message_id in enumerate(ids)
                }
            else:
                topic.append(part, base, ids, self._now.log)

    def _released(self, topic: KeptTopic, views: Views) -> None:
        """Checks that each delayed message that was released was due, and is unchanged."""
        for number, partition in enumerate(topic.partitions if topic.waiting else ()):
            for message in views.peek(topic.name, partition=number, offset=len(partition), count=PEEKED_MAX):
                delayed = topic.waiting.pop(message.id, None)
                if delayed is None or delayed.due_ms > self._now.log:
                    raise Violation(f"{message} must not be released at {self._now}; the model: {delayed}")
                part = delayed.part
                base = len(partition) - delayed.number + delayed.first
                topic.append(part, base, [message.id], self._now.log, delayed.number, had_id=True)
                check_same(partition[-1], message)

    # Pulls.

    def _consumer(self, topic: KeptTopic, name: str) -> Consumer:
        return topic.consumers.setdefault(name, Consumer())

    def _delivered(self, topic: KeptTopic, operation: Pull | LeasePull, result: Pulled | Leased, views: Views) -> None:
        if topic.is_work_queue and topic.consumers and result.consumer not in topic.consumers:
            raise Violation(f"a pull has added a consumer to a work queue with {list(topic.consumers)}")
        consumer = self._consumer(topic, result.consumer)
        if isinstance(operation, Pull) and isinstance(result, Pulled):
            pulled(topic, consumer, operation, result, self._now)
            ranges = result.ranges
        elif isinstance(operation, LeasePull) and isinstance(result, Leased):
            leased(topic, consumer, operation, result, self._now)
            ranges = [found.messages for found in result.ranges]
        for known, message in zip(topic.messages_of(ranges), views.read_ranges(topic.name, ranges), strict=True):
            check_same(known, message)

    # Trimming.

    def _trimmed(self, topic: KeptTopic, views: Views) -> None:
        """Checks that retention was allowed to remove every message that it trimmed."""
        gone: list[Message] = []
        for status in views.partition_status(topic.name):
            for level, count in enumerate(status.depth):
                kept = [m for m in topic.queues.get((status.partition, level), []) if not m.is_gone]
                if count > len(kept):
                    raise Violation(
                        f"level {level} of partition {status.partition} has {count} messages, not {len(kept)}"
                    )
                gone += kept[: len(kept) - count]
        too_many = [message for message in gone if not self._may_be_trimmed(topic, message, views)]
        too_many = self._without_room_made(topic, too_many, views)
        self._drop(topic, gone)
        if not too_many:
            return
        left = list(topic.kept())
        overflow = topic.config.overflow
        if overflow == REJECT or len(left) < topic.kept_max:
            raise Violation(f"{too_many} must not be trimmed with {len(left)} messages left and {topic.config}")
        if max(map(_RANKS[overflow], too_many)) > min(map(_RANKS[overflow], left)):
            raise Violation(f"{too_many} were trimmed before some of {left}, against the policy {overflow}")

    def _removed(self, topic: KeptTopic, level_id: LevelId, views: Views, *, may_drop: bool = False) -> None:
        """Checks that only settled messages of this level were replaced by gaps, and follows split batches."""
        level, gone = views.state.topics[topic.name].partitions[level_id[0]].levels[level_id[1]], []
        for message in topic.queues[level_id]:
            batch = level.last_batch(self._reader, message.position[1])
            if batch is not None and not batch.is_gap and batch.base != message.base:
                message.bases.append(batch.base)
            is_trimmed = level.is_trimmed(message.position[1])
            if not message.is_gone and (not may_drop if is_trimmed else batch is None or batch.is_gap):
                message.is_in_gap = True
                gone.append(message)
        needed = [message for message in gone if not self._is_unneeded(topic, message, views)]
        if needed := self._without_room_made(topic, needed, views):
            raise Violation(f"{needed} were replaced by a gap, but are not settled, or no room is needed")
        self._drop(topic, gone)

    def _may_be_trimmed(self, topic: KeptTopic, message: Message, views: Views) -> bool:
        """Returns whether the message is too old, or every consumer is done with it."""
        is_old = 0 < topic.config.retention.ms <= self._now.age_of(message.stamp_ms)
        if self.is_safe(topic):
            is_old = is_old and self._is_finished(topic, message, views)
        return is_old or self._is_unneeded(topic, message, views)

    def is_safe(self, topic: KeptTopic) -> bool:
        """Returns whether the topic's limits may remove only finished messages."""
        return topic.config.overflow == REJECT

    def _without_room_made(self, topic: KeptTopic, gone: list[Message], views: Views) -> list[Message]:
        """Returns the removed messages, without the finished ones that a log had to give up for room."""
        if not is_log(topic.config):
            return gone
        unfinished = [message for message in gone if not self._is_finished(topic, message, views)]
        # Three quarters of the limit must still have been exceeded before the last batch went.
        finished_count = len(gone) - len(unfinished)
        count = len(list(topic.kept())) - max(finished_count - BATCH_COUNT_MAX, 0)
        size = count * RECORD_BYTES + max(self._history_bytes.get(topic.name, (0,)))
        is_crowded = self.is_safe(topic) and (
            count > 0.75 * topic.kept_max or 0 < 0.75 * topic.config.retention.bytes < size
        )
        return unfinished if is_crowded or topic.name in self._short_of_room else gone

    def _is_unneeded(self, topic: KeptTopic, message: Message, views: Views) -> bool:
        """Returns whether the message is settled, or has expired and no consumer needs it any more."""
        is_over = message.is_over(self._now.log)
        consumers = topic.consumers.values()
        if is_over and all(consumer.may_be_done_with(message, self._now) for consumer in consumers):
            return True
        return topic.config.retention.acked and self._is_finished(topic, message, views)

    def may_be_settled(self, topic: KeptTopic, message: Message) -> bool:
        """Returns whether the topic may have stopped counting the message, because every consumer is done with it."""
        gives_way = topic.config.retention.acked or (self.is_safe(topic) and is_log(topic.config))
        return gives_way and self._may_be_finished(topic, message)

    def _may_be_finished(self, topic: KeptTopic, message: Message) -> bool:
        consumers = topic.consumers.values()
        return bool(consumers) and all(consumer.may_be_done_with(message, self._now) for consumer in consumers)

    def _is_finished(self, topic: KeptTopic, message: Message, views: Views) -> bool:
        return self._may_be_finished(topic, message) and all(
            not consumer.has_died(message, self._now) or is_buried(views, topic.name, name, message.position)
            for name, consumer in topic.consumers.items()
        )

    def _drop(self, topic: KeptTopic, gone: Sequence[Message]) -> None:
        for message in gone:
            for consumer in topic.consumers.values():
                consumer.trimmed(message, self._now)
            message.is_gone = True
        self.trimmed_count += len(gone)


def _refusal_of(topic: KeptTopic, operation: AppendMany, kept: Sequence[Message]) -> str:
    """Returns the error code with which the append must be refused, or an empty string if it must be stored."""
    if any(len(topic.partitions[partition]) - 1 != last for partition, last in operation.expected):
        return "offset_conflict"
    overflow, most, size_max = topic.config.overflow, topic.kept_max, topic.config.retention.bytes
    if 0 < size_max < sum(len(part.records) for part in operation.parts):
        return "body_too_large"
    if overflow == DROP_OLDEST:
        return ""
    levels = sorted(message.level for message in kept)
    for part in operation.parts:
        for _ in range(len(levels) + part.count - most):
            if overflow == REJECT or not levels or levels[0] > part.level:
                return "topic_full"
            levels.pop(0)
        levels = sorted([*levels, *[part.level] * part.count])
    return ""


_RANKS = {
    DROP_OLDEST: lambda message: (message.stamp_ms, message.level),
    DROP_LOWEST: lambda message: (message.level, message.stamp_ms),
}
"""The sort key of each overflow policy. The message with the smallest key is dropped first."""


def _position_of(appended: Appended) -> BatchPosition:
    return BatchPosition(appended.partition, appended.level, appended.base_offset, appended.count, appended.due_ms)


def check_same(known: Message, message: DeliveredMessage) -> None:
    """Raises Violation unless the message has the position, level, id and content that the model expects."""
    shown = (message.partition, message.offset), message.level, message.id, pack_record(message.message)
    if shown != (known.position, known.level, known.id, known.record):
        raise Violation(f"expected {known}, got {message}")
