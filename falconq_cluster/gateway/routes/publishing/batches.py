"""Batch publish route: /v1/topics/{topic}/messages:batch.

Rules:
- Results are in the order of the messages; each message is validated, appended or refused by itself.
- Messages of one partition and level are appended in their order.
- An `Idempotency-Key` gives each message the key `<key> <position>`, so a repeated batch appends no message twice. The
  space keeps it apart from every key of a single message.
- With `atomic=true`, one operation appends all messages or none.
- A batch that the node has no room for is refused whole, before it is split.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.messages import AppendedRange, AtomicRequest, PackedMessages, Published, PublishRequest
from falconq_cluster.broker.quotas.token_quotas import keys_of, keys_of_batch
from falconq_cluster.errors import FalconQError, bad_field
from falconq_cluster.gateway.declarations import (
    COMPACT,
    IDEMPOTENCY_KEY,
    JSON,
    MIN_INDEX,
    NDJSON,
    Body,
    Choice,
    HttpOperation,
    HttpReply,
    Text,
    reference,
)
from falconq_cluster.gateway.http.gate import LoadGate, units_of_read
from falconq_cluster.gateway.http.routing import PublishedBatch, Request, Response, Route
from falconq_cluster.gateway.parsing.cloudevents import (
    CLOUDEVENT,
    CLOUDEVENT_BATCH_JSON,
    STRUCTURED_SCHEMA,
    batch_key,
    check_structured,
    read_structured,
    refusal_of_event,
    refuse_key,
)
from falconq_cluster.gateway.parsing.compact import read_compact
from falconq_cluster.gateway.parsing.fields import check_content_type, check_encoding, media_type, read_name
from falconq_cluster.gateway.parsing.json_bounds import check_large, split_array, split_lines
from falconq_cluster.gateway.parsing.plain_batch import read_plain
from falconq_cluster.gateway.parsing.publish import (
    IDEMPOTENCY_KEY_CHARS_MAX,
    TRACEPARENT,
    PublishBody,
    read_idempotency_key,
    read_traceparent,
)
from falconq_cluster.gateway.parsing.query import Query
from falconq_cluster.gateway.parsing.raw import level_of_text
from falconq_cluster.gateway.ports import Service
from falconq_cluster.gateway.rendering import answers
from falconq_cluster.gateway.rendering.shapes import BatchResultsAnswer
from falconq_cluster.gateway.routes.basic import PROBLEMS_OF_PUBLISHES, PUBLISH_EXAMPLE, publish_request
from falconq_cluster.gateway.routes.consistency import wait_min_index
from falconq_cluster.gateway.routes.publishing.messages import RAW_HEADERS, refuse_raw_headers, refuse_two_partitions
from falconq_cluster.machine.commands.append import key_in_batch

BATCH_MESSAGES_MAX = 10_000
ATOMIC_MESSAGES_MAX = 1_000
"""Limit of an atomic batch: it becomes one operation in one loop iteration, which takes 5 ms at this size."""
PLACE_CHARS = 6
"""Characters reserved in a batch's key for ` 9999`, plus one spare."""
WHOLE = " all"
"""Follows the key of an atomic batch."""
IN_FLIGHT_MESSAGES = 1_000
"""Limit of batch messages between validation and answer; a larger batch passes alone. Applying and answering them can
take 10 ms in one loop iteration, the longest that a single publish waits behind them."""
MESSAGES_PER_ITERATION = 25
"""Messages validated per loop iteration: up to 1 ms, so that heartbeats continue."""
RESULTS_PER_ITERATION = 500
"""Results encoded per loop iteration: 0.5 ms."""
ENCODE_MS = 60_000
"""Extra time to encode results: appended messages are answered, however late. The gate never takes this long."""
BYTES_PER_ITERATION = 65_536
"""Bytes of messages validated per loop iteration: about 1 ms."""

