"""Protocols that the gateway needs from its node: the broker's service and the node's status.

Rules:
- Every failed service call raises a `FalconQError`.
- Status calls return at once, except a change of leader.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Mapping, Sequence
from typing import Protocol

import msgspec

from falconq_cluster.auth.caller import Caller
from falconq_cluster.broker.api.access import Token, TokenRequest
from falconq_cluster.broker.api.activity import Activity
from falconq_cluster.broker.api.consumers import ConsumerInfo, ConsumerRequest, SeekRequest
from falconq_cluster.broker.api.dead_letters import DeadLetterPage, DeadLettersRequest, RedriveInfo, RedriveRequest
from falconq_cluster.broker.api.entry_times import EntryTimes
from falconq_cluster.broker.api.message import ChangeRequest, ExplainedMessage, ExplainRequest, MessageId
from falconq_cluster.broker.api.messages import (
    Deliveries,
    PartitionInfo,
    PullRequest,
    Settled,
    SettleRequest,
    TopicInfo,
    TopicPurge,
    TopicRequest,
    TopicsPullRequest,
)
from falconq_cluster.broker.api.publish import ForwardRequest, PublishBatch, PublishResult
from falconq_cluster.broker.api.reading import PeekRequest, ReplayRequest
from falconq_cluster.broker.api.response_budget import ResponseBudget
from falconq_cluster.broker.api.sqs_queues import QueueInfo
from falconq_cluster.broker.api.streams import StreamPart, StreamRequest
from falconq_cluster.broker.api.token_quota import TokenLimits, TokenQuota
from falconq_cluster.broker.quotas.token_quotas import Account
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.views.keys import KeysView
from falconq_cluster.machine.views.leases import LeasesView


class Begun(Protocol):
    """Work that was begun for a client."""

    def cancel(self) -> object:
        """The client is gone."""


class Service(Protocol):
    """The broker's operations; implemented by broker/broker.py."""

    responses: ResponseBudget

    def entry_times(self, index: int) -> EntryTimes | None:
        """How a recent log entry moved on; None if it carried no request of this node."""

    async def publish(self, batch: PublishBatch, *, account: Account | None, deadline_ms: int) -> PublishResult:
        """Charges the account, and returns when each message is on the disks of a majority or has failed.

        An error that applies to the whole batch is raised. Cancelling drops the result, but may not stop the messages.
        """

    def begin_publish(
        self,
        batch: PublishBatch,
        *,
        account: Account | None,
        deadline_ms: int,
        done: Callable[[PublishResult | FalconQError], None],
    ) -> Begun:
        """Publishes without a task. `done` is called later, once. Raises: overloaded, quota_exceeded."""

    def check_room(self, size: int, account: Account | None) -> None:
        """Refuses a publish of `size` bytes before it is parsed, if possible. Raises: overloaded, quota_exceeded."""

    async def pull(self, request: PullRequest) -> Deliveries:
        """Leases or consumes the next messages. Raises: topic_not_found, unknown_priority, leases_full."""

    async def pull_topics(self, request: TopicsPullRequest) -> Sequence[Deliveries]:
        """The same for several topics: those that delivered messages, or all of them with their reasons.

        Raises: as pull, if a topic fails and no other one has a message.
        """

    async def open_stream(self, request: StreamRequest) -> AsyncGenerator[StreamPart, None] | None:
        """Opens an event stream: deliveries as they arrive, empty ones as heartbeats, and a `StreamEnd` last.

        None when it was replaced for good.

        Raises: topic_not_found, unknown_priority.
        """

    def settle(self, request: SettleRequest) -> Awaitable[Settled]:
        """Settles or extends each lease separately, ahead of any later pull. Raises: topic_not_found."""

    async def forward(self, request: ForwardRequest, *, account: Account | None, deadline_ms: int) -> PublishResult:
        """Settles all leases and stores all results, or changes nothing. Raises: as `publish`, and lease_lost."""

    async def peek(self, request: PeekRequest) -> Deliveries:
        """Reads messages stored on this node; no cursor moves."""

    async def replay(self, request: ReplayRequest) -> Deliveries:
        """Reads a partition as stored on this node. Raises: topic_not_found, unknown_partition, offset_gone."""

    async def explain_message(self, request: ExplainRequest) -> ExplainedMessage:
        """The message's delivery state.

        Raises: topic_not_found, message_not_found, consumer_not_found, overloaded.
        """

    async def change_message(self, request: ChangeRequest) -> ExplainedMessage:
        """Changes a message that was never delivered.

        Raises: topic_not_found, message_not_found, already_delivered, unknown_priority, bad_request, delayed_full.
        """

    async def cancel_message(self, topic: str, message: MessageId, *, deadline_ms: int) -> int:
        """Cancels a message that was never delivered; it is gone from the returned log index on.

        Raises: topic_not_found, message_not_found, already_delivered.
        """

    def stored_bytes(self, patterns: Sequence[str]) -> int:
        """Bytes in all topics that fit one of these patterns: a name, or its beginning and `*`."""

    def token_quota(self, limits: TokenLimits) -> TokenQuota:
        """Begins to count what a token holds."""

    def topics(self) -> Sequence[str]:
        """Names of all topics, sorted."""

    def partitions(self, topic: str) -> Sequence[PartitionInfo]:
        """The topic's partitions. Raises: topic_not_found."""

    async def set_topic(self, request: TopicRequest) -> TopicInfo:
        """Creates or updates the topic. Raises: bad_request, topic_not_found, precondition_failed."""

    async def delete_topic(self, topic: str, *, if_version: int, deadline_ms: int) -> int:
        """Deletes the topic from the returned log index on. Raises: topic_not_found, precondition_failed."""

    async def purge_topic(self, topic: str, *, delayed: bool, deadline_ms: int) -> TopicPurge:
        """Removes all messages of the topic. Raises: topic_not_found."""

    async def topic(self, topic: str) -> TopicInfo:
        """The topic's settings. Raises: topic_not_found."""

    def topics_after(self, after: str, limit: int, sees: Callable[[str], bool]) -> Sequence[TopicInfo]:
        """Up to `limit` topics after this name that `sees` admits, sorted by name."""

    async def set_consumer(self, request: ConsumerRequest) -> ConsumerInfo:
        """Creates or updates the consumer. Raises: bad_request, topic_not_found."""

    async def delete_consumer(self, topic: str, consumer: str, *, deadline_ms: int) -> int:
        """Deletes the consumer from the returned log index on. Raises: topic_not_found, consumer_not_found."""

    async def seek_consumer(self, request: SeekRequest) -> ConsumerInfo:
        """Moves the consumer's cursors and ends its leases. Raises: topic_not_found, consumer_not_found."""

    async def pause_consumer(self, topic: str, consumer: str, *, is_paused: bool, deadline_ms: int) -> ConsumerInfo:
        """Pauses or resumes deliveries to the consumer. Raises: topic_not_found, consumer_not_found."""

    async def consumer(self, topic: str, consumer: str) -> ConsumerInfo:
        """The consumer's settings and progress. Raises: topic_not_found, consumer_not_found."""

    async def consumers_after(self, topic: str, after: str, limit: int) -> tuple[Sequence[ConsumerInfo], bool]:
        """Up to `limit` consumers after this name, and whether more follow. Raises: topic_not_found."""

    async def leases(self, topic: str, consumer: str) -> LeasesView:
        """What the consumer's workers hold. Raises: topic_not_found, consumer_not_found."""

    async def keys(self, topic: str, consumer: str, limit: int) -> KeysView:
        """The consumer's keys with the largest backlog. Raises: topic_not_found, consumer_not_found."""

    async def dead_letters(self, request: DeadLettersRequest) -> DeadLetterPage:
        """One page of the topic's dead letters. Raises: topic_not_found."""

    async def redrive(self, request: RedriveRequest) -> RedriveInfo:
        """Moves dead letters back to the topic. Raises: topic_not_found."""

    async def redrive_message(self, topic: str, message: MessageId, *, deadline_ms: int) -> RedriveInfo:
        """Moves one dead letter back to the topic. Raises: topic_not_found, message_not_found, already_delivered."""

    def delayed_messages(
        self, topic: str, after: MessageId | None, limit: int
    ) -> tuple[Sequence[ExplainedMessage], bool]:
        """Up to `limit` delayed messages after this id, and whether more follow. Raises: topic_not_found."""

    def end_waits(self) -> None:
        """Answers every waiting consume with no messages, because the node is stopping."""

    async def confirm_read(self, deadline_ms: int) -> None:
        """Returns once this node reflects everything acknowledged on any node before the call.

        Raises: no_leader, index_not_reached, not_ready, overloaded.
        """

    async def wait_index(self, index: int, deadline_ms: int) -> None:
        """Returns once this node has applied `index`. Raises: index_not_reached."""


