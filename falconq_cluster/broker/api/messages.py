"""Requests and results between gateway and broker, with the field meanings of the HTTP contract.

Rules:
- A request carries its deadline in `Clock.monotonic_ms`.
- Names and numbers are valid: the gateway has checked everything that does not depend on the topic.
- Errors are raised as `FalconQError`, never returned in a field.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum

import msgspec

from falconq_cluster.broker.api.sqs_queues import QueueSummary
from falconq_cluster.broker.api.token_quota import TokenQuota
from falconq_cluster.broker.api.topic_settings import DEFAULTS, UNCHANGED, LaterSettings
from falconq_cluster.broker.api.wait import Wait
from falconq_cluster.machine.stored_settings import TopicConfig, TopicSettings
from falconq_cluster.machine.views.reading import RecordSlice

AS_RETRIED = -1
REASONS = EMPTY, PAUSED, IN_FLIGHT_FULL, RATE_LIMITED = "empty", "paused", "in_flight_full", "rate_limited"
"""Why a consumer got nothing."""


class StreamTag(msgspec.Struct, frozen=True, gc=False):
    """Identifies an event stream."""

    nonce: bytes
    is_shared: bool


class PullRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A request for a consumer's next messages. By default, each message is leased."""

    topic: str
    consumer: str
    count: int = 1
    bytes_max: int | None = None
    """Limits the message bytes in the response, but one message always fits. None uses the node's limit."""
    wait_ms: int = 0
    """How long to wait for a message before responding without one. The deadline also ends the wait."""
    wait: Wait | None = None
    """It shortens the wait of a request that was relayed or routed again."""
    is_consume: bool = False
    """A consume takes no leases and no redeliveries. It moves the consumer's cursors and reports them."""
    partition: int | None = None
    """Restricts a consume to one partition."""
    lease_ms: int | None = None
    """Duration of the leases. None uses the setting of the consumer or topic."""
    level_min: str | int | None = None
    """Least urgent level to deliver, by name or position."""
    auto_commit: bool = False
    """Messages are settled on delivery, without leases."""
    attempt: str = ""
    """A retry with the same attempt id gets the same messages. Only a consume or an auto-commit can have one."""
    worker: str = ""
    """The worker that makes the attempt. With a worker, attempt ids are increasing numbers."""
    pull_id: str = ""
    """A secret of the client, from which the nonce of the leases follows."""
    is_retry: bool = False
    """An earlier try with this `pull_id` may have leased messages, which are then the result."""
    stream: StreamTag | None = None
    """The event stream that receives the messages."""
    follows_ack: bool = False
    """Leases were settled just before, so this node can't know yet what there is to deliver."""
    may_create: bool = True
    """Whether the pull may create a missing consumer."""
    waits_for_room: bool = False
    """At a limit on messages in flight, the pull waits for room, and is refused only when its wait is over."""
    token_quota: TokenQuota | None = None
    """The quotas of the caller's token, if it has any."""
    is_revoked: Callable[[], bool] | None = None
    """Called before messages are taken, because the token may have been revoked while the request waited."""
    deadline_ms: int

    @property
    def wait_left_ms(self) -> int:
        return self.wait_ms if self.wait is None else self.wait.left_ms(self.wait_ms)


class TopicsPullRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A request for the next messages of several topics."""

    consumers: Sequence[tuple[str, str]]
    """Distinct (topic, consumer) pairs. Messages of earlier pairs go first."""
    is_fair: bool = False
    """The pairs are shuffled for each request."""
    only_watches: bool = False
    """Nothing is taken. The result has no reason for the consumers that may have messages."""
    options: PullRequest
    """Pull options for all topics. `count` and `bytes_max` are totals; `topic` and `consumer` are ignored."""


class ActionKind(IntEnum):
    """What to do with a lease; the values are those of `machine.commands.deliver.SettleKind`."""

    ACK = 1
    NACK = 2
    EXTEND = 3
    RELEASE = 4
    REJECT = 5


class LeaseAction(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One action on one lease."""

    kind: ActionKind
    lease_id: str
    ms: int = 0
    """NACK: delay before redelivery, AS_RETRIED for the topic's setting; EXTEND: new duration of the lease, from now
    on; RELEASE: for how long the message is postponed."""
    priority: str | int | None = None
    """NACK: the level in which it is redelivered; None keeps its level."""
    reason: str = ""
    """REJECT: the reason, stored with the dead letter; NACK: the worker's error."""


class SettleRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Actions on leases of one consumer, applied in order."""

    topic: str
    consumer: str
    actions: list[LeaseAction]
    deadline_ms: int


class FailedAction(msgspec.Struct, frozen=True, gc=False):
    """An action that was refused and changed nothing."""

    lease_id: str
    code: str
    detail: str


class Settled(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The outcome of a `SettleRequest`."""

    ok_count: int
    failed: list[FailedAction]
    """In the order of the request's actions."""
    index: int


def lease_id(partition: int, offset: int, nonce: bytes) -> str:
    """Returns the id that settles the message at this position while its lease lasts."""
    return f"{partition}.{offset}.{nonce.hex()}"


class Message(msgspec.Struct, frozen=True, gc=False):
    """One message of `Deliveries`, unpacked."""

    id: str
    message: bytes
    """JSON text, as published. A binary message is a string in base64."""
    priority: str
    """Name of the level."""
    offset: int
    partition: int
    timestamp_ms: int
    headers: bytes | None
    """A JSON object, as published."""
    partition_key: str | None
    delivery_count: int
    lease_id: str | None = None
    expires_ms: int = 0
    """Log time at which the lease expires."""


class DeliveredSlice(msgspec.Struct, frozen=True, gc=False):
    """Consecutive stored messages, and what their deliveries have in common."""

    stored: RecordSlice
    priority: str
    """Name of the level."""
    delivery_count: int = 0
    """0 if the messages were only read."""
    nonce: bytes = b""
    expires_ms: int = 0
    """Log time at which the leases expire, or 0 without leases."""
    first_ms: int = 0
    """In an SQS queue, the log time of the first delivery."""


class Deliveries(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The result of a pull, consume, peek or replay, or one part of an event stream.

    The messages stay packed as they are stored, so that a response is built without an object for each of them.
    """

    topic: str
    consumer: str | None = None
    """None for a peek or replay."""
    slices: Sequence[DeliveredSlice] = ()
    index: int
    """Log index of the state that the result shows."""
    reason: str | None = None
    """Why a consumer got no messages. It is one of `REASONS`."""
    lease_ids: Sequence[str] = ()
    """A few ids that together settle all leases."""
    ordering: str | None = None
    """This is `key` or `partition` if an ordered consumer has leased the messages."""
    stream: bytes = b""
    """Names the event stream. A client resumes from this name and the number of a delivery."""
    first_number: int = 0
    """In an event stream, the number of the first delivery. The others follow it."""
    partition: int | None = None
    """The single partition of a consume, peek or replay. Without one, the offsets and `cursor` are None too."""
    start_offset: int | None = None
    """For a consume, the lowest offset that was undelivered before it. For a peek, the offset at which it began."""
    next_offset: int | None = None
    """For a consume, the lowest offset that is still undelivered. For a peek or replay, where the next page starts."""
    has_more: bool = False
    """Whether a peek or replay has a next page."""
    cursor: dict[str, int] | None = None
    """For a consume, the offset after the last delivered message of each level."""
    pending: dict[str, int] | None = None
    """For a consume, the number of undelivered messages of each level."""

    @property
    def count(self) -> int:
        return sum(each.stored.count for each in self.slices)

    @property
    def messages(self) -> list[Message]:
        """Unpacks the messages, which is slow. Raises: RecordError."""
        return [
            Message(
                message.id,
                message.message,
                each.priority,
                message.offset,
                message.partition,
                message.timestamp_ms,
                message.headers,
                message.key,
                each.delivery_count,
                lease_id(message.partition, message.offset, each.nonce) if each.expires_ms else None,
                each.expires_ms,
            )
            for each in self.slices
            for message in each.stored.messages()
        ]


class TopicRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Creates a topic or updates its settings."""

    topic: str
    is_change: bool
    """Whether the topic must exist. Omitted settings keep their values, or take their defaults in a new topic."""
    if_version: int = 0
    """As in `machine.commands.topics.SetTopic`."""
    given: TopicSettings = msgspec.field(default_factory=TopicSettings)
    later: LaterSettings = UNCHANGED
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
    """Both are totals over all levels and partitions."""
    delayed_count: int = 0
    later: LaterSettings = DEFAULTS
    queue: QueueSummary | None = None
    """None unless the topic is an SQS queue."""


class TopicPurge(msgspec.Struct, frozen=True, gc=False):
    """The outcome of emptying a topic."""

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
