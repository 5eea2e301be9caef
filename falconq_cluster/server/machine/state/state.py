"""State of the machine in memory: everything in the store except the messages.

Rules:
- It can be rebuilt from the store.
- It is equal on all nodes at the same index. The order of a plain dict is not, so operations loop only over lists
  and sorted tables.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from operator import attrgetter

import msgspec

from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import ClockRow, ClusterRow, OriginRow, TokenRow
from falconq_cluster.server.machine.format.consumer_rows import ConsumerRow, Pause
from falconq_cluster.server.machine.format.shard_rows import ArrivalRow, FenceRow, ImportsRow, StagedRow
from falconq_cluster.server.machine.format.topic_rows import DeletionRow, QueueRow, ScheduleRow, TopicRow
from falconq_cluster.server.machine.state.attempts import AttemptCount, Attempts
from falconq_cluster.server.machine.state.dedupe_table import DedupeTable
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.machine.state.expiries import Search
from falconq_cluster.server.machine.state.lease_loading import PreloadedLeases
from falconq_cluster.server.machine.state.leases_in_flight import InFlight, InFlightCount
from falconq_cluster.server.machine.state.levels import Cursor, PartitionState
from falconq_cluster.server.machine.state.names import Named
from falconq_cluster.server.machine.state.schedules import ScheduleIndex
from falconq_cluster.server.machine.state.sorted_table import SortedTable
from falconq_cluster.server.machine.state.sqs_queues import SqsQueues
from falconq_cluster.server.machine.stored_settings import REJECT, Retention, TopicConfig


class LostCount:
    """Messages trimmed before their consumers settled them, as counted since this process started."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value = 0


_CONSUMER_ROW = attrgetter(*ConsumerRow.__struct_fields__)
_TOPIC_ROW = attrgetter(*TopicRow.__struct_fields__)


def _is_same(one: msgspec.Struct, other: object, ignored: tuple[str, ...]) -> bool:
    names = (name for name in one.__struct_fields__ if name not in ignored)
    return type(other) is type(one) and all(getattr(one, name) == getattr(other, name) for name in names)


class ConsumerState(ConsumerRow, kw_only=True, gc=True):  # type: ignore[misc]  # noqa: PLW1641
    """A consumer in memory: the fields of its row, and those below, which come from other tables or are not stored."""

    name: str
    cursors: dict[int, list[Cursor]] = msgspec.field(default_factory=dict)
    """For each partition, a cursor for each priority level. Use `cursors_of`, since unused partitions are absent."""
    attempts: Attempts
    in_flight: InFlight
    lost_count: LostCount
    idle_count: int = -1
    """The topic's `change_count` when the leader last found that this consumer's key queues need no work.

    The leader skips that check until the topic changes again. The value is not stored.
    """
    live_heads: tuple[int, int, int] = (-1, 0, 0)
    """The progress of the leader's look for expired messages at the cursors.

    It is not stored, and only guides scans. It holds the topic's `change_count` when the look began, the earliest log
    time at which a batch seen so far expires, and the partition at which the look goes on, or 0 once it is complete.
    """
    progress_count: int = 0
    """How many reports of progress this process has applied. It is not stored, and only serves the activity view."""

    def __eq__(self, other: object) -> bool:
        return _is_same(self, other, ignored=("idle_count", "live_heads", "progress_count"))

    def pause_at(self, elapsed_ms: int) -> Pause | None:
        return self.pause if self.pause is not None and self.pause.until_ms > elapsed_ms else None

    @property
    def retry_count(self) -> int:
        """The number of messages that wait for a retry in the store."""
        return sum(summary.count for summary in self.retries)

    @property
    def unsettled_count(self) -> int:
        """The number of messages that were delivered and are not settled, in memory and in the store."""
        return len(self.in_flight) + self.retry_count

    def forget_empty_retries(self) -> None:
        """Drops the retry summaries once nothing is left in them, so that pulls can skip all work for retries."""
        for summary in self.retries:
            if summary.count or summary.queued_count:
                return
        self.retries = ()

    def row(self) -> ConsumerRow:
        """The consumer as stored, without cursors, attempts and messages in flight."""
        return ConsumerRow(*_CONSUMER_ROW(self))

    def skips(self, partition: int, level: int, batch: keys.RecordBatch, offset: int, now_ms: int) -> bool:
        """Whether the consumer passes the batch's message at this offset without receiving it."""
        cursors = self.cursors.get(partition, ())
        cursor = cursors[level] if level < len(cursors) else Cursor()
        return cursor.skipped_count(batch, offset, self.name, now_ms) > 0

    def cursors_of(self, partition: PartitionState) -> list[Cursor]:
        """Returns a cursor for each priority level, moved past trimmed messages. Missing cursors start at 0 (P16).

        Cursors are moved here and not by trimming, so the cost of trimming does not grow with the number of consumers.
        Nodes may call this at different times, because two moves have the same result as one. A cursor with a
        `taken_count` is not moved (machine/delivery/taken.py).
        """
        cursors = self.cursors.setdefault(partition.number, [])
        while len(cursors) < len(partition.levels):
            cursors.append(Cursor())
        for cursor, level in zip(cursors, partition.levels, strict=True):
            missed_count = level.trimmed_count - cursor.delivered_count
            if missed_count > 0 and not cursor.taken_count:
                self.lost_count.value += cursor.lose(level, missed_count)
                cursor.batch_offset, cursor.next_offset = level.trimmed_base, level.trimmed_to
                cursor.delivered_count = level.trimmed_count
            elif missed_count == 0 and cursor.next_offset == level.trimmed_to:
                # An edit may have split the batch since this cursor was moved here (machine/operations/edit.py). A node
                # that moves the cursor only now takes the new `trimmed_base`, and all nodes must agree.
                cursor.batch_offset = level.trimmed_base
        return cursors


