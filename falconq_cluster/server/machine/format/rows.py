"""Stored values other than messages: one Struct for each kind.

Rules:
- A stored value is a version byte and a msgpack array of the Struct's fields.
- Fields are never reordered, reused or removed; new ones go to the end with a default, so old rows stay readable.
- A change in the bytes that older nodes would write is first enabled by a version command (P18). Until then a field
  that is new has its default, and is left out (`Row.written_count`).
- Maps are written in key order.
- A time has one of the types of machine/times.py, by which a move to another shard shifts it.
"""

import struct
from enum import IntEnum
from functools import cache
from operator import ne
from typing import Annotated, ClassVar

import msgspec
from msgspec.structs import astuple, replace

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.commands.consumers import ConsumerConfig, Ordering
from falconq_cluster.server.machine.commands.deliver import Range
from falconq_cluster.server.machine.commands.directory import CopiedToken, CopyState, Entry
from falconq_cluster.server.machine.commands.imports import StagedTopic
from falconq_cluster.server.machine.commands.schedules import RunOutcome, ScheduleOptions, ScheduleOwner, Span, Timing
from falconq_cluster.server.machine.commands.sqs import QueueConfig
from falconq_cluster.server.machine.later_settings import (
    CONSUMER_DEFAULTS,
    LATER_TOPIC_DEFAULTS,
    LaterConsumerSettings,
    LaterTopicSettings,
)
from falconq_cluster.server.machine.stored_settings import (
    NO_FAIRNESS,
    NO_QUOTAS,
    NO_RATE,
    Fairness,
    Quotas,
    Rate,
    TopicConfig,
)
from falconq_cluster.server.machine.times import DurationMs, ElapsedMs, ElapsedMsOrZero, LogTimeMs, TimeKind
from falconq_cluster.server.machine.versions import FIRST_VERSION

ROW_VERSION = 1

_DOUBTED_MS_MAX = 7 * 86_400_000
_VERSION_BYTE = bytes((ROW_VERSION,))
_encoder = msgspec.msgpack.Encoder(order="deterministic")

DueRetry = tuple[ElapsedMs, int, int]
"""(time from which it is ready, partition, offset) of a stored retry."""
ExpiringRetry = tuple[LogTimeMs, int, int]
"""(time at which it expires, partition, offset) of a stored retry."""
Timer = tuple[ElapsedMs, bytes]
"""(time at which it is due, hash of a partition key) of a timer that ends a key's throttling or deletes its usage."""


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base of all stored values."""

    written_count: ClassVar[int] = 0
    """This many fields are always written, or all of them if it is 0.

    The number never changes, so adding a field does not change the bytes of existing rows.
    """


class MetaRow(Row, frozen=True):
    """The last log entry that this store has applied."""

    applied_index: int
    applied_term: int
    log_time_ms: LogTimeMs
    digest: bytes
    """Rolling hash over everything written up to the applied index (P18)."""
    elapsed_ms: ElapsedMs
    """The highest elapsed time with which a leader has stamped any applied entry (P11)."""


class MemberChanges(msgspec.Struct, frozen=True, array_like=True):
    """The part of the `ClusterRow` that exists only once members were added or removed in a running cluster."""

    index: int
    """Log index of the latest change."""
    addresses: dict[str, str]
    """The address of each added node. Until it is in `ClusterRow.members`, it is a learner and does not vote."""
    leaving: tuple[str, ...] = ()
    """Nodes that are to be removed."""


class ClusterRow(Row, frozen=True):
    """The cluster's id and members (P5). Every release reads it, also one that is too old for the other rows."""

    written_count: ClassVar[int] = 6
    cluster_id: str
    """It is empty until the cluster has formed. Before that, the row may exist to hold the version of restored data."""
    members: dict[str, str]
    """The id of each member's disk, or "" for a member that has no disk yet."""
    record_index: int
    """Log index of the entry that last changed `members`."""
    retired: tuple[str, ...] = ()
    """Ids of disks that were replaced, the oldest first: they are refused (P4)."""
    origin: str = ""
    """The id of the recovered or restored data from which the cluster was formed. The cluster itself has a new id."""
    version: int = FIRST_VERSION
    """The cluster version, whose formats all members can read (machine/versions.py)."""
    changes: MemberChanges | None = None


class OriginRow(Row, frozen=True):
    """The last applied command of one origin (P9)."""

    epoch: int
    last_sequence: int
    nonce: bytes


class TokenRow(Row, frozen=True):
    """An access token."""

    written_count: ClassVar[int] = 4
    digest: bytes
    """SHA-256 of the token."""
    roles: tuple[str, ...]
    created_ms: LogTimeMs
    expires_ms: LogTimeMs
    """Log time from which on it is refused; 0 for never."""
    quotas: Quotas = NO_QUOTAS
    token_set: str = ""
    """The name of the set of declared tokens to which it belongs, if any. Only shard 0 knows it."""

    @property
    def copied(self) -> CopiedToken:
        return CopiedToken(self.digest, self.roles, self.created_ms, self.expires_ms, self.quotas)


class RevokedRow(Row, frozen=True):
    """Records a revoked secret, with the token that last had it."""

    name: str
    token: CopiedToken
    revoked_ms: ElapsedMs


class DueShift(msgspec.Struct, frozen=True, array_like=True):
    """The progress of moving the due times of delayed messages after log time was set back by `step_ms`."""

    step_ms: DurationMs
    id_index: int
    """Messages with a lower index in their id were delayed before the step."""
    next_key: bytes


