"""The routes that list, count, retry and cancel a job's steps: /v1/topics/{topic}/messages/{id}/steps."""

import asyncio
import dataclasses
import re
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, partial
from typing import Annotated

import msgspec

from falconq_cluster.common.errors import bad_field, quoted
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.job_lists import SELECTION_MAX
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.api.steps import FIRST_PAGE, FlowProgress, JobStep, StepsRequest
from falconq_cluster.server.gateway.declarations import (
    MIN_INDEX,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Choice,
    HttpOperation,
    HttpReply,
    Name,
    Number,
    Text,
    describe,
)
from falconq_cluster.server.gateway.http.access import check_token, forbidden_elsewhere
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.flows import Ended, FlowProgressAnswer, WholeStatus, flow_fields
from falconq_cluster.server.gateway.rendering.jobs import (
    ForwardedAnswer,
    JobFields,
    ShownAsked,
    for_tracker,
    job_fields,
    shown_asked,
    shown_forward,
    shown_time,
)
from falconq_cluster.server.gateway.rendering.unchanged import UNCHANGED, noting_unchanged
from falconq_cluster.server.gateway.routes.base import READ, Backend, Routes, next_page, refuse_body
from falconq_cluster.server.gateway.routes.jobs.by_id import PARTITION_KEY, wait_parameter
from falconq_cluster.server.gateway.routes.jobs.flow_ids import FIRST_JOB, UNIQUE_KEY, first_job, live_flow
from falconq_cluster.server.gateway.routes.jobs.selections import FailedJobAnswer, selection_of
from falconq_cluster.server.machine.views.job_states import Forwarded
from falconq_cluster.server.machine.views.steps import Path

RENDERED_AT_ONCE = 200
_PATH = re.compile(r"[0-9]{1,9}(x[1-9][0-9]{0,8})?(-[0-9]{1,9}(x[1-9][0-9]{0,8})?)*", re.ASCII)
_NO_SINGLE_RESULT = "the flow ends in several jobs; name a final job that joins them, or read the results of its steps"
_READERS = Role.TRACK, Role.CONSUME


class StepAnswer(JobFields, frozen=True, rename="camel"):
    """One step, for all its consumers together."""

    topic: Annotated[str, describe("Topic name.")]
    id: Annotated[str, describe("The step's id in that topic.")]
    parent: Annotated[int | None, describe("Position in `steps` of the step that forwarded it, if it is among them.")]
    depth: Annotated[int, describe("Number of forwards between the first step and this one.")]
    position: Annotated[int, describe("Its position among all that its parent has forwarded.")]
    last: Annotated[
        bool,
        describe(
            "Whether it has forwarded nothing, and no final job waits for it. These steps have the job's results."
        ),
    ]
    final: Annotated[bool, describe("Whether it is a final job, which waits for the other steps of its parent.")]
    shared: Annotated[
        bool, describe("Whether it comes from a forward of several jobs without `sources`, and may be another job's.")
    ]
    consumer: Annotated[str | None, describe("The consumer whose status is shown, if the topic has one.")]
    partition_key: Annotated[str | None, describe("Key of its message.")]
    published_at: Annotated[str | None, describe("When it was published or forwarded.", format="date-time")]
    asked: ShownAsked


class StepsAnswer(msgspec.Struct, frozen=True):
    """A job with its later steps. The status is that of all steps, also of those on other pages."""

    status: WholeStatus
    ended: Ended
    cause: Annotated[StepAnswer | None, describe("A step with that status; null if that is `acked`.")]
    truncated: Annotated[bool, describe("Whether there are further steps.")]
    steps: Annotated[
        list[StepAnswer],
        describe(
            "The job itself, then the steps that it forwarded, and so on. With `max` or `after`, each step is "
            "directly followed by its own steps instead. Those of one forward always have its order."
        ),
    ]
    following: Annotated[
        str | None,
        describe(
            "Value of `after` for the next page; null if no step and no result is left out. Without `max` and "
            "`after`, it leads to the first page."
        ),
    ] = msgspec.field(name="next")


class FailedStepAnswer(FailedJobAnswer, frozen=True):
    """A dead step that could not be retried."""

    topic: Annotated[str, describe("Its topic.")]


class RetriedStepsAnswer(msgspec.Struct, frozen=True):
    """The outcome of a retry of dead steps."""

    count: Annotated[int, describe("Number of steps that were retried.")]
    failed: Annotated[list[FailedStepAnswer], describe("The other dead steps of this page.")]
    following: Annotated[
        str | None, describe("Value of `after` for the request that retries further dead steps; null without any.")
    ] = msgspec.field(name="next")