class TopicState(TopicRow, kw_only=True, gc=True):  # type: ignore[misc]  # noqa: PLW1641
    """A topic in memory: the fields of its row, and those below, which come from other tables or are not stored."""

    name: str
    partitions: list[PartitionState] = msgspec.field(default_factory=list)
    consumers: Named[ConsumerState] = msgspec.field(default_factory=Named)
    schedules: Named[ScheduleRow] = msgspec.field(default_factory=Named)
    """Change it by `State.set_schedule`."""
    delayed_bytes: int = 0
    """The size of the delayed messages, without those from before cluster version 6."""
    delayed_count: int = 0
    """The number of its delayed messages."""
    additions: SortedTable[int, tuple[int, ...]] = msgspec.field(default_factory=SortedTable)
    """For each time that partitions were added, this maps the first new partition to the ends of the older ones.

    The ends are their next offsets at that time (`rows.AdditionRow.ends`).
    """
    retained_count: int = 0
    retained_bytes: int = 0
    """Both are totals over all levels and partitions."""
    held_count: InFlightCount
    """Messages in flight of its consumers."""
    retry_count: int = 0
    """The number of messages that wait for a retry in the store, over all its consumers."""
    change_count: int = 0
    """This grows with each change of its settings, messages and consumers since this process started."""
    fed_bytes: int = 0
    """The size of the messages that it has received since this process started, except by circular writes."""
    moved_bytes: int = 0
    """The part of `fed_bytes` that came as dead letters or by redrives."""
    fed_delayed_bytes: int = 0
    """The part of `fed_bytes` that came with a delay. None of these three is stored; tokens' quotas use them."""
    last_erased: tuple[int, int] = (0, 0)
    """The (partition, level) at which the leader goes on looking for trimmed batches to erase. It is not stored."""
    search: Search | None = None
    """The leader's unfinished search for expired messages. It is not stored."""
    next_search_ms: int = 0
    """The elapsed time from which the leader searches for expired messages again, even if the topic needs no room."""

    def __eq__(self, other: object) -> bool:
        counters = "change_count", "fed_bytes", "moved_bytes", "fed_delayed_bytes"
        return _is_same(self, other, ignored=(*counters, "last_erased", "search", "next_search_ms"))

    @property
    def receipt_number(self) -> int:
        """The topic's number as SQS receipts contain it. Unlike `number`, it survives a move to another shard."""
        return self.first_number or self.number

    @property
    def stored_bytes(self) -> int:
        """The size of all that counts toward the quota `storedBytes`.

        Unique keys don't count in a topic that drops old messages to make room for new ones. Only a new publish would
        free them there, so they could keep the quota used up for ever.
        """
        size, retention = self.retained_bytes + self.delayed_bytes + self.outcomes.size_bytes, self.config.retention
        if self.unique_bytes and (retention.bytes or retention.messages) and self.config.overflow != REJECT:
            return size - self.unique_bytes
        return size

    @property
    def appended(self) -> tuple[int, int]:
        """The number and the size of all messages that it has ever received."""
        levels = [level for partition in self.partitions for level in partition.levels]
        return sum(level.appended_count for level in levels), sum(level.appended_bytes for level in levels)

    @property
    def has_unerased(self) -> bool:
        """Whether the store still holds trimmed batches."""
        return any(level.erased_to < level.trimmed_base for partition in self.partitions for level in partition.levels)

    @property
    def may_have_trimmed_in_flight(self) -> bool:
        """Whether trimmed messages may be in flight: some messages are in flight, and some are trimmed."""
        return self.held_count.value + self.retry_count > 0 and any(
            level.trimmed_count for partition in self.partitions for level in partition.levels
        )

    def note_settled(self, partition: int, level: int, base: int, end: int, elapsed_ms: int) -> None:
        """Tells the leader's scan that a consumer is done with messages before `end`, in the batch at `base`."""
        settlements = self.partitions[partition].levels[level].settlements
        if settlements is not None:
            settlements.note(elapsed_ms, base, end)

    def forget_settlements(self) -> None:
        """Forgets where messages were settled, so that the leader searches the whole topic for settled ones."""
        for partition in self.partitions:
            for level in partition.levels:
                level.settlements = None

    def is_queue(self, consumer: str) -> bool:
        """Whether the topic is an SQS queue, and this consumer is the queue's."""
        return self.sqs is not None and consumer == SQS_CONSUMER

    def row(self) -> TopicRow:
        """The topic as stored, without partitions and consumers."""
        return TopicRow(*_TOPIC_ROW(self))

    def configure(self, config: TopicConfig, version: int) -> None:
        """Apply settings that have at least the current partitions and levels."""
        self.config, self.version = config, version
        self.change_count += 1
        self.forget_settlements()
        for partition in self.partitions:
            partition.grow(self.number, len(config.levels))
        for number in range(len(self.partitions), config.partitions):
            partition = PartitionState(number, [])
            partition.grow(self.number, len(config.levels))
            self.partitions.append(partition)


