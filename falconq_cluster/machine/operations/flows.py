"""Cancels flows, and applies the steps that the leader proposes for them (machine/delivery/flows.py)."""

from __future__ import annotations

from msgspec.structs import replace

from falconq_cluster.machine.commands.base import NO_DEADLINE, Done, Refused
from falconq_cluster.machine.commands.deliver import CancelJobs
from falconq_cluster.machine.commands.edit import CancelMessage, ChangeMessage
from falconq_cluster.machine.commands.flows import ADVANCES_MAX, AdvanceFlows, CancelFlow, JobRef
from falconq_cluster.machine.delivery.flows import (
    add_task,
    facts_key,
    flow_of_step,
    note_flow_job,
    published_as,
    put_state,
    state_of,
    task_key,
    topic_of,
)
from falconq_cluster.machine.events import FlowsAdvanced
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.job_rows import FactsRow, FlowTaskRow
from falconq_cluster.machine.format.rows import decode_row
from falconq_cluster.machine.operations.delayed.waiting import find_waiting
from falconq_cluster.machine.operations.edit import cancel_message, change_message
from falconq_cluster.machine.operations.homes import misplaced
from falconq_cluster.machine.operations.leases.job_actions import WRONG_STATE, act_on_jobs
from falconq_cluster.machine.operations.preamble import refused_early
from falconq_cluster.machine.state.state import TopicState
from falconq_cluster.machine.transaction import Transaction


def cancel_flow(tx: Transaction, operation: CancelFlow) -> Done | Refused:
    topic = tx.state.topics.get(operation.topic)
    if topic is None or topic.receipt_number != operation.topic_number or tx.is_expired(operation.not_after_ms):
        return refused_early(tx, operation.not_after_ms, operation.topic)
    ids, name = (operation.log_index, operation.number), f"{operation.log_index}.{operation.number}"
    missing = Refused("message_not_found", f"topic {topic.name!r} keeps no outcome of job {name}")
    if not _is_id(*ids):
        return missing
    if (flow := flow_of_step(tx, topic, *ids)) is not None:
        text = f"job {name} is a step of job {flow.first.id} in topic {flow.first.topic!r}"
        return Refused(WRONG_STATE, f"{text}; cancel that one, or this step alone for its consumer")
    first = published_as(tx, topic, *ids)
    if not (state := state_of(tx, first)).is_cancelled:
        if not put_state(tx, first, replace(state, is_cancelled=True)):
            return missing
        note_flow_job(tx, topic)
        add_task(tx, FlowTaskRow(first, first, None))
    return Done()


def advance_flows(tx: Transaction, operation: AdvanceFlows) -> None:
    """Applies each mark and each cancellation, and finishes each flow task, independently of the others.

    Failures are not reported. The leader sees in the state what is left to do, and proposes it again.
    """
    tx.events.append(FlowsAdvanced())
    for first, step in operation.marks[:ADVANCES_MAX]:
        _mark_cancelled(tx, first, step)
    for each in operation.cancellations[:ADVANCES_MAX]:
        if misplaced(tx.state, each.topic) is not None:
            continue
        if isinstance(each, CancelJobs):
            act_on_jobs(tx, each)
        else:
            cancel_message(tx, each)
    for job, revision in operation.finished[:ADVANCES_MAX]:
        _finish_task(tx, job, revision)


def _mark_cancelled(tx: Transaction, first: JobRef, step: JobRef) -> None:
    if (topic := _writable_topic(tx, step)) is None:
        return
    facts = tx.job_pages.change(facts_key(topic, step.log_index, step.number), FactsRow)
    facts.flows = tuple(
        (members, replace(flow, is_cancelled=True) if flow.first == first else flow) for members, flow in facts.flows
    )


def _finish_task(tx: Transaction, job: JobRef, revision: int) -> None:
    if (topic := _writable_topic(tx, job)) is None:
        return
    if (value := tx.key_store.rows.get(task_key(topic, job))) is None:
        return
    task = decode_row(value, FlowTaskRow)
    if (state := state_of(tx, task.first)).revision != revision:
        return
    if task.awaited is not None and find_waiting(tx.last_key, topic, job.log_index, job.number) is not None:
        named = NO_DEADLINE, job.topic, job.log_index, job.number
        result = (
            cancel_message(tx, CancelMessage(*named))
            if state.is_cancelled
            else change_message(tx, ChangeMessage(*named, delay_ms=0))
        )
        if isinstance(result, Refused):
            return
    tx.key_store.rows.delete(task_key(topic, job))


def _writable_topic(tx: Transaction, job: JobRef) -> TopicState | None:
    is_writable = misplaced(tx.state, job.topic) is None and _is_id(job.log_index, job.number)
    return topic_of(tx.state, job) if is_writable else None


def _is_id(log_index: int, number: int) -> bool:
    return 0 <= log_index <= keys.INDEX_MAX and 0 <= number <= keys.NUMBER_MAX
