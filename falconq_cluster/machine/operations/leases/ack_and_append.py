"""Acknowledge and append: what came of some messages is stored in the operation that acknowledges them.

Rules:
- All of it happens, or nothing.
- A repeat returns the first result, though its leases are over.
- The new messages are the *steps* of the acknowledged jobs, whose kept outcomes name them.
- It is accepted work, and is credited with the messages that it settles (machine/room.py).
"""

from __future__ import annotations

from msgspec.structs import asdict

from falconq_cluster.machine.commands.append import Appended, AppendedMany, AppendMany, AppendManyKept, Duplicate
from falconq_cluster.machine.commands.base import Refused
from falconq_cluster.machine.commands.deliver import (
    AckAndAppend,
    ForwardJobs,
    Settle,
    SettleItem,
    SettleJobs,
    SettleKind,
)
from falconq_cluster.machine.delivery.facts import kept_at, note_steps
from falconq_cluster.machine.format.job_rows import JobRun, Steps
from falconq_cluster.machine.operations.admission import TOPIC_FULL
from falconq_cluster.machine.operations.append import append_many
from falconq_cluster.machine.operations.credit import claim_of_forward
from falconq_cluster.machine.operations.dedupe import first_result
from falconq_cluster.machine.operations.leases.pull_and_settle import settle
from falconq_cluster.machine.operations.preamble import advance, refused_early
from falconq_cluster.machine.operations.quota_refusals import QUOTA_EXCEEDED
from falconq_cluster.machine.state.leases_in_flight import Phase
from falconq_cluster.machine.state.state import TopicState
from falconq_cluster.machine.transaction import Transaction


def ack_and_append(tx: Transaction, operation: AckAndAppend) -> Appended | AppendedMany | Duplicate | Refused:
    """Appends the messages and ends the leases, if every lease is still held."""
    if operation.topic not in tx.state.topics or tx.is_expired(operation.not_after_ms):
        return refused_early(tx, operation.not_after_ms, operation.topic)
    count, most = len(operation.leases), tx.limits.lease_count_max
    if not 1 <= count <= most or operation.append.dedupe_id is None:
        return Refused("bad_request", f"the request needs a key and 1 to {most} leases; it has {count}")
    lost = _lost(tx, operation)
    if lost is not None:
        topic = tx.state.topics.get(operation.append.topic)
        first = first_result(tx, operation.append, operation.append.dedupe_id, topic)
        return first if isinstance(first, Duplicate) else lost
    # The deliveries of one event stream share a nonce: after a consumer was moved back, leases that were acknowledged
    # are held again, and what comes of their messages now is no repeat.
    topic = tx.state.topics[operation.topic]
    jobs = [job for partition, offset, _ in operation.leases for job in kept_at(tx, topic, (partition, offset, 1))]
    result = _append_steps(tx, topic, operation, _kept_like(tx, operation.append, jobs))
    if isinstance(result, Refused):
        return result
    items = [SettleItem(SettleKind.ACK, *lease) for lease in operation.leases]
    fields = operation.not_after_ms, operation.topic, operation.consumer, items
    workers = operation.workers if isinstance(operation, ForwardJobs) and jobs else None
    settle(tx, SettleJobs(*fields, [b""] * len(items), workers) if workers else Settle(*fields))
    if jobs and not isinstance(result, Duplicate):
        target = tx.state.topics[result.topic]
        steps = Steps(target.name, target.receipt_number, tx.id_index, result.first_id, result.count)
        note_steps(tx, topic, operation.consumer, jobs, steps)
    return result


def _append_steps(
    tx: Transaction, topic: TopicState, operation: AckAndAppend, steps: AppendMany
) -> Appended | AppendedMany | Duplicate | Refused:
    """Appends the steps. Most fit without their credit, which takes a read of the store."""
    result, claim = append_many(tx, steps, is_new=True), tx.claim
    if not isinstance(result, Refused) or result.code not in (TOPIC_FULL, QUOTA_EXCEEDED):
        return result
    if not claim.is_accepted:
        # Before cluster version 12 a forward is new work, whose steps go without outcomes if those don't fit.
        return result if steps is operation.append else append_many(tx, operation.append, is_new=True)
    if steps.topic != topic.name:
        return result
    settles = topic, operation.consumer, operation.leases
    tx.claim = claim_of_forward(tx.state, tx.reader, tx.stored, settles, claim)
    result, tx.claim = append_many(tx, steps, is_new=True), claim
    return result


def _kept_like(tx: Transaction, append: AppendMany, jobs: list[JobRun]) -> AppendMany:
    """Keeps the outcomes of steps as long as that of their job, or as their topic does, unless they have a time."""
    target = tx.state.topics.get(append.topic)
    keep_ms = max([(target and target.later.keep_outcome_ms) or 0, *(job.keep_ms for job in jobs)])
    if not keep_ms:
        return append
    given = append.keeps_ms if isinstance(append, AppendManyKept) else [0] * len(append.parts)
    return AppendManyKept(**asdict(append) | {"keeps_ms": [each or keep_ms for each in given]})


def _lost(tx: Transaction, operation: AckAndAppend) -> Refused | None:
    topic = tx.state.topics[operation.topic]
    consumer = topic.consumers.get(operation.consumer)
    if consumer is not None:
        advance(tx, topic, consumer)
    for number, (partition, offset, nonce) in enumerate(operation.leases):
        held = None if consumer is None else consumer.in_flight.get(partition, offset)
        if held is None or held.phase is not Phase.LEASED or held.row.nonce != nonce:
            text = f"lease {number + 1} of {len(operation.leases)} was already settled, or has expired"
            return Refused("lease_lost", f"{text}; nothing was acknowledged or published")
    return None
