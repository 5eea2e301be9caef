"""The route that publishes a batch: /v1/topics/{topic}/messages:batch.

A batch is strict unless its sender says that it reads the results: a refusal becomes the response's status, and the
batch stores nothing (broker/publish/strict.py). In a lenient batch, each message is appended or refused by itself.
`atomic=true` demands a single log entry.

An `Idempotency-Key` gives each message the key `<key> <index>`, so a retried batch appends no message twice; the space
keeps these apart from the keys of single messages. A message with its own `idempotencyKey` has that key instead, as if
it were published alone. An atomic append can't remember such keys, so a strict batch with keys is only validated as a
whole. If it then runs out of room, its response lists what is stored, and the keys make its repeat harmless.

Messages of one partition and priority are appended in their order.
"""

import asyncio
import re

from falconq_cluster.common import min_release
from falconq_cluster.common.errors import bad_field
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.publish import (
    ATOMIC_MESSAGES_MAX,
    WHOLE_BATCH,
    PublishBatch,
    PublishResult,
    key_of_part,
)
from falconq_cluster.server.broker.api.response import JSON, PublishedBatch, Response
from falconq_cluster.server.gateway.declarations import (
    COMPACT,
    IDEMPOTENCY_KEY,
    JSONL,
    MIN_INDEX,
    NDJSON,
    Body,
    Choice,
    HttpOperation,
    HttpReply,
    Text,
    reference,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.batch import AT_ONCE_BYTES_MAX, read_at_once, read_in_steps
from falconq_cluster.server.gateway.parsing.bodies import utf8_body
from falconq_cluster.server.gateway.parsing.cloudevents import (
    CLOUDEVENT,
    CLOUDEVENT_BATCH_JSON,
    STRUCTURED_SCHEMA,
    batch_key,
    check_structured,
    error_of_event,
    read_structured,
    refuse_key,
)
from falconq_cluster.server.gateway.parsing.compact import read_compact
from falconq_cluster.server.gateway.parsing.fields import check_content_type, check_encoding, media_type
from falconq_cluster.server.gateway.parsing.publish import TRACEPARENT, TRACESTATE, PublishBody, read_message
from falconq_cluster.server.gateway.parsing.query import Query
from falconq_cluster.server.gateway.parsing.raw import level_of_text
from falconq_cluster.server.gateway.rendering import answers
from falconq_cluster.server.gateway.rendering.shapes import BatchResultsAnswer
from falconq_cluster.server.gateway.routes.base import Backend, Routes, prefers
from falconq_cluster.server.gateway.routes.batches import Batches, read_batch_key
from falconq_cluster.server.gateway.routes.publish import (
    PROBLEMS_OF_PUBLISHES,
    PUBLISH_EXAMPLE,
    RAW_HEADERS,
    USE_RESERVE,
    refuse_raw_headers,
    traced_batch,
)

_EMPTY_ARRAY = re.compile(rb"\s*\[\s*\]\s*")
BATCH_MESSAGES_MAX = 10_000
BYTES_PER_UNIT = 131_072
"""This much of a body is decoded in about 1 ms, which is one unit of the load gate."""
RANGES_PER_ITERATION = 200
"""Encoding a batch's response yields to the loop after this many ranges of messages. Short ones take 0.5 ms in all."""
ENCODE_MS = 60_000
"""How long past its deadline a request may wait to encode its response, so that a stored batch still gets one."""

PREFER = Text(
    name="Prefer",
    text="With `handling=lenient` (RFC 7240), each message is stored or refused by itself, and the status is 200 even "
    "if some are refused. With `return=minimal`, the response has ranges of positions instead of one result per "
    "message, unless a message is refused, delayed or a duplicate.",
)
MIN_RELEASE = Text(
    name=min_release.HEADER,
    text="The earliest release that may serve the request. A value up to `0.10` also has the effect of "
    "`Prefer: handling=lenient`.",
)
MINIMAL = {"Preference-Applied": "return=minimal"}

_LAST_RELEASE_WITHOUT_PREFER = "0.10"
"""Our clients up to this release read each result, but only name their release instead of sending `Prefer`."""
_LINES = (NDJSON, JSONL)
_COMPACT_REFUSALS = ("unknown_priority", "topic_not_found")
"""These errors concern the whole of a compact batch, so they become the status of the response."""

ATOMIC = Choice(
    name="atomic",
    text=f"`true` appends all messages, at most {ATOMIC_MESSAGES_MAX}, in one log entry, or none; an "
    "`Idempotency-Key` then applies to the whole batch.",
    choices=("false", "true"),
)

PRIORITY = Text(
    name="priority",
    text=f"Level of all messages of a body in `{COMPACT}`, by name or number; default: the least urgent.",
)

BATCH = HttpOperation(
    id="createMessages",
    is_hot=True,
    summary="Publish up to 10,000 messages, with one result each",
    on_retry="the first result, with an `Idempotency-Key`",
    tag="Messages",
    role=Role.PUBLISH,
    publishes=True,
    creates_topic=True,
    text="Messages of one partition and level are appended in their order. If a message is refused, the response is "
    "that refusal, and nothing is stored unless its `details.stored` lists messages. With an `Idempotency-Key`, a "
    "retried batch appends no message twice. The key of a batch is never that of a single message, but a message's own "
    "`idempotencyKey` is, and takes the place of the batch's. If every message of a lenient batch has its own key and "
    "the batch has none, a rate quota accepts only the first messages that it allows.",
    parameters=(ATOMIC, PRIORITY),
    headers=(IDEMPOTENCY_KEY, TRACEPARENT, TRACESTATE, MIN_INDEX, MIN_RELEASE, PREFER, USE_RESERVE),
    refused_headers=RAW_HEADERS,
    body=Body(
        content={
            JSON: {
                "type": "array",
                "items": reference(PublishBody),
                "maxItems": BATCH_MESSAGES_MAX,
            },
            NDJSON: {"type": "string"},
            JSONL: {"type": "string"},
            CLOUDEVENT_BATCH_JSON: {
                "type": "array",
                "items": STRUCTURED_SCHEMA,
                "maxItems": BATCH_MESSAGES_MAX,
            },
        },
        text="An array of messages, one message per line, or an array of CloudEvents. An atomic batch of events has "
        f"one key, built from all sources and ids in their order. Binary records are sent as `{COMPACT}` "
        "(docs/reference/formats.md).",
        examples={JSON: [PUBLISH_EXAMPLE, {"message": "second"}]},
    ),
    replies=(
        HttpReply(
            text="The result of each message; with `Prefer: return=minimal` their positions, in ranges.",
            body=BatchResultsAnswer,
            headers=("Idempotency-Replayed", "Preference-Applied"),
        ),
    ),
    problems=PROBLEMS_OF_PUBLISHES,
)


class BatchRoutes(Routes):
    """The handler of batch publishes."""

    def __init__(self, backend: Backend, batches: Batches) -> None:
        super().__init__(backend)
        self._batches = batches

    def routes(self) -> list[Route]:
        pattern = "/v1/topics/{topic}/messages:batch"
        return [Route(("POST",), pattern, self.publish, BATCH, body_bytes_max=self._limits.batch_bytes_max)]

    async def publish(self, request: Request) -> Response:
        """Responds with 200 and one result per message, or with the refusal of a strict or an atomic batch."""
        batch = traced_batch(request)
        query = request.parameters
        batch.is_atomic = query.choice(ATOMIC) == "true"
        batch.is_strict = not batch.is_atomic and not _reads_results(request)
        kind = media_type(request.header("Content-Type") or JSON)
        batch.idempotency_key = _read_key(request, is_atomic=batch.is_atomic)
        self._service.check_room(0, request.caller)
        _check_form(request, kind, query)
        body = await request.body()
        if kind in (JSON, CLOUDEVENT_BATCH_JSON) and _EMPTY_ARRAY.fullmatch(body):
            return Response(answers.join_results({}))
        self._service.check_room(len(body), request.caller)
        await self._wait_min_index(request)
        async with self._batches.admitted(request, len(body)):
            await self._read(request, batch, body, kind, query)
            batch.is_divisible = _is_divisible(batch, kind)
            batch.is_made_atomic = batch.is_strict and not _has_identities(batch)
            result = await self._batches.publish(request, batch)
        if batch.is_strict and result.errors:
            return self._batches.refuse(request, batch, result)
        if kind == COMPACT and not result.ranges and result.errors[0].code.code in _COMPACT_REFUSALS:
            raise result.errors[0]
        return await self._respond(request, batch, result)

    async def _read(self, request: Request, batch: PublishBatch, body: bytes, kind: str, query: Query) -> None:
        count_max = ATOMIC_MESSAGES_MAX if batch.is_atomic else BATCH_MESSAGES_MAX
        depth_max, is_lines, has_events = self._limits.json_depth_max, kind in _LINES, kind.startswith(CLOUDEVENT)
        if kind != COMPACT:
            body = utf8_body(body)
        if kind != COMPACT and not has_events and len(body) <= AT_ONCE_BYTES_MAX:
            async with self._batches.parsing(request, 1 + len(body) // BYTES_PER_UNIT):
                if read_at_once(batch, body, is_lines=is_lines, count_max=count_max, depth_max=depth_max):
                    return
        async with self._batches.parsing(request):
            if kind == COMPACT:
                batch.traceparent = None  # Compact records are stored exactly as they are sent.
                priority = level_of_text(query.text(PRIORITY))
                await read_compact(batch, body, priority, count_max=count_max, depth_max=depth_max)
            else:
                read = read_structured if has_events else read_message
                await read_in_steps(batch, body, read, is_lines=is_lines, count_max=count_max, depth_max=depth_max)
        if has_events and batch.is_atomic:
            batch.idempotency_key = batch_key(batch)

    async def _respond(self, request: Request, batch: PublishBatch, result: PublishResult) -> Response:
        firsts = [each.first for each in result.ranges]
        index, about = max((each.index for each in firsts), default=None), PublishedBatch(len(batch.records))
        if (
            prefers(request, "return=minimal")
            and not result.errors
            and not any(each.duplicate or each.due_ms or each.uniqueness for each in firsts)
        ):
            return Response(answers.encode_ranges(result.ranges), index=index, headers=MINIMAL, about=about)
        errors = {failed: error_of_event(error, batch.key_of(failed)) for failed, error in result.errors.items()}
        if (first := min(errors, default=None)) is not None:  # In each result, the explanation would fill the response.
            errors[first] = self._service.explained(errors[first], request.caller)
        texts: dict[int, bytes] = {}
        async with self._gate.passed(1, deadline_ms=request.deadline_ms + ENCODE_MS):
            for number, part in enumerate(answers.result_texts(PublishResult(result.ranges, errors)), 1):
                texts.update(part)
                if number % RANGES_PER_ITERATION == 0:
                    await asyncio.sleep(0)
        is_replayed = (batch.is_atomic or batch.is_strict) and all(each.duplicate for each in firsts)
        headers = answers.REPLAYED if is_replayed else {}
        return Response(answers.join_results(texts), index=index, headers=headers, about=about)


def _reads_results(request: Request) -> bool:
    """Whether the sender has said that it looks at each message's result."""
    if prefers(request, "handling=lenient"):
        return True
    return min_release.is_met(request.header(MIN_RELEASE.name) or "", _LAST_RELEASE_WITHOUT_PREFER)


def _has_identities(batch: PublishBatch) -> bool:
    """Whether any message is compared with earlier ones by itself."""
    return batch.idempotency_key is not None or any(each.has_identity for each in batch.options.values())


def _is_divisible(batch: PublishBatch, kind: str) -> bool:
    """Whether the batch stands for single publishes, each with its own key. A sender of events reads no results."""
    if batch.is_atomic or batch.is_strict or batch.idempotency_key is not None or kind.startswith(CLOUDEVENT):
        return False
    keyed_count = sum(each.idempotency_key is not None for each in batch.options.values())
    return keyed_count >= len(batch.records) - len(batch.errors)


def _read_key(request: Request, *, is_atomic: bool) -> str | None:
    key = read_batch_key(request)
    return key_of_part(key, WHOLE_BATCH) if key is not None and is_atomic else key


def _check_form(request: Request, kind: str, query: Query) -> None:
    """Raises: bad_request or unsupported_media_type if headers or parameters do not fit the kind of body."""
    refuse_raw_headers(request)
    if kind != COMPACT and query.text(PRIORITY) is not None:
        raise bad_field("priority", "parameter 'priority' is for the compact form; in JSON, each message has its own")
    content_type = request.header("Content-Type")
    check_encoding(request.header("Content-Encoding"))
    if kind.startswith(CLOUDEVENT):
        refuse_key(request.headers(IDEMPOTENCY_KEY.name))
        check_structured(content_type or "", CLOUDEVENT_BATCH_JSON)
    elif kind != COMPACT and kind not in _LINES:
        check_content_type(content_type, None)
