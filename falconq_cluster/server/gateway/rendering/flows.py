"""The status and the counts of a flow, for its own route and for lists of jobs."""

from typing import Annotated, Any

import msgspec

from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.broker.api.steps import Cancellation, FlowProgress, FlowStatus, StepCounts
from falconq_cluster.server.gateway.declarations import describe
from falconq_cluster.server.machine.views.jobs import ORDER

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
    failed: Annotated[int, describe("Number of those that have ended without success, or are a blocked final job.")]
    unknown: Annotated[int, describe("Number of those whose outcome is gone, or in another shard.")]
    dead: Annotated[
        int, describe("Number of the failed steps that are `dead`. Those with a dead letter can be retried.")
    ]


class StageAnswer(_Counts, frozen=True, kw_only=True):
    """The steps in one topic."""

    topic: Annotated[str | None, describe("Topic name; null if the token has no role for it.")]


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
        **{name: sum(getattr(each, name) for each in stages) for name in StepCounts._fields},
    }
