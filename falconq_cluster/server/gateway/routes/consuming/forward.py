"""The route that acknowledges and publishes atomically: /v1/topics/{topic}/consumers/{consumer}/forward.

The leases are the idempotency key of the request, so a retry publishes nothing again.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.publish import NO_OPTIONS, ForwardRequest, PublishBatch
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.gateway.declarations import MIN_INDEX, Body, HttpOperation, HttpReply, describe, reference
from falconq_cluster.server.gateway.http.access import forbidden
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.batch import read_each
from falconq_cluster.server.gateway.parsing.bodies import read_body
from falconq_cluster.server.gateway.parsing.fields import check_content_type, read_name
from falconq_cluster.server.gateway.parsing.json_bounds import SLICE_BYTES, split_array
from falconq_cluster.server.gateway.parsing.publish import PublishBody, read_message
from falconq_cluster.server.gateway.rendering import answers
from falconq_cluster.server.gateway.rendering.jobs import JobAddressAnswer
from falconq_cluster.server.gateway.rendering.shapes import BatchResultsAnswer
from falconq_cluster.server.gateway.routes.base import Routes
from falconq_cluster.server.gateway.routes.consuming.ack import LEASES_MAX, LeaseId
from falconq_cluster.server.gateway.routes.jobs.questions import QuestionName
from falconq_cluster.server.gateway.routes.publish import PROBLEMS_OF_PUBLISHES
from falconq_cluster.server.gateway.routes.publish_batch import RANGES_PER_ITERATION
from falconq_cluster.server.machine.commands.flows import QUESTIONS_MAX

MESSAGES_MAX = 10_000
"""A forward is one log entry, whose planning and applying cost time for each message, however small it is.

