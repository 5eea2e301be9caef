"""Questions: delayed steps that an answer from outside makes due. The end of the delay is the question's timeout.

A flow has one row for each question, which takes its step and its answer. They may come in either order, and the log
decides every race. The rows are forgotten with the flow's first job.

Only a step that can't read its answer replaces either. It *reopens* its question by forwarding a new step, which takes
another answer, or else times out without one.
"""

from collections.abc import Iterator
from itertools import islice

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Done, Refused
from falconq_cluster.server.machine.commands.flows import PASSED_ANSWERS_MAX, QUESTIONS_MAX, AnswerFlow, JobRef
from falconq_cluster.server.machine.delivery.flow_lives import life_of, open_flow, put_life
from falconq_cluster.server.machine.delivery.flows import (
    facts_key,
    flow_named,
    flow_of_step,
    is_job_id,
    kept_job,
    question_key,
    state_of,
    topic_of,
)
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.flow_rows import Phase, QuestionRow
from falconq_cluster.server.machine.format.job_rows import PAGE_SIZE, FactsRow
from falconq_cluster.server.machine.format.keys import Waiting
from falconq_cluster.server.machine.format.records import ANSWER
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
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
    first = flow_named(tx, topic, *ids)
    if (job := kept_job(tx, first)) is None:
        return missing
    row = _read(tx, first, operation.step_topic, operation.name)
    if not row.takes_answer:  # A repeat succeeds, so that a caller may retry after an unknown outcome.
        return Done() if row.answer == operation.answer else too_late("answered", "it has another answer already")
    if state_of(tx, first).is_cancelled:
        return too_late("cancelled", "its flow was cancelled")
    if row.step is None:
        answered = _accept_early(tx, first, operation.step_topic, job.keep_ms) or QuestionRow(None, operation.answer)
    else:
        answered = _wake(tx, first, row.step, operation.answer)
    if isinstance(answered, Refused):
        return answered
    _write(tx, first, operation.step_topic, operation.name, answered)
    return Done()


def pass_answers(tx: Transaction, yielded: JobRef, successor: JobRef) -> None:
    """Gives a job's early answers to the flow that stands for it. One that this flow would refuse is left out."""
    if life_of(tx, yielded) is None:
        return
    for label, row in list(islice(_rows(tx, yielded), PASSED_ANSWERS_MAX)):
        step_topic, _, name = label.partition(" ")
        named = successor.topic, successor.topic_number, successor.log_index, successor.number
        if row.step is None:
            answer_flow(tx, AnswerFlow(NO_DEADLINE, *named, step_topic, name, row.answer))


def _wake(tx: Transaction, first: JobRef, step: JobRef, answer: str) -> QuestionRow | Refused:
    if (refusal := not_beside(tx.state, first.topic, step.topic)) is not None:
        return refusal
    topic = topic_of(tx.state, step)
    if topic is None or (waiting := find_waiting(tx.last_key, topic, step.log_index, step.number)) is None:
        return too_late("timed_out", "its step no longer waits")
    refusal = no_room_to_edit(tx, len(answer)) if tx.state.clock.shift is None else SHIFTING
    return refusal or _deliver(tx, step, waiting, answer)


def _deliver(tx: Transaction, step: JobRef, waiting: Waiting, answer: str) -> QuestionRow:
    """Makes the step due with its answer, and returns the question's new row."""
    wake(tx, tx.state.topics[step.topic], waiting, step.number, {ANSWER: answer})
    return QuestionRow(step, answer, due_ms=waiting.due_ms if tx.has_whole_flows else 0)


def _accept_early(tx: Transaction, first: JobRef, step_topic: str, keep_ms: int) -> Refused | None:
    """Counts an answer whose question was not asked yet. Unlike other answers, it is new work for a full topic."""
    life = life_of(tx, first)
    if life is not None and life.phase is Phase.OVER:
        return ENDED
    if life is not None and life.early_count >= QUESTIONS_MAX and _has_all_early(tx, first, step_topic):
        return Refused("bad_request", f"the flow has {QUESTIONS_MAX} answers to questions that it has not asked")
    if (refusal := refusal_of_full(tx, tx.state.topics[first.topic], [], 1)) is not None:
        return refusal
    if life is None:
        open_flow(tx, first, keep_ms)
    _count_early(tx, first, 1)
    return None


