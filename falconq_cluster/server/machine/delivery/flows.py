"""Flows: a kept job together with all that it forwards, directly or through its steps (P33).

A flow is no kind of job of its own. Each step names the first job in its facts, and the little state that a flow may
have is among that job's facts. So it lasts, moves and is deleted with that job's outcome.

Rules:
- A final job is a delayed message that is never due. The leader releases it once it has seen all its steps succeed
  (broker/upkeep/flows.py). If one has failed, the job is *blocked* until the flow's next revision. Before cluster
  version 14, it is also due at a deadline, and after failures.
- A redrive makes a step that had ended run again. It raises the flow's `revision`, so the leader must check the steps
  again.
- A cancellation is a flag of the first job. From then on no job of the flow forwards or becomes a dead letter, so one
  walk of the leader reaches all steps. That walk copies the flag to each step, where it lasts as long as the step's
  message or dead letter. A pull cancels such a job instead of delivering it, whatever has brought it back.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.events import FlowTaskAdded
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.flow_rows import Awaited, Flow, FlowState, FlowTaskRow, Steps
from falconq_cluster.server.machine.format.job_rows import PAGE_BITS, PAGE_SIZE, FactsRow, JobRun, JobsRow, Stored
from falconq_cluster.server.machine.format.pages import mask_of, member_of, with_entry
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.transaction import Transaction

NO_STATE = FlowState()
SUCCESSORS_MAX = 10
"""A request follows this many successors of a job that has yielded its unique key."""


def topic_of(state: State, named: JobRef | Steps) -> TopicState | None:
    """Returns the topic, unless it was deleted or is in another shard."""
    topic = state.topics.get(named.topic)
    return topic if topic is not None and topic.receipt_number == named.topic_number else None


def facts_key(topic: TopicState, log_index: int, number: int) -> bytes:
    return keys.job_key(keys.JOB_FACTS, topic.number, log_index, number >> PAGE_BITS)


def task_key(topic: TopicState, job: JobRef) -> bytes:
    return keys.job_key(keys.FLOW_TASK, topic.number, job.log_index, job.number)


def question_key(topic: TopicState, first: JobRef, step_topic: str, name: str) -> bytes:
    return keys.job_key(keys.QUESTION, topic.number, first.log_index, first.number, f"{step_topic} {name}")


def is_job_id(log_index: int, number: int) -> bool:
    return 0 <= log_index <= keys.INDEX_MAX and 0 <= number <= keys.NUMBER_MAX


def published_as(tx: Transaction, topic: TopicState, log_index: int, number: int) -> JobRef:
    """Returns the id that the job got when it was published. After a redrive, its message has another id."""
    facts = tx.job_pages.read(facts_key(topic, log_index, number), FactsRow)
    if (job_id := dict(facts.job_ids).get(number % PAGE_SIZE)) is not None:
        log_index, number = map(int, job_id.split("."))
    return JobRef(topic.name, topic.receipt_number, log_index, number)


def kept_job(tx: Transaction, job: JobRef) -> JobRun | None:
    """Returns the job, unless its outcome is not kept."""
    if (topic := topic_of(tx.state, job)) is None:
        return None
    page = keys.job_key(keys.JOBS, topic.number, job.log_index, job.number >> PAGE_BITS)
    return tx.job_pages.read(page, JobsRow).job(job.number)


def note_successor(tx: Transaction, first: JobRef, successor: JobRef) -> None:
    if kept_job(tx, first) is not None:
        facts = tx.job_pages.change(facts_key(tx.state.topics[first.topic], first.log_index, first.number), FactsRow)
        facts.successors = with_entry(facts.successors, first.number, successor)


def note_changed(tx: Transaction, job: JobRef) -> None:
    """Notes that the job no longer has the body of all jobs whose successor it may be."""
    if kept_job(tx, job) is not None:
        facts = tx.job_pages.change(facts_key(tx.state.topics[job.topic], job.log_index, job.number), FactsRow)
        facts.changed |= 1 << member_of(job.number)


def flow_named(tx: Transaction, topic: TopicState, log_index: int, number: int) -> JobRef:
    """Returns the first job that a request with this id means. That is its successor if it has yielded its key."""
    first = published_as(tx, topic, log_index, number)
    for _ in range(SUCCESSORS_MAX):
        facts = tx.job_pages.read(facts_key(topic, first.log_index, first.number), FactsRow)
        successor = facts.successor_of(first.number)
        if successor is None:
            break
        first = successor
    return first


def flow_of_step(tx: Transaction, topic: TopicState, log_index: int, number: int) -> Flow | None:
    """Returns the flow of which this job is a step, or None if it is not a step."""
    return tx.job_pages.read(facts_key(topic, log_index, number), FactsRow).flow_of(number)


def first_of(tx: Transaction, topic: TopicState, log_index: int, number: int) -> JobRef:
    flow = flow_of_step(tx, topic, log_index, number)
    return published_as(tx, topic, log_index, number) if flow is None else flow.first


def flow_of(tx: Transaction, topic: TopicState, job: JobRun) -> Flow:
    """Returns the flow of the steps that this job forwards now."""
    own = published_as(tx, topic, job.log_index, job.number)
    if (flow := flow_of_step(tx, topic, job.log_index, job.number)) is not None:
        return replace(flow, final=None) if flow.final == own else flow
    # `job.keep_ms` may have been doubled for another consumer's final job, so the flow's own value is preferred.
    return Flow(own, state_of(tx, own).keep_ms or job.keep_ms)


def is_awaited(tx: Transaction, topic: TopicState, log_index: int, number: int) -> bool:
    """Whether this job is a final job, or a step before one."""
    flow = flow_of_step(tx, topic, log_index, number) if tx.has_flows else None
    return flow is not None and flow.final is not None


def state_of(tx: Transaction, first: JobRef) -> FlowState:
    if (topic := topic_of(tx.state, first)) is None:
        return NO_STATE
    facts = tx.job_pages.read(facts_key(topic, first.log_index, first.number), FactsRow)
    return facts.state_of(first.number) or NO_STATE


def put_state(tx: Transaction, first: JobRef, state: FlowState) -> bool:
    """Stores the flow's state with its first job. Returns False, and stores nothing, if that outcome is gone."""
    if (topic := topic_of(tx.state, first)) is None:
        return False
    key = facts_key(topic, first.log_index, first.number)
    jobs = tx.job_pages.read(keys.job_key(keys.JOBS, topic.number, first.log_index, first.number >> PAGE_BITS), JobsRow)
    if not jobs.members & mask_of(first.number) or not tx.job_pages.read(key, FactsRow).published_ms:
        return False
    facts = tx.job_pages.change(key, FactsRow)
    facts.flow_states = with_entry(facts.flow_states, first.number, state)
    return True


