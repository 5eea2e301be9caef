"""The stored rows of topics, their partitions and their schedules. rows.py has the rules for all rows."""

from enum import IntEnum
from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.schedules import RunOutcome, ScheduleOptions, ScheduleOwner, Span, Timing
from falconq_cluster.server.machine.commands.sqs import QueueConfig
from falconq_cluster.server.machine.format.rows import Row
from falconq_cluster.server.machine.later_settings import LATER_TOPIC_DEFAULTS, LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import NO_FAIRNESS, NO_QUOTAS, Fairness, Quotas, TopicConfig
from falconq_cluster.server.machine.times import DurationMs, ElapsedMs, ElapsedMsOrZero, LogTimeMs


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
    restored_index: int = 0
    """This names a log's last restore or recovery, which reuses the offsets of what was lost. It is 0 before one."""
    restored_ends: tuple[int, ...] = ()
    """The next offset of each partition at that time."""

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