CONSUMER = Name(name="consumer", text="In each topic that has a consumer of this name, only that one counts.")
AFTER = Text(name="after", text="`next` of the previous page.")
MAX = Number(name="max", text="Maximum number of steps on a page; at most `job_steps_max` apply.", least=1, most=10_000)
OF = Choice(
    name="of",
    text="With `awaited`, the steps are those that this final job has waited for.",
    choices=("job", "awaited"),
)
_NOT_FOUND = "topic_not_found", "message_not_found", "ambiguous_key", "precondition_failed"
_read = partial(
    HttpOperation,
    tag="Messages",
    role=Role.CONSUME,
    limited_roles=(Role.TRACK,),
    may_wait=True,
    variables=(FIRST_JOB,),
    headers=(MIN_INDEX,),
    problems=(*_NOT_FOUND, "consumer_not_found", *PROBLEMS_OF_READS),
)
STEPS = _read(
    id="getJobSteps",
    summary="Get a job with all the steps that it has forwarded",
    has_large_responses=True,
    text="The job needs `keepOutcomeMs`, which its steps inherit. The read is linearizable. A token needs the role "
    "`consume` or `track` for the topic of every step, and sees what that step's own lookup shows it.",
    parameters=(CONSUMER, PARTITION_KEY, UNIQUE_KEY, OF, MAX, AFTER),
    replies=(HttpReply(text="The steps.", body=StepsAnswer, headers=("Link",)),),
)
PROGRESS = _read(
    id="getFlowProgress",
    summary="Get the status, the counts and the result of a flow",
    text="The job needs `keepOutcomeMs`. Polls of large flows get `flow_polls_percent` of the node's time. One that "
    "can't be counted in time, or promptly if it is a repeated poll without a wait, gets the previous counts. "
    "A token needs the role `track` for the "
    "job's topic, or else `consume` or `track` for the topic of every step. For the result, it needs one of those "
    "roles for the topic of the final job.",
    parameters=(CONSUMER, PARTITION_KEY, UNIQUE_KEY),
    replies=(HttpReply(text="The counts.", body=FlowProgressAnswer),),
)
CANCEL = HttpOperation(
    id="cancelFlow",
    summary="Cancel a job with all its steps",
    tag="Messages",
    role=Role.TRACK,
    limited_roles=(Role.MANAGE,),
    text="The job needs `keepOutcomeMs`, and must not be a step itself. From now on none of its steps forwards "
    "or becomes a dead letter. The response waits a few seconds until all steps are cancelled, for all consumers; "
    "repeat the request while `cancellation` is `pending`. A running step is told to stop, and can still succeed. "
    "A flow that has succeeded stays as it is. By `uniqueKey`, the job that waits behind the flow is cancelled too. "
    "The role `manage` for the topic of every step is enough too.",
    variables=(FIRST_JOB,),
    parameters=(PARTITION_KEY, UNIQUE_KEY),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="The counts after the cancellation.", body=FlowProgressAnswer, headers=(UNCHANGED,)),),
    problems=(*_NOT_FOUND, "request_timeout", "body_too_large", "index_not_reached", *PROBLEMS_OF_WRITES),
)
RETRY = HttpOperation(
    id="retryFlow",
    summary="Retry the dead steps of a job",
    on_retry="fewer steps, and retries a step that has died again",
    tag="Messages",
    role=Role.MANAGE,
    text=f"The job needs `keepOutcomeMs`. One request retries up to {SELECTION_MAX} steps, each for the consumers in "
    "which it has died, so repeat it with `next` until that is null. A final job that has succeeded does not run "
    "again. A token needs the role `manage` for the topic of each dead step too.",
    variables=(FIRST_JOB,),
    parameters=(PARTITION_KEY, UNIQUE_KEY, AFTER),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="The outcome.", body=RetriedStepsAnswer),),
    problems=(
        *_NOT_FOUND,
        "consumer_not_found",
        "request_timeout",
        "body_too_large",
        "index_not_reached",
        *PROBLEMS_OF_WRITES,
    ),
)


