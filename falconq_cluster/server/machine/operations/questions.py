"""Questions: delayed steps that an answer from outside makes due. The end of the delay is the question's timeout.

A flow has one row for each question, which takes its step and its answer. They may come in either order, and neither is
ever replaced, so the log decides every race. The rows are forgotten with the flow's first job.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.flows import QUESTIONS_MAX, AnswerFlow, JobRef
from falconq_cluster.server.machine.delivery.flow_lives import life_of, open_flow, put_life
from falconq_cluster.server.machine.delivery.flows import (
    facts_key,
    flow_of_step,
    is_job_id,
    published_as,
    question_key,
    state_of,
    topic_of,
)
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.flow_rows import Phase, QuestionRow
from falconq_cluster.server.machine.format.job_rows import PAGE_BITS, PAGE_SIZE, FactsRow, JobsRow
from falconq_cluster.server.machine.format.records import ANSWER
from falconq_cluster.server.machine.format.rows import decode_row, encode_row
from falconq_cluster.server.machine.operations.clock import SHIFTING
from falconq_cluster.server.machine.operations.delayed.waiting import find_waiting
from falconq_cluster.server.machine.operations.delayed.waking import wake
from falconq_cluster.server.machine.operations.edit import no_room_to_edit
from falconq_cluster.server.machine.operations.homes import not_beside
from falconq_cluster.server.machine.operations.preamble import refused_early
from falconq_cluster.server.machine.room.admission import refusal_of_full
from falconq_cluster.server.machine.transaction import Transaction


def too_late(reason: str, cause: str) -> Refused:
    return Refused("precondition_failed", f"the question can't be answered, because {cause}", {"reason": reason})


ENDED = too_late("ended", "its flow has ended without asking it")


def answer_flow(tx: Transaction, operation: AnswerFlow) -> Done | Refused:
    topic = tx.state.topics.get(operation.topic)
    if topic is None or topic.receipt_number != operation.topic_number or tx.is_expired(operation.not_after_ms):
        return refused_early(tx, operation.not_after_ms, operation.topic)
    ids = operation.log_index, operation.number
    missing = Refused("message_not_found", f"topic {topic.name!r} keeps no flow whose first job is {ids[0]}.{ids[1]}")
    if not is_job_id(*ids) or flow_of_step(tx, topic, *ids) is not None:
        return missing
    first = published_as(tx, topic, *ids)
    page = keys.job_key(keys.JOBS, topic.number, first.log_index, first.number >> PAGE_BITS)
    if (job := tx.job_pages.read(page, JobsRow).job(first.number)) is None:
        return missing
    row = _read(tx, first, operation.step_topic, operation.name)
    if row.answer:  # A repeat succeeds, so that a caller may retry after an unknown outcome.
        return Done() if row.answer == operation.answer else too_late("answered", "it has another answer already")
    if state_of(tx, first).is_cancelled:
        return too_late("cancelled", "its flow was cancelled")
    if row.step is None:
        refusal = _accept_early(tx, first, job.keep_ms)
    else:
        refusal = _wake(tx, first, row.step, operation.answer)
    if refusal is not None:
        return refusal
    _write(tx, first, operation.step_topic, operation.name, replace(row, answer=operation.answer))
    return Done()


def _wake(tx: Transaction, first: JobRef, step: JobRef, answer: str) -> Refused | None:
    if (refusal := not_beside(tx.state, first.topic, step.topic)) is not None:
        return refusal
    topic = topic_of(tx.state, step)
    if topic is None or (waiting := find_waiting(tx.last_key, topic, step.log_index, step.number)) is None:
        return too_late("timed_out", "its step no longer waits")
    if (refusal := no_room_to_edit(tx, len(answer)) if tx.state.clock.shift is None else SHIFTING) is None:
        wake(tx, topic, waiting, step.number, {ANSWER: answer})
    return refusal


def _accept_early(tx: Transaction, first: JobRef, keep_ms: int) -> Refused | None:
    """Counts an answer whose question was not asked yet. Unlike other answers, it is new work for a full topic."""
    life = life_of(tx, first)
    if life is not None and life.phase is Phase.OVER:
        return ENDED
    if life is not None and life.early_count >= QUESTIONS_MAX:
        return Refused("bad_request", f"the flow has {QUESTIONS_MAX} answers to questions that it has not asked")
    if (refusal := refusal_of_full(tx, tx.state.topics[first.topic], [], 1)) is not None:
        return refusal
    if life is None:
        open_flow(tx, first, keep_ms)
    _count_early(tx, first, 1)
    return None


def awaits_answer(tx: Transaction, first: JobRef) -> bool:
    """Whether one of the flow's first `QUESTIONS_MAX` questions is open."""
    own, rows = tx.state.topics[first.topic], tx.key_store.rows
    if life_of(tx, first) is None or state_of(tx, first).is_cancelled:
        return False
    start, stop = keys.job_range(keys.QUESTION, own.number, first.log_index, first.number)
    for _ in range(QUESTIONS_MAX):
        if (key := rows.first_key(start, stop)) is None or (value := rows.get(key)) is None:
            break
        row, start = decode_row(value, QuestionRow), key + b"\0"
        topic = None if row.answer or row.step is None else topic_of(tx.state, row.step)
        if topic and row.step and find_waiting(tx.last_key, topic, row.step.log_index, row.step.number):
            return True
    return False


def refusal_of_question(tx: Transaction, first: JobRef, topic: str, name: str) -> Refused | None:
    """Returns why the flow can't ask this question, or None."""
    if (refusal := not_beside(tx.state, topic, first.topic)) is not None:
        return refusal
    own = topic_of(tx.state, first)
    page = None if own is None else keys.job_key(keys.JOBS, own.number, first.log_index, first.number >> PAGE_BITS)
    if page is None or tx.job_pages.read(page, JobsRow).job(first.number) is None:
        return Refused("precondition_failed", "the flow's first job is forgotten, so nobody could answer the question")
    if _read(tx, first, topic, name).step is not None:
        text = f"the flow has asked the question {name!r} of topic {topic!r} before"
        return Refused("precondition_failed", f"{text}; give each question of a flow a name of its own")
    return None


def ask(tx: Transaction, first: JobRef, step: JobRef, name: str) -> None:
    """Records a new delayed step as the flow's question of this name, and wakes it if its answer is there."""
    topic, row = tx.state.topics[step.topic], _read(tx, first, step.topic, name)
    facts = tx.job_pages.change(facts_key(topic, step.log_index, step.number), FactsRow)
    facts.questions += ((step.number % PAGE_SIZE, name),)
    if row.answer:
        waiting = find_waiting(tx.last_key, topic, step.log_index, step.number)
        assert waiting is not None
        wake(tx, topic, waiting, step.number, {ANSWER: row.answer})
        _count_early(tx, first, -1)
    _write(tx, first, step.topic, name, replace(row, step=step))


def _count_early(tx: Transaction, first: JobRef, change: int) -> None:
    if (life := life_of(tx, first)) is not None:
        put_life(tx, first, replace(life, early_count=life.early_count + change))


def _read(tx: Transaction, first: JobRef, topic: str, name: str) -> QuestionRow:
    value = tx.key_store.rows.get(question_key(tx.state.topics[first.topic], first, topic, name))
    return QuestionRow() if value is None else decode_row(value, QuestionRow)


def _write(tx: Transaction, first: JobRef, topic: str, name: str, row: QuestionRow) -> None:
    own = tx.state.topics[first.topic]
    tx.put_outcome(own, question_key(own, first, topic, name), encode_row(row))
