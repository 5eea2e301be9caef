"""The route that answers a question of a flow: /v1/topics/{topic}/messages/{id}/steps/answer."""

from typing import Annotated

import msgspec

from falconq_cluster.common.errors import bad_field
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.broker.api.steps import AnswerRequest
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
from falconq_cluster.server.gateway.routes.base import Routes
from falconq_cluster.server.gateway.routes.jobs.by_id import PARTITION_KEY
from falconq_cluster.server.gateway.routes.jobs.flow_ids import FIRST_JOB, UNIQUE_KEY, first_job
from falconq_cluster.server.machine.commands.flows import ANSWER_BYTES_MAX, QUESTION_NAME_CHARS_MAX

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


ANSWER = HttpOperation(
    id="answerFlow",
    summary="Answer a question of a flow",
    tag="Messages",
    role=Role.CONSUME,
    limited_roles=(Role.TRACK,),
    text="The path names the flow's first job. The answer makes the question's step due, and is in its header "
    "`falconq-answer`. It may come before the question. The first answer counts, and repeating it succeeds. Any other "
    "gets `precondition_failed`, whose `details.reason` is `answered`, `timed_out`, `cancelled` or `ended`. A token "
    "also needs the role `publish` for the topic of the question, and the answer counts toward its quotas.",
    variables=(FIRST_JOB,),
    parameters=(PARTITION_KEY, UNIQUE_KEY),
    headers=(MIN_INDEX,),
    body=Body(content={JSON: QuestionAnswerBody}, examples={JSON: {"topic": "reviews", "answer": {"approved": True}}}),
    replies=(HttpReply(text="The answer counts.", body=QuestionAnsweredAnswer),),
    problems=(
        *("topic_not_found", "message_not_found", "precondition_failed", "topic_full", "quota_exceeded", "other_shard"),
        *("request_timeout", "body_too_large", "index_not_reached"),
        *PROBLEMS_OF_WRITES,
    ),
)


class QuestionRoutes(Routes):
    def routes(self) -> list[Route]:
        return [Route(("POST",), "/v1/topics/{topic}/messages/{id}/steps/answer", self.answer, ANSWER)]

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
        job = await first_job(self._service, request)
        index = await self._service.steps.answer(AnswerRequest(job, topic, body.name, answer.decode()), request.caller)
        return Response(encode(QuestionAnsweredAnswer(job.topic, str(job.id))), index=index)
