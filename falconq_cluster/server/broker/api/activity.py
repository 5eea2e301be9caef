"""The counts, rates and recent history of all topics and consumers, as node/monitoring/activity.py samples them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import msgspec

from falconq_cluster.server.broker.api.timings import JobTimings
from falconq_cluster.server.broker.room.waits import RoomWait

HISTORY_MS = 15 * 60_000
RATE_WINDOW_MS = 30_000
"""Current rates are means over this time."""
SILENCE_MS = 60_000
"""A consumer counts as `no_workers` after this time without a pull, and as `stalled` no sooner while jobs run."""
FAILURES_MIN = 5
"""A consumer needs at least this many failed deliveries to count as `failing`."""
LONG_WAIT_MS = 60_000
"""Writes that have waited this long for room in a topic need attention. Shorter waits are normal back-pressure."""
NEARLY_FULL = 0.8
"""A topic needs attention once it has used this share of a limit on its size."""

Status = Literal[
    "failing",
    "no_workers",
    "stalled",
    "falling_behind",
    "paused",
    "waiting_for_room",
    "rate_limited",
    "catching_up",
    "keeping_up",
]
Attention = Literal["failing", "waiting_for_room", "behind", "held_back", "long_job", "dead_letters"]
"""Why a consumer needs attention, the worst reason first."""
TopicAttention = Literal["lost_messages", "waiting_for_room", "full", "no_workers", "nearly_full"]
"""Why a topic needs attention."""
SeriesName = tuple[str, str]
"""(topic, consumer); the consumer is empty for the topic as a whole."""


class Counts(msgspec.Struct, frozen=True, gc=False):
    """Messages that moved in some period, and the change of the backlog in it."""

    published: int = 0
    delivered: int = 0
    acked: int = 0
    backlog: int = 0
    failed: int = 0

    def __add__(self, other: Counts) -> Counts:
        return Counts(
            self.published + other.published,
            self.delivered + other.delivered,
            self.acked + other.acked,
            self.backlog + other.backlog,
            self.failed + other.failed,
        )

    def __neg__(self) -> Counts:
        return Counts(-self.published, -self.delivered, -self.acked, -self.backlog, -self.failed)


class Throughput(NamedTuple):
    """Messages per second. `backlog` is the growth of the backlog, and is negative while it shrinks."""

    published: float = 0
    delivered: float = 0
    acked: float = 0
    backlog: float = 0
    failed: float = 0


NO_COUNTS = Counts()
NO_THROUGHPUT = Throughput()


@dataclass(slots=True, eq=False)
class Series:
    """What topics and consumers have in common."""

    name: SeriesName
    rates: Throughput = NO_THROUGHPUT
    backlog: int = 0
    """Messages that wait for their first delivery or for a retry."""
    in_flight: int = 0
    incomplete_until_ms: int = 0
    """Until this wall time, the history lacks counts of this topic or consumer, because too many others were busy."""
    room_wait: RoomWait | None = None
    """The longest wait for room, among the consumer's forwards or among the writes into the topic."""


@dataclass(slots=True, eq=False)
class ConsumerActivity(Series):
    """One consumer."""

    status: Status = "no_workers"
    attention: tuple[Attention, ...] = ()
    returned: int = 0
    """The part of the backlog that waits for a redelivery."""
    deliverable: int = 0
    """The part of the backlog that a worker could take now."""
    new_dead_letters: int = 0
    """The dead letters that the consumer has made within `HISTORY_MS`.

    Those from before the last moment at which its topic had no dead letters don't count.
    """
    oldest_job: tuple[int, int] | None = None
    running_ms: int = 0
    """`oldest_job` is the (partition, offset) of the job that has run longest, and this is how long it has run."""
    pulled_ms: int | None = None
    """Wall time at which a worker last pulled or waited, on any node; None if none ever did."""
    catch_up_ms: int | None = None
    """Time until its jobs are done; None unless it is `catching_up` or `rate_limited` and has finished a job."""
    has_pause: bool = False
    """Whether the consumer or one of its partition keys is paused for a limited time."""
    timings: JobTimings | None = None
    """How long its jobs have waited and run within `HISTORY_MS`; None if it has had none."""

    @property
    def needs_attention(self) -> bool:
        return bool(self.attention)

    @property
    def is_behind(self) -> bool:
        """Whether its backlog grows or will last long, whatever the cause."""
        return "behind" in self.attention or "held_back" in self.attention


@dataclass(slots=True, eq=False)
class TopicActivity(Series):
    """One topic. Its deliveries, acknowledgements, backlog and messages in flight are the sums over its consumers.

    Until a work queue has a consumer, its backlog is all that it stores.
    """

    holds_dead_letters: bool = False
    partitions: int = 1
    stored: int = 0
    stored_bytes: int = 0
    delayed: int = 0
    dead_letters: int = 0
    dead_letter_counts: Mapping[str, int] | None = None
    """The number of this topic's dead letters in each dead-letter topic or SQS queue, which other topics may share."""
    is_sqs_queue: bool = False
    is_work_queue: bool = False
    fill: float | None = None
    """The used fraction of the topic's fullest limit that refuses publishes, or None without such a limit."""
    lost_dead_letters: int = 0
    new_lost_messages: int = 0
    """The messages that retention has dropped within `HISTORY_MS`, although somebody still needed them."""
    attention: tuple[TopicAttention, ...] = ()
    consumers: Sequence[ConsumerActivity] = ()
    attention_count: int = 0
    """The number of the topic's consumers that need attention."""
    skipping_schedules: Sequence[tuple[str, int]] = ()
    """The schedules that need attention, each with the number of runs that it has skipped in a row."""


class Interval(NamedTuple):
    """One step of the history."""

    end_ms: int
    """Wall time."""
    duration_ms: int
    total: Counts
    counts: dict[SeriesName, Counts]
    """The messages that moved, by topic and consumer. Those for which nothing moved are absent."""


@dataclass(frozen=True, slots=True, eq=False)
class Activity:
    """One complete sample. Topics and consumers are sorted by name, and the next sample updates them in place."""

    read_ms: int
    """Wall time."""
    topics: Sequence[TopicActivity] = ()
    consumers: Sequence[ConsumerActivity] = ()
    history: Sequence[Interval] = ()
    """The oldest interval comes first; the last one ends at `read_ms`."""
    elapsed_ms: int = 0
    """The cluster's elapsed time at `read_ms`."""
