"""The routes that manage consumers: /v1/topics/{topic}/consumers and below.

PUT and PATCH keep the settings that they do not name. PUT creates a missing consumer, and PATCH refuses it.
"""

from __future__ import annotations

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.consumers import ConsumerInfo, ConsumerRequest, SeekRequest
from falconq_cluster.broker.broker import Broker
from falconq_cluster.errors import bad_field
from falconq_cluster.gateway.declarations import (
    JSON,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    HttpOperation,
    HttpReply,
    Name,
    page_size,
)
from falconq_cluster.gateway.http.gate import LoadGate
from falconq_cluster.gateway.http.routing import Request, Response, Route
from falconq_cluster.gateway.parsing.bodies import read_body
from falconq_cluster.gateway.parsing.fields import check_content_type, read_name
from falconq_cluster.gateway.parsing.query import Query
from falconq_cluster.gateway.rendering.answers import encode
from falconq_cluster.gateway.routes.consistency import CONSISTENCY, large_read, next_page, wait_min_index, wait_to_read
from falconq_cluster.gateway.routes.consuming.consumer_shapes import (
    DELETED,
    ConsumerAnswer,
    ConsumerBody,
    ConsumerDeletedAnswer,
    ConsumerPageAnswer,
    SeekBody,
    Shape,
    read_consumer_settings,
    read_position,
    shown_consumer,
)

READ = ("GET", "HEAD")
COUNT_DEFAULT = 100
COUNT_MAX = 1000

MAX = page_size("consumers", most=COUNT_MAX, default=COUNT_DEFAULT)
AFTER = Name(name="after", text="Last name on the previous page.")


_CONSUMER_EXAMPLE = '{"start": "latest", "leaseMs": 60000}'
_SEEK_EXAMPLE = '{"to": "earliest"}, {"to": {"offset": 5}} or {"to": {"time": "2026-01-31T12:00:00Z"}}'
_PROBLEMS = ("topic_not_found", "consumer_not_found", *PROBLEMS_OF_WRITES)
_SHOWN = HttpReply(text="The consumer.", body=ConsumerAnswer)

LIST = HttpOperation(
    id="listConsumers",
    summary="List the consumers of a topic",
    tag="Consumers",
    role=Role.CONSUME,
    has_large_responses=True,
    parameters=(MAX, AFTER, CONSISTENCY),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="One page.", body=ConsumerPageAnswer, headers=("Link",)),),
    problems=("topic_not_found", *PROBLEMS_OF_READS),
)
CONSUMER: dict[str, HttpOperation] = {
    "GET": HttpOperation(
        id="getConsumer",
        summary="Get a consumer's settings and lag",
        tag="Consumers",
        role=Role.CONSUME,
        parameters=(CONSISTENCY,),
        headers=(MIN_INDEX,),
        replies=(_SHOWN,),
        problems=("topic_not_found", "consumer_not_found", *PROBLEMS_OF_READS),
    ),
    "PUT": HttpOperation(
        id="putConsumer",
        summary="Create a consumer, or change some of its settings",
        tag="Consumers",
        role=Role.MANAGE,
        text="Omitted settings stay unchanged; a new consumer gets their defaults. The `start` of an existing "
        "consumer can't be changed; use seek.",
        headers=(MIN_INDEX,),
        body=Body(
            content={JSON: ConsumerBody}, is_required=False, examples={JSON: {"start": "latest", "leaseMs": 60000}}
        ),
        replies=(
            _SHOWN,
            HttpReply(text="The consumer was created.", status=201, body=ConsumerAnswer, headers=("Location",)),
        ),
        problems=("topic_not_found", "already_exists", *PROBLEMS_OF_WRITES),
    ),
    "PATCH": HttpOperation(
        id="patchConsumer",
        summary="Change some settings of a consumer",
        tag="Consumers",
        role=Role.MANAGE,
        text="Omitted settings stay unchanged.",
        headers=(MIN_INDEX,),
        body=Body(content={JSON: ConsumerBody}, is_required=False, examples={JSON: {"leaseMs": 60000}}),
        replies=(_SHOWN,),
        problems=("already_exists", *_PROBLEMS),
    ),
    "DELETE": HttpOperation(
        id="deleteConsumer",
        summary="Delete a consumer with its position and leases",
        tag="Consumers",
        role=Role.MANAGE,
        headers=(MIN_INDEX,),
        replies=(HttpReply(text="The consumer is deleted.", body=ConsumerDeletedAnswer),),
        problems=("request_timeout", "body_too_large", *_PROBLEMS),
    ),
}
SEEK = HttpOperation(
    id="seekConsumer",
    summary="Move a consumer to another position",
    tag="Consumers",
    role=Role.MANAGE,
    text="All leases of the consumer end, and its messages in flight count as undelivered.",
    headers=(MIN_INDEX,),
    body=Body(content={JSON: SeekBody}, examples={JSON: {"to": "earliest"}}),
    replies=(_SHOWN,),
    problems=_PROBLEMS,
)
PAUSE = HttpOperation(
    id="pauseConsumer",
    summary="Pause deliveries to a consumer",
    tag="Consumers",
    role=Role.MANAGE,
    text="A paused consumer can still settle messages in flight.",
    headers=(MIN_INDEX,),
    replies=(_SHOWN,),
    problems=("request_timeout", "body_too_large", *_PROBLEMS),
)
RESUME = HttpOperation(
    id="resumeConsumer",
    summary="Resume deliveries to a consumer",
    tag="Consumers",
    role=Role.MANAGE,
    headers=(MIN_INDEX,),
    replies=(_SHOWN,),
    problems=("request_timeout", "body_too_large", *_PROBLEMS),
)