def _has_all_early(tx: Transaction, first: JobRef, step_topic: str) -> bool:
    """Whether this topic has used up its early answers. Each has its own, since a token may publish only to one."""
    if not tx.has_whole_flows:
        return True
    rows = islice(_rows(tx, first, f"{step_topic} "), QUESTIONS_MAX)
    return sum(1 for _ in rows) == QUESTIONS_MAX


def has_asked(tx: Transaction, first: JobRef) -> bool:
    """Whether the flow is not cancelled, and has asked one of its first `QUESTIONS_MAX` questions."""
    rows = islice(_rows(tx, first), QUESTIONS_MAX)
    return not state_of(tx, first).is_cancelled and any(row.step is not None for _, row in rows)


def awaits_answer(tx: Transaction, first: JobRef) -> bool:
    """Whether one of the flow's first `QUESTIONS_MAX` questions is open."""
    if life_of(tx, first) is None or state_of(tx, first).is_cancelled:
        return False
    for _, row in islice(_rows(tx, first), QUESTIONS_MAX):
        topic = topic_of(tx.state, row.step) if row.takes_answer and row.step is not None else None
        if topic and row.step and find_waiting(tx.last_key, topic, row.step.log_index, row.step.number):
            return True
    return False


def refusal_of_question(
    tx: Transaction, first: JobRef, topic: str, name: str, reopened: JobRef | None
) -> Refused | None:
    """Returns why the flow can't ask this question, or None. `reopened` is the step that asks it again, if any."""
    if (refusal := not_beside(tx.state, topic, first.topic)) is not None:
        return refusal
    if kept_job(tx, first) is None:
        return Refused("precondition_failed", "the flow's first job is forgotten, so nobody could answer the question")
    row = _read(tx, first, topic, name)
    if reopened is not None:
        is_own = row.step == reopened and row.answer
        return None if is_own else Refused("precondition_failed", "the job is not the answered step of a question")
    if row.step is not None:
        text = f"the flow has asked the question {name!r} of topic {topic!r} before"
        return Refused("precondition_failed", f"{text}; give each question of a flow a name of its own")
    return None


def timed_out_unread(error: str) -> str:
    """Returns why a question can't be reopened after its timeout. `error` says what is wrong with its answer."""
    return f"the question has timed out with an answer that can't be read: {error}; retry its job to ask again"


def ask(tx: Transaction, first: JobRef, step: JobRef, name: str, error: str = "") -> None:
    """Records a new delayed step as the flow's question of this name, and wakes it if its answer is there.

    With an `error`, the step reopens the question, and waits for another answer.
    """
    topic, row = tx.state.topics[step.topic], _read(tx, first, step.topic, name)
    facts = tx.job_pages.change(facts_key(topic, step.log_index, step.number), FactsRow)
    facts.questions += ((step.number % PAGE_SIZE, name),)
    row = replace(row, step=step, error=error)
    if not row.takes_answer:
        waiting = find_waiting(tx.last_key, topic, step.log_index, step.number)
        assert waiting is not None
        row = _deliver(tx, step, waiting, row.answer)
        _count_early(tx, first, -1)
    _write(tx, first, step.topic, name, row)


def _count_early(tx: Transaction, first: JobRef, change: int) -> None:
    if (life := life_of(tx, first)) is not None:
        put_life(tx, first, replace(life, early_count=life.early_count + change))


def _rows(tx: Transaction, first: JobRef, prefix: str = "") -> Iterator[tuple[str, QuestionRow]]:
    """Yields the flow's questions whose *labels* begin with `prefix`. A label is the topic, a space and the name."""
    rows = tx.key_store.rows
    start = keys.job_key(keys.QUESTION, tx.state.topics[first.topic].number, first.log_index, first.number, prefix)
    stop = start + b"\xff"
    while (key := rows.first_key(start, stop)) is not None and (value := rows.get(key)) is not None:
        yield keys.read_job_consumer(key), decode_row(value, QuestionRow)
        start = key + b"\0"


def _read(tx: Transaction, first: JobRef, topic: str, name: str) -> QuestionRow:
    value = tx.key_store.rows.get(question_key(tx.state.topics[first.topic], first, topic, name))
    return QuestionRow() if value is None else decode_row(value, QuestionRow)


def _write(tx: Transaction, first: JobRef, topic: str, name: str, row: QuestionRow) -> None:
    own = tx.state.topics[first.topic]
    tx.put_outcome(own, question_key(own, first, topic, name), encode_row(row))
