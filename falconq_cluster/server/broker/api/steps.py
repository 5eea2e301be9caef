"""Requests and results about a job together with its steps."""

from collections.abc import Callable, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from falconq_cluster.server.broker.api.message import Asked, JobReport, LookupRequest, MessageId
from falconq_cluster.server.machine.views.job_states import Status
from falconq_cluster.server.machine.views.steps import OpenQuestion, Path

FIRST_PAGE: Path = ((0, 1),)
REPEAT_MS = 60_000
"""For this long after a flow has ended, an answer by its key may be a double click or the retry of a request."""
Cancellation = Literal["pending", "effective"]
FlowStatus = Literal["running", "succeeded", "failed", "cancelled", "unknown"]


class KeyJobs(msgspec.Struct, frozen=True, kw_only=True):
    """The jobs of a unique key."""

    unique_key: str
    partition_key: str
    """It is empty if they have none."""
    latest: MessageId
    earlier: MessageId | None
    """The job before the latest one, which may still wait."""
    holder: MessageId | None
    """The first job of the running flow that holds the key, unless that was cancelled."""
    stopping: MessageId | None
    """The first job of a flow that still runs, although it was cancelled by the key together with the latest job."""
    predecessor: MessageId | None
    """The first job of a flow that has let the job behind it go within the last `REPEAT_MS`."""


class StepsRequest(msgspec.Struct, frozen=True, kw_only=True):
    job: LookupRequest
    check_topic: Callable[[str], None]
    """It raises if the caller may not learn about the steps in this topic."""
    is_awaited: bool = False
    """If true, `job` is a final job, and the request is for the steps that it awaits instead of its own steps."""
    start: Path | None = None
    """The first step of a page. None asks for all steps, as far as one response holds them."""
    limit: int | None = None
    key: KeyJobs | None = None
    """The key by which a cancellation has named its flow."""


class AnswerRequest(msgspec.Struct, frozen=True):
    job: LookupRequest
    """The first job of the flow."""
    topic: str
    """The topic of the question's step."""
    name: str
    answer: str
    """This is JSON without white space."""
    key: KeyJobs | None = None
    """The key by which the request has named the flow."""


class Answered(msgspec.Struct, frozen=True):
    index: int
    is_asked: bool
    """Whether the flow has asked the question. Otherwise the answer was only stored."""
    is_repeat: bool = False


class ReopenRequest(msgspec.Struct, frozen=True, kw_only=True):
    topic: str
    consumer: str
    lease_id: str
    """The lease of the question's step."""
    error: str
    timeout_ms: int
    """How long the question waits if its own deadline has passed, or is not known."""


class JobStep(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A job, or one that descends from it by forwards."""

    topic: str
    id: str
    parent: int | None = None
    """The position in the same list of the step that has forwarded it."""
    depth: int
    position: int
    is_last: bool
    """Whether this step ends its chain: it has forwarded nothing, and no final job follows in its place."""
    is_final: bool
    is_shared: bool
    partition_key: str | None = None
    published_ms: int | None = None
    asked: Asked | None = None
    job: JobReport


class StepCounts(NamedTuple):
    total: int = 0
    succeeded: int = 0
    failed: int = 0
    unknown: int = 0
    dead: int = 0
    """These are also among the `failed` ones."""


class FlowProgress(msgspec.Struct, frozen=True, kw_only=True):
    """How far a job and all its steps are."""

    status: Status
    has_ended: bool
    stages: Mapping[str, StepCounts]
    """The counts by topic, in the order in which the topics were first met among the steps."""
    cancellation: Cancellation | None
    index: int
    last_count: int
    """The number of steps whose results are the flow's."""
    last: JobStep | None = None
    """The only one of those, if the flow has succeeded and its result was asked for."""
    cause: JobStep | None = None
    """The step that has failed the flow. While that is running, it is the first step that has failed.

    A cancelled flow has one only if a step had failed otherwise.
    """
    open_questions: Sequence[OpenQuestion] = ()
    unchanged: str | None = None
    """Why a cancellation had nothing to do."""

    @property
    def flow_status(self) -> FlowStatus:
        if not self.has_ended:
            return "running"
        if self.status == "acked":
            return "succeeded"
        if self.cancellation is not None or self.status == "cancelled":
            return "cancelled"
        return "unknown" if self.status == "unknown" else "failed"


class FlowsRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Asks for a page of the flows that begin in a topic."""

    topic: str
    status: FlowStatus | None
    partition_key: str | None
    unique_key: str | None = None
    awaits_answer: bool = False
    after: MessageId | None
    """The page has only lower ids."""
    limit: int
    check_topic: Callable[[str], None]
    deadline_ms: int


class ListedFlow(NamedTuple):
    """The first job of a flow."""

    id: MessageId
    unique_key: str | None
    partition_key: str | None
    published_ms: int
    progress: FlowProgress | None = None
    """It is None until the steps were counted."""


class FlowPage(msgspec.Struct, frozen=True):
    flows: Sequence[ListedFlow]
    following: MessageId | None
    index: int


class DeadSteps(msgspec.Struct, frozen=True):
    """A page of a flow's dead steps."""

    ids: Mapping[tuple[str, str], Sequence[str]]
    """Their ids, by the topic and the consumer in which they have died."""
    following: Path | None


class JobSteps(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Some steps of a flow, each listed after its parent, and the overall status of all the flow's steps."""

    status: Status
    has_ended: bool
    cause: JobStep | None
    """A step that has the overall `status` and so explains it, or None if that status is a success."""
    steps: Sequence[JobStep]
    is_truncated: bool
    following: Path | None
    index: int
