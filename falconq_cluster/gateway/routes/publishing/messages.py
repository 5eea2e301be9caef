"""Publish routes: /v1/topics/{topic}/messages.

Rules:
- An application/json body is the publish body of the basic API; a CloudEvent becomes a message with its attributes as
  headers; a body of any other type is the message itself.
- Raw text is stored as a JSON string, all other raw bodies as a base64 string; the message's headers say which.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.messages import PublishRequest
from falconq_cluster.broker.quotas.token_quotas import keys_of
from falconq_cluster.errors import FalconQError, bad_field, quoted
from falconq_cluster.gateway.declarations import (
    IDEMPOTENCY_KEY,
    JSON,
    MIN_INDEX,
    Body,
    HttpOperation,
    HttpReply,
    Text,
)
from falconq_cluster.gateway.http.gate import LoadGate
from falconq_cluster.gateway.http.routing import Request, Response, Route
from falconq_cluster.gateway.parsing.cloudevents import (
    CLOUDEVENT,
    CLOUDEVENT_JSON,
    PREFIX,
    STRUCTURED_SCHEMA,
    binary_attributes,
    check_structured,
    is_json,
    read_binary,
    read_structured,
    refusal_of_event,
    refuse_key,
)
from falconq_cluster.gateway.parsing.fields import check_encoding, media_type, read_name
from falconq_cluster.gateway.parsing.json_bounds import check_large
from falconq_cluster.gateway.parsing.publish import (
    PARTITION_KEY_CHARS_MAX,
    TRACEPARENT,
    PublishBody,
    read_idempotency_key,
    read_traceparent,
)
from falconq_cluster.gateway.parsing.query import Query
from falconq_cluster.gateway.parsing.raw import (
    DELAY,
    DUE,
    EXPIRES,
    TTL,
    level_of_text,
    raw_message,
    read_timing,
    single_header,
)
from falconq_cluster.gateway.ports import Service
from falconq_cluster.gateway.rendering import answers
from falconq_cluster.gateway.rendering.shapes import PublishAnswer
from falconq_cluster.gateway.routes.basic import PROBLEMS_OF_PUBLISHES, PUBLISH_EXAMPLE, read_json_publish
from falconq_cluster.gateway.routes.consistency import wait_min_index
from falconq_cluster.gateway.routes.replay import REPLAY, replay

PRIORITY = "FalconQ-Priority"
KEY = "FalconQ-Key"
RAW_HEADERS = (PRIORITY, KEY, DELAY.name, TTL.name, DUE.name, EXPIRES.name)
"""Headers for which a JSON body has fields."""
CONTENT_TYPE_CHARS_MAX = 256

PUBLISH = HttpOperation(
    id="createMessage",
    summary="Publish one message, as JSON or as a raw body",
    tag="Messages",
    role=Role.PUBLISH,
    is_hot=True,
    text="A body of any type but `application/json` is the message itself: text is stored as a JSON string, all else "
    "as a base64 string, and the message's headers `contentType` and `encoding` say which. With the headers "
    "`ce-specversion`, `ce-id`, `ce-source` and `ce-type`, the body is the data of a CloudEvent in binary mode "
    "(CloudEvents 1.0, HTTP binding); further `ce-` headers are its attributes.",
    headers=(
        IDEMPOTENCY_KEY,
        Text(name=PRIORITY, text="`priority` of a raw body: a level's name or number."),
        Text(name=KEY, text="`partitionKey` of a raw body, in ASCII.", pattern="^[!-~]([ -~]{0,254}[!-~])?$"),
        DELAY,
        TTL,
        DUE,
        EXPIRES,
        TRACEPARENT,
        MIN_INDEX,
    ),
    header_prefix=PREFIX,
    body=Body(
        content={
            JSON: PublishBody,
            CLOUDEVENT_JSON: STRUCTURED_SCHEMA,
            "text/plain": {"type": "string"},
            "application/octet-stream": {"type": "string", "format": "binary"},
        },
        text="Every other type is handled like `application/octet-stream`.",
        examples={JSON: PUBLISH_EXAMPLE, "text/plain": "hello"},
    ),
    replies=(
        HttpReply(
            text="The message is on the disks of a majority.",
            status=201,
            body=PublishAnswer,
            headers=("Location",),
        ),
        HttpReply(
            text="A repeat: an earlier publish appended the message.",
            body=PublishAnswer,
            headers=("Idempotency-Replayed", "Location"),
        ),
    ),
    problems=PROBLEMS_OF_PUBLISHES,
)
SINK = dataclasses.replace(
    PUBLISH,
    id="sinkMessage",
    summary="Publish one message, and answer without a body",
    text="The same as a publish to `/v1/topics/{topic}/messages`, for senders that read the body of an answer as a "
    "reply. Knative counts any body that is no CloudEvent as a failed delivery.",
    replies=(
        HttpReply(
            text="The message is on the disks of a majority.", status=204, headers=("Idempotency-Replayed", "Location")
        ),
    ),
)

_encoder = msgspec.json.Encoder()


class MessageRoutes:
    """Handlers that call one broker service."""

    def __init__(self, service: Service, gate: LoadGate, *, json_depth_max: int) -> None:
        self._service = service
        self._gate = gate
        self._json_depth_max = json_depth_max

    def routes(self) -> list[Route]:
        describes = {"GET": REPLAY, "POST": PUBLISH}
        return [
            Route(("GET", "HEAD", "POST"), "/v1/topics/{topic}/messages", self.messages, describes),
            Route(("POST",), "/v1/topics/{topic}/sink", self.sink, {"POST": SINK}),
        ]

    async def sink(self, call: Request) -> Response:
        return replace(await self.publish(call), body=b"", status=204)

    async def messages(self, call: Request) -> Response:
        return await (self.publish(call) if call.method == "POST" else replay(self._service, self._gate, call))

    async def publish(self, call: Request) -> Response:
        """Appends one message; the content type decides how the body is read."""
        topic = read_name(call.topic, "topic")
        Query(call.query, call.operation.parameters)
        kind = media_type(call.header("Content-Type") or JSON)
        attributes = binary_attributes(call.prefixed_headers())
        if attributes or kind.startswith(CLOUDEVENT):
            request = await self._read_event(call, topic, attributes)
        elif kind == JSON:
            refuse_raw_headers(call)
            request = await read_json_publish(call, topic, self._gate, depth_max=self._json_depth_max)
            refuse_two_partitions(request)
        else:
            request = await _read_raw_publish(call, topic)
        await wait_min_index(self._service, call)
        try:
            async with call.caller.remembering(topic, keys_of(request)):
                call.caller.spend(1, request.size)
                return answers.created_answer(await self._service.publish(request))
        except FalconQError as error:
            raise refusal_of_event(error, request) from None

    async def _read_event(self, call: Request, topic: str, attributes: dict[str, str]) -> PublishRequest:
        """Reads a CloudEvent; in binary mode the body is its data. Raises: FalconQError."""
        refuse_raw_headers(call, (PRIORITY, KEY))
        refuse_key(call.headers(IDEMPOTENCY_KEY.name))
        check_encoding(call.header("Content-Encoding"))
        timing = read_timing(call)
        content_type, body = call.header("Content-Type"), await call.body()
        is_structured = media_type(content_type or JSON).startswith(CLOUDEVENT)
        depth_max = self._json_depth_max
        if is_structured or is_json(content_type or ""):
            depth_max = await check_large(body, depth_max)
        if is_structured:
            check_structured(content_type or "", CLOUDEVENT_JSON)
            request = read_structured(body, topic, depth_max=depth_max, deadline_ms=call.deadline_ms, timing=timing)
        else:
            if content_type is not None:
                attributes["datacontenttype"] = content_type
            request = read_binary(
                attributes, body, topic, depth_max=depth_max, deadline_ms=call.deadline_ms, timing=timing
            )
        return replace(request, traceparent=read_traceparent(call.headers(TRACEPARENT.name)))


def refuse_raw_headers(call: Request, names: Sequence[str] = RAW_HEADERS) -> None:
    """Raises: bad_request if a header duplicates a field of the JSON body."""
    for name in names:
        if call.headers(name):
            raise bad_field(name, f"header '{name}' is for raw bodies; in JSON, give the field in the body")


def refuse_two_partitions(request: PublishRequest) -> None:
    """Raises: bad_request if key and number both choose the partition; the basic API lets the number win."""
    if request.partition is not None and request.partition_key is not None:
        raise bad_field("partitionID", "fields 'partitionKey' and 'partitionID' exclude each other; send one of them")


async def _read_raw_publish(call: Request, topic: str) -> PublishRequest:
    """Reads a raw body, which is the message itself. Raises: bad_request, unsupported_media_type."""
    key = read_idempotency_key(call.headers(IDEMPOTENCY_KEY.name))
    content_type = call.header("Content-Type") or ""
    check_encoding(call.header("Content-Encoding"))
    if len(content_type) > CONTENT_TYPE_CHARS_MAX or not content_type.isascii():
        text = f"header 'Content-Type' has at most {CONTENT_TYPE_CHARS_MAX} ASCII characters"
        raise bad_field("Content-Type", text)
    priority = single_header(call, PRIORITY)
    partition_key = single_header(call, KEY)
    if partition_key is not None and not (
        partition_key.isascii() and 1 <= len(partition_key) <= PARTITION_KEY_CHARS_MAX
    ):
        raise bad_field(KEY, f"header '{KEY}' is {quoted(partition_key)}; a key has 1 to 256 ASCII characters here")
    timing = read_timing(call)
    message, headers = raw_message(await call.body(), content_type)
    return PublishRequest(
        topic=topic,
        message=message,
        priority=level_of_text(priority),
        partition_key=partition_key,
        headers=_encoder.encode(headers),
        delay_ms=timing.delay_ms or 0,
        ttl_ms=timing.ttl_ms or 0,
        due_ms=timing.due_ms,
        expires_ms=timing.expires_ms,
        idempotency_key=key,
        traceparent=read_traceparent(call.headers(TRACEPARENT.name)),
        deadline_ms=call.deadline_ms,
    )