class QueueManager(Protocol):
    """The SQS queues, for the native routes; implemented by sqs/native.py."""

    async def queue(self, caller: Caller, topic: str) -> QueueInfo:
        """The topic's queue. Raises: topic_not_found."""

    async def declare(
        self, caller: Caller, topic: str, attributes: Mapping[str, str], tags: Mapping[str, str], *, deadline_ms: int
    ) -> QueueInfo:
        """Creates the queue, or changes these attributes and tags. Raises: bad_request, forbidden, other_shard."""

    async def redrive(self, caller: Caller, request: RedriveRequest) -> tuple[int, int | None]:
        """Returns the messages of the dead-letter queue `request.topic` to their sources.

        The result is their number, and the log index if anything has changed. Raises: bad_request, forbidden.
        """


class TokenService(Protocol):
    """The cluster's access tokens; implemented by broker/access.py."""

    def tokens(self) -> Mapping[str, Token]:
        """All tokens by name, as this node knows them: the same mapping until one is created or revoked."""

    def now_ms(self) -> int:
        """The cluster's clock, by which tokens expire."""

    async def fresh(self) -> bool:
        """True once this node knows all tokens that exist now; False if it could not find out in time."""

    async def create_token(self, request: TokenRequest) -> tuple[Token, int]:
        """The new token, and the log index from which on it is valid. Raises: already_exists, overloaded."""

    async def revoke_token(self, name: str, *, deadline_ms: int) -> int:
        """The log index from which on the token is refused. Raises: token_not_found."""


