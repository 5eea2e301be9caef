"""Lets the pulls and acknowledgements of one command share operations.

Workers that take one message at a time would otherwise cost every node two operations for each message. Within a
command, a consumer's settlements become one `Settle` or `SettleReceipts`, and its pulls of one message become one
`LeaseEach`. A merged settlement stands where the first of its parts stood, and the `LeaseEach` where the last one
stood, so each worker's acknowledgement still comes before its pull. The requests of a command are concurrent, so any
other order is as valid.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from msgspec.structs import replace

from falconq_cluster.broker.proposals.batching import BatchedOperation
from falconq_cluster.machine.commands.codec import Result
from falconq_cluster.machine.commands.deliver import (
    LeasedEach,
    LeaseEach,
    LeasePull,
    LeasePullExisting,
    LeaseSettled,
    Settle,
)
from falconq_cluster.machine.commands.sqs import SettleReceipts
from falconq_cluster.machine.limits import MachineLimits

LEASES_MAX = MachineLimits().lease_count_max


def can_share(operation: LeasePull) -> bool:
    """Returns whether a `LeaseEach` can do this pull's work."""
    has_options = operation.auto_commit or operation.stream or operation.in_flight_max or operation.attempt
    return operation.count_max == 1 and not has_options


def merge_deliveries(operations: list[BatchedOperation]) -> list[BatchedOperation]:
    """Merges the operations whose waiters allow it, if they differ only in their leases or nonces."""
    merged: list[BatchedOperation | None] = []
    positions: dict[Hashable, int] = {}
    for batched in operations:
        operation = batched.operation
        if not batched.waiters or not batched.waiters[0].may_merge:
            merged.append(batched)
            continue
        assert isinstance(operation, (Settle, SettleReceipts, LeasePull))
        key: tuple[object, ...] = type(operation), operation.not_after_ms, operation.topic
        if not isinstance(operation, SettleReceipts):
            key += (operation.consumer,)
        if isinstance(operation, LeasePull):
            key += operation.lease_ms, operation.level_min
        earlier = merged[positions[key]] if key in positions else None
        if earlier is not None and not isinstance(operation, LeasePull):
            if _add_settle(earlier, batched, operation):
                continue
        elif earlier is not None and isinstance(operation, LeasePull) and len(earlier.waiters) < LEASES_MAX:
            _add_pull(earlier, batched, operation)
            merged[positions[key]], batched = None, earlier  # noqa: PLW2901 (it moves to the end)
        positions[key] = len(merged)
        merged.append(batched)
    return [batched for batched in merged if batched is not None]


def _count_of(operation: object) -> int:
    assert isinstance(operation, (Settle, SettleReceipts))
    return len(operation.items if isinstance(operation, Settle) else operation.receipts)


def _add_settle(earlier: BatchedOperation, later: BatchedOperation, operation: Settle | SettleReceipts) -> bool:
    first = earlier.operation
    if _count_of(first) + _count_of(operation) > LEASES_MAX:
        return False
    if isinstance(operation, Settle):
        assert isinstance(first, Settle)
        earlier.operation = replace(first, items=first.items + operation.items)
    else:
        assert isinstance(first, SettleReceipts)
        earlier.operation = replace(first, receipts=first.receipts + operation.receipts)
    earlier.waiters += later.waiters
    return True


def _add_pull(earlier: BatchedOperation, later: BatchedOperation, operation: LeasePull) -> None:
    each = earlier.operation
    if isinstance(each, LeasePull):
        may_create = not isinstance(each, LeasePullExisting)
        each = earlier.operation = LeaseEach(
            each.not_after_ms, each.topic, each.consumer, each.lease_ms, each.level_min, may_create, [each.nonce]
        )
    assert isinstance(each, LeaseEach)
    each.nonces.append(operation.nonce)
    earlier.waiters += later.waiters


def split_result(batched: BatchedOperation, result: Result) -> Sequence[Result]:
    """Returns each waiter's part of the result of a merged operation."""
    if isinstance(result, LeasedEach):
        return result.results
    if not isinstance(result, LeaseSettled):
        return [result] * len(batched.waiters)
    parts, start = [], 0
    for waiter in batched.waiters:
        end = start + _count_of(waiter.operation)
        failed = [(index - start, code, detail) for index, code, detail in result.failed if start <= index < end]
        parts.append(LeaseSettled(end - start - len(failed), failed))
        start = end
    return parts