class ClockRow(Row, frozen=True):
    """Records when log time was set back or has jumped forward (machine/operations/clock.py)."""

    written_count: ClassVar[int] = 4
    offset_ms: DurationMs = 0
    """The total by which log time was set back. An entry's log time is the leader's timestamp minus this."""
    set_back_ms: LogTimeMs = 0
    """The log time after the last step back, or 0 without one."""
    jumps: tuple[tuple[LogTimeMs, LogTimeMs], ...] = ()
    """The log times before and after each of the last large jumps forward."""
    shift: DueShift | None = None
    set_back_index: int = 0
    """Log time was not set back after the entry with this `Transaction.id_index`.

    It is 0 if log time was never set back, and before cluster version 11.
    """
    ahead_ms: DurationMs | None = None
    """Log time minus elapsed time after the last step back, if that was made in cluster version 11 or later."""
    upgrade_ahead_ms: DurationMs | None = None
    """Log time minus elapsed time when the cluster rose to version 11, if it had delayed messages then."""

    def published_ms(self, stamp_ms: int, now_ms: int) -> int:
        """Returns when a message with this timestamp counts as published.

        A timestamp in the future is from before log time was set back, so the time right after that step replaces it.
        """
        return self.set_back_ms if stamp_ms > now_ms and self.set_back_ms else stamp_ms

    def age_ms(self, stamp_ms: int, now_ms: int) -> int:
        """Returns the age of a message for retention. The time that large forward jumps have skipped does not count."""
        since_ms = self.published_ms(stamp_ms, now_ms)
        age_ms = now_ms - since_ms
        for start_ms, end_ms in self.jumps:
            age_ms -= max(end_ms - max(start_ms, since_ms), 0)
        return age_ms

    def trusted_ms(self, now_ms: int) -> int:
        """Returns the log time minus its recent forward jumps, which may be mistakes that are yet to be undone.

        A jump counts as recent until as much time has passed as it skipped, and for a week at most.
        """
        spans = ((end_ms - start_ms, now_ms - end_ms) for start_ms, end_ms in self.jumps)
        return now_ms - sum(jump_ms for jump_ms, since_ms in spans if since_ms < min(jump_ms, _DOUBTED_MS_MAX))


class DirectoryRow(Row, frozen=True):
    """An entry of the shards' directory."""

    entry: Entry


class CopyRow(Row, frozen=True):
    """The state of this group's copy of the directory."""

    state: CopyState


class ArrivalRow(Row, frozen=True):
    """A family that this shard is to fetch, in a move that its copy of the directory does not record."""

    number: int
    """Families with the same number move together, and the lowest number goes first."""


class FenceRow(Row, frozen=True):
    """A family whose topics are in this shard, but accept no requests because the family is moving between shards."""

    since_ms: ElapsedMs
    """The elapsed time at which its leases stopped running."""
    position: int
    """The position of the directory entry that blocked the family, or 0 while its copied topics are being loaded."""


class Staging(msgspec.Struct, frozen=True, array_like=True):
    """An unfinished copy of families from another shard, the source.

    The copied rows are in the store, under topic numbers that no topic has yet.
    """

    families: tuple[str, ...]
    attempt: bytes
    page_count: int
    shift_ms: DurationMs
    """Adding this to an elapsed time of the source shard gives the same moment in this shard's elapsed time."""
    numbers: tuple[tuple[int, int], ...]
    """Each topic's number in the source and its number here, if the source is before cluster version 10."""


class StagedRow(Row, frozen=True):
    """A topic that is being copied, or whose abandoned copy is yet to be erased."""

    number: int
    """Its number in this shard."""
    topic: StagedTopic | None
    """It is None if the source has deleted the topic meanwhile."""


class ImportsRow(Row, frozen=True):
    written_count: ClassVar[int] = 2
    id_shift: int = 0
    """This is added to the log index in new message ids, and in the numbers of new topics and consumers.

    They are then higher than those that came here from another shard's log (P14).
    """
    staging: Staging | None = None
    grace_ms: DurationMs = 0
    """The unfinished copy extends each running lease by this much, to make up in advance for the pause of the move."""


class RedriveRow(Row, frozen=True):
    """The pace of a redrive, and its end."""

    until_ms: LogTimeMs = 0
    """The log time at which the redrive was requested. Messages that died later are not redriven."""
    rate: int = 0
    """Messages a second at most; 0 for no limit."""
    credit: int = 0
    """The unused allowance of the rate at `at_ms`, in thousandths of a message."""
    at_ms: ElapsedMsOrZero = 0
    """The elapsed time at which the redrive last moved messages."""


class MoveStatus(IntEnum):
    """The state of an SQS task that moves messages out of a dead-letter queue. The last three are failures."""

    RUNNING = 1
    COMPLETED = 2
    CANCELLED = 3
    NO_DESTINATION = 4
    NO_SOURCE = 5
    """A message can't be returned, because it names no source queue whose dead letter it could be."""
    OVER_QUOTA = 6


class MoveTask(Row, frozen=True):
    """A task that moves the messages of a dead-letter queue. Its topic's redrive fields hold its pace."""

    id: str
    destination: str
    rate: int
    """The most messages to move per second, or 0 for no limit. An empty `destination` returns each to its source."""
    started_ms: LogTimeMs
    total_count: int
    moved_count: int
    status: MoveStatus


