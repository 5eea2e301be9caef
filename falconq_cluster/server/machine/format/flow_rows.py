"""The stored values that tie jobs together into flows (machine/delivery/flows.py). The rules of `rows.py` apply."""

from enum import IntEnum
from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.flows import JobRef, PassedSteps
from falconq_cluster.server.machine.format.rows import Row
from falconq_cluster.server.machine.times import DurationMs, ElapsedMsOrZero, LogTimeMs


class Flow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What each step stores about its flow."""

    first: JobRef
    """The job that began the flow, by the id that its publish returned."""
    keep_ms: DurationMs
    """The first job's outcome was to be kept for this long."""
    final: JobRef | None = None
    """The outermost final job that waits for this step. A final job for which no other one waits names itself."""
    is_cancelled: bool = False
    """A copy of `FlowState.is_cancelled`, which the leader makes because a step may outlast the first job."""


class FlowState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What is stored with the first job of a flow."""

    keep_ms: DurationMs = 0
    """It is 0 until the flow gets its first final job, and then `Flow.keep_ms`."""
    step_count: int = 0
    """The number of steps for which no final job waits, since the flow's start has last moved.

    An outermost final job has a `FlowState` too, only for the number of its own steps. In cluster version 14, the first
    job counts all steps, and before that, counting begins with the first final job.
    """
    revision: int = 0
    """This rises when a step that had ended can run again, and with each phase of a cancellation."""
    is_cancelled: bool = False
    final: JobRef | None = None
    """The latest final job for which no other one waits. It is not set from cluster version 14 on."""
    has_parallel_finals: bool = False
    """Whether `final` has ever replaced one that could still run, so that its end need not be the flow's."""


class Phase(IntEnum):
    RUNNING = 0
    FAILED = 1
    """All steps have ended, but a retry could still run one."""
    OVER = 2


class FlowLife(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Says for how long the jobs of a flow are kept (machine/delivery/flow_lives.py)."""

    keep_ms: DurationMs
    phase: Phase = Phase.RUNNING
    until_ms: ElapsedMsOrZero = 0
    """Once the flow is over, it is kept until this time."""
    keeps_steps: bool = True
    """This is false once it has more than `flow_steps_max` steps, as an endless chain of forwards will."""
    early_count: int = 0
    """The number of its answers whose questions were not asked yet."""


class FlowStart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Lets a flow that goes round in a circle forget its earlier rounds. Walks jump from the first job to `job`."""

    job: JobRef
    """All steps that have not ended descend from this one."""
    passed: tuple[PassedSteps, ...]
    """The counts of the steps that the jump leaves out."""
    set_in: int
    """The entry that stored this, as it appears in ids. The jump does not leave out the first job's later forwards."""


class Awaited(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The steps for which a final job or a caller waits."""

    steps: Steps | None
    order: tuple[int, ...]
    """The indexes in `steps` of those that are awaited, in the order of their forward. Empty means all, by id."""


class Steps(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The messages that a job has forwarded, which have successive ids."""

    topic: str
    topic_number: int
    """The topic's `receipt_number`, which tells it from other topics that have had its name, and survives a move."""
    log_index: int
    number: int
    count: int

    @classmethod
    def of(cls, job: JobRef) -> Steps:
        return cls(job.topic, job.topic_number, job.log_index, job.number, 1)

    def job(self, place: int) -> JobRef:
        return JobRef(self.topic, self.topic_number, self.log_index, self.number + place)


class Links(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a forward stores beside the ids of its steps: their order, and its final job."""

    order: tuple[int, ...] = ()
    """The indexes in `Steps` of this job's own steps, in the order of the forward. Empty means all, in order of id."""
    final: JobRef | None = None
    is_shared: bool = False
    """Whether the forward acknowledged several jobs, without saying which of them each step came from."""


NO_LINKS = Links()


class FlowTaskRow(Row, frozen=True):
    """Work for the leader. It releases a final job, closes a flow that has ended, or cancels a flow's steps."""

    written_count: ClassVar[int] = 3
    job: JobRef
    first: JobRef
    awaited: Steps | None
    """The steps before a final job. It is None if `job` is the first job."""
    closes_flow: bool = False
    needs_success: bool | None = None
    """Whether a failed step blocks the final job. It is None while the job has the deadline of cluster version 13."""
    blocked_in: int | None = None
    """The flow's revision in which the leader has found that a failed step blocks the final job."""
    reported_in: int | None = None
    """The flow's revision in which its notice was published."""

    @property
    def is_cancellation(self) -> bool:
        return self.awaited is None and not self.closes_flow


class QuestionRow(Row, frozen=True):
    """A question's step and its answer (machine/operations/questions.py)."""

    written_count: ClassVar[int] = 2
    step: JobRef | None = None
    answer: str = ""
    due_ms: LogTimeMs = 0
    """The time at which the question would have timed out without its answer, or 0 if that is not known."""
    error: str = ""
    """Why a worker could not read the answer and has reopened the question. A further answer clears it."""

    @property
    def takes_answer(self) -> bool:
        return not self.answer or bool(self.error)


class NoticeRow(Row, frozen=True):
    """What is published if a flow fails (machine/delivery/notices.py)."""

    topic: str
    record: bytes