class ConsumerRoutes:
    """Handles the consumer routes."""

    def __init__(self, service: Broker, gate: LoadGate, *, json_depth_max: int) -> None:
        self._service = service
        self._gate = gate
        self._json_depth_max = json_depth_max

    def routes(self) -> list[Route]:
        consumers = "/v1/topics/{topic}/consumers"
        return [
            Route(READ, consumers, self.listed, LIST),
            Route((*READ, "PUT", "PATCH", "DELETE"), f"{consumers}/{{consumer}}", self.consumer, CONSUMER),
            Route(("POST",), f"{consumers}/{{consumer}}/seek", self.seek, SEEK),
            Route(("POST",), f"{consumers}/{{consumer}}/pause", self.pause, PAUSE),
            Route(("POST",), f"{consumers}/{{consumer}}/resume", self.resume, RESUME),
        ]

    async def listed(self, request: Request) -> Response:
        """Returns one page of consumers, with a link to the next page."""
        topic = read_name(request.topic, "topic")
        query = Query(request.query, request.operation.parameters)
        limit, after = query.number_or_default(MAX), query.name(AFTER) or ""
        async with large_read(self._service, self._gate, request, query, limit):
            page, has_more = await self._service.consumers_after(topic, after, limit)
            shown = [shown_consumer(info) for info in page]
            following = shown[-1].consumer if has_more else None
            body = encode(ConsumerPageAnswer(shown, following))
        if following is None:
            return Response(body)
        link = next_page(f"/v1/topics/{topic}/consumers", {MAX.name: limit, AFTER.name: following}, query)
        return Response(body, headers=link)

    async def consumer(self, request: Request) -> Response:
        """Reads, creates, updates or deletes one consumer, by method."""
        topic, consumer = _names(request)
        query = Query(request.query, request.operation.parameters)
        match request.method:
            case "PUT":
                return await self._set(request, topic, consumer, is_change=False)
            case "PATCH":
                return await self._set(request, topic, consumer, is_change=True)
            case "DELETE":
                await _refuse_body(request)
                await wait_min_index(self._service, request)
                index = await self._service.delete_consumer(topic, consumer, deadline_ms=request.deadline_ms)
                return Response(encode(ConsumerDeletedAnswer(DELETED, topic, consumer)), index=index)
            case _:
                await wait_to_read(self._service, request, query)
                return _answer(await self._service.consumer(topic, consumer))

    async def _set(self, request: Request, topic: str, consumer: str, *, is_change: bool) -> Response:
        body = await self._read(request, ConsumerBody, _CONSUMER_EXAMPLE) or ConsumerBody()
        given = read_consumer_settings(body)
        await wait_min_index(self._service, request)
        asked = ConsumerRequest(
            topic=topic,
            consumer=consumer,
            given=given,
            messages_per_key=body.messages_per_key or None,
            is_change=is_change,
            deadline_ms=request.deadline_ms,
        )
        return _answer(await self._service.set_consumer(asked))

    async def seek(self, request: Request) -> Response:
        """Moves the consumer to a position and ends its leases."""
        topic, consumer = _names(request)
        Query(request.query, ())
        body = await self._read(request, SeekBody, _SEEK_EXAMPLE)
        if body is None:
            raise bad_field("to", f"field 'to' is missing; send {_SEEK_EXAMPLE}")
        to = read_position(body.to, "to")
        await wait_min_index(self._service, request)
        asked = SeekRequest(topic=topic, consumer=consumer, to=to, deadline_ms=request.deadline_ms)
        return _answer(await self._service.seek_consumer(asked))

    async def pause(self, request: Request) -> Response:
        return await self._pause(request, is_paused=True)

    async def resume(self, request: Request) -> Response:
        return await self._pause(request, is_paused=False)

    async def _pause(self, request: Request, *, is_paused: bool) -> Response:
        topic, consumer = _names(request)
        Query(request.query, ())
        await _refuse_body(request)
        await wait_min_index(self._service, request)
        return _answer(
            await self._service.pause_consumer(topic, consumer, is_paused=is_paused, deadline_ms=request.deadline_ms)
        )

    async def _read(self, request: Request, shape: type[Shape], example: str) -> Shape | None:
        """Decodes and validates the body; None if it is empty. Raises: bad_request, unknown_field."""
        data = await request.body()
        if not data:
            return None
        check_content_type(request.header("Content-Type"), request.header("Content-Encoding"))
        return read_body(data, shape, depth_max=self._json_depth_max, example=example)


def _names(request: Request) -> tuple[str, str]:
    """Returns (topic, consumer). Raises: bad_request."""
    return read_name(request.topic, "topic"), read_name(request.variable("consumer"), "consumer")


async def _refuse_body(request: Request) -> None:
    if await request.body():
        raise bad_field("body", f"{request.method} {request.route.pattern} takes no body; send an empty one")


def _answer(info: ConsumerInfo) -> Response:
    shown = shown_consumer(info)
    headers = {"Location": f"/v1/topics/{shown.topic}/consumers/{shown.consumer}"} if info.is_new else {}
    return Response(encode(shown), status=201 if info.is_new else 200, index=info.index, headers=headers)