PLAIN_BYTES_PER_ITERATION = 131_072
"""Bytes of a plain batch that are read in about 1 ms."""
PLAIN_SHARE = 10
"""So many plain messages cost as much as one that is published by itself."""
KEYED_SHARE = 3
"""The same if the batch has a key: each message is remembered by itself."""
PREFER = Text(
    name="Prefer",
    text="`return=minimal` answers with ranges of positions instead of one result per message, if all are stored "
    "(RFC 7240).",
)
MINIMAL = {"Preference-Applied": "return=minimal"}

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
    tag="Messages",
    role=Role.PUBLISH,
    text="Messages of one partition and level are appended in their order. With an `Idempotency-Key`, a repeated "
    "batch appends no message twice. The key of a batch is never that of a single message.",
    parameters=(ATOMIC, PRIORITY),
    headers=(IDEMPOTENCY_KEY, TRACEPARENT, MIN_INDEX, PREFER),
    refused_headers=RAW_HEADERS,
    body=Body(
        content={
            JSON: {
                "type": "array",
                "items": reference(PublishBody),
                "minItems": 1,
                "maxItems": BATCH_MESSAGES_MAX,
            },
            NDJSON: {"type": "string"},
            CLOUDEVENT_BATCH_JSON: {
                "type": "array",
                "items": STRUCTURED_SCHEMA,
                "minItems": 1,
                "maxItems": BATCH_MESSAGES_MAX,
            },
        },
        text="An array of messages, one message per line, or an array of CloudEvents. An atomic batch of events has "
        f"one key, built from all sources and ids in their order. Binary records are sent as `{COMPACT}` "
        "(docs/compact.md).",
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


@dataclass(frozen=True, slots=True)
class _Asked:
    """What a request says beside its messages."""

    topic: str
    key: str | None
    is_atomic: bool

    @property
    def count_max(self) -> int:
        return ATOMIC_MESSAGES_MAX if self.is_atomic else BATCH_MESSAGES_MAX


class BatchRoutes:
    """Handler that calls one broker service."""

    def __init__(
        self, service: Service, gate: LoadGate, in_flight: LoadGate, *, json_depth_max: int, batch_bytes_max: int
    ) -> None:
        """`in_flight` limits the batch messages between validation and answer."""
        self._service = service
        self._gate = gate
        self._in_flight = in_flight
        self._json_depth_max = json_depth_max
        self._batch_bytes_max = batch_bytes_max

    def routes(self) -> list[Route]:
        pattern = "/v1/topics/{topic}/messages:batch"
        return [Route(("POST",), pattern, self.publish, BATCH, body_bytes_max=self._batch_bytes_max)]

    async def publish(self, call: Request) -> Response:
        """Answers 200 with one result per message; an atomic batch succeeds or fails whole."""
        topic = read_name(call.topic, "topic")
        query = Query(call.query, call.operation.parameters)
        is_atomic = query.choice(ATOMIC) == "true"
        refuse_raw_headers(call)
        key = read_idempotency_key(call.headers(IDEMPOTENCY_KEY.name))
        if key is not None and len(key) > IDEMPOTENCY_KEY_CHARS_MAX - PLACE_CHARS:
            most = IDEMPOTENCY_KEY_CHARS_MAX - PLACE_CHARS
            raise bad_field("Idempotency-Key", f"the key of a batch has at most {most} characters")
        has_events = _has_events(call)
        if has_events:
            refuse_key([] if key is None else [key])
        self._service.check_room(0)
        call.caller.check(0)
        asked = _Asked(topic, key + WHOLE if is_atomic and key is not None else key, is_atomic)
        if media_type(call.header("Content-Type") or JSON) == COMPACT:
            return await self._publish_compact(call, asked, level_of_text(query.text(PRIORITY)))
        if query.text(PRIORITY) is not None:
            raise bad_field(
                "priority", "parameter 'priority' is for the compact form; in JSON, each message has its own"
            )
        if not (has_events or call.headers(TRACEPARENT.name)):
            answer = await self._publish_plain(call, asked)
            if answer is not None:
                return answer
        parts = await self._parts(call, asked.count_max, has_events=has_events)
        await wait_min_index(self._service, call)
        call.caller.spend(len(parts), sum(map(len, parts)))
        async with self._in_flight.passed(len(parts), deadline_ms=call.deadline_ms):
            async with self._gate.passed(1, deadline_ms=call.deadline_ms):
                requests = await self._requests(call, parts, topic, None if is_atomic else key, is_event=has_events)
            if is_atomic:
                return await self._publish_atomic(call, topic, asked.key, requests, has_events=has_events)
            results = await self._publish_all(call, topic, requests)
        index = max((result.index for result in results if isinstance(result, Published)), default=None)
        return Response(await self._encoded(call, results), index=index, about=PublishedBatch(len(results)))

    async def _publish_plain(self, call: Request, asked: _Asked) -> Response | None:
        """Publishes messages that have nothing beside them as vectors; None if the batch needs the long way."""
        content_type = call.header("Content-Type")
        is_lines = content_type is not None and media_type(content_type) == NDJSON
        check_content_type(None if is_lines else content_type, call.header("Content-Encoding"))
        body = await call.body()
        self._service.check_room(len(body))
        async with self._gate.passed(1 + len(body) // PLAIN_BYTES_PER_ITERATION, deadline_ms=call.deadline_ms):
            messages = read_plain(body, is_lines=is_lines, count_max=asked.count_max, depth_max=self._json_depth_max)
        return None if messages is None else await self._publish_packed(call, asked, messages, len(body))

    async def _publish_compact(self, call: Request, asked: _Asked, priority: str | int | None) -> Response:
        check_encoding(call.header("Content-Encoding"))
        body = await call.body()
        self._service.check_room(len(body))
        async with self._gate.passed(1, deadline_ms=call.deadline_ms):
            messages = await read_compact(body, priority, count_max=asked.count_max, depth_max=self._json_depth_max)
        answer = await self._publish_packed(call, asked, messages, len(body), may_decline=False)
        assert answer is not None
        return answer

    async def _publish_packed(
        self, call: Request, asked: _Asked, messages: PackedMessages, size: int, *, may_decline: bool = True
    ) -> Response | None:
        """`size` is that of the body, in bytes."""
        count = len(messages.records)
        await wait_min_index(self._service, call)
        is_short = "return=minimal" in call.headers(PREFER.name)
        share = PLAIN_SHARE if asked.key is None or asked.is_atomic else KEYED_SHARE
        async with call.caller.remembering(asked.topic, keys_of_batch(asked.key, count, is_atomic=asked.is_atomic)):
            call.caller.spend(count, size)
            async with self._in_flight.passed(1 + count // share, deadline_ms=call.deadline_ms):
                results = await self._service.publish_plain(
                    asked.topic,
                    messages,
                    deadline_ms=call.deadline_ms,
                    is_short=is_short,
                    key=asked.key,
                    is_atomic=asked.is_atomic,
                    may_decline=may_decline,
                )
        if results is None:
            call.caller.take(-count, -size)
            return None
        index = max((result.index for result in results if not isinstance(result, FalconQError)), default=None)
        ranges = [result for result in results if isinstance(result, AppendedRange)]
        if ranges:
            return Response(answers.encode_ranges(ranges), index=index, headers=MINIMAL, about=PublishedBatch(count))
        shown = [result for result in results if not isinstance(result, AppendedRange)]
        is_repeat = asked.is_atomic and isinstance(shown[0], Published) and shown[0].duplicate
        headers = answers.REPLAYED if is_repeat else {}
        return Response(await self._encoded(call, shown), index=index, headers=headers, about=PublishedBatch(count))

    async def _requests(
        self, call: Request, parts: Sequence[bytes], topic: str, key: str | None, *, is_event: bool
    ) -> list[PublishRequest | FalconQError]:
        """One publish request per message, or the error that refuses it."""
        trace = read_traceparent(call.headers(TRACEPARENT.name))
        requests: list[PublishRequest | FalconQError] = []
        turn_bytes = 0
        for place, part in enumerate(parts):
            own_key = None if key is None else key_in_batch(key, place)
            try:
                depth_max = await check_large(part, self._json_depth_max)
            except FalconQError as error:
                requests.append(error)
                continue
            requests.append(self._request(part, call, topic, own_key, trace, depth_max, is_event=is_event))
            turn_bytes += len(part)
            if place % MESSAGES_PER_ITERATION == MESSAGES_PER_ITERATION - 1 or turn_bytes >= BYTES_PER_ITERATION:
                turn_bytes = 0
                await asyncio.sleep(0)
        return requests

    async def _encoded(self, call: Request, results: Sequence[Published | FalconQError]) -> bytes:
        """Encodes the answer in steps, one per loop iteration."""
        pieces: list[bytes] = []
        async with self._gate.passed(1, deadline_ms=call.deadline_ms + ENCODE_MS):
            for start in range(0, len(results), RESULTS_PER_ITERATION):
                pieces.append(answers.encode_results(results[start : start + RESULTS_PER_ITERATION]))
                if start + RESULTS_PER_ITERATION < len(results):
                    await asyncio.sleep(0)
        return answers.join_results(pieces)

    async def _publish_atomic(
        self,
        call: Request,
        topic: str,
        key: str | None,
        requests: Sequence[PublishRequest | FalconQError],
        *,
        has_events: bool,
    ) -> Response:
        messages: list[PublishRequest] = []
        for place, request in enumerate(requests):
            if isinstance(request, FalconQError):
                raise request.at_place(place)
            if request.producer is not None:
                text = "messages of an atomic batch have no 'producer'; give the batch an 'Idempotency-Key'"
                raise bad_field("producer", text).at_place(place)
            messages.append(request)
        if has_events:
            key = batch_key([message.idempotency_key for message in messages])
        batch = AtomicRequest(topic=topic, messages=messages, idempotency_key=key, deadline_ms=call.deadline_ms)
        async with call.caller.remembering(topic, keys_of_batch(key, len(messages), is_atomic=True)):
            async with self._gate.passed(units_of_read(len(messages)), deadline_ms=call.deadline_ms):
                # The operation is built inside the gate; the wait for the log is outside.
                publishing = asyncio.ensure_future(self._service.publish_atomic(batch))
            published = await publishing
        headers = answers.REPLAYED if published[0].duplicate else {}
        body = await self._encoded(call, published)
        return Response(body, index=published[0].index, headers=headers, about=PublishedBatch(len(published)))

    async def _parts(self, call: Request, count_max: int, *, has_events: bool) -> list[bytes]:
        """Splits the body into raw messages. Raises: bad_request."""
        content_type = call.header("Content-Type")
        is_lines = content_type is not None and media_type(content_type) == NDJSON
        if has_events:
            check_structured(content_type or "", CLOUDEVENT_BATCH_JSON)
        check_content_type(None if is_lines or has_events else content_type, call.header("Content-Encoding"))
        body = await call.body()
        self._service.check_room(len(body))
        async with self._gate.passed(1, deadline_ms=call.deadline_ms):
            parts = await (split_lines if is_lines else split_array)(body, count_max)
        if not 1 <= len(parts) <= count_max:
            has = f"more than {count_max}" if parts else "no"
            raise bad_field("body", f"the body has {has} messages; such a batch has 1 to {count_max}")
        return parts

    def _request(
        self,
        part: bytes,
        call: Request,
        topic: str,
        key: str | None,
        trace: str | None,
        depth_max: int,
        *,
        is_event: bool,
    ) -> PublishRequest | FalconQError:
        read = read_structured if is_event else publish_request
        try:
            request = read(part, topic, depth_max=depth_max, deadline_ms=call.deadline_ms)
            refuse_two_partitions(request)
            if key is not None and request.producer is not None:
                raise bad_field("producer", "there are both an 'Idempotency-Key' and a 'producer'; give one of them")
        except FalconQError as error:
            return error
        return replace(request, idempotency_key=request.idempotency_key or key, traceparent=trace)

    async def _publish_all(
        self, call: Request, topic: str, requests: Sequence[PublishRequest | FalconQError]
    ) -> list[Published | FalconQError]:
        """One result per message. Raises: overloaded when none was proposed."""
        wanted = [request for request in requests if isinstance(request, PublishRequest)]
        async with call.caller.remembering(topic, keys_of(*wanted)):
            async with self._gate.passed(1, deadline_ms=call.deadline_ms):
                proposed = await self._service.propose_all(wanted)
            results = await proposed.results()
        outcomes = (
            refusal_of_event(outcome, request) if isinstance(outcome, FalconQError) else outcome
            for request, outcome in zip(wanted, results, strict=True)
        )
        return [request if isinstance(request, FalconQError) else next(outcomes) for request in requests]


def _has_events(call: Request) -> bool:
    return media_type(call.header("Content-Type") or JSON).startswith(CLOUDEVENT)
