"""Polls: pending requests for messages, of both kinds: under a lease, or committed on delivery.

Rules:
- Delivered messages are read in the loop iteration in which the pull is applied (P13).
- A request is validated against the topic before anything is proposed.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Hashable
from typing import Any, Generic, Protocol, TypeVar

import structlog

from falconq_cluster.broker.api.messages import (
    ConsumedBatch,
    ConsumeRequest,
    Deliveries,
    PullRequest,
)
from falconq_cluster.broker.api.shares import Share
from falconq_cluster.broker.delivery.results import consumed_batch, find_partition, known_config, leased_deliveries
from falconq_cluster.broker.proposals.partitioner import level_of
from falconq_cluster.broker.proposals.pipeline import Proposals
from falconq_cluster.broker.proposals.waiters import Pending, Waiter
from falconq_cluster.errors import CorruptionError, FalconQError
from falconq_cluster.machine.commands.base import NO_DEADLINE
from falconq_cluster.machine.commands.codec import ClientOperation, Result
from falconq_cluster.machine.commands.deliver import (
    Leased,
    LeasePull,
    Pull,
    Pulled,
    Range,
    StreamKind,
)
from falconq_cluster.machine.format.records import RecordError
from falconq_cluster.machine.operations.leases.lease import NONCE_BYTES
from falconq_cluster.machine.views.topics import Views

ALL_PARTITIONS = -1
ConsumerName = tuple[str, str]
"""(topic, consumer)."""
T = TypeVar("T")


class PollOwner(Protocol):
    """The owner of a poll."""

    def cancelled(self, poll: Poll[Any]) -> None:
        """Called when the poll's client is gone."""


class Poll(Pending[T | FalconQError], Generic[T]):
    """One pending request; cancel it when its client is gone."""

    __slots__ = (
        "_owner",
        "awaits_topic",
        "consumer",
        "count",
        "deadline_ms",
        "is_at_once",
        "is_fresh",
        "place",
        "share",
        "until_ms",
        "waiter",
        "weight",
    )

    def __init__(
        self,
        owner: PollOwner,
        done: Callable[[T | FalconQError], None],
        *,
        consumer: ConsumerName,
        place: Hashable,
        count: int,
        until_ms: int,
        deadline_ms: int,
        share: Share | None,
        is_at_once: bool = False,
    ) -> None:
        super().__init__(done)
        self._owner = owner
        self.consumer = consumer
        self.place = place
        """Polls of one consumer with the same `place` ask for the same messages."""
        self.count = count
        """Most messages that it takes."""
        self.until_ms = until_ms
        """When an empty answer is due."""
        self.deadline_ms = deadline_ms
        self.share = share
        self.is_at_once = is_at_once
        """Whether it is proposed even when this node sees nothing to deliver."""
        self.awaits_topic = False
        """Whether it waits for its topic to be created."""
        self.is_fresh = False
        """Whether the node's state was confirmed as fresh since the request came."""
        self.waiter: Waiter | None = None
        """The pull that was proposed."""
        self.weight = 0
        """Messages that it is expected to read while it is outstanding or held back, times `cost`."""

    @property
    def cost(self) -> int:
        """Cost of one message, relative to a message of a consume."""
        return 1

    @property
    def may_precede_topic(self) -> bool:
        """Whether a missing topic counts as an empty one, where publishing creates topics."""
        return False

    def _given_up(self) -> None:
        # A pull that has a sequence is applied even without its client.
        self._owner.cancelled(self)

    @abstractmethod
    def judge(self, views: Views) -> None:
        """Validates the request against the topic. Raises: FalconQError."""

    @abstractmethod
    def available_count(self, views: Views, elapsed_ms: int) -> int:
        """About how many messages could be delivered to it now; at least 1 if there is one."""

    @abstractmethod
    def takes_from(self, other: Poll[Any]) -> bool:
        """Whether both could receive the same message; `other` belongs to the same consumer."""

    def is_replaced_by(self, _nonce: bytes) -> FalconQError | None:
        """The error that ends the poll when an event stream with this nonce has taken the consumer, or None."""
        return None

    @abstractmethod
    def operation(self) -> ClientOperation:
        """The operation to propose. Raises: quota_exceeded, unauthenticated."""

    def release_room(self) -> None:
        """Returns what `operation` reserved of a quota; harmless when there is nothing."""

    @abstractmethod
    def ranges(self, result: Result) -> list[Range]:
        """The messages that the operation delivered."""

    @abstractmethod
    def answer(self, views: Views, result: Result | None, index: int) -> T:
        """The answer; `result` is None for an empty one. Raises: FalconQError, CorruptionError, RecordError."""

    def answer_or_error(self, views: Views, result: Result | None, index: int) -> T | FalconQError:
        """The same without raising: it is read while an entry is applied."""
        try:
            return self.answer(views, result, index)
        except FalconQError as error:
            return error
        except (CorruptionError, RecordError) as error:
            structlog.get_logger().error("delivered_messages_not_readable", topic=self.consumer[0], error=str(error))
            return FalconQError("internal", f"the messages can't be read on this node: {error}")


