"""Appends JSON to a topic's stream as other programs send it, without an envelope.

The messages of a request are one strict batch, so the status tells the whole outcome (broker/publish/strict.py).
"""

import asyncio
from itertools import batched

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.publish import PublishBatch, PublishResult
from falconq_cluster.server.broker.api.response import JSON, PublishedBatch, Response
from falconq_cluster.server.gateway.declarations import (
    IDEMPOTENCY_KEY,
    MIN_INDEX,
    NDJSON,
    Body,
    HttpOperation,
    HttpReply,
    Text,
)
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.gateway.parsing.cloudevents import PREFIX, binary_attributes
from falconq_cluster.server.gateway.parsing.fields import media_type
from falconq_cluster.server.gateway.parsing.gzipped import expand, expanded_size, is_gzip
from falconq_cluster.server.gateway.parsing.message_headers import (
    OWN_PREFIX,
    WEBHOOK_HEADERS,
    encode_headers,
    read_own_headers,
    read_webhook_headers,
)
from falconq_cluster.server.gateway.parsing.plain_json import split_plain
from falconq_cluster.server.gateway.parsing.publish import PARTITION_KEY_CHARS_MAX, TRACEPARENT, TRACESTATE
from falconq_cluster.server.gateway.parsing.raw import level_of_text
from falconq_cluster.server.gateway.rendering.answers import REPLAYED
from falconq_cluster.server.gateway.routes.base import Backend, Routes
from falconq_cluster.server.gateway.routes.batches import Batches, read_batch_key
from falconq_cluster.server.gateway.routes.publish import PROBLEMS_OF_PUBLISHES, USE_RESERVE, traced_batch
from falconq_cluster.server.gateway.routes.stream.protocol import NEXT_OFFSET, PRIVATE, headers_at

MESSAGES_MAX = 50_000
"""Shippers limit their batches by size, and drop one that is refused for its count, so this is more than elsewhere."""
MESSAGES_PER_ITERATION = 1_000
"""Packing this many messages takes about 1 ms."""
PRODUCER_HEADERS = ("Producer-Id", "Producer-Epoch", "Producer-Seq", "Stream-Seq")
CLOSED = "Stream-Closed"

PRIORITY = Text(name="priority", text="Level of all messages, by name or number; default: the topic's default.")
PARTITION_KEY = Text(name="partitionKey", text="Partition key of all messages; default: partitions take turns.")

APPEND_STREAM = HttpOperation(
    id="appendStream",
    summary="Publish JSON without an envelope",
    on_retry="204, with an `Idempotency-Key`",
    tag="Messages",
    role=Role.PUBLISH,
    publishes=True,
    creates_topic=True,
    is_hot=True,
    takes_basic_authentication=True,
    text="One JSON value is one message, and an object is kept byte for byte. Each element of an array and each line "
    f"is one message, up to {MESSAGES_MAX:,}. The body may be compressed with gzip. If a message is refused, the "
    "response is that refusal, and nothing is stored unless its `details.stored` lists messages. Each header "
    "`FalconQ-Header-NAME` becomes the messages' header `NAME`, and these headers of webhooks are stored too: "
    f"{', '.join(f'`{name}`' for name in WEBHOOK_HEADERS)}. The token may be the password of Basic authentication.",
    parameters=(PRIORITY, PARTITION_KEY),
    headers=(IDEMPOTENCY_KEY, TRACEPARENT, TRACESTATE, MIN_INDEX, USE_RESERVE),
    refused_headers=(*PRODUCER_HEADERS, CLOSED),
    header_prefixes=(OWN_PREFIX, PREFIX),
    body=Body(content={JSON: {}, NDJSON: {"type": "string"}}, examples={JSON: {"event": "paid", "order": 17}}),
    replies=(
        HttpReply(
            text="All messages are on the disks of a majority.",
            status=204,
            headers=(NEXT_OFFSET, "Idempotency-Replayed", *PRIVATE),
        ),
    ),
    problems=PROBLEMS_OF_PUBLISHES,
)


