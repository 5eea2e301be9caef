"""The route that looks up a job with all its later steps: /v1/topics/{topic}/messages/{id}/steps."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import cache
from typing import Annotated

import msgspec

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.message import JobStep, LookupRequest
from falconq_cluster.broker.api.response import Response
from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.declarations import MIN_INDEX, PROBLEMS_OF_READS, HttpOperation, HttpReply, Name, describe
from falconq_cluster.gateway.http.access import forbidden
from falconq_cluster.gateway.http.routing import Request, Route
from falconq_cluster.gateway.rendering.answers import encode
from falconq_cluster.gateway.rendering.jobs import ForwardedAnswer, JobFields, for_publisher, job_fields, shown_forward
from falconq_cluster.gateway.routes.base import READ, Backend, Routes, check_token
from falconq_cluster.gateway.routes.jobs.by_id import check_may_learn, read_message_id, wait_parameter
from falconq_cluster.machine.format.job_rows import Steps
from falconq_cluster.machine.views.jobs import ENDED, ORDER
from falconq_cluster.times import rfc3339


class StepAnswer(JobFields, frozen=True, rename="camel"):
    """One step, for all its consumers together."""

    topic: Annotated[str, describe("Topic name.")]
    id: Annotated[str, describe("The step's id in that topic.")]
    parent: Annotated[int | None, describe("Position in `steps` of the step that forwarded it; null for the first.")]
    last: Annotated[bool, describe("Whether it has forwarded nothing. The results of these steps are the job's.")]
    consumer: Annotated[str | None, describe("The consumer whose status is shown, if the topic has one.")]
    partition_key: Annotated[str | None, describe("Key of its message.")]
    published_at: Annotated[str | None, describe("When it was published or forwarded.", format="date-time")]


class StepsAnswer(msgspec.Struct, frozen=True):
    """A job with all its later steps."""

    status: Annotated[
        str, describe("The first of this list that any step has. It is `acked` only if all are.", enum=list(ORDER))
    ]
    ended: Annotated[bool, describe("Whether all steps have ended.")]
    truncated: Annotated[bool, describe("Whether it has more than `job_steps_max` steps. The others are `unknown`.")]
    steps: Annotated[list[StepAnswer], describe("The job itself, then the steps that it forwarded, and so on.")]


CONSUMER = Name(name="consumer", text="In each topic that has a consumer of this name, only that one counts.")
STEPS = HttpOperation(
    id="getJobSteps",
    summary="Get a job with all the steps that it has forwarded",
    tag="Messages",
    role=Role.CONSUME,
    limited_role=Role.PUBLISH,
    may_wait=True,
    has_large_responses=True,
    text="The job needs `keepOutcomeMs`, which its steps inherit. The read is linearizable. A token needs the role "
    "`consume` or `publish` for the topic of every step, and sees what it would see in that step's own lookup. "
    "If the response is `truncated`, `forwarded` names only the steps that it has.",
    parameters=(CONSUMER,),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="The steps.", body=StepsAnswer),),
    problems=("topic_not_found", "message_not_found", "consumer_not_found", "precondition_failed", *PROBLEMS_OF_READS),
)


class StepRoutes(Routes):
    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self._wait = wait_parameter(self._limits.long_poll_ms_max)

    def routes(self) -> list[Route]:
        operation = dataclasses.replace(STEPS, parameters=(*STEPS.parameters, self._wait))
        return [Route(READ, "/v1/topics/{topic}/messages/{id}/steps", self.steps, operation)]

    async def steps(self, request: Request) -> Response:
        caller, query = request.caller, request.parameters

        def check_topic(topic: str) -> None:
            if not caller.may(Role.CONSUME, topic) and not caller.may(Role.PUBLISH, topic):
                refusal = forbidden(caller, Role.CONSUME, topic)
                text = f"{refusal.message}, in which the job has a step; the role 'publish' for it would do too"
                raise FalconQError("forbidden", text, details=refusal.details)

        asked = LookupRequest(
            topic=request.topic,
            id=read_message_id(request.variable("id")),
            consumer=query.name(CONSUMER),
            deadline_ms=request.deadline_ms,
            wait_ms=query.number_or_default(self._wait),
            wait=request.wait,
            token_quota=caller.token_quota,
        )
        await self._wait_min_index(request)
        try:
            found = await self._service.look_up_steps(asked, check_topic)
        except FalconQError as error:
            check_may_learn(caller, request.topic, error)
            raise
        check_token(request)
        show_forward = cache(shown_forward)  # Hundreds of steps may have forwarded the same hundreds of ids.
        steps = [_shown(each, show_forward, may_consume=caller.may(Role.CONSUME, each.topic)) for each in found.steps]
        shown = StepsAnswer(found.status, found.status in ENDED, found.is_truncated, steps)
        return Response(encode(shown), index=found.index)


def _shown(step: JobStep, show_forward: Callable[[Steps], ForwardedAnswer], *, may_consume: bool) -> StepAnswer:
    job = step.job if may_consume else for_publisher(step.job)
    return StepAnswer(
        topic=step.topic,
        id=step.id,
        parent=step.parent,
        last=step.is_last,
        consumer=job.state.consumer or None,
        partition_key=step.partition_key if may_consume else None,
        published_at=rfc3339(step.published_ms) if step.published_ms else None,
        **job_fields(job, show_forward),
    )