class StepRoutes(Routes):
    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self._wait = wait_parameter(self._limits.long_poll_ms_max)

    def routes(self) -> list[Route]:
        steps, progress = (dataclasses.replace(e, parameters=(*e.parameters, self._wait)) for e in (STEPS, PROGRESS))
        path = "/v1/topics/{topic}/messages/{id}/steps"
        return [
            Route(READ, path, self.steps, steps),
            Route(READ, f"{path}/progress", self.progress, progress),
            Route(("POST",), f"{path}/cancel", self.cancel, CANCEL),
            Route(("POST",), f"{path}/retry", self.retry, RETRY),
        ]

    async def steps(self, request: Request) -> Response:
        query, limit = request.parameters, request.parameters.number(MAX)
        asked = StepsRequest(
            job=await first_job(self._service, request, query.name(CONSUMER), query.number_or_default(self._wait)),
            check_topic=partial(_check_topic, request.caller, _READERS),
            is_awaited=query.choice(OF) == "awaited",
            start=_read_path(query.text(AFTER)) or (None if limit is None else FIRST_PAGE),
            limit=limit,
        )
        found = await self._asked(request, self._service.steps.look_up, asked)
        # The cache helps because hundreds of steps may share one forward with hundreds of ids.
        show = partial(_shown, request.caller, cache(shown_forward))
        steps: list[StepAnswer] = []
        for start in range(0, len(found.steps), RENDERED_AT_ONCE):
            steps += map(show, found.steps[start : start + RENDERED_AT_ONCE])
            await asyncio.sleep(0)
        following = None if found.following is None else _path_text(found.following)
        cause = None if found.cause is None else show(found.cause)
        shown = StepsAnswer(found.status, found.has_ended, cause, found.is_truncated, steps, following)
        link = next_page(request, limit or MAX.most, following, CONSUMER, PARTITION_KEY, UNIQUE_KEY, OF)
        return Response(encode(shown), index=found.index, headers=link)

    async def progress(self, request: Request) -> Response:
        query = request.parameters
        job = await first_job(self._service, request, query.name(CONSUMER), query.number_or_default(self._wait))
        asked = StepsRequest(job=job, check_topic=reader_check(request))
        return _progress_response(request, await self._asked(request, self._service.steps.progress, asked))

    async def cancel(self, request: Request) -> Response:
        await refuse_body(request)
        job, key = await live_flow(self._service, request)
        asked = StepsRequest(job=job, key=key, check_topic=_unless_tracking(request, (Role.MANAGE,)))
        await self._confirm_token(request)
        found = await self._asked(request, self._service.steps.cancel, asked)
        return noting_unchanged(_progress_response(request, found), found.unchanged)

    async def retry(self, request: Request) -> Response:
        await refuse_body(request)
        asked = StepsRequest(
            job=await first_job(self._service, request),
            check_topic=partial(_check_topic, request.caller, (Role.MANAGE,)),
            start=_read_path(request.parameters.text(AFTER)),
        )
        dead = await self._asked(request, self._service.steps.dead, asked)
        count, failed, index = 0, list[FailedStepAnswer](), 0
        for (topic, consumer), ids in dead.ids.items():
            selection = selection_of(request, self._queues, ids, topic)
            result = await self._service.selections.retry(selection, consumer, "dead")
            failed += [
                FailedStepAnswer(each.id, each.error.code.code, each.error.message, topic) for each in result.failed
            ]
            count, index = count + result.count, result.index
        following = None if dead.following is None else _path_text(dead.following)
        return Response(encode(RetriedStepsAnswer(count, failed, following)), index=index)

    async def _asked[T](self, request: Request, ask: Callable[[StepsRequest], Awaitable[T]], asked: StepsRequest) -> T:
        await self._wait_min_index(request)
        found = await ask(asked)
        check_token(request)
        return found


def _check_topic(caller: Caller, roles: Sequence[Role], topic: str) -> None:
    if not any(caller.may(role, topic) for role in roles):
        alternative = roles[1] if len(roles) > 1 else None
        raise forbidden_elsewhere(caller, roles[0], topic, "in which the job has a step", alternative=alternative)


def _unless_tracking(request: Request, roles: Sequence[Role]) -> Callable[[str], None]:
    """Returns the role check for each step's topic. It checks nothing if the caller may `track` the job's topic."""
    if request.caller.may(Role.TRACK, request.topic):
        return lambda _: None
    return partial(_check_topic, request.caller, roles)


def reader_check(request: Request) -> Callable[[str], None]:
    """Returns the check of each step's topic for a caller who counts the steps."""
    return _unless_tracking(request, _READERS)


def _read_path(text: str | None) -> Path | None:
    if text is None:
        return None
    if not _PATH.fullmatch(text):
        raise bad_field("after", f"parameter 'after' is {quoted(text)}; copy it from 'next' of the previous page")
    parts = (each.partition("x") for each in text.split("-"))
    return tuple((int(position), int(count or 1)) for position, _, count in parts)


def _path_text(path: Path) -> str:
    return "-".join(f"{position}x{count}" if count > 1 else str(position) for position, count in path)


def _shown(
    caller: Caller, show_forward: Callable[[Caller, Forwarded], ForwardedAnswer | None], step: JobStep
) -> StepAnswer:
    may_consume = caller.may(Role.CONSUME, step.topic)
    job = step.job if may_consume else for_tracker(step.job)
    return StepAnswer(
        topic=step.topic,
        id=step.id,
        parent=step.parent,
        depth=step.depth,
        position=step.position,
        last=step.is_last,
        final=step.is_final,
        shared=step.is_shared,
        consumer=job.state.consumer or None,
        partition_key=step.partition_key if may_consume else None,
        published_at=shown_time(step.published_ms),
        asked=shown_asked(step.asked) if may_consume else None,
        **job_fields(caller, job, show_forward),
    )


def _progress_response(request: Request, found: FlowProgress) -> Response:
    result, error = None, None
    if (last := found.last) is None:
        error = _NO_SINGLE_RESULT if found.flow_status == "succeeded" else None
    elif not any(request.caller.may(role, last.topic) for role in _READERS):
        error = "the token needs the role 'track' for the topic of the final job"
    elif last.is_shared:
        error = "the result may be another job's, because its forward acknowledged several jobs and had no sources"
    else:
        result, error = last.job.result, last.job.result_error or last.job.state.reason or None
    raw = msgspec.UNSET if result is None else msgspec.Raw(result)
    shown = FlowProgressAnswer(**flow_fields(request.caller, found), result=raw, result_error=error)
    return Response(encode(shown), index=found.index)