class ConsumePoll(Poll[ConsumedBatch]):
    """A pull that commits on delivery: the consumer's cursors move past the messages."""

    __slots__ = ("_bytes_max", "partition", "request")

    def __init__(
        self,
        owner: PollOwner,
        proposals: Proposals,
        request: ConsumeRequest,
        done: Callable[[ConsumedBatch | FalconQError], None],
    ) -> None:
        self.request = request
        self.partition = ALL_PARTITIONS if request.partition is None else request.partition
        self._bytes_max = proposals.limits.pull_bytes_max
        super().__init__(
            owner,
            done,
            consumer=(request.topic, request.consumer),
            place=self.partition,
            count=request.batch,
            until_ms=min(proposals.clock.monotonic_ms() + request.wait_ms, request.deadline_ms),
            deadline_ms=request.deadline_ms,
            share=request.share,
            # Another pull of this attempt may be outstanding elsewhere: only the log's order tells which comes first.
            is_at_once=bool(request.attempt),
        )

    @property
    def may_precede_topic(self) -> bool:
        return self.request.wait_ms > 0

    def judge(self, views: Views) -> None:
        find_partition(views, self.request.topic, self.request.partition)

    def available_count(self, views: Views, _elapsed_ms: int) -> int:
        if views.consumers.is_paused(*self.consumer):
            return 0
        # With messages in flight the pull is refused, and only the log can tell whether their leases are over.
        return sum(views.pending(*self.consumer, self.partition)) or int(views.consumers.has_in_flight(*self.consumer))

    def takes_from(self, other: Poll[Any]) -> bool:
        if not isinstance(other, ConsumePoll):
            return True
        return ALL_PARTITIONS in (self.partition, other.partition) or self.partition == other.partition

    def operation(self) -> ClientOperation:
        request = self.request
        _check_token(request)
        return Pull(
            not_after_ms=NO_DEADLINE,
            topic=request.topic,
            consumer=request.consumer,
            partition=self.partition,
            count_max=request.batch,
            bytes_max=self._bytes_max,
            attempt=request.attempt,
            worker=request.worker,
        )

    def ranges(self, result: Result) -> list[Range]:
        return result.ranges if isinstance(result, Pulled) else []

    def answer(self, views: Views, result: Result | None, index: int) -> ConsumedBatch:
        return consumed_batch(views, self.request, result if isinstance(result, Pulled) else None, index)