@dataclass(slots=True)
class Delays:
    """Totals of the delayed messages of all topics."""

    count: int = 0
    """Purged messages and those of deleted topics count until they are erased or due."""
    next_ms: int | None = None
    """Earliest due time, or an earlier time; None if nothing is delayed."""
    front: bytes = field(default=keys.DUE, compare=False)
    """`keys.DUE` has no key below this one, so scans start here and skip deleted keys. It affects speed only."""

    def added(self, count: int, key: bytes) -> bool:
        """Counts messages that were delayed under this `keys.due_key`.

        Returns whether they are due before all others.
        """
        self.count += count
        self.front = min(self.front, key)
        due_ms = keys.read_due_key(key).due_ms
        if self.next_ms is not None and self.next_ms <= due_ms:
            return False
        self.next_ms = due_ms
        return True

    def removed(self, count: int) -> None:
        """Count removed messages. `next_ms` may now be too early; the next ReleaseDelayed corrects it."""
        self.count -= count
        if not self.count:
            self.next_ms = None


@dataclass(slots=True)
class State:
    """Everything that commands change, except the messages."""

    cluster: ClusterRow = field(default_factory=lambda: ClusterRow("", {}, 0))
    clock: ClockRow = field(default_factory=ClockRow)
    origins: dict[str, OriginRow] = field(default_factory=dict)
    tokens: dict[str, TokenRow] = field(default_factory=dict)
    """The access tokens by name. Each change replaces the whole mapping with a new object."""
    topics: Named[TopicState] = field(default_factory=Named)
    directory: Directory = field(default_factory=Directory)
    arrivals: Named[ArrivalRow] = field(default_factory=Named)
    fenced: dict[str, FenceRow] = field(default_factory=dict)
    """Both `arrivals` and `fenced` are keyed by the family's name."""
    preloaded: PreloadedLeases | None = field(default=None, compare=False)
    """The leases that were read ahead for the next topic to be loaded in a move to this shard, if it has many."""
    imports: ImportsRow = field(default_factory=ImportsRow)
    staged: SortedTable[int, StagedRow] = field(default_factory=SortedTable)
    """The topics that were last copied here from another shard, and are neither loaded nor being erased yet.

    The key is the topic's number in that other shard.
    """
    dedupe: DedupeTable = field(default_factory=DedupeTable)
    lasting_keys: DedupeTable = field(default_factory=DedupeTable)
    deletions: SortedTable[int, DeletionRow] = field(default_factory=SortedTable)
    """The deleted data whose keys are yet to be erased, by the number of the deletion, oldest first."""
    held_count: InFlightCount = field(default_factory=InFlightCount)
    """Messages in flight of all consumers."""
    attempt_count: AttemptCount = field(default_factory=AttemptCount)
    """What the remembered pulls of all consumers count toward their limit (the sum of `Attempt.count`)."""
    lost_count: LostCount = field(default_factory=LostCount)
    delays: Delays = field(default_factory=Delays)
    schedules: ScheduleIndex = field(default_factory=ScheduleIndex)
    trimmable: dict[str, None] = field(default_factory=dict)
    """Topics that may have something to trim or erase, now or later."""

    sqs_queues: SqsQueues = field(default_factory=SqsQueues)
    is_hash_ambiguous: bool = field(default=False, compare=False)
    """Whether a member with release 0.2.0 may have another rolling hash for the same data (machine/rolling_hash.py)."""

    @property
    def next_release_ms(self) -> int | None:
        """The log time from which a ReleaseDelayed may have work, or None if it has none."""
        return self.delays.next_ms if self.clock.shift is None else 0

    def set_queue(self, topic: TopicState, row: QueueRow | None) -> None:
        """Replaces or removes the row that makes the topic an SQS queue."""
        self.sqs_queues.replace(topic.name, topic.sqs, row)
        topic.sqs = row

    @property
    def shard_number(self) -> int:
        """The number of this Raft group's shard. It is NOWHERE without shards, or until the directory lists it."""
        return self.directory.own_number(self.cluster.cluster_id)

    def set_schedule(self, topic: TopicState, name: str, row: ScheduleRow | None) -> None:
        """Adds, replaces or removes a schedule."""
        self.schedules.replace(topic.name, name, topic.schedules.get(name), row)
        if row is None:
            del topic.schedules[name]
        else:
            topic.schedules[name] = row

    def byte_limits_of(self, topic: TopicState) -> list[int]:
        """Returns the retention limit and the quotas that may count the bytes of the topic."""
        of_tokens = (token.quotas.stored_bytes for token in self.tokens.values())
        return [most for most in (topic.config.retention.bytes, topic.quotas.stored_bytes, *of_tokens) if most]

    def is_fenced(self, topic: str) -> bool:
        """Whether the topic's family is blocked for a move between shards. No lease or consumer expires then."""
        return bool(self.fenced) and self.directory.family_of(topic) in self.fenced

    @property
    def staged_numbers(self) -> Collection[int]:
        """The numbers of the topics that are being copied into the store."""
        pairs = () if self.imports.staging is None else self.imports.staging.numbers
        return [own for _, own in pairs] + [row.number for row in dict.values(self.staged)]

    def watch(self, topic: TopicState) -> None:
        """Update `trimmable` after the topic or its settings have changed."""
        has_deadlines = (
            topic.config.retention != Retention() or topic.outcomes.next_ms or topic.sweep or topic.has_expiring
        )
        if has_deadlines or topic.tombstone_count or topic.has_unerased or topic.may_have_trimmed_in_flight:
            self.trimmable[topic.name] = None
        else:
            self.trimmable.pop(topic.name, None)


