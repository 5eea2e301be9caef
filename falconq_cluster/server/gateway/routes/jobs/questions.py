"""The routes that answer a question of a flow, and that reopen one whose answer can't be read."""

from typing import Annotated

import msgspec

from falconq_cluster.common.errors import bad_field
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.broker.api.steps import AnswerRequest, ReopenRequest
from falconq_cluster.server.gateway.declarations import (
    MIN_INDEX,
    PROBLEMS_OF_WRITES,
    Body,
    HttpOperation,
    HttpReply,
    describe,
)
from falconq_cluster.server.gateway.http.access import forbidden
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.fields import read_name
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.unchanged import UNCHANGED, noting_unchanged
from falconq_cluster.server.gateway.routes.base import Routes
from falconq_cluster.server.gateway.routes.consuming.ack import LeaseId
from falconq_cluster.server.gateway.routes.jobs.by_id import PARTITION_KEY, read_message_id
from falconq_cluster.server.gateway.routes.jobs.flow_ids import FIRST_JOB, UNIQUE_KEY, live_flow
from falconq_cluster.server.gateway.routes.publish import PROBLEMS_OF_PUBLISHES
from falconq_cluster.server.machine.commands.flows import ANSWER_BYTES_MAX, KEEP_FLOW_MS, QUESTION_NAME_CHARS_MAX
from falconq_cluster.server.machine.delivery.failures import shortened
from falconq_cluster.server.machine.operations.delayed.waiting import DELAY_MS_MAX

QuestionName = Annotated[str, msgspec.Meta(max_length=QUESTION_NAME_CHARS_MAX)]


class QuestionAnswerBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The answer to a question of a flow."""

    topic: Annotated[str, describe("The topic of the question's step.")]
    answer: Annotated[msgspec.Raw, describe(f"Any JSON but null, of up to {ANSWER_BYTES_MAX} bytes.")]
    name: Annotated[QuestionName, describe("The name under which the flow asks the question.")] = ""


class QuestionAnsweredAnswer(msgspec.Struct, frozen=True):
    """The answer counts."""

    topic: Annotated[str, describe("The topic of the flow's first job.")]
    id: Annotated[str, describe("The id of that job.")]
    asked: Annotated[bool, describe("Whether the flow has asked this question. Otherwise the answer was only stored.")]


class ReopenBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, rename="camel"):
    """The step of a question whose answer can't be read."""

    lease: Annotated[LeaseId, describe("The lease of that step.")]
    error: Annotated[Annotated[str, msgspec.Meta(min_length=1)], describe("What is wrong with the answer.")]
    timeout_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=DELAY_MS_MAX)],
        describe("How long the question waits if a retry reopens it after its own timeout, in ms; default: a day."),
    ] = KEEP_FLOW_MS


class ReopenedAnswer(msgspec.Struct, frozen=True):
    """The question is open again."""

    id: Annotated[str, describe("The id of the step that now waits for an answer.")]


ANSWER = HttpOperation(
    id="answerFlow",
    summary="Answer a question of a flow",
    tag="Messages",
    role=Role.CONSUME,
    limited_roles=(Role.TRACK,),
    text="The path names the flow's first job. The answer makes the question's step due, and is in its header "
    "`falconq-answer`. It may come before the question. The first answer counts, unless its step has reopened the "
    "question, and repeating it succeeds. Any other "
    "gets `precondition_failed`, whose `details.reason` is `answered`, `timed_out`, `cancelled` or `ended`. A token "
    "also needs the role `publish` for the topic of the question, and the answer counts toward its quotas.",
    variables=(FIRST_JOB,),
    parameters=(PARTITION_KEY, UNIQUE_KEY),
    headers=(MIN_INDEX,),
    body=Body(content={JSON: QuestionAnswerBody}, examples={JSON: {"topic": "reviews", "answer": {"approved": True}}}),
    replies=(HttpReply(text="The answer counts.", body=QuestionAnsweredAnswer, headers=(UNCHANGED,)),),
    problems=(
        *("topic_not_found", "message_not_found", "precondition_failed", "topic_full", "quota_exceeded", "other_shard"),
        *("ambiguous_key", "request_timeout", "body_too_large", "index_not_reached"),
        *PROBLEMS_OF_WRITES,
    ),
)
REOPEN = HttpOperation(
    id="reopenQuestion",
    settles=True,
    summary="Reopen a question whose answer can't be read",
    on_retry="`lease_lost`",
    tag="Queues",
    role=Role.CONSUME,
    text="It acknowledges the question's step, and forwards a copy that waits for another answer until the question's "
    "timeout. The answer that can't be read counts as none, so the copy then runs without one. If the timeout has "
    "passed already, it does so at once.",
    headers=(MIN_INDEX,),
    body=Body(
        content={JSON: ReopenBody},
        examples={JSON: {"lease": "0.5.3f2a9c4e8b7d61500f1e2d3c4b5a6978", "error": "the field 'approved' is missing"}},
    ),
    replies=(HttpReply(text="The question is open again.", body=ReopenedAnswer),),
    problems=("lease_lost", "precondition_failed", *PROBLEMS_OF_PUBLISHES),
)


class QuestionRoutes(Routes):
    def routes(self) -> list[Route]:
        return [
            Route(("POST",), "/v1/topics/{topic}/messages/{id}/steps/answer", self.answer, ANSWER),
            Route(("POST",), "/v1/topics/{topic}/consumers/{consumer}/reopen", self.reopen, REOPEN),
        ]

    async def answer(self, request: Request) -> Response:
        body = await self._read_body(request, QuestionAnswerBody)
        if not request.caller.may(Role.PUBLISH, topic := read_name(body.topic, "topic")):
            raise forbidden(request.caller, Role.PUBLISH, topic)
        answer = msgspec.json.format(bytes(body.answer), indent=-1)
        if answer == b"null":
            raise bad_field("answer", "an answer can't be null, because a step without one has timed out")
        if len(answer) > ANSWER_BYTES_MAX:
            raise bad_field("answer", f"the answer has {len(answer)} bytes, and may have {ANSWER_BYTES_MAX}")
        await self._wait_min_index(request)
        await self._confirm_token(request)
        job, key = await live_flow(self._service, request)
        if key is None:
            self._service.steps.check_is_answerable(job.topic, read_message_id(request.variable("id")))
        asked = AnswerRequest(job, topic, body.name, answer.decode(), key)
        done = await self._service.steps.answer(asked, request.caller)
        response = Response(encode(QuestionAnsweredAnswer(job.topic, str(job.id), done.is_asked)), index=done.index)
        return noting_unchanged(response, "the question already had this answer" if done.is_repeat else None)

    async def reopen(self, request: Request) -> Response:
        body = await self._read_body(request, ReopenBody)
        await self._wait_min_index(request)
        asked = ReopenRequest(
            topic=request.topic,
            consumer=request.variable("consumer"),
            lease_id=body.lease,
            error=shortened(body.error),
            timeout_ms=body.timeout_ms,
        )
        result = await self._service.reopen(asked, account=request.caller, deadline_ms=request.deadline_ms)
        step = result.ranges[0].first
        return Response(encode(ReopenedAnswer(step.id or "")), index=step.index)
