"""Requests and results about topics and their partitions."""

import msgspec

from falconq_cluster.server.broker.api.sqs_queues import QueueSummary
from falconq_cluster.server.machine.later_settings import LATER_TOPIC_DEFAULTS, LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import Retention, TopicConfig, TopicSettings


class TopicRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Creates a topic or updates its settings."""

    topic: str
    is_change: bool
    """Whether the topic must exist. Omitted settings keep their values, or take their defaults in a new topic."""
    if_version: int = 0
    """The version that the topic must have. 0 is no condition, -1 means that it must exist, and -2 that it must not."""
    given: TopicSettings = msgspec.field(default_factory=TopicSettings)
    later: LaterTopicSettings = LaterTopicSettings()
    deadline_ms: int


class TopicInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The result of a request about a topic."""

    topic: str
    config: TopicConfig
    created_ms: int
    version: int
    """Changes with each update of the settings; never reused."""
    index: int
    """Log index of the state shown."""
    is_new: bool = False
    is_dead_letters: bool = False
    """It is a dead-letter topic."""
    dead_letter_count: int = 0
    """Messages in its dead-letter topic, and in its SQS dead-letter queue."""
    retained_count: int = 0
    retained_bytes: int = 0
    """`retained_count` and `retained_bytes` are totals over all priorities and partitions."""
    delayed_count: int = 0
    consumer_count: int = 0
    key_limit_count: int = 0
    key_rate_count: int = 0
    schedule_count: int = 0
    workload: int | None = None
    """The number of jobs that are running or due for its only consumer. Only a read of this one topic has it."""
    outcome_bytes: int = 0
    lost_dead_letter_count: int = 0
    fill: float | None = None
    """The used fraction of the topic's fullest limit that refuses publishes, or None without such a limit."""
    later: LaterTopicSettings = LATER_TOPIC_DEFAULTS
    queue: QueueSummary | None = None
    """None unless the topic is an SQS queue."""


class TopicBefore(msgspec.Struct, frozen=True, gc=False):
    """A topic's settings before a change, with which the new settings are compared."""

    retention: Retention
    default_level: int = 0
    has_ordered_consumer: bool = False
    ordered_partitions: int = 0
    """The number of partitions if a consumer has the ordering `partition`, and otherwise 0."""


class Removal(msgspec.Struct, frozen=True, gc=False):
    """Upper bounds of the stored messages that new settings would remove at once."""

    messages: int = 0
    unfinished: int = 0
    """Those among them that some consumer has not finished."""


class TopicDeletion(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """What a topic had when its deletion was proposed."""

    message_count: int
    """This includes the delayed ones."""
    consumer_count: int
    schedule_count: int
    dead_letter_count: int
    """The number of all messages in `dead_letter_topic`."""
    dead_letter_topic: str
    index: int = 0
    """The log index of the deletion."""


class TopicPurge(msgspec.Struct, frozen=True, gc=False):
    """The result of emptying a topic."""

    count: int
    """Messages that were removed."""
    index: int
    """Log index of the purge."""


class PartitionInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One partition of a topic, as this node sees it."""

    id: int
    leader: str | None
    first_offset: int
    next_offset: int
    bytes: int
    depth: dict[str, int] = msgspec.field(default_factory=dict)
    """Level name -> messages retained."""
    appended: dict[str, int] = msgspec.field(default_factory=dict)
    """Level name -> messages ever appended."""
