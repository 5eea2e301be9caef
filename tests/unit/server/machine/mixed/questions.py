"""A naive model of questions, which knows of each one its step and the answer that was accepted.

It requires this:

- A question has one step and one answer. A repeat of that answer succeeds, and no other one does.
- An accepted answer ends the wait of its step at once, also if it came first. Without one, the step waits for its time.
- Every delivery of the step, even after a redrive, has exactly that answer, or none if none was accepted.
- Only its answered step reopens a question. That takes one more answer, and has none until then.
- The reason for which an answer is refused is true.
"""

from collections import defaultdict
from dataclasses import dataclass

from falconq_cluster.server.machine.format.records import ANSWER, read_headers
from tests.unit.server.machine.mixed.flows import first_of, flow_named


@dataclass(eq=False)
class Question:
    step: object = None
    answer: str | None = None
    is_reopened: bool = False

    @property
    def takes_answer(self):
        return self.answer is None or self.is_reopened


class Questions:
    def __init__(self, topics, flows):
        self._topics, self._flows = topics, flows
        self.all = defaultdict(Question)
        """By first job, topic and name."""
        self._names = {}
        self._answers = {}
        """By step, the name of its question, and the answer with which it runs."""
        self._due = []
        """The steps whose wait the present operation must end."""

    def asked(self, first, names, steps):
        for name, step in zip(names, steps, strict=False):
            question = self.all[first, step.topic.state.name, name]
            assert question.step is None, f"the flow of {first.message} has asked {name!r} twice"
            question.step, self._names[step], self._answers[step] = step, name, question.answer
            self._due += [step] * (question.answer is not None)

    def reopened(self, job, name, step):
        question = self.all[first_of(job), step.topic.state.name, name]
        assert question.step is (job.first or job), f"{job.message} has reopened the question of another step"
        assert question.answer is not None, f"{job.message} has reopened a question without an answer"
        question.step, question.is_reopened = step, True
        self._names[step] = name
        self._answers[step] = None

    def name_of(self, job):
        return self._names.get(job.first or job, "")

    def has_answer(self, job):
        return self._answers.get(job.first or job) is not None

    def has_asked(self, first):
        return any(job is first and each.step is not None for (job, _, _), each in self.all.items())

    def answered(self, tx, operation):
        job = self._job_of(operation)
        assert first_of(job) in (job, job.first), f"{job.message} is a step, and was answered as a flow"
        job = flow_named(job)
        question = self.all[job, operation.step_topic, operation.name]
        if not question.takes_answer:
            assert question.answer == operation.answer, f"{operation} has replaced the answer {question.answer}"
            return
        assert not self._flows.is_cancelled(tx, job), f"{operation} has answered a cancelled flow"
        question.answer, question.is_reopened = operation.answer, False
        if question.step is None:
            self._flows.opened(tx, job)
        else:
            assert self._is_waiting(question.step), f"{operation} was accepted after its step had stopped waiting"
            self._due.append(question.step)
            self._answers[question.step] = operation.answer

    def refused(self, tx, operation, refusal):
        if refusal.code not in ("precondition_failed", "message_not_found") or not (job := self._job_of(operation)):
            return
        first = flow_named(job)
        question = self.all.get((first, operation.step_topic, operation.name), Question())
        is_there = first_of(job) is job and self._flows.is_known(tx, job) and self._flows.is_known(tx, first)
        is_true = {
            None: not is_there,
            "answered": not question.takes_answer and question.answer != operation.answer,
            "cancelled": first.is_flow_cancelled,
            "timed_out": question.step is not None and not self._is_waiting(question.step),
            "ended": not is_there or (question.step is None and not self._flows.is_open(tx, first)),
        }[refusal.details.get("reason")]
        assert is_true, f"{operation} was refused for a wrong reason: {refusal}"
        is_repeat = question.answer == operation.answer and not question.is_reopened
        assert not is_repeat or not is_there, f"the repeat {operation} was refused"

    def has_open(self, first):
        """Whether the flow of this first job is not cancelled, and has an unanswered question whose step waits."""
        steps = (each.step for (job, _, _), each in self.all.items() if job is first and each.takes_answer)
        return not first.is_flow_cancelled and any(step is not None and self._is_waiting(step) for step in steps)

    def is_due(self, step):
        return step in self._due

    def check_due(self):
        waiting = [step.message for step in self._due if self._is_waiting(step)]
        assert not waiting, f"{waiting} still wait, although they have their answers"
        self._due.clear()

    def delivered(self, job):
        if (step := job.first or job) in self._answers:
            seen = read_headers(job.message.headers).get(ANSWER)
            assert seen == self._answers[step], f"{job.message} has the answer {seen}, and not {self._answers[step]}"

    def _job_of(self, operation):
        topic = self._topics.get(operation.topic)
        is_same = topic is not None and topic.state.receipt_number == operation.topic_number
        return topic.jobs.get((operation.log_index, operation.number)) if is_same else None

    def _is_waiting(self, step):
        return self._topics.get(step.topic.state.name) is step.topic and step.message.id in step.topic.delayed