class QueueRow(Row, frozen=True):
    """What makes a topic an SQS queue. All times are log times."""

    config: QueueConfig
    version: int
    """This number changes whenever `config` is set."""
    created_ms: LogTimeMs
    modified_ms: LogTimeMs
    owns_topic: bool
    """Whether the topic was created with the queue."""
    id_seed: str
    """Message ids are derived from this text, so they are unique across clusters and survive a restore."""
    has_groups: bool = False
    """Whether a message with a group was sent to this standard queue."""
    held_until_ms: LogTimeMs = 0
    """Messages that were sent before the queue's delay was shortened may be delayed until this time."""
    tasks: tuple[MoveTask, ...] = ()
    """The latest move tasks, newest first. Only the first can be running."""


class OutcomeTotals(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a topic keeps in memory of its jobs' outcomes (machine/delivery/outcomes.py)."""

    message_count: int = 0
    """The topic has this many messages whose outcomes are to be kept. Without any, settlements look nothing up."""
    size_bytes: int = 0
    """The size of the topic's rows in the tables `keys.OF_OUTCOMES`, as it counts toward limits of bytes."""
    next_ms: ElapsedMsOrZero = 0
    """No row of the topic's outcomes is due to be checked or deleted before this time. It is 0 if none ever is."""


class Sweep(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A pass through a topic's outcomes that deletes some before their time (machine/operations/forgetting.py)."""

    ended_ms: ElapsedMsOrZero = 0
    removed_ms: LogTimeMs = 0
    """The sweep deletes the outcomes of jobs that ended before one moment, which these two fields give in both clocks.

    If both are 0, it deletes only the `DeadRow`s and `UniqueRow`s that are no longer needed.
    """
    at: tuple[ElapsedMsOrZero, int, int, int, str] = (0, 0, 0, 0, "")
    """Where the sweep goes on, as the fields of a `keys.Kept`.

    If the time is 0, the other fields name a `DeadRow`, `UniqueRow`, `JobsRow` or `EndsRow` instead of a timer.
    """
    has_deleted: bool = False
    """Whether another pass must follow, because this one has deleted something or was begun for an earlier moment."""


class LeftBehind(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Counts the letters that a deleted topic has left in a dead-letter topic."""

    topic: str
    """The deleted topic's name."""
    id_index: int
    """The ids of its letters have a lower index than this."""
    gone_count: int
    """None of them is left once this many messages in all have left the dead-letter topic."""


class TopicRow(Row, frozen=False):  # type: ignore[misc]
    """The stored fields of a topic. `TopicState` inherits them, so they are not frozen."""

    written_count: ClassVar[int] = 8
    number: int
    created_ms: LogTimeMs
    config: TopicConfig
    version: int = 0
    """The version of the settings, made from the log position of their last change. 0 stands for `number`."""
    is_dead_letters: bool = False
    """It is for dead letters of other topics, so its own messages are never dead-lettered."""
    redrive_left: int = 0
    """Dead letters that are still to be moved back."""
    redrive_to: str = ""
    """The topic that receives redriven dead letters whose original topic is gone."""
    redrive: RedriveRow = RedriveRow()
    quotas: Quotas = NO_QUOTAS
    purged_to: bytes = b""
    """Delayed messages whose keys are below this one were purged, although the store may still hold them."""
    tombstone_count: int = 0
    """The number of messages that were removed one by one, as by a cancellation, but whose offsets are still retained.

    Before cluster version 11, it counts only dead letters.
    """
    fairness: Fairness = NO_FAIRNESS
    edited_ms: LogTimeMs = 0
    """The log time at which an undelivered message last left its record batch while a consumer had per-key queues.

    Those queues may still list such a message, so they check the batches from before this time again.
    """
    sqs: QueueRow | None = None
    """If this is set, the topic has the consumer `SQS_CONSUMER`. Change it by `State.set_queue`."""
    queue_ends: tuple[int, ...] = ()
    """The end of each partition when the topic's last SQS queue was deleted. The next queue starts there."""
    first_number: int = 0
    """The number that it had in the shard that created it, which SQS receipts name. It is 0 if it has never moved."""
    redrive_index: int = 0
    """Dead letters with a lower index in their id predate the redrive, even after a reset of the clock."""
    outcomes: OutcomeTotals = OutcomeTotals()
    redrives_to_failed: bool = False
    """Whether the redrive gives each dead letter only to the consumer that failed."""
    has_expiring: bool = False
    """Whether it may have a message with a time to live, or a cancelled one. It is set from cluster version 11 on."""
    purged_ms: LogTimeMs = 0
    """The time of its last purge, if it had kept outcomes then."""
    history_count: int = 0
    """The number of its `DeadRow`s that count toward limits."""
    letters_gone: int = 0
    """This many dead letters had left the topic's dead-letter topics when the last `sweep` of its outcomes began."""
    sweep: Sweep | None = None
    default_priority: str = ""
    """The priority of messages that name none, or "" for the least urgent. A publish's origin applies it."""
    messages_gone: int = 0
    """The number of messages that had left the topic when the last `sweep` of its outcomes began.

    The next sweep begins once enough more have left. `note_jobs_gone` lowers this number, so that other removed jobs
    count toward that too.
    """
    unique_count: int = 0
    """The number of its `UniqueRow`s."""
    result_bytes: int = 0
    """The part of `outcomes.size_bytes` that results take. It is too low while some are from before version 11."""
    unique_bytes: int = 0
    """The part of `outcomes.size_bytes` that its `UniqueRow`s take."""
    later: LaterTopicSettings = LaterTopicSettings()
    """The settings from after cluster version 1 that have no field above, and differ from their defaults."""
    lost_count: int = 0
    """The dead letters or jobs that retention has dropped while no consumer was there to count them as lost."""
    mark: tuple[int, ...] = ()
    """The number and the size of the topic's jobs when it became too full for ordinary writes, or () while they fit.

    Only writes with `Claim.is_circular`, such as a forward from the topic to itself, may add a bounded amount beyond
    this mark (machine/room/rule.py).
    """
    superseded_count: int = 0
    """The number of its `UniqueRow`s of superseded jobs. Pulls look for such jobs only if this is not 0."""
    has_flow_jobs: bool = False
    """Whether it has ever had a step, or a cancelled first job. Only then do pulls look for cancelled flows."""
    awaited_until_ms: ElapsedMsOrZero = 0
    """Until then it may have a final job or a step before one, whose flow still keeps its results."""
    full_stages: tuple[str, ...] = ()
    """The full topics to which its jobs have led. They hold back its new jobs (machine/room/later_stages.py)."""
    passing_mark: tuple[int, ...] = ()
    """The number and the size of the topic's unfinished jobs when other keys began to pass a paused one, or ().

    It bounds what those keys add (machine/room/paused_backlog.py).
    """
    drops_by_choice: bool = False
    """Whether its overflow drops messages and was set in cluster version 14 or later, so that it is no old default."""
    key_limit_count: int = 0
    """The number of its `KeyLimitRow`s."""
    key_rate_count: int = 0
    """The number of those that have a rate."""
    created_index: int = 0
    """The ids of its messages have at least this index. It is 0 for a topic from before cluster version 15."""
    left_behind: LeftBehind | None = None

    def is_awaited(self, elapsed_ms: int) -> bool:
        """Whether an open flow may need one of its jobs in order to end."""
        return elapsed_ms < self.awaited_until_ms

    @property
    def later_settings(self) -> LaterTopicSettings:
        """All settings that were introduced after cluster version 1, with defaults for those that are not set."""
        fairness = self.fairness
        own = LaterTopicSettings(self.quotas, fairness.policy, fairness.in_flight_per_key_max, self.default_priority)
        return LATER_TOPIC_DEFAULTS.updated(self.later).updated(own)

    def store_later(self, settings: LaterTopicSettings) -> None:
        """Stores all settings from after cluster version 1, each in its own field or, without one, in `later`."""
        rest = settings.without_defaults().named
        self.quotas = rest.pop("quotas", NO_QUOTAS)
        self.fairness = Fairness(rest.pop("fairness", NO_FAIRNESS.policy), rest.pop("in_flight_per_key_max", 0))
        self.default_priority = rest.pop("default_priority", "")
        self.later = LaterTopicSettings(**rest)


class DeletionRow(Row, frozen=True):
    """Deleted data whose keys are not all erased yet: a topic, a consumer, expired dedupe rows or purged messages."""

    written_count: ClassVar[int] = 4
    topic: int
    next_key: bytes
    """All its keys below this one are gone."""
    consumer: int = 0
    """Number of the deleted consumer; 0 if there is none."""
    generation: int = 0
    """The number of the expired generation (group) of dedupe rows to erase, or 0 if there is none."""
    purged_to: bytes = b""
    """The key below which the topic's delayed messages were purged.

    If none of `consumer`, `generation` and `purged_to` is set, the whole topic is deleted.
    """
    purged_name: str = ""
    """The name of the purged topic, if the erasure has to record the outcomes of its messages."""
    frees_disk: bool = False
    """Whether the generation was dropped for lack of disk space, so that nodes should compact what is erased."""

    @property
    def is_topic(self) -> bool:
        return not self.consumer and not self.generation and not self.purged_to


class LevelCounts(Row, frozen=True):
    """Totals of one level of a partition since its creation; the fields are those of `state.LevelState`."""

    appended_count: int
    appended_bytes: int
    trimmed_count: int = 0
    trimmed_bytes: int = 0
    trimmed_to: int = 0
    trimmed_base: int = 0
    first_offset: int = 0
    first_ms: LogTimeMs = 0
    erased_to: int = 0


class History(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where a partition's stored messages differ from what was published to it (machine/state/history.py)."""

    removed_to: int = 0
    """The offset after the last published message that was removed."""
    removed_ms: LogTimeMs = 0
    """The log time at which that message was published, or a later one."""
    retried_to: int = 0
    """The offset after the last retry."""


class PartitionRow(Row, frozen=True):
    written_count: ClassVar[int] = 3
    first_offset: int
    """Lowest retained offset; `next_offset` if nothing is retained."""
    next_offset: int
    levels: list[LevelCounts]
    """Levels added since the row was written are missing: they are empty."""
    gap_counts: tuple[int, ...] = ()
    """By level, `gap_count` of `state.LevelState`. It is empty without gaps."""
    head_bytes: tuple[int, ...] = ()
    """By level, `head_bytes` of `state.LevelState`. It is empty if all are 0."""
    history: History | None = None
    """It is None until something is removed or retried in cluster version 15 or later."""


class AdditionRow(Row, frozen=True):
    """Records that partitions were added to a topic.

    A key that now goes to a new partition may still have messages in an older one, below the offset in `ends`.
    """

    ends: tuple[int, ...]
    """Next offset of each older partition at the time of the addition."""


RUN = struct.Struct("<HQQIQIQQ")
"""The format of a *run*, which stands for successive messages in the queue of one partition key.

The fields are the partition, the first offset, the number of earlier messages in the level, and the count. Their record
batch's base offset, average record size, log time and expiry follow.
"""


class KeyQueue(msgspec.Struct, array_like=True, gc=False):
    """The waiting messages of one key in one level (machine/delivery/key_queues.py)."""

    level: int
    count: int
    head: bytes
    """The positions of the first messages, as packed `RUN`s. It is empty only while `count` is 0."""
    tail: bytes = b""
    """The positions of the last messages. Those between `head` and `tail` are in rows of their own, called pages."""
    first_page: int = 0
    end_page: int = 0
    next_key: bytes = b""
    """The hash of the key whose turn follows in this level. It is empty while this queue may not take turns."""


def shifted_retry_runs(runs: bytes, by_ms: int) -> bytes:
    """Adds `by_ms` to the time of each packed `RUN` from a key's queue of retries.

    In such a queue, the field for the log time holds the elapsed time at which the retry became ready.
    """
    return b"".join(RUN.pack(*rest, at_ms + by_ms, expiry) for *rest, at_ms, expiry in RUN.iter_unpack(runs))


def _shifted_retries(queue: KeyQueue, by_ms: int) -> KeyQueue:
    return replace(queue, head=shifted_retry_runs(queue.head, by_ms), tail=shifted_retry_runs(queue.tail, by_ms))


class KeyRow(Row, frozen=True):
    """The queues of one key, the least urgent first; from cluster version 8 on."""

    written_count: ClassVar[int] = 1
    queues: list[KeyQueue]
    retries: list[Annotated[KeyQueue, TimeKind("runs with elapsed times", _shifted_retries)]] = []
    """The key's due retries, by priority. Each shares its turns with the item of `queues` that has the same priority.

    That item always exists.
    """
    retried_levels: int = 0
    """Bit n is set if the key's last turn in level n went to a retry, so that a new message goes next."""
    is_throttled: bool = False
    """Whether the key has used up its delivery rate, and takes no turns until a timer ends the throttling."""


class Ring(msgspec.Struct, array_like=True, gc=False):
    """The keys that take turns in one level. The queue of the last one names the first as its next."""

    count: int = 0
    first: bytes = b""
    last: bytes = b""


class KeyIndex(msgspec.Struct, array_like=True):
    """What a consumer keeps in memory of its key queues, which list the waiting messages of each partition key."""

    number: int = 0
    """The number under which the queues' rows are stored.

    It is 0 if the consumer has no queues. Messages ahead of its cursors may still be marked as delivered then.
    """
    ordering: Ordering = Ordering.NONE
    in_flight_max: int = 0
    """The consumer's ordering and the topic's limit for each key, for which the queues were built."""
    count: int = 0
    """The number of messages in all queues, including those that are gone and will be skipped."""
    rings: list[Ring] = []
    """For each priority level, the keys that take turns. A level that is missing has none."""


class RetrySummary(msgspec.Struct, array_like=True, gc=False):
    """What a consumer keeps in memory of its stored retries of one priority (machine/delivery/retries.py)."""

    count: int = 0
    first: DueRetry | None = None
    """No retry comes before this one in the order of `keys.RETRY_DUE`. It is None if that table has none."""
    sorted_to: DueRetry | None = None
    """The retries up to this one have been sorted into the queues of their partition keys, except those in `late`."""
    unsorted: DueRetry | None = None
    """Sorting into the keys' queues goes on here, since no retry lies between `sorted_to` and this position.

    It is None if there is no retry after `sorted_to`.
    """
    late: tuple[DueRetry, ...] = ()
    queued_count: int = 0
    """The number of retries in the keys' queues, including those that are gone and will be skipped."""


class RetryTallyRow(Row, frozen=True):
    """Counts the messages of one partition key that wait for a retry in the store, if the key is ordered or limited."""

    count: int
    positions: tuple[tuple[int, int], ...] = ()
    """(partition, offset) of each, in order, if the key is ordered."""


class LastError(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An error that workers gave with a nack or a rejection."""

    text: str
    at_ms: LogTimeMs
    """The log time at which it was last given."""
    count: int
    """How often workers gave it since it entered the list of last errors."""


class ErrorsRow(Row, frozen=True):
    """A consumer's last errors, the newest first (machine/delivery/failures.py)."""

    written_count: ClassVar[int] = 1
    errors: tuple[LastError, ...]
    positions: tuple[tuple[int, int] | None, ...] = ()
    """For each error, the partition and offset of the message that had it last. It is empty before version 10."""


class UsageRow(Row, frozen=True):
    """How much of a delivery rate is used up and has not drained yet (machine/delivery/rates.py)."""

    at_ms: ElapsedMsOrZero = 0
    """The elapsed time of the last delivery."""
    amount: int = 0
    """The usage at that time, in millionths of a message."""


class Pause(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A pause of a consumer or of one key. Nothing is delivered for it before `until_ms`."""

    until_ms: ElapsedMs
    reason: str = ""
    key: str = ""
    """The paused key, if the pause is of one. It is kept here because the key of its row has only a hash."""


class KeyUsageRow(UsageRow, frozen=True):
    """The usage of one key."""

    written_count: ClassVar[int] = 2
    pause: Pause | None = None


class DeliveryLimits(msgspec.Struct, array_like=True, gc=False):
    """What a consumer keeps in memory of its delivery rates."""

    total: Rate = NO_RATE
    per_key: Rate = NO_RATE
    usage: UsageRow = UsageRow()
    """The usage of the total rate. The usage of each key is in the store."""
    next_unthrottle: Timer | None = None
    first_usage: Timer | None = None
    """The earliest timer that ends a key's throttling, and the earliest that deletes a key's usage.

    Each may be None.
    """


class LastRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest run of a schedule."""

    at_ms: LogTimeMs
    """The log time at which it happened."""
    outcome: RunOutcome
    detail: str = ""
    """The id of a published message, or the error code of a refusal."""


class ScheduleRow(Row, frozen=True):
    """A schedule, without its message. All times are log times."""

    written_count: ClassVar[int] = 9
    timing: Timing
    options: ScheduleOptions
    version: int
    """This number changes with the timing, the options, the message and the owner."""
    created_ms: LogTimeMs
    next_ms: LogTimeMs
    """This is 0 if no run follows. During a pause it is the run that was next when the pause began."""
    is_paused: bool = False
    last: LastRun | None = None
    counts: tuple[int, int, int, int] = (0, 0, 0, 0)
    """The number of runs with each `RunOutcome`, in that order."""
    last_message: tuple[int, int, int, int] | None = None
    """The partition, level, offset and ordinal of the last message that it has published."""
    owner: ScheduleOwner | None = None
    last_id: tuple[int, int] | None = None
    """The id of the last published message, by which it is found after an edit has moved it."""
    checked_to: str = ""
    """While a run checks over several log entries whether the last message is settled, this says how far it is.

    All consumers up to this name have settled that message.
    """
    streak: Span | None = None
    """The planned times of the first and the last run since a run was last missed."""
    spans: tuple[Span, ...] = ()
    """The earlier values of `streak`, in order. They keep those runs from being repeated after log time is set back."""
    skipped_in_row: int = 0
    """The runs that were skipped since the last one that was not. It is counted from cluster version 10 on."""
    keep_ms: DurationMs = 0
    """The outcomes of its messages are kept for this long."""


class ConsumerRow(Row, frozen=False):  # type: ignore[misc]
    """The stored fields of a consumer. `ConsumerState` inherits them, so they are not frozen."""

    written_count: ClassVar[int] = 11
    number: int
    created_ms: LogTimeMs
    last_partition: int
    """The partition served last; ties go to the one after it (P16). -1 if none was served."""
    served: tuple[int, ...] = ()
    """For each priority level, the messages delivered in the current round of weighted scheduling. Missing means 0."""
    turns: tuple[int, ...] = ()
    """By level, the partition that weighted scheduling served last. Missing levels: none."""
    config: ConsumerConfig = ConsumerConfig()
    is_paused: bool = False
    """Nothing is delivered to it."""
    used_ms: ElapsedMsOrZero = 0
    """Elapsed time of its last use, to the minute."""
    delivery_number: int = 0
    """Number of the last delivery to an event stream."""
    stream: bytes = b""
    """Nonce of the last exclusive event stream."""
    returned_levels: int = 0
    """Bit n is set if level n last delivered a retry, so that a new message goes next.

    For the consumer of an SQS FIFO queue it is the reverse: the bit is set if a new message group went ahead of a
    retry, so that the retry goes next.
    """
    messages_per_key: int = 1
    """The most messages of one ordering key that a pull takes."""
    key_index: KeyIndex | None = None
    retries: tuple[RetrySummary, ...] = ()
    """For each priority, a summary of the messages that wait for a retry in the store. It is empty if none does."""
    failed_count: int = 0
    """Deliveries that ended in a nack, a rejection or an expired lease."""
    open_turns: tuple[tuple[int, int], ...] = ()
    """Each (level, count) says how many messages are left of a key's turn that the end of a large pull cut short."""
    rates: DeliveryLimits | None = None
    first_expiry: ExpiringRetry | None = None
    """None of the retries that wait in the store expires before this one. It is None if none has a time to live."""
    replays_below: int = 0
    """A message below this offset may have died before the consumer's start or last seek (delivery/replays.py)."""
    later: LaterConsumerSettings = LaterConsumerSettings()
    """The settings from after cluster version 1 that have no field above, and differ from their defaults."""
    resumed_ms: ElapsedMsOrZero = 0
    """When the consumer was created, or used again after a long idle time.

    It is set only if the topic has `retention.acked` at that time.
    """
    solved_crash: int = 0
    """Identifies the last crash of a worker whose cause is known, by its `Crashes.reported_in`.

    One of that crash's jobs has crashed again while it ran alone, so the others are no longer suspected.
    """
    pause: Pause | None = None
    """The pause of the whole consumer, which may be over.

    While this or `keys_paused_ms` is set, `rates` is not None, even if the consumer has no rate limit.
    """
    keys_paused_ms: ElapsedMsOrZero = 0
    """All pauses of single keys are over by this time. It is 0 once no key's row has a pause."""
    has_taken_in_turn: bool = False
    """Whether the queues of its partition keys may still list messages that were cancelled for this consumer."""
    expires_by_choice: bool = False
    """Whether it was given an expiry in cluster version 14 or later, so that a week is not the old default."""
    counts_running: bool = False
    """Whether the limit of an unordered key leaves out its retries, as it does from cluster version 14 on.

    It is set once a key has a limit.
    """

    @property
    def batch_size(self) -> int:
        return self.later.batch_size or 1

    @property
    def later_settings(self) -> LaterConsumerSettings:
        """All settings that were introduced after cluster version 1, with defaults for those that are not set."""
        rates = self.rates or DeliveryLimits()
        own = LaterConsumerSettings(self.messages_per_key, rates.total, rates.per_key)
        return CONSUMER_DEFAULTS.updated(self.later).updated(own)

    def store_later(self, settings: LaterConsumerSettings) -> None:
        """Stores all settings from after cluster version 1 except the rates, which `set_rates` stores."""
        rest = replace(settings, rate=None, key_rate=None).without_defaults().named
        self.messages_per_key = rest.pop("messages_per_key", 1)
        self.later = LaterConsumerSettings(**rest)


class CursorPosition(Row, frozen=True):
    """A consumer's position in one level of a partition."""

    batch_offset: int
    """Base offset of the record batch in which `next_offset` lies; equal to it between two batches."""
    next_offset: int
    """The messages of this level before it are delivered, those from it on are not."""
    delivered_count: int
    """Counted from the level's first message; includes messages trimmed before they were delivered."""
    lost_count: int = 0
    """Messages that were trimmed before they were delivered or settled."""


class KeyPosition(Row, frozen=True):
    """The further fields of a `state.Cursor`, which are stored only once partition keys take turns."""

    taken_count: int
    is_behind: bool
    indexed: CursorPosition | None


class CursorRow(Row, frozen=True):
    """A consumer's cursors in one partition, one per level. Missing cursors are at 0 (P16)."""

    written_count: ClassVar[int] = 1
    levels: list[CursorPosition]
    by_key: tuple[KeyPosition, ...] = ()
    retries: tuple[tuple[int, int], ...] = ()
    """By level, `retry_count` and `retry_from` of `state.Cursor`."""
    gaps_ahead: tuple[int, ...] = ()
    """By level, `gaps_ahead` of `state.Cursor`. It is empty if all are 0."""
    retries_passed_to: tuple[int, ...] = ()
    """By level, `retries_passed_to` of `state.Cursor`. It is empty if all are 0."""


class AttemptRow(Row, frozen=True):
    """The result of a pull, returned again if the pull is repeated."""

    written_count: ClassVar[int] = 6
    attempt: str
    until_ms: ElapsedMs
    """Elapsed time at which it expires."""
    ranges: list[Range]
    start_offsets: list[tuple[int, int]]
    """(partition, lowest offset that had not been delivered), in the order of service."""
    worker: str = ""
    """The worker that made the attempt; empty if it named none."""
    counts: list[tuple[int, int]] = []
    """For each range, the `delivery_count` and `acquired_count` of `commands.LeasedRange`.

    It is empty if all are first deliveries.
    """
    leased_until_ms: ElapsedMsOrZero = 0
    """The elapsed time at which the pull's leases end, or 0 if it took none."""


class Crashes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a message's deliveries say about whether it ends its worker's process (machine/delivery/crashes.py)."""

    lost_count: int = 0
    """The leases that expired while other jobs may have run beside it. They are among its failed deliveries."""
    count: int = 0
    """How often its process ended while it ran alone."""
    is_suspect: bool = False
    """Whether it must run alone."""
    is_alone: bool = False
    """Whether it runs alone under its present lease."""
    is_last_try: bool = False
    """Whether a nack of its present lease makes it dead.

    If this is set, `InFlightRow.is_last` only says whether an expiry of the lease does so too.
    """
    reported_in: int = 0
    """Identifies the job's first crash by the `id_index` of the log entry in which a supervisor reported it.

    All jobs that ran in the crashed process have the same value. It becomes -1 after a further crash, or once the job
    is no longer suspected.
    """
    postponed_count: int = 0
    """How often it was postponed while it was suspected of a crash."""


class InFlightRow(Row, frozen=True):
    """A message in flight: leased and not settled, waiting for redelivery, or blocked by its ordering key."""

    written_count: ClassVar[int] = 16
    level: int
    """The level in which it is stored."""
    batch_offset: int
    size_bytes: int
    """The batch's average record size, as counted against a pull's `bytes_max`."""
    priority: int
    """The priority level with which it is redelivered. A nack can make this differ from `level`."""
    failed_count: int
    """Deliveries that ended in a nack or an expired lease."""
    acquired_count: int
    nonce: bytes
    """Nonce of the pull that delivered it. It stays after the lease expires; empty after a nack or a release."""
    until_ms: ElapsedMsOrZero
    """Elapsed time at which the lease ends; without a nonce, at which it may be redelivered."""
    backoff_ms: DurationMs
    """Delay between the end of the lease and redelivery."""
    is_last: bool = False
    """This is the last delivery: if it fails, the message is dead."""
    reason: str = ""
    """Why it is dead; empty if it is not."""
    number: int = 0
    """Number of its delivery to an event stream; 0 without one, and after a release or nack."""
    order_key: bytes = b""
    """Messages with the same ordering key are delivered one at a time. It is empty if the message has none.

    From cluster version 8 on, the key's hash is followed by the message's rank among those of its key
    (machine/state/key_holders.py).
    """
    is_blocked: bool = False
    """It was never delivered: another message of its ordering key goes first."""
    expires_ms: LogTimeMs = 0
    """Log time from which it is no longer redelivered; 0 for never."""
    stream_before: tuple[bytes, int] | None = None
    """The message's delivery to an event stream that another has since replaced, or None without one.

    It has the first bytes of that stream's nonce, and the number of the delivery.
    """
    received: tuple[LogTimeMs, ElapsedMs] | None = None
    """The log time and the elapsed time of its latest delivery.

    In an SQS queue, and before cluster version 12, the log time is that of the first delivery instead. Before version
    10, this field is set only in SQS queues.
    """
    key_hash: bytes = b""
    """The hash of its partition key, once it was retried in that key's turn. It is empty if `order_key` has it."""
    is_postponed: bool = False
    """A worker has put it off without a failure."""
    error: str = ""
    """The last error that a nack has given."""
    is_released: bool = False
    """A worker has given it back untouched, so it goes first, whatever happened to earlier deliveries."""
    traceback: str = ""
    """The end of the traceback of the last failure."""
    has_progress: bool = False
    """Whether its progress is stored in `keys.PROGRESS`. The progress itself is not kept in memory."""
    is_cancelled: bool = False
    """Whether the job was cancelled while it ran. Unless it is acknowledged, it then ends without a dead letter.

    `is_last` is set together with this.
    """
    crashes: Crashes | None = None
    postponed_for: str = ""
    """The reason of its last postponement."""
    successor: str = ""
    """The id of the newer unique job for which it was cancelled."""

    @property
    def first_ms(self) -> int:
        return 0 if self.received is None else self.received[0]

    @property
    def try_count(self) -> int:
        """The deliveries that have failed, and the present one. Released and postponed ones don't count."""
        return self.failed_count + (1 if self.nonce else 0)


class LeaseRunRow(Row, frozen=True):
    """Messages in flight that share one row; from cluster version 4 on."""

    lease: InFlightRow
    members: bytes
    """A little-endian bitmap. Bit i is set if the run has the message at the offset in the row's key plus i."""


class DedupeRow(Row, frozen=True):
    """The result of a deduplicated append, returned again if the append is repeated."""

    made_ms: LogTimeMs
    """Log time of the append."""
    sequence: int
    """The producer's last sequence; 0 for an idempotency key."""
    log_index: int
    digest: bytes
    """Digest of the appended records."""
    partition: int
    level: int
    base_offset: int
    count: int
    first_id: int
    places: bytes = b""
    """For an AppendMany with several parts: msgpack of their positions. The fields above then describe the first
    part. For an AppendUnique: msgpack of its `Uniqueness`."""
    due_ms: LogTimeMs = 0
    """Due time of delayed messages; `base_offset` is -1 then."""
    until_ms: ElapsedMsOrZero = 0
    """Elapsed time from which a repeat is no longer recognized."""


StoredGenerations = tuple[tuple[int, ElapsedMs, int], ...]
"""Each has its number, the elapsed time at which its last row expires, and what its rows count toward limits.

The oldest comes first.
"""


class GenerationsRow(Row, frozen=True):
    """A topic's generations, which are groups of `DedupeRow`s that are erased together."""

    written_count: ClassVar[int] = 1
    generations: StoredGenerations
    lasting: StoredGenerations = ()
    """Those of the copies by which it remembers keys for a day (machine/operations/lasting_keys.py)."""


class DelayedRow(Row, frozen=True):
    """Delayed messages."""

    written_count: ClassVar[int] = 4
    partition: int
    level: int
    records: bytes
    ttl_ms: DurationMs = 0
    until_ms: ElapsedMsOrZero | None = None
    """The elapsed time at which the messages' delay ends. If log time is set back, this gives their new due time.

    It is 0 if they were given a due time instead of a delay, and None if they are from before cluster version 11.
    """


class PlacedRow(Row, frozen=True):
    """The position of the record batch whose ids are in the key."""

    partition: int
    level: int
    base: int


def unformed(version: int) -> ClusterRow:
    """Returns the cluster record for data of this version, before a cluster has formed with it."""
    return ClusterRow("", {}, 0, version=version)


def encode_row(row: Row) -> bytes:
    # Fast path: when partition keys take turns, each turn writes a `KeyRow`.
    if type(row) is KeyRow and not (row.retries or row.retried_levels or row.is_throttled):
        return _VERSION_BYTE + _encoder.encode((row.queues,))
    if type(row) is LeaseRunRow:
        return _VERSION_BYTE + _encoder.encode((_without_defaults(row.lease), row.members))
    return _VERSION_BYTE + _encoder.encode(_without_defaults(row) if row.written_count else row)


def _without_defaults(row: Row) -> tuple[object, ...]:
    """Returns the fields as an array, without the optional ones at the end that have their defaults."""
    values, least = astuple(row), row.written_count
    first, rest = _optional_defaults(type(row))
    if values[least + 1 :] == rest:  # Fast path: a lease sets only the first optional field.
        return values[: least + (values[least] != first)]
    # Find the last field that differs from its default. A Python loop would slow down every retry for each new field.
    return values[: least + bytes(map(ne, values[least + 1 :], rest)).rfind(1) + 2]


@cache
def _optional_defaults(kind: type[Row]) -> tuple[object, tuple[object, ...]]:
    """Returns the default of the first optional field, and those of the others."""
    first, *rest = kind.__struct_defaults__[kind.written_count - len(kind.__struct_fields__) :]
    return first, tuple(rest)


_key_row_decoder = msgspec.msgpack.Decoder(KeyRow)


def decode_key_row(data: bytes) -> KeyRow:
    """A faster `decode_row` for a `KeyRow`, which is read at each turn of a partition key. Raises: CorruptionError."""
    try:
        return _key_row_decoder.decode(data.removeprefix(_VERSION_BYTE))
    except msgspec.MsgspecError:
        return decode_row(data, KeyRow)


def decode_row[RowT: Row](data: bytes, kind: type[RowT]) -> RowT:
    """Raises: CorruptionError, for another version or unreadable bytes."""
    if data[:1] != _VERSION_BYTE:
        message = f"a stored {kind.__name__} has version {data[:1].hex() or 'nothing'}, this node reads {ROW_VERSION}"
        raise CorruptionError(message)
    try:
        return msgspec.msgpack.decode(memoryview(data)[1:], type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        message = f"a stored {kind.__name__} is not readable: {error}"
        raise CorruptionError(message) from error
