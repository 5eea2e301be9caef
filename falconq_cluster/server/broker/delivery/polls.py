"""A poll is one pending request for messages.

It knows what differs between a consume and a pull under leases: how to validate the request, how many messages are
available to it, which operation to propose, and how to read that operation's result. The dispatcher decides when.
"""

from abc import abstractmethod
from collections.abc import Callable, Hashable
from typing import ClassVar

import structlog

from falconq_cluster.common.errors import CorruptionError, FalconQError, detached
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.token_quota import TokenQuota
from falconq_cluster.server.broker.delivery.results import config_with_partition, consumed, leased, least_level
from falconq_cluster.server.broker.delivery.retried_pulls import nonce_of
from falconq_cluster.server.broker.engine import SHARED_DEADLINE_MS, BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import Pending
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.codec import ClientOperation, Result
from falconq_cluster.server.machine.commands.deliver import (
    Leased,
    LeasePull,
    LeasePullExisting,
    Pull,
    Pulled,
    PullExisting,
    Range,
    StreamKind,
    WorkerPull,
)
from falconq_cluster.server.machine.delivery.scheduler import ALL_PARTITIONS
from falconq_cluster.server.machine.format.records import RecordError
from falconq_cluster.server.machine.operations.leases.pull_and_settle import NONCE_BYTES
from falconq_cluster.server.machine.stored_settings import TopicConfig
from falconq_cluster.server.machine.views.topics import Views

ConsumerName = tuple[str, str]
"""(topic, consumer)."""
Done = Callable[[Deliveries | FalconQError], None]
FOLLOWING_LEASE_MS_MIN = TopicConfig().lease_ms
"""A pull shares the log entry of a publish only if its lease is at least this default."""


class Poll(Pending[Deliveries | FalconQError]):
    """One pending request. Cancel it when its client is gone."""

    __slots__ = (
        "_on_cancel",
        "awaits_topic",
        "bytes_max",
        "consumer",
        "continues_until_ms",
        "is_fresh",
        "level_min",
        "may_create",
        "no_room",
        "nonce",
        "request",
        "reserved_bytes",
        "until_ms",
        "weight",
    )
    cost: ClassVar[int] = 1
    """The CPU time of delivering one message, relative to a consume."""

    def __init__(
        self, engine: BrokerEngine, request: PullRequest, done: Done, on_cancel: Callable[[Poll], None]
    ) -> None:
        super().__init__(done)
        self._on_cancel = on_cancel
        self.request = request
        self.consumer: ConsumerName = (request.topic, request.consumer)
        limit = engine.limits.pull_bytes_max
        self.bytes_max = min(request.bytes_max or limit, limit)
        self.until_ms = min(engine.clock.monotonic_ms() + request.wait_left_ms, request.deadline_ms)
        """When an empty response is due."""
        self.continues_until_ms: int | None = None
        """Until this time, a pull that hit the machine's work limit is proposed again. None means it has not hit it."""
        self.may_create = request.may_create
        """Whether the poll may create its consumer.

        This turns false once the poll has waited on an existing consumer, so that it can't undo that consumer's
        deletion.
        """
        self.awaits_topic = False
        """Whether the poll waits for its topic to be created."""
        self.no_room: FalconQError | None = None
        """While the poll waits at a limit on messages in flight, this is the error to return if its wait runs out."""
        self.is_fresh = False
        """Whether the node has confirmed, since the request arrived, that its state is up to date."""
        self.level_min = 0
        """The number of the request's least urgent level, once it is validated."""
        self.nonce = b""
        """The random bytes that are part of each of the poll's lease ids. A consume has none."""
        self.weight = 0
        """The messages that a large pull is expected to read, times `cost`. It is 0 for a small pull."""
        self.reserved_bytes = 0
        """The bytes that the proposed pull has reserved in the node's budget for unread responses."""

    @property
    def is_at_once(self) -> bool:
        """Whether to propose the poll even if this node sees no message for it.

        An earlier try of the same attempt, or the request's acknowledgement, may not be applied yet. Only a pull that
        follows it in the log sees its effect.
        """
        return bool(self.request.attempt) or self.request.follows_ack

    @property
    @abstractmethod
    def queue_key(self) -> Hashable:
        """Polls of one consumer with the same key want the same messages, and wait in the same queue."""

    @property
    def waiting_key(self) -> Hashable:
        """The key of the poll's queue.

        Polls that wait at a limit on messages in flight are queued by token, because each token has its own quota.
        """
        if self.no_room is None:
            return self.queue_key
        token_quota = self.request.token_quota
        return self.queue_key, None if token_quota is None else token_quota.limits

    @property
    @abstractmethod
    def may_precede_topic(self) -> bool:
        """Whether a missing topic counts as an empty one, provided that publishing creates topics."""

    def _given_up(self) -> None:
        self._on_cancel(self)

    @abstractmethod
    def validate(self, views: Views) -> None:
        """Checks the request against the topic. Raises: FalconQError."""

    @abstractmethod
    def available_count(self, views: Views, elapsed_ms: int) -> int:
        """Estimates how many messages the poll could get now. The estimate is at least 1 if there is a message."""

    def competes_with(self, _other: Poll) -> bool:
        """Returns whether this poll and another one of the same consumer could get the same message."""
        return True

    def error_if_replaced(self, _nonce: bytes) -> FalconQError | None:
        """Returns an error if the poll belongs to an event stream that the stream with this nonce has replaced."""
        return None

    def sharing_key(self) -> Hashable | None:
        """Polls with the same key can share an operation. It is None for a poll that needs its own."""
        return None

    def admit(self) -> None:
        """Checks the token just before the poll is proposed. Raises: quota_exceeded, unauthenticated."""
        if self.request.has_lost_access is not None and self.request.has_lost_access(self.request.topic):
            text = "the token has expired, was revoked or lost its role during the wait; no message was taken"
            raise FalconQError("unauthenticated", text)
        if self.request.token_quota is not None:
            self._reserve_quota(self.request.token_quota)

    @abstractmethod
    def operation(self) -> ClientOperation:
        """Returns the operation to propose for the admitted poll."""

    def may_follow(self, views: Views) -> bool:
        """Whether the poll may be proposed behind a publish that is not applied yet.

        It then shares that publish's unknown outcome, so its retry must be able to find its leases. A quota of messages
        in flight can be reserved only for messages that exist. The lease counts from before the publish's sync, so a
        stalled disk could use up a short one before any worker has seen the job.
        """
        request, token_quota = self.request, self.request.token_quota
        if not request.pull_id or (token_quota is not None and token_quota.in_flight is not None):
            return False
        return (request.lease_ms or views.consumers.lease_ms(*self.consumer) or 0) >= FOLLOWING_LEASE_MS_MIN

    def _reserve_quota(self, _token_quota: TokenQuota) -> None:
        """Holds room for the messages that the poll may put in flight. Raises: quota_exceeded."""

    def release_quota(self) -> None:
        """Returns what `admit` reserved of the token's quota, if anything."""

    def deliveries(self, views: Views, result: Result | None, index: int) -> Deliveries | FalconQError:
        """Reads the delivered messages; `result` is None if there are none.

        This runs while the entry is applied (P13), so it returns errors instead of raising them.
        """
        try:
            if self.request.is_consume:
                return consumed(views, self.request, result if isinstance(result, Pulled) else None, index)
            return leased(views, self.request, result if isinstance(result, Leased) else None, index)
        except FalconQError as error:
            return detached(error)
        except (CorruptionError, RecordError) as error:
            structlog.get_logger().error("delivered_messages_not_readable", topic=self.consumer[0], error=str(error))
            return FalconQError("internal", f"the messages can't be read on this node: {error}")


