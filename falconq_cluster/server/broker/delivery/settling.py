"""Proposes the requests that acknowledge, nack, reject, extend or release leases.

A request is proposed at once, so a pull that starts afterwards sees its effect. Until its operation is part of a
command, further requests of the same consumer add their leases to it, and each still gets its own result. A request
is not withdrawn when its client disconnects, because the work that it reports has been done.
"""

from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.api.settlements import Settled, SettleRequest
from falconq_cluster.server.broker.delivery.details import details_of
from falconq_cluster.server.broker.delivery.lease_ids import COUNT_MAX, Settlement, as_ack_ranges
from falconq_cluster.server.broker.delivery.results import known_topic
from falconq_cluster.server.broker.engine import SHARED_DEADLINE_MS, BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import ProposalResult, Waiter, accepted
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.deliver import (
    AckRanges,
    LeaseSettled,
    Settle,
    SettleCrashes,
    SettleJobs,
    SettleWithDetails,
)
from falconq_cluster.server.machine.commands.sqs import DELETE, Receipt, SettleReceipts
from falconq_cluster.server.machine.format.topic_rows import TopicRow
from falconq_cluster.server.machine.stored_settings import Retry
from falconq_cluster.server.machine.versions import LOST_RESULTS_VERSION, PAUSE_BACKOFF_VERSION

Done = Callable[[Settled | FalconQError], None]
DETAILED_COUNT_MAX = COUNT_MAX // 2
"""Requests with results, tracebacks or progress share an operation only up to this many leases.

Each of those writes one more key in the store, and the keys of one command are limited (P12).
"""
PAUSE_BACKOFF = Retry()
"""The back-off of a job that pauses again. A topic's own `retry` is meant for failures, and may take hours."""


class _SharedSettlement:
    """A proposed operation and the requests that it serves."""

    __slots__ = ("count", "items", "members", "waiter")
    waiter: Waiter

    def __init__(self, items: list[Any]) -> None:
        self.items = items
        """The list of leases, ranges or SQS receipts inside the operation. Adding to it changes the operation."""
        self.count = 0
        """The number of leases or receipts."""
        self.members: list[tuple[int, Callable[[ProposalResult], None]]] = []
        """For each request, the number of its leases or receipts, and its callback."""


