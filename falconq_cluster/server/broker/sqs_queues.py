"""Proposes the operations on SQS queues. Their messages are published and pulled like those of any topic."""

from collections.abc import Mapping
from functools import cached_property, partial

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.delivery.settling import Settler
from falconq_cluster.server.broker.proposals.waiters import ProposalResult, accepted
from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Done, Refused
from falconq_cluster.server.machine.commands.deliver import LeaseSettled
from falconq_cluster.server.machine.commands.sqs import (
    NO_QUEUE,
    CancelMove,
    DeleteQueue,
    PurgeQueue,
    QueueConfig,
    Receipt,
    SetQueue,
    StartLimitedMove,
    StartMove,
    UseGroups,
)
from falconq_cluster.server.machine.commands.topics import SetTopic, TopicSet
from falconq_cluster.server.machine.operations.homes import misplaced, not_beside
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.stored_settings import TopicSettings
from falconq_cluster.server.machine.views.sqs_queues import QueueCounts, QueueViews


class QueueService(AsyncEngine):
    """Each method that changes a queue returns the log index of the change, or raises a FalconQError."""

    @cached_property
    def _settler(self) -> Settler:
        return Settler(self._engine)

    @property
    def views(self) -> QueueViews:
        """This node's queues. The result is valid until the next `await`."""
        return self._engine.views().sqs

    @property
    def state(self) -> State:
        """This node's state, for reading only. The result is valid until the next `await`."""
        return self._engine.views().state

    def check_beside(self, topic: str, other: str) -> None:
        """Raises: other_shard unless this shard serves both topics.

        On that error, the gateway's relay brings the two topics into one shard.
        """
        state = self.state
        if (refused := misplaced(state, topic) or not_beside(state, topic, other)) is not None:
            raise FalconQError(refused.code, refused.detail, details=dict(refused.details))

    async def target_attributes(self, topic: str, target: str) -> Mapping[str, str] | None:
        """Returns the attributes of the queue that is to get a topic's messages, or None if there is no such queue.

        If the target is in another shard, that shard is asked. An invalid request can then be refused before a family
        is moved to bring the two topics into one shard.
        """
        if (found := await self._engine.homes.elsewhere(target)) is not None:
            return found.queue_attributes
        self.check_beside(topic, target)
        queue = self.views.queue(target)
        return None if queue is None else queue.row.config.attributes

    def now_ms(self) -> int:
        """Returns the cluster's time for a send, or this node's if that is unknown."""
        self._engine.thaw()
        return self._engine.raft.log_time_ms() or self._engine.clock.wall_ms()

    def counts(self, topic: str) -> QueueCounts:
        """Counts the messages of an existing queue."""
        return self.views.counts(topic, self._engine.raft.elapsed_ms())

    async def set_queue(self, topic: str, if_version: int, config: QueueConfig, *, deadline_ms: int) -> int | None:
        """Creates or updates the queue, and returns the log index, or None if its version is not `if_version`."""
        if if_version == NO_QUEUE:
            await self._engine.homes.place(topic, config.dead_letter_topic, deadline_ms)
        result = await self.propose(SetQueue(NO_DEADLINE, topic, if_version, config), deadline_ms)
        if isinstance(result.result, Refused) and result.result.code == "precondition_failed":
            return None
        accepted(result, Done)
        return result.index

    async def apply_retention(self, topic: str, retention_ms: int, *, deadline_ms: int) -> None:
        """Gives an existing topic the retention of its queue.

        A topic that was there before its queue may have other consumers, so its retention is never shortened.
        """
        while (found := self._engine.views().state.topics.get(topic)) is not None:
            current_ms = found.config.retention.ms
            # If the queue created its topic, the state machine sets the topic's retention, but only when the queue's
            # attribute changes. If the attribute already has this value, restore the topic's retention here, even if
            # that shortens it.
            is_restored = (
                found.sqs is not None and found.sqs.owns_topic and found.sqs.config.retention_ms == retention_ms
            )
            is_due = current_ms != retention_ms if is_restored else 0 < current_ms < retention_ms
            if found.is_dead_letters or not is_due:
                return
            given = TopicSettings(retention=replace(found.config.retention, ms=retention_ms))
            result = await self.propose(SetTopic(NO_DEADLINE, topic, found.version, True, given), deadline_ms)
            if not isinstance(result.result, Refused) or result.result.code != "precondition_failed":
                accepted(result, TopicSet)
                return

    async def delete_queue(self, topic: str, *, deadline_ms: int) -> int:
        return await self.apply(DeleteQueue(NO_DEADLINE, topic), deadline_ms)

    async def purge_queue(self, topic: str, *, deadline_ms: int) -> int:
        return await self.apply(PurgeQueue(NO_DEADLINE, topic), deadline_ms)

    async def use_groups(self, topic: str, *, deadline_ms: int) -> int:
        return await self.apply(UseGroups(NO_DEADLINE, topic), deadline_ms)

    async def start_move(
        self, topic: str, task_id: str, destination: str, rate: int, *, deadline_ms: int, count_max: int | None = None
    ) -> int:
        fields = NO_DEADLINE, topic, task_id, destination, rate
        operation = StartMove(*fields) if count_max is None else StartLimitedMove(*fields, count_max)
        return await self.apply(operation, deadline_ms)

    async def cancel_move(self, topic: str, task_id: str, *, deadline_ms: int) -> int:
        return await self.apply(CancelMove(NO_DEADLINE, topic, task_id), deadline_ms)

    async def is_lost(self, topic: str, receipt: Receipt, message_id: str) -> bool:
        """Whether the receipt's message was lost in a restore, so that another message may now have its offset.

        The state machine can't tell. A standard queue accepts the receipt of any earlier receive, so the machine
        identifies a message by its offset alone. Raises: not_ready.
        """
        if not self.state.imports.id_shift:
            return False  # Fast path: no topic was ever moved or restored into this shard.
        if self._is_ahead(topic, receipt):
            await self.confirm()
        if self._is_ahead(topic, receipt):
            return True
        views = self._engine.views()
        found = views.state.topics.get(topic)
        if found is None or found.receipt_number != receipt.topic_number:
            return False  # The machine refuses the receipts of other queues.
        stored = views.message_at(topic, receipt.partition, receipt.offset)
        return stored is not None and stored.id != message_id

    def _is_ahead(self, topic: str, receipt: Receipt) -> bool:
        """Whether the receipt is of this topic, and names a position that it has not reached on this node."""
        found = self.state.topics.get(topic)
        if found is None or found.receipt_number != receipt.topic_number:
            return False
        partitions = found.partitions
        return receipt.partition >= len(partitions) or receipt.offset >= partitions[receipt.partition].next_offset

    async def settle(
        self, topic: str, receipts: list[Receipt], deadline_ms: int
    ) -> tuple[list[tuple[int, str, str]], int]:
        """Returns the index, reason and explanation of each receipt that failed, and the log index."""
        result: ProposalResult = await self.result_of(
            partial(self._settler.settle_receipts, topic, receipts, deadline_ms)
        )
        return accepted(result, LeaseSettled).failed, result.index
