"""Tells what a delayed job of a flow waits for."""

from typing import Literal, NamedTuple

from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.delivery.flows import NO_STATE, facts_key, task_key, topic_of
from falconq_cluster.server.machine.format.flow_rows import FlowTaskRow
from falconq_cluster.server.machine.format.job_rows import PAGE_SIZE, FactsRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.operations.delayed.waiting import NEVER_MS
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.storage.store import Reader

Awaits = Literal["steps", "answer", "flow"]
BLOCKED = "a step before this final job has failed; retry that step if it is dead, or retry this job to run without it"


class Awaiting(NamedTuple):
    awaits: Awaits | None = None
    since_ms: int = 0
    is_blocked: bool = False
    """Whether it is a final job that only a retry of a failed step can make due."""
    question: str | None = None
    """The name of the question."""


def facts_of(state: State, reader: Reader, job: JobRef) -> FactsRow:
    """Returns the facts of the job's page, which are empty if they or their topic are gone."""
    topic = topic_of(state, job)
    value = None if topic is None else reader.get(facts_key(topic, job.log_index, job.number))
    return FactsRow() if value is None else decode_row(value, FactsRow)


def awaiting(state: State, reader: Reader, topic: TopicState, job_id: str, due_ms: int) -> Awaiting:
    """Returns what the delayed message with this id waits for, apart from its due time."""
    if not topic.has_flow_jobs and due_ms < NEVER_MS:
        return Awaiting()
    log_index, number = map(int, job_id.split("."))
    job = JobRef(topic.name, topic.receipt_number, log_index, number)
    facts = facts_of(state, reader, job)
    if (name := dict(facts.questions).get(number % PAGE_SIZE)) is not None:
        return Awaiting("answer", facts.published_ms, question=name)
    value = reader.get(task_key(topic, job))
    if value is None or (task := decode_row(value, FlowTaskRow)).awaited is None:
        is_behind = due_ms >= NEVER_MS and facts.awaited_by(number) is None
        return Awaiting("flow", facts.published_ms) if is_behind else Awaiting()
    if task.blocked_in is None:
        return Awaiting("steps", facts.published_ms)
    flow = facts_of(state, reader, task.first).state_of(task.first.number) or NO_STATE
    return Awaiting("steps", facts.published_ms, is_blocked=flow.revision == task.blocked_in)