class Settler:
    """Settles leases and SQS receipts for the clients of one node."""

    def __init__(self, engine: BrokerEngine) -> None:
        self._engine = engine
        self._latest: dict[Hashable, _SharedSettlement] = {}
        """The last operation that was proposed for each consumer and deadline, until it ends."""

    def settle(self, request: SettleRequest, done: Done, *, is_fresh: bool = False) -> None:
        """Settles each lease independently. `done` is called once, perhaps within this call."""
        engine, views = self._engine, self._engine.views()
        try:
            topic = known_topic(views, request.topic)
        except FalconQError as error:
            if is_fresh:
                done(detached(error))
            else:  # The topic may be new.
                engine.freshness.confirm(
                    lambda refusal: self.settle(request, done, is_fresh=True) if refusal is None else done(refusal)
                )
            return
        try:
            has_kept = topic.outcomes.message_count > 0
            ranges = as_ack_ranges(request)
            # Don't use the compact `AckRanges` for kept jobs. Their outcomes record the worker, and only `SettleJobs`
            # carries its name.
            if ranges is not None and not (has_kept and views.keeps_any(request.topic, ranges.ranges)):
                acknowledged = partial(self._acknowledged, request, topic, done)
                self._share(ranges, ranges.ranges, ranges.count, request.deadline_ms, acknowledged)
            elif (settlement := Settlement(request, topic, engine.limits.progress_bytes_max)).items:
                operation = self._operation(request, settlement, has_kept=has_kept)
                settled = partial(_settled, settlement, done)
                self._share(operation, operation.items, len(operation.items), request.deadline_ms, settled)
            else:
                done(settlement.settled(None, engine.raft.applied_index))
        except FalconQError as error:
            done(detached(error))

    def _operation(self, request: SettleRequest, settlement: Settlement, *, has_kept: bool) -> Settle:
        fields = NO_DEADLINE, request.topic, request.consumer, settlement.items.copy()
        # Use a plain `Settle` if there is nothing more to store.
        if not (request.has_details or request.has_later_kinds or has_kept):
            return Settle(*fields)
        details = details_of(settlement.actions, self._engine)
        nonces = (item.nonce for item in settlement.items)
        kind = SettleCrashes if request.has_later_kinds else SettleJobs
        workers = self._engine.workers.names(request.topic, request.consumer, nonces)
        version = self._engine.views().version
        has_backoff = request.has_later_kinds and version >= PAUSE_BACKOFF_VERSION
        return kind(
            *fields,
            details,
            workers,
            acks_lost_results=version >= LOST_RESULTS_VERSION,
            pause_backoff=PAUSE_BACKOFF if has_backoff else None,
        )

    def settle_receipts(
        self, topic: str, receipts: list[Receipt], deadline_ms: int, done: Callable[[ProposalResult], None]
    ) -> None:
        """Settles each receipt independently. Raises: FalconQError if nothing was proposed."""
        operation = SettleReceipts(NO_DEADLINE, topic, receipts.copy())
        self._share(operation, operation.receipts, len(receipts), deadline_ms, done)

    def _share(
        self,
        operation: Settle | AckRanges | SettleReceipts,
        items: list[Any],
        count: int,
        deadline_ms: int,
        done: Callable[[ProposalResult], None],
    ) -> None:
        """Adds the operation's items to the last operation of its kind, if possible, or else proposes it."""
        consumer = "" if isinstance(operation, SettleReceipts) else operation.consumer
        key = type(operation), operation.topic, consumer, deadline_ms // SHARED_DEADLINE_MS
        engine = self._engine
        shared = self._latest.get(key)
        if (
            shared is not None
            and self._has_room(shared, operation, count)
            and engine.proposer.may_join(shared.waiter, deadline_ms)
        ):
            shared.items += items
            if isinstance(operation, SettleWithDetails):
                assert isinstance(shared.waiter.operation, SettleWithDetails)
                shared.waiter.operation.details.extend(operation.details)
                if isinstance(operation, SettleJobs) and isinstance(shared.waiter.operation, SettleJobs):
                    shared.waiter.operation.workers.update(operation.workers)
            engine.join(shared.waiter, operation.size_bytes())
        else:
            shared = _SharedSettlement(items)
            applied = partial(self._applied, key, shared)
            shared.waiter = engine.submit(operation, deadline_ms=deadline_ms, done=applied)
            self._latest[key] = shared
        shared.count += count
        shared.members.append((count, done))

    def _has_room(self, shared: _SharedSettlement, operation: Settle | AckRanges | SettleReceipts, count: int) -> bool:
        if not isinstance(operation, SettleWithDetails):
            return shared.count + count <= COUNT_MAX
        limits = self._engine.limits
        bytes_max = min(limits.command_bytes_max, limits.operation_bytes_max)
        return (
            shared.count + count <= DETAILED_COUNT_MAX
            and shared.waiter.size_bytes + operation.size_bytes() <= bytes_max
        )

    def _applied(self, key: Hashable, shared: _SharedSettlement, applied: ProposalResult) -> None:
        if self._latest.get(key) is shared:
            del self._latest[key]
        result, start = applied.result, 0
        if not isinstance(result, LeaseSettled):
            for _, done in shared.members:
                done(applied)
            return
        self._count(shared, {index for index, _, _ in result.failed})
        for count, done in shared.members:
            end = start + count
            failed = result.failed and [(at - start, code, why) for at, code, why in result.failed if start <= at < end]
            cancelled = result.cancelled and tuple(at - start for at in result.cancelled if start <= at < end)
            unpaused = result.unpaused and tuple(at - start for at in result.unpaused if start <= at < end)
            done(ProposalResult(LeaseSettled(count - len(failed), failed, cancelled, unpaused), applied.index))
            start = end

    def _count(self, shared: _SharedSettlement, failed: set[int]) -> None:
        metrics, operation = self._engine.metrics, shared.waiter.operation
        if isinstance(operation, Settle):
            metrics.count_settled(operation.topic, operation.items, failed)
        elif isinstance(operation, AckRanges):
            metrics.count_acked(operation.topic, shared.count - len(failed))
        else:
            timeouts = [each.visibility_ms for index, each in enumerate(shared.items) if index not in failed]
            metrics.count_acked(operation.topic, timeouts.count(DELETE))

    def _acknowledged(self, request: SettleRequest, topic: TopicRow, done: Done, applied: ProposalResult) -> None:
        """Reports the result of an `AckRanges`. The ranges are expanded to single leases only if something failed."""
        result = applied.result
        if isinstance(result, LeaseSettled) and not result.failed:
            done(Settled(ok_count=result.ok_count, failed=[], index=applied.index))
        else:
            _settled(Settlement(request, topic), done, applied)


def _settled(settlement: Settlement, done: Done, applied: ProposalResult) -> None:
    try:
        result = accepted(applied, LeaseSettled)
    except FalconQError as error:
        done(detached(error))
    else:
        done(settlement.settled(result, applied.index))