class LeasePoll(Poll[Deliveries]):
    """A pull that leases messages, or settles them on delivery when it auto-commits."""

    __slots__ = ("_bytes_max", "_level_min", "_nonce", "_reserved_count", "_stream", "request")

    def __init__(
        self,
        owner: PollOwner,
        proposals: Proposals,
        request: PullRequest,
        done: Callable[[Deliveries | FalconQError], None],
    ) -> None:
        self.request = request
        self._level_min = 0
        self._reserved_count = 0
        most = proposals.limits.pull_bytes_max
        self._bytes_max = most if request.bytes_max is None else min(request.bytes_max, most)
        self._nonce = proposals.random_bytes(NONCE_BYTES) if request.stream is None else request.stream.nonce
        self._stream = StreamKind.NONE
        if request.stream is not None:
            self._stream = StreamKind.SHARED if request.stream.is_shared else StreamKind.ALONE
        super().__init__(
            owner,
            done,
            consumer=(request.topic, request.consumer),
            place=("lease", request.level_min, request.auto_commit, request.stream),
            count=request.count,
            until_ms=min(proposals.clock.monotonic_ms() + request.wait_ms, request.deadline_ms),
            deadline_ms=request.deadline_ms,
            share=request.share,
            # As in ConsumePoll: an outstanding pull may get the same batch, and only the log's order tells.
            is_at_once=bool(request.attempt) or request.follows_ack,
        )

    @property
    def cost(self) -> int:
        return 3

    @property
    def may_precede_topic(self) -> bool:
        return self._stream is StreamKind.NONE

    def judge(self, views: Views) -> None:
        levels = known_config(views, self.request.topic).levels
        self._level_min = level_of(self.request.level_min, levels)
        if self._stream is StreamKind.ALONE and views.consumers.stream_of(*self.consumer) != self._nonce:
            raise self._replaced()

    def is_replaced_by(self, nonce: bytes) -> FalconQError | None:
        return self._replaced() if self._stream is StreamKind.ALONE and nonce != self._nonce else None

    def _replaced(self) -> FalconQError:
        return FalconQError("lease_lost", f"another event stream took consumer {self.request.consumer!r}")

    def available_count(self, views: Views, elapsed_ms: int) -> int:
        return views.leasable_count(*self.consumer, self._level_min, elapsed_ms)

    def takes_from(self, _other: Poll[Any]) -> bool:
        return True

    def operation(self) -> ClientOperation:
        request, count = self.request, self.count
        _check_token(request)
        if self.share is not None and self.share.in_flight is not None and not request.auto_commit:
            count = self.share.in_flight.reserve(*self.consumer, count=count, level_min=self._level_min)
            self._reserved_count = count
        return LeasePull(
            not_after_ms=NO_DEADLINE,
            topic=request.topic,
            consumer=request.consumer,
            count_max=count,
            bytes_max=self._bytes_max,
            lease_ms=request.lease_ms or 0,
            level_min=self._level_min,
            nonce=self._nonce,
            in_flight_max=0,
            auto_commit=request.auto_commit,
            stream=self._stream,
            attempt=request.attempt,
            worker=request.worker,
        )

    def release_room(self) -> None:
        if self._reserved_count and self.share is not None and self.share.in_flight is not None:
            self.share.in_flight.release(*self.consumer, self._reserved_count)
            self._reserved_count = 0

    def ranges(self, result: Result) -> list[Range]:
        return [found.messages for found in result.ranges] if isinstance(result, Leased) else []

    def answer(self, views: Views, result: Result | None, index: int) -> Deliveries:
        self.release_room()  # A pull over several topics goes on at once, and must not count these twice.
        leased = result if isinstance(result, Leased) else None
        return leased_deliveries(views, self.request, leased, index)


class Watch(LeasePoll):
    """Waits until a pull may get something, and takes nothing itself.

    The answer has no deliveries. Its reason is None if there may be messages. The caller must then pull at once, so
    that these messages count as taken before other polls are woken.
    """

    __slots__ = ()

    def found(self, index: int) -> None:
        """Ends the wait."""
        self.finish(Deliveries(topic=self.request.topic, consumer=self.request.consumer, deliveries=[], index=index))


def _check_token(request: ConsumeRequest | PullRequest) -> None:
    if request.is_revoked is not None and request.is_revoked():
        raise FalconQError("unauthenticated", "the token was revoked while the request waited; no message was taken")