def new_topic(name: str, row: TopicRow, held_count: InFlightCount) -> TopicState:
    """Returns the topic of a row, without messages. Its messages in flight will also count in `held_count`."""
    topic = TopicState(*_TOPIC_ROW(row), name=name, held_count=InFlightCount(held_count))
    topic.configure(row.config, row.version or row.number)
    return topic


def add_topic(state: State, name: str, row: TopicRow) -> TopicState:
    """Adds the topic of a row to the state, without messages and consumers."""
    state.sqs_queues.replace(name, None, row.sqs)
    topic = state.topics[name] = new_topic(name, row, state.held_count)
    return topic


def consumer_of_row(state: State, topic: TopicState, name: str, row: ConsumerRow) -> ConsumerState:
    """Returns the consumer of a row, without cursors, attempts and messages in flight."""
    attempts, in_flight = Attempts(state.attempt_count), InFlight(topic.held_count)
    return ConsumerState(
        *_CONSUMER_ROW(row), name=name, attempts=attempts, in_flight=in_flight, lost_count=state.lost_count
    )


def add_consumer(state: State, topic: TopicState, name: str, row: ConsumerRow) -> ConsumerState:
    consumer = topic.consumers[name] = consumer_of_row(state, topic, name, row)
    topic.retry_count += consumer.retry_count
    return consumer