class StreamAppends(Routes):
    """Handles POST. `StreamRoutes` lists the route."""

    def __init__(self, backend: Backend, batches: Batches) -> None:
        super().__init__(backend)
        self._batches = batches

    async def append(self, request: Request) -> Response:
        _refuse_unsupported(request)
        batch = traced_batch(request)
        batch.is_strict = batch.is_made_atomic = True
        # The sender can't ask for a log, and a work queue would remove each event before a second reader got it.
        batch.wants_work_queue = False
        batch.idempotency_key = read_batch_key(request)
        is_compressed = is_gzip(request.header("Content-Encoding"))
        self._service.check_room(0, request.caller)
        body = await request.body()
        size = expanded_size(body, self._limits.batch_bytes_max) if is_compressed else len(body)
        self._service.check_room(size, request.caller)
        await self._wait_min_index(request)
        async with self._batches.admitted(request, size):
            async with self._batches.parsing(request):
                await self._fill(batch, request, await expand(body, size) if is_compressed else body)
            result = await self._batches.publish(request, batch)
        if result.errors:
            return self._batches.refuse(request, batch, result)
        return self._appended(batch, result)

    async def _fill(self, batch: PublishBatch, request: Request, body: bytes) -> None:
        priority = level_of_text(request.parameters.text(PRIORITY))
        key = _read_partition_key(request)
        named = read_webhook_headers(request.all_headers) | read_own_headers(request.prefixed_headers(OWN_PREFIX))
        headers = encode_headers(named)
        kind = media_type(request.header("Content-Type") or JSON)
        messages = await split_plain(body, kind, count_max=MESSAGES_MAX, depth_max=self._limits.json_depth_max)
        self._check_copies(len(messages), len(headers or b"") + len((key or "").encode()))
        for some in batched(messages, MESSAGES_PER_ITERATION, strict=False):
            if batch.records:
                await asyncio.sleep(0)
            for message in some:
                batch.add(message, priority, key, headers)

    def _check_copies(self, count: int, shared_bytes: int) -> None:
        """Each message stores the request's headers and key, so a small body could otherwise fill the memory."""
        bytes_max = self._limits.batch_bytes_max
        if count * shared_bytes > bytes_max:
            text = f"{count} copies of the headers and the key exceed {bytes_max} bytes; send fewer messages at once"
            raise FalconQError("body_too_large", text, details={"bodyBytesMax": bytes_max})

    def _appended(self, batch: PublishBatch, result: PublishResult) -> Response:
        try:
            headers = headers_at(self._service.followers.end(batch.topic))
        except FalconQError:
            headers = dict(PRIVATE)  # The topic is gone since the append, and an error would make the sender repeat it.
        if all(stored.first.duplicate for stored in result.ranges):
            headers |= REPLAYED
        index = max(stored.first.index for stored in result.ranges)
        return Response(b"", status=204, index=index, headers=headers, about=PublishedBatch(len(batch.records)))


def _read_partition_key(request: Request) -> str | None:
    key = request.parameters.text(PARTITION_KEY)
    if key is not None and not 1 <= len(key) <= PARTITION_KEY_CHARS_MAX:
        text = f"parameter 'partitionKey' must have 1 to {PARTITION_KEY_CHARS_MAX} characters"
        raise bad_field(PARTITION_KEY.name, text)
    return key


def _refuse_unsupported(request: Request) -> None:
    """Raises: bad_request for headers whose meaning would be lost if they were ignored."""
    for name in PRODUCER_HEADERS:
        if request.headers(name):
            text = f"header '{name}' is not supported; to append each request once, send an 'Idempotency-Key'"
            raise bad_field(name, text)
    if (request.header(CLOSED) or "").lower() == "true":
        raise bad_field(CLOSED, f"a topic's stream can't be closed; leave out the header '{CLOSED}'")
    if binary_attributes(request.prefixed_headers(PREFIX)):
        raise bad_field("body", "a stream would lose this CloudEvent's attributes; post it to /v1/topics/TOPIC/sink")