Each takes less than 100 ms for this many. The limits on the entry's bytes and record batches bound the other costs.
"""


Message = Annotated[msgspec.Raw, describe("", **reference(PublishBody))]


class FinalJobBody(msgspec.Struct, rename="camel", forbid_unknown_fields=True, frozen=True):
    """A job that is due once all steps of the forward have succeeded."""

    topic: Annotated[str, describe("Topic to publish it to.")]
    job: Annotated[msgspec.Raw, describe("Its message, without a delay or `expiresAt`.", **reference(PublishBody))]
    despite_failures: Annotated[bool, describe("Whether it is due once all steps have ended, even with failures.")] = (
        False
    )


class ForwardBody(msgspec.Struct, rename="camel", forbid_unknown_fields=True, frozen=True):
    """The leases of processed messages, and the messages that result from them."""

    ack: Annotated[
        Annotated[list[LeaseId], msgspec.Meta(min_length=1, max_length=LEASES_MAX)],
        describe("Leases of the processed messages."),
    ]
    topic: Annotated[str | None, describe("Topic to publish `messages` to.")] = None
    messages: Annotated[
        Annotated[list[Message], msgspec.Meta(max_length=MESSAGES_MAX)],
        describe("Messages to publish. There is at least one, unless the request has `finalJob`."),
    ] = []
    sources: Annotated[
        Annotated[list[Annotated[int, msgspec.Meta(ge=0, le=LEASES_MAX)]], msgspec.Meta(max_length=MESSAGES_MAX)]
        | None,
        describe("For each message, the position in `ack` of the job whose step it is; default: all jobs share it."),
    ] = None
    questions: Annotated[
        Annotated[list[QuestionName], msgspec.Meta(max_length=QUESTIONS_MAX)],
        describe(
            "For each message, the name under which it waits for an answer, which may be empty. Its `delayMs` is the "
            "timeout. `ack` must be one lease."
        ),
    ] = []
    final_job: Annotated[
        FinalJobBody | None,
        describe("The final job. `ack` must be one lease. If that job's outcome was not kept, it now is, for a day."),
    ] = None


class _Messages(msgspec.Struct):
    messages: msgspec.Raw


_decode_messages = msgspec.json.Decoder(_Messages).decode
EXAMPLE = {
    "ack": ["0.5.3f2a9c4e8b7d61500f1e2d3c4b5a6978"],
    "topic": "invoices",
    "messages": [{"message": {"order": 17, "total": 42}}],
}
_HINT = '{"ack": [id], "topic": "invoices", "messages": [{"message": …}]}'

FORWARD = HttpOperation(
    id="forward",
    is_hot=True,
    settles=True,
    summary="Acknowledge messages and publish their results atomically",
    on_retry="the first results, which it finds by `ack`",
    tag="Queues",
    role=Role.CONSUME,
    text="One log entry settles all leases and appends all messages, or changes nothing. So each message has its "
    "results exactly once, whatever fails. A retry gets the first response for the target topic's `dedupeWindowMs`. "
    "A token needs the role `publish` for the target topic too. A job whose flow was cancelled ends as `cancelled`, "
    "and the response is then `lease_lost`. So does a first job with `finalJob` or `questions` whose unique key "
    "another flow holds.",
    headers=(MIN_INDEX,),
    body=Body(content={JSON: ForwardBody}, examples={JSON: EXAMPLE}, hint=_HINT),
    replies=(
        HttpReply(text="The result of each message.", body=BatchResultsAnswer, headers=("Idempotency-Replayed",)),
    ),
    problems=("lease_lost", "forbidden", "precondition_failed", *PROBLEMS_OF_PUBLISHES),
)


class ForwardRoutes(Routes):
    """The handler of forwards."""

    def routes(self) -> list[Route]:
        pattern = "/v1/topics/{topic}/consumers/{consumer}/forward"
        return [Route(("POST",), pattern, self.forward, FORWARD, body_bytes_max=self._limits.forward_bytes_max)]

    async def forward(self, request: Request) -> Response:
        """Responds with one result per message. An error means that nothing was acknowledged or published."""
        topic, consumer = request.topic, request.variable("consumer")
        body = await self._read_forward(request)
        _check_shape(body)
        batch = await self._batch(request, topic if body.topic is None else body.topic, "topic", body.messages)
        final = None if body.final_job is None else await self._final(request, body.final_job)
        await self._wait_min_index(request)
        forward = ForwardRequest(
            topic=topic,
            consumer=consumer,
            lease_ids=body.ack,
            results=batch,
            sources=body.sources or (),
            final=final,
            despite_failures=body.final_job is not None and body.final_job.despite_failures,
            questions=body.questions,
        )
        result = await self._service.forward(forward, account=request.caller, deadline_ms=request.deadline_ms)
        first = result.ranges[0].first
        texts: dict[int, bytes] = {}
        for count, part in enumerate(answers.result_texts(result) if body.messages else (), 1):
            texts.update(part)
            if count % RANGES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        shown = answers.join_results(texts)
        if final is not None:
            log_index, _, number = (first.id or "").partition(".")  # The final job has the id after those of the steps.
            address = JobAddressAnswer(final.topic, f"{log_index}.{int(number) + len(body.messages)}")
            shown = b'%b,"finalJob":%b}\n' % (shown.rstrip()[:-1], msgspec.json.encode(address))
        return Response(shown, index=first.index, headers=answers.REPLAYED if first.duplicate else {}, about=forward)

    async def _read_forward(self, request: Request) -> ForwardBody:
        """Reads a large body without its messages, which `_batch` checks one by one, to keep iterations short."""
        data, limits, messages = await request.body(), self._limits, b""
        if len(data) > SLICE_BYTES:
            with suppress(msgspec.DecodeError, RecursionError):
                messages = bytes(_decode_messages(data).messages)
        if len(messages) <= SLICE_BYTES or not messages.startswith(b"[") or data.count(messages) > 1:
            messages = b"[]"
        if len(data) - len(messages) > limits.body_bytes_max:
            text = f"apart from a valid list of 'messages', the body may have {limits.body_bytes_max} bytes"
            raise FalconQError("body_too_large", f"{text} (body_bytes_max)")
        if messages == b"[]":
            return await self._read_body(request, ForwardBody)
        check_content_type(request.header("Content-Type"), request.header("Content-Encoding"))
        body = read_body(data.replace(messages, b"[]"), ForwardBody, depth_max=limits.json_depth_max, example=_HINT)
        if len(parts := await split_array(messages, MESSAGES_MAX)) > MESSAGES_MAX:
            text = f"a forward has at most {MESSAGES_MAX} messages; give each step more work, or forward parts"
            raise bad_field("messages", text)
        return replace(body, messages=list(map(msgspec.Raw, parts)))

    async def _batch(self, request: Request, topic: str, field: str, messages: Sequence[msgspec.Raw]) -> PublishBatch:
        batch = PublishBatch(read_name(topic, field), is_atomic=True)
        if messages and not request.caller.may(Role.PUBLISH, topic):
            raise forbidden(request.caller, Role.PUBLISH, topic)
        await read_each(batch, list(map(bytes, messages)), read_message, self._limits.json_depth_max)
        if batch.failure_topics:
            raise bad_field("onFailure", "a step can't have 'onFailure'; give it to the first job of the flow")
        return batch

    async def _final(self, request: Request, body: FinalJobBody) -> PublishBatch:
        try:
            batch = await self._batch(request, body.topic, "finalJob.topic", [body.job])
        except FalconQError as error:
            if error.code.code == "forbidden":
                raise
            raise bad_field("finalJob", f"the final job is invalid: {error.message}", code=error.code.code) from error
        options = batch.options.get(0, NO_OPTIONS)
        times = options.delay_ms, options.due_ms, options.ttl_ms, options.expires_ms
        if any(times) or options.expected_last_offset is not None:
            text = "a final job is due when its steps have ended, so it has no delay, expiry or expected offset"
            raise bad_field("finalJob", text)
        return batch


def _check_shape(body: ForwardBody) -> None:
    """Raises: bad_request."""
    if body.topic is None and (body.messages or body.final_job is None):
        raise bad_field("topic", f"field 'topic' is missing; send {_HINT}")
    if not body.messages and body.final_job is None:
        raise bad_field("messages", "field 'messages' needs at least one message; to publish none, use …/ack")
    if body.sources is not None and (
        len(body.sources) != len(body.messages) or max(body.sources, default=0) >= len(body.ack)
    ):
        text = f"field 'sources' needs a position in 'ack', from 0 to {len(body.ack) - 1}, for each message"
        raise bad_field("sources", text)
