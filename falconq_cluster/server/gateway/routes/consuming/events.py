"""Event streams: /v1/topics/{topic}/consumers/{consumer}/events, as Server-Sent Events (WHATWG HTML, section 9.2).

An event's id names its delivery, and a client sends it as `Last-Event-ID` to resume through any node. The last event is
`goodbye`, with a reason. If a newer stream of the consumer has replaced this one, `goodbye` repeats the last id, so
that the node can turn the client away if it reconnects.
"""

import re
from collections.abc import AsyncGenerator
from contextlib import aclosing

import msgspec

from falconq_cluster.common.errors import bad_field, quoted
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.response import EVENT_STREAM, Response
from falconq_cluster.server.broker.api.streams import SeenDelivery, StreamEnd, StreamFull, StreamPart, StreamRequest
from falconq_cluster.server.gateway.declarations import (
    MIN_INDEX,
    PROBLEMS_OF_WRITES,
    Choice,
    HttpOperation,
    HttpReply,
    Number,
    Text,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.raw import level_of_text
from falconq_cluster.server.gateway.parsing.workers import WORKER_INFO, read_worker
from falconq_cluster.server.gateway.rendering.deliveries import json_messages
from falconq_cluster.server.gateway.rendering.events import HEARTBEAT, RETRY, data_lines, goodbye
from falconq_cluster.server.gateway.routes.base import Routes
from falconq_cluster.server.machine.stored_settings import LEASE_MS_MAX, LEASE_MS_MIN

RETRY_OF_AUTO = b"retry: 100\n"
"""The shorter reconnection delay for `ack=auto`. Such a stream ends often, because reconnecting acknowledges."""
RESUMING = b": connect again with the last id, which acknowledges the events up to it\n"

SHARED = Choice(
    name="shared",
    text="`true` shares the consumer's messages with its other streams; `false` replaces them.",
    choices=("false", "true"),
)
LEASE = Number(
    name="leaseMs",
    text="Time until messages of a broken stream are redelivered, in ms; default: the consumer's setting.",
    least=LEASE_MS_MIN,
    most=LEASE_MS_MAX,
)
ACK = Choice(
    name="ack",
    text="`auto` ends the stream periodically: a client that resumes it, as `EventSource` does by itself, acknowledges "
    "what it has seen. `manual` leaves the stream open; its messages are settled by their leases.",
    choices=("manual", "auto"),
)
MIN_LEVEL = Text(name="minLevel", text="Least urgent level to deliver, by name or number; default: all levels.")
LAST_EVENT_ID = Text(
    name="Last-Event-ID",
    text="Last event id received: deliveries up to it are acknowledged, later ones are redelivered.",
    pattern="^([0-9]{1,16}(-([0-9a-f]{16}|[0-9a-f]{32}))?)?$",
)
EVENTS = HttpOperation(
    id="streamEvents",
    summary="Stream a consumer's messages as Server-Sent Events",
    tag="Queues",
    role=Role.CONSUME,
    has_large_responses=True,
    is_stream=True,
    text="Each `message` event has an `id` and, in `data`, a delivery as returned by a pull. Messages stay leased "
    "while the stream is open; an ack settles them, and so does resuming from a later id. Idle streams receive "
    "comments as heartbeats. `full` says that `maxInFlight` messages are unsettled, and that delivery waits for them. "
    "`goodbye` is the last event, with a `reason`: `draining` (reconnect to another node), `replaced` or `deleted`. "
    "On a work queue or an SQS queue, the consumer must be named, and `-` is refused.",
    parameters=(SHARED, ACK, LEASE, MIN_LEVEL),
    headers=(LAST_EVENT_ID, MIN_INDEX, WORKER_INFO),
    replies=(
        HttpReply(
            text="Events as they arrive.",
            body={"type": "string"},
            content_type=EVENT_STREAM,
            headers=("Cache-Control",),
        ),
        HttpReply(text="Another stream replaced the one with this `Last-Event-ID`: do not connect again.", status=204),
    ),
    problems=("topic_not_found", "consumer_not_found", "unknown_priority", *PROBLEMS_OF_WRITES),
)

_LAST_EVENT_ID = re.compile(r"([0-9]{1,16})(?:-([0-9a-f]{16}|[0-9a-f]{32}))?", re.ASCII)
_encoder = msgspec.json.Encoder()


class EventRoutes(Routes):
    """Handles the event stream route."""

    def routes(self) -> list[Route]:
        return [Route(("GET",), "/v1/topics/{topic}/consumers/{consumer}/events", self.events, EVENTS)]

    async def events(self, request: Request) -> Response:
        """Opens the stream. Errors are returned before the first event."""
        topic, consumer = request.topic, request.variable("consumer")
        query = request.parameters
        stream = StreamRequest(
            topic=topic,
            consumer=consumer,
            seen=read_last_event_id(request.header(LAST_EVENT_ID.name)),
            is_shared=query.choice(SHARED) == "true",
            is_auto_acked=query.choice(ACK) == "auto",
            lease_ms=query.number(LEASE),
            level_min=level_of_text(query.text(MIN_LEVEL)),
            token_quota=request.caller.token_quota,
            has_lost_access=request.caller.has_lost_consume,
            worker_info=read_worker(request.header(WORKER_INFO.name)),
            deadline_ms=request.deadline_ms,
        )
        headers = {"Cache-Control": "no-store"}
        await self._wait_min_index(request)
        parts = await self._service.open_stream(stream)
        if parts is None:
            return Response(b"", status=204)
        retry = RETRY_OF_AUTO if stream.is_auto_acked else RETRY
        return Response(b"", content_type=EVENT_STREAM, headers=headers, stream=_written(parts, retry))


def read_last_event_id(value: str | None) -> SeenDelivery | None:
    """Parses `Last-Event-ID`; None if it is absent or empty. Raises: bad_request."""
    if not value:
        return None
    match = _LAST_EVENT_ID.fullmatch(value)
    if match is None:
        text = (
            f"header 'Last-Event-ID' is {quoted(value)}; send the id of an event of this consumer, or omit the header"
        )
        raise bad_field(LAST_EVENT_ID.name, text)
    return SeenDelivery(int(match[1]), bytes.fromhex(match[2] or ""))


async def _written(parts: AsyncGenerator[StreamPart], retry: bytes) -> AsyncGenerator[bytes]:
    yield retry
    async with aclosing(parts):
        async for part in parts:
            if isinstance(part, StreamEnd):
                if part.reason == "unauthenticated":
                    return
                yield RESUMING if part.reason == "resume" else _goodbye(part)
            elif isinstance(part, StreamFull):
                yield _full(part)
            elif part.slices:
                yield _messages(part)
            else:
                yield HEARTBEAT
            del part  # It must not stay in memory while the stream waits.


def _messages(taken: Deliveries) -> bytes:
    numbered = enumerate(json_messages(taken, shows_leases=True), taken.first_number)
    return b"".join(_message(text, number, taken.stream) for number, text in numbered)


def _goodbye(end: StreamEnd) -> bytes:
    name = b"" if end.last is None else f"id: {_id(end.last.number, end.last.stream)}\n".encode()
    return name + goodbye(end.reason)


def _full(full: StreamFull) -> bytes:
    """Reports that delivery waits because `maxInFlight` messages are leased.

    Every report has a comment, for people who use curl. Only the first also has an event, for programs.
    """
    text = (
        f"{full.leased_count} messages are leased and maxInFlight is {full.in_flight_max}: acknowledge some to continue"
    )
    data = _encoder.encode({"inFlight": full.leased_count, "maxInFlight": full.in_flight_max})
    return f": {text}\n".encode() + (b"event: full\ndata: " + data + b"\n\n" if full.is_new else b"")


def _message(text: bytes, number: int, stream: bytes) -> bytes:
    return f"id: {_id(number, stream)}\nevent: message\n".encode() + data_lines(text) + b"\n"


def _id(number: int, stream: bytes) -> str:
    return f"{number}-{stream.hex()}"