def ranges_of(result: Result | FalconQError) -> list[Range]:
    """Returns the messages that an operation delivered."""
    if isinstance(result, Leased):
        return [found.messages for found in result.ranges]
    return result.ranges if isinstance(result, Pulled) else []


class ConsumePoll(Poll):
    """A consume: the consumer's cursors move past the messages, and there are no leases."""

    __slots__ = ()

    @property
    def queue_key(self) -> int:
        return ALL_PARTITIONS if self.request.partition is None else self.request.partition

    @property
    def may_precede_topic(self) -> bool:
        return self.request.wait_ms > 0

    def validate(self, views: Views) -> None:
        config_with_partition(views, self.request.topic, self.request.partition)

    def available_count(self, views: Views, elapsed_ms: int) -> int:
        if views.consumers.is_paused(*self.consumer):
            return 0
        count = sum(views.pending(*self.consumer, self.queue_key))
        if count and views.has_rates(*self.consumer):
            count = min(count, views.leasable_count(*self.consumer, 0, elapsed_ms))
        # A consume is refused while the consumer has messages in flight. Return at least 1 then, so that it is
        # proposed, because only the state machine can tell whether those leases have expired.
        return count or int(views.consumers.has_in_flight(*self.consumer))

    def competes_with(self, other: Poll) -> bool:
        own, others = self.request.partition, other.request.partition
        return own is None or others is None or own == others

    def operation(self) -> ClientOperation:
        request = self.request
        return (Pull if self.may_create else PullExisting)(
            not_after_ms=NO_DEADLINE,
            topic=request.topic,
            consumer=request.consumer,
            partition=self.queue_key,
            count_max=request.count,
            bytes_max=self.bytes_max,
            attempt=request.attempt,
            worker=request.worker,
        )


