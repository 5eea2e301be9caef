"""Publish requests, awaited: one message, a batch, or all or none.

Rules:
- A request that does not fit its topic is refused before anything is proposed.
- A request returns when a majority has its messages on disk.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from falconq_cluster.broker.api.messages import AppendedRange, AtomicRequest, PackedMessages, Published, PublishRequest
from falconq_cluster.broker.batches import ProposedBatch
from falconq_cluster.broker.plain_batches import PlainBatch, appended_ranges, publish_keyed
from falconq_cluster.broker.proposals.futures import AwaitedProposals
from falconq_cluster.broker.proposals.pipeline import Proposals
from falconq_cluster.broker.publishing import Composer, is_misrouted, published, published_all
from falconq_cluster.broker.single_publishes import SinglePublishes
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.append import AppendKeyed, AppendMany, Duplicate
from falconq_cluster.machine.commands.codec import ClientOperation
from falconq_cluster.machine.versions import BINARY_VERSION, require_version


class Appends(AwaitedProposals):
    """The publishing part of `gateway.ports.Service`."""

    def __init__(self, proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(proposals, loop)
        self._composer = Composer(proposals.limits)
        self.begin_publish = SinglePublishes(proposals, self._composer).begin

    async def publish(self, request: PublishRequest) -> Published:
        """Appends one message; a majority has it on disk when this returns."""
        composer = self._composer
        operation, config = await self.composed(request.topic, lambda config: composer.append_of(request, config))
        return published(await self.outcome(operation, request.deadline_ms), config.levels)

    def check_room(self, size: int) -> None:
        """Checks that operations of `size` bytes can wait here. Raises: FalconQError (overloaded)."""
        self._proposals.outbox.check_room(1, size)

    async def publish_plain(
        self,
        topic: str,
        messages: PackedMessages,
        *,
        deadline_ms: int,
        is_short: bool,
        key: str | None = None,
        is_atomic: bool = False,
        may_decline: bool = True,
    ) -> Sequence[Published | FalconQError] | Sequence[AppendedRange] | None:
        """Append messages with nothing beside them; see `gateway.ports.Service`."""
        proposals, composer = self._proposals, self._composer
        if may_decline and proposals.topic_config(topic) is None:
            return None
        if messages.has_binary:
            require_version(BINARY_VERSION, proposals.views().version, proposals.raft.awaited_upgrades)
        compose = partial(PlainBatch, topic, messages=messages, composer=composer, key=None if is_atomic else key)
        try:
            batch, config = await self.composed(topic, compose)
        except FalconQError:
            if may_decline:
                return None
            raise
        while is_atomic:
            append, positions = batch.as_one(key)
            outcome = await self.outcome(append, deadline_ms)
            if is_misrouted(outcome):
                batch, config = await self.composed(topic, compose)
            elif is_short and not isinstance(outcome.result, Duplicate):
                return appended_ranges(outcome, config.levels)
            else:
                return published_all(outcome, config.levels, positions)
        if key is not None and proposals.views().version < AppendKeyed.since:
            return await publish_keyed(topic, messages, key, composer, proposals, deadline_ms=deadline_ms)
        outcomes = await batch.publish(proposals, deadline_ms=deadline_ms)
        return batch.ranges(outcomes) if is_short and batch.is_appended(outcomes) else batch.results(outcomes)

    async def propose_all(self, requests: Sequence[PublishRequest]) -> ProposedBatch:
        """Proposes each message independently, in order; await the returned batch's results."""
        for topic in {request.topic for request in requests}:
            self._proposals.rates.check(topic)
        batch = ProposedBatch(self._proposals, len(requests))
        composer = self._composer
        await batch.propose(
            requests,
            lambda request: self.composed(request.topic, lambda config: composer.append_of(request, config)),
            deadline_ms=max((request.deadline_ms for request in requests), default=0),
        )
        return batch

    async def publish_atomic(self, request: AtomicRequest) -> Sequence[Published]:
        """Appends all messages or none; returns their positions, in order."""
        return await self.append_all(request, lambda append: append)

    async def append_all(
        self, request: AtomicRequest, operation_of: Callable[[AppendMany], ClientOperation]
    ) -> Sequence[Published]:
        """Proposes an operation with the append of all messages, until their topic has the expected partitions."""
        while True:
            (append, numbers), config = await self.composed(
                request.topic, lambda config: self._composer.append_of_all(request, config)
            )
            outcome = await self.outcome(operation_of(append), request.deadline_ms)
            if not is_misrouted(outcome):
                return published_all(outcome, config.levels, numbers)
