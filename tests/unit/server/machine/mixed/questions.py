"""A naive model of questions, which knows of each one its step and the answer that was accepted.

It requires this:

- A question has one step and one answer. A repeat of that answer succeeds, and no other one does.
- An accepted answer ends the wait of its step at once, also if it came first. Without one, the step waits for its time.
- Every delivery of the step, even after a redrive, has exactly that answer, or none if none was accepted.
- The reason for which an answer is refused is true.
"""

from collections import defaultdict
from dataclasses import dataclass

from falconq_cluster.server.machine.format.records import ANSWER, read_headers
from tests.unit.server.machine.mixed.flows import first_of


@dataclass(eq=False)
class Question:
    step: object = None
    answer: str | None = None


class Questions:
    def __init__(self, topics, flows):
        self._topics, self._flows = topics, flows
        self.all = defaultdict(Question)
        """By first job, topic and name."""
        self._of_steps = {}
        self._due = []
        """The steps whose wait the present operation must end."""

    def asked(self, first, names, steps):
        for name, step in zip(names, steps, strict=False):
            question = self._of_steps[step] = self.all[first, step.topic.state.name, name]
            assert question.step is None, f"the flow of {first.message} has asked {name!r} twice"
            question.step = step
            self._due += [step] * (question.answer is not None)

    def answered(self, tx, operation):
        job = self._job_of(operation)
        assert first_of(job) in (job, job.first), f"{job.message} is a step, and was answered as a flow"
        question = self.all[first_of(job), operation.step_topic, operation.name]
        assert question.answer in (None, operation.answer), f"{operation} has replaced the answer {question.answer}"
        if question.answer is not None:
            return
        assert not self._flows.is_cancelled(tx, job), f"{operation} has answered a cancelled flow"
        question.answer = operation.answer
        if question.step is None:
            self._flows.opened(tx, job)
        else:
            assert self._is_waiting(question.step), f"{operation} was accepted after its step had stopped waiting"
            self._due.append(question.step)

    def refused(self, tx, operation, refusal):
        if refusal.code not in ("precondition_failed", "message_not_found") or not (job := self._job_of(operation)):
            return
        first = first_of(job)
        question = self.all.get((first, operation.step_topic, operation.name), Question())
        is_there = first is job and self._flows.is_known(tx, job)
        is_true = {
            None: not is_there,
            "answered": question.answer not in (None, operation.answer),
            "cancelled": first.is_flow_cancelled,
            "timed_out": question.step is not None and not self._is_waiting(question.step),
            "ended": not is_there or (question.step is None and not self._flows.is_open(tx, first)),
        }[refusal.details.get("reason")]
        assert is_true, f"{operation} was refused for a wrong reason: {refusal}"
        assert question.answer != operation.answer or not is_there, f"the repeat {operation} was refused"

    def has_open(self, first):
        """Whether the flow of this first job is not cancelled, and has an unanswered question whose step waits."""
        steps = (each.step for (job, _, _), each in self.all.items() if job is first and each.answer is None)
        return not first.is_flow_cancelled and any(step is not None and self._is_waiting(step) for step in steps)

    def is_due(self, step):
        return step in self._due

    def check_due(self):
        waiting = [step.message for step in self._due if self._is_waiting(step)]
        assert not waiting, f"{waiting} still wait, although they have their answers"
        self._due.clear()

    def delivered(self, job):
        if (question := self._of_steps.get(job.first or job)) is not None:
            seen = read_headers(job.message.headers).get(ANSWER)
            assert seen == question.answer, f"{job.message} has the answer {seen}, and not {question.answer}"

    def _job_of(self, operation):
        topic = self._topics.get(operation.topic)
        is_same = topic is not None and topic.state.receipt_number == operation.topic_number
        return topic.jobs.get((operation.log_index, operation.number)) if is_same else None

    def _is_waiting(self, step):
        return self._topics.get(step.topic.state.name) is step.topic and step.message.id in step.topic.delayed