def is_in_cancelled_flow(tx: Transaction, topic: TopicState, log_index: int, number: int) -> bool:
    if not tx.has_flows:
        return False
    own = published_as(tx, topic, log_index, number)
    if (flow := flow_of_step(tx, topic, own.log_index, own.number)) is not None and flow.is_cancelled:
        return True
    return state_of(tx, first_of(tx, topic, log_index, number)).is_cancelled


def note_flow_job(tx: Transaction, topic: TopicState) -> None:
    """Makes the topic's pulls look for the jobs of cancelled flows."""
    if not topic.has_flow_jobs:
        topic.has_flow_jobs = True
        tx.topic_changed(topic)


def note_awaited_job(tx: Transaction, topic: TopicState, flow: Flow) -> None:
    """Records that the topic has got a final job of this flow, or a step before one."""
    if topic.awaited_until_ms < (until_ms := tx.elapsed_ms + 2 * flow.keep_ms):
        topic.awaited_until_ms = until_ms
        tx.topic_changed(topic)


def task_of(tx: Transaction, job: JobRef) -> FlowTaskRow | None:
    """Returns the task of this final or first job, whose topic must exist."""
    value = tx.key_store.rows.get(task_key(tx.state.topics[job.topic], job))
    return None if value is None else decode_row(value, FlowTaskRow)


def add_task(tx: Transaction, task: FlowTaskRow) -> None:
    key = task_key(tx.state.topics[task.job.topic], task.job)
    tx.key_store.rows.put(key, encode_row(task))
    tx.events.append(FlowTaskAdded(key, task.is_cancellation))


def note_awaited(tx: Transaction, final: JobRef, awaited: Awaited) -> None:
    facts = tx.job_pages.change(facts_key(tx.state.topics[final.topic], final.log_index, final.number), FactsRow)
    facts.awaited += ((final.number % PAGE_SIZE, awaited),)


def note_step_redriven(tx: Transaction, topic: TopicState, dead: Stored, copy: Stored) -> None:
    """Copies a dead job's place in its flow to the message that a redrive has made of it.

    That is the job that forwarded it, its flow and, for a final job, the steps that it waits for.
    """
    before = tx.job_pages.read(facts_key(topic, dead.log_index, dead.number), FactsRow)
    facts = tx.job_pages.change(facts_key(topic, copy.log_index, copy.number), FactsRow)
    member = mask_of(copy.number)
    if (source := before.source_of(dead.number)) is not None:
        facts.sources.append((member, *source))
    if (flow := before.flow_of(dead.number)) is not None:
        facts.flows += ((member, flow),)
    if (awaited := before.awaited_by(dead.number)) is not None:
        facts.awaited += ((copy.number % PAGE_SIZE, awaited),)
    if (joint := before.joint_of(dead.number)) is not None:
        facts.joints += ((member, joint),)
    first = first_of(tx, topic, dead.log_index, dead.number)
    if (state := state_of(tx, first)) is not NO_STATE:
        put_state(tx, first, replace(state, revision=state.revision + 1))
        if state.is_cancelled:  # The leader cancels it again, so that the flow ends even if no worker pulls.
            add_task(tx, FlowTaskRow(first, first, None))