class LeasePoll(Poll):
    """A pull that leases its messages, or settles them on delivery if it auto-commits."""

    __slots__ = ("_engine", "_is_batch", "_quota_count", "_stream")
    cost = 3

    def __init__(
        self, engine: BrokerEngine, request: PullRequest, done: Done, on_cancel: Callable[[Poll], None]
    ) -> None:
        super().__init__(engine, request, done, on_cancel)
        self._engine = engine
        self._is_batch = False
        """Whether it asks a consumer with `batchSize` for one message. A shared operation would serve only one poll."""
        self._quota_count = 0
        if request.stream is None:
            self.nonce = nonce_of(request.pull_id) if request.pull_id else engine.random_bytes(NONCE_BYTES)
            if request.worker_info is not None:
                self.nonce = request.worker_info.tagged(self.nonce)
            self._stream = StreamKind.NONE
        else:
            self.nonce = request.stream.nonce
            self._stream = StreamKind.SHARED if request.stream.is_shared else StreamKind.ALONE

    @property
    def queue_key(self) -> Hashable:
        return self.request.level_min, self.request.auto_commit, self.request.stream

    @property
    def may_precede_topic(self) -> bool:
        return self._stream is StreamKind.NONE

    def validate(self, views: Views) -> None:
        self.level_min = least_level(views, self.request.topic, self.request.level_min)
        self._is_batch = self.request.count == 1 and _has_batches(views, self.consumer)
        if self._stream is StreamKind.ALONE and views.consumers.stream_of(*self.consumer) != self.nonce:
            raise self._replaced()

    def error_if_replaced(self, nonce: bytes) -> FalconQError | None:
        return self._replaced() if self._stream is StreamKind.ALONE and nonce != self.nonce else None

    def _replaced(self) -> FalconQError:
        return FalconQError("lease_lost", f"another event stream has taken over consumer {self.request.consumer!r}")

    def available_count(self, views: Views, elapsed_ms: int) -> int:
        return views.leasable_count(*self.consumer, self.level_min, elapsed_ms)

    def sharing_key(self) -> Hashable | None:
        request = self.request
        if request.count > 1 or request.auto_commit or request.attempt or request.stream is not None or self._is_batch:
            return None
        deadline = request.deadline_ms // SHARED_DEADLINE_MS
        return self.consumer, request.lease_ms, request.level_min, self.may_create, request.is_isolating, deadline

    def _count_max(self) -> int:
        """A batch counts once toward limits, so a worker that would run its jobs side by side gets batches of one."""
        count, worker = self.request.count, self.request.worker_info
        if count == 1 or worker is None or worker.takes_batches:
            return count
        return 1 if _has_batches(self._engine.views(), self.consumer) else count

    def _reserve_quota(self, token_quota: TokenQuota) -> None:
        if token_quota.in_flight is not None and not self.request.auto_commit:
            count = self._count_max()
            self._quota_count = token_quota.in_flight.reserve(*self.consumer, count=count, level_min=self.level_min)

    def operation(self) -> ClientOperation:
        request, may_create, count = self.request, self.may_create, self._quota_count or self._count_max()
        if request.is_isolating and not (request.auto_commit or request.attempt):
            limits = count, self.bytes_max, request.lease_ms or 0, self.level_min
            return WorkerPull(NO_DEADLINE, *self.consumer, *limits, self.nonce, 0, may_create=may_create)
        # A stream's pull never creates its consumer: the machine refuses it, which ends the stream.
        return (LeasePull if may_create or self._stream else LeasePullExisting)(
            not_after_ms=NO_DEADLINE,
            topic=request.topic,
            consumer=request.consumer,
            count_max=count,
            bytes_max=self.bytes_max,
            lease_ms=request.lease_ms or 0,
            level_min=self.level_min,
            nonce=self.nonce,
            in_flight_max=0,
            auto_commit=request.auto_commit,
            stream=self._stream,
            attempt=request.attempt,
            worker=request.worker,
        )

    def release_quota(self) -> None:
        token_quota = self.request.token_quota
        if self._quota_count and token_quota is not None and token_quota.in_flight is not None:
            token_quota.in_flight.release(*self.consumer, self._quota_count)
            self._quota_count = 0


def _has_batches(views: Views, name: ConsumerName) -> bool:
    topic = views.state.topics.get(name[0])
    consumer = None if topic is None else topic.consumers.get(name[1])
    return consumer is not None and consumer.batch_size > 1


class WorkWatch(LeasePoll):
    """Waits until a pull may get a message, but takes nothing itself.

    Its result never has messages, and its `reason` is None if some may be available. The caller must then pull at once,
    so that those messages count as taken before other polls are woken.
    """

    __slots__ = ()

    @property
    def is_at_once(self) -> bool:
        return False

    def found(self, index: int) -> None:
        self.finish(Deliveries(topic=self.request.topic, consumer=self.request.consumer, index=index))