class ClusterEvent(msgspec.Struct, frozen=True, order=True, gc=False):
    """Something that happened to the cluster; every node has the same fields for it, and sorts by them."""

    at_ms: int
    node: str
    """The member that saw it; empty for what a log entry did."""
    number: int
    """Orders events of the same millisecond: that member's count, or the index of the entry."""
    id: str
    event: str
    """Its stable name."""
    text: str
    """A sentence for people."""
    topic: str = ""
    """Only who may see this topic may see the event."""


class NodeStatus(Protocol):
    """What the node knows about itself and the cluster."""

    @property
    def node_id(self) -> str:
        """This member's name."""

    @property
    def leader(self) -> str | None:
        """The leader known to this node."""

    @property
    def applied_index(self) -> int:
        """Last log index that this node has applied."""

    def status(self) -> dict[str, object]:
        """The body of /v1/cluster."""

    def events(self, limit: int, sees: Callable[[str], bool]) -> Sequence[ClusterEvent]:
        """The latest events of the cluster, the newest first, of topics that `sees` admits."""

    @property
    def events_count(self) -> int:
        """Rises with each event that this node learns of."""

    def activity(self) -> Activity:
        """The latest sample of all topics and consumers. It is the same object until the next sample is complete."""

    def quota_refused(self, quota: str) -> None:
        """Notes that a request was refused for this quota."""

    def ready(self) -> tuple[bool, list[str]]:
        """Whether the node accepts requests, and if not, the reasons, one sentence each."""

    def backup(self) -> tuple[int, Generator[bytes]]:
        """(log index, parts) of a backup of the node's present state; the caller closes `parts`. Raises: not_ready."""

    async def move_leader(self, to: str) -> bool:
        """Whether `to` became the leader in time. Raises: bad_request if it is not a member."""

    async def add_member(self, name: str, address: str, *, replaced: str | None, deadline_ms: int) -> None:
        """Returns once the cluster is to have this member, and after that no longer the one that it replaces.

        Raises: already_exists, member_not_found, precondition_failed, operation_unknown, overloaded.
        """

    async def remove_member(self, name: str, *, deadline_ms: int) -> None:
        """Returns once the cluster is to be without this member. Raises: member_not_found, precondition_failed."""

    def live(self) -> bool:
        """Whether the process works; false requests a restart."""

    def needed(self) -> list[str]:
        """Reasons why the cluster needs this node, one sentence each; empty if it can stop."""
