"""The status and the counts of a flow, for its own route and for lists of jobs."""

from typing import Annotated, Any

import msgspec

from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.steps import Cancellation, FlowProgress, FlowStatus, JobStep, StepCounts
from falconq_cluster.server.gateway.declarations import describe
from falconq_cluster.server.gateway.rendering.jobs import for_tracker
from falconq_cluster.server.machine.views.job_states import ORDER
from falconq_cluster.server.machine.views.steps import OpenQuestion

WholeStatus = Annotated[
    str,
    describe(
        "The status of an unfinished step. Without one, it is the first of this list that any step has, apart from "
        "failed ones whose final job has succeeded.",
        enum=list(ORDER),
    ),
]
Ended = Annotated[bool, describe("Whether all steps have ended.")]


class _Counts(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    total: Annotated[int, describe("Number of steps that exist so far.")]
    succeeded: Annotated[int, describe("Number of those that are `acked`.")]
    failed: Annotated[
        int, describe("Number of those that have ended without success. A blocked final job is not among them.")
    ]
    unknown: Annotated[int, describe("Number of those whose outcome is gone, or in another shard.")]
    dead: Annotated[
        int, describe("Number of the failed steps that are `dead`. Those with a dead letter can be retried.")
    ]


class StageAnswer(_Counts, frozen=True, kw_only=True):
    """The steps in one topic."""

    topic: Annotated[str | None, describe("Topic name; null if the token has no role for it.")]


class CauseAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A step that has ended without success."""

    topic: Annotated[str | None, describe("Its topic; null if the token has no role for it.")]
    id: Annotated[str, describe("Its id in that topic.")]
    status: Annotated[str, describe("How it has ended.", enum=list(ORDER))]
    reason: Annotated[str | None, describe("Why it is dead; null without the role `consume` for its topic.")]
    error: Annotated[str | None, describe("Its last error; null without the role `consume` for its topic.")]
    lease_expired: Annotated[bool, describe("Whether it is dead because its lease ran out, as after a crash.")]


class OpenQuestionAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A question that waits for its answer."""

    topic: Annotated[str | None, describe("The topic of its step; null if the token has no role for it.")]
    id: Annotated[str, describe("The id of its step.")]
    name: Annotated[str | None, describe("Its name, which may be empty; null if the token has no role for its topic.")]
    times_out_at: Annotated[str, describe("When its step runs without an answer.", format="date-time")]
    error: Annotated[
        str | None,
        describe("Why its last answer could not be read. It needs the role `publish` or `consume` for its topic."),
    ]


class FlowSummaryAnswer(_Counts, frozen=True, kw_only=True):
    """How far a job and its steps are. The job itself counts as a step."""

    flow_status: Annotated[
        FlowStatus,
        describe(
            "It is `running` until all steps have ended. A flow has `succeeded` if its final job has, even with failed "
            "steps, and without a final job if all its steps have. Otherwise a cancellation outranks a failure."
        ),
    ]
    status: WholeStatus
    ended: Ended
    stages: Annotated[list[StageAnswer], describe("The counts for each topic, beginning with that of the job.")]
    cancellation: Annotated[
        Cancellation | None,
        describe("Null unless the flow was cancelled. Once that is `effective`, no step starts any more."),
    ]
    cause: Annotated[
        CauseAnswer | None,
        describe(
            "The step because of which the flow has not succeeded. While it runs, this is its first failed step. After "
            "a cancellation, it is the first step that had failed by itself."
        ),
    ]
    open_questions: Annotated[
        list[OpenQuestionAnswer],
        describe("Up to 100 questions for which the flow waits, or the flow behind which it waits."),
    ]


class FlowProgressAnswer(FlowSummaryAnswer, frozen=True, kw_only=True):
    """How far a job and its steps are, and their result. The job itself counts as a step."""

    result_error: Annotated[str | None, describe("Why a flow that has `succeeded` shows no result.")]
    result: Annotated[
        msgspec.Raw | msgspec.UnsetType,
        describe("Once it has `succeeded`, the result of its final job or only last step. It is absent without one."),
    ] = msgspec.UNSET


def flow_fields(caller: Caller, found: FlowProgress) -> dict[str, Any]:
    """Returns the values of `FlowSummaryAnswer`."""
    stages = [
        StageAnswer(topic=topic if caller.sees(topic) else None, **each._asdict())
        for topic, each in found.stages.items()
    ]
    return {
        "flow_status": found.flow_status,
        "status": found.status,
        "ended": found.has_ended,
        "stages": stages,
        "cancellation": found.cancellation,
        "cause": None if found.cause is None else _shown_cause(caller, found.cause),
        "open_questions": [_shown_question(caller, each) for each in found.open_questions],
        **{name: sum(getattr(each, name) for each in stages) for name in StepCounts._fields},
    }


def _shown_cause(caller: Caller, step: JobStep) -> CauseAnswer:
    state = (step.job if caller.may(Role.CONSUME, step.topic) else for_tracker(step.job)).state
    return CauseAnswer(
        topic=step.topic if caller.sees(step.topic) else None,
        id=step.id,
        status=state.status,
        reason=state.reason or None,
        error=state.error or None,
        lease_expired=state.is_lease_expired,
    )


def _shown_question(caller: Caller, question: OpenQuestion) -> OpenQuestionAnswer:
    topic = question.step.topic
    sees_error = caller.may(Role.CONSUME, topic) or caller.may(Role.PUBLISH, topic)
    return OpenQuestionAnswer(
        topic=topic if caller.sees(topic) else None,
        id=question.step.id,
        name=question.name if caller.sees(topic) else None,
        times_out_at=rfc3339(question.due_ms),
        error=question.error if sees_error and question.error else None,
    )
