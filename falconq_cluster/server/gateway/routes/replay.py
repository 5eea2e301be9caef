"""Replay: GET /v1/topics/{topic}/messages reads a partition page by page, without moving any consumer."""

from functools import partial
from typing import Annotated, Any

import msgspec

from falconq_cluster.common.errors import bad_field, quoted
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.reading import ReplayRequest
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    NDJSON,
    PARTITION_MAX,
    PROBLEMS_OF_READS,
    HttpOperation,
    HttpReply,
    Number,
    Text,
    describe,
    page_size,
)
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.gateway.parsing.query import read_number, read_query_time_ms
from falconq_cluster.server.gateway.rendering.formats import (
    ACCEPT,
    MESSAGE_HEADERS,
    NO_RAW_MESSAGE,
    check_count,
    form_of,
    render,
)
from falconq_cluster.server.gateway.rendering.shapes import MessageAnswer
from falconq_cluster.server.gateway.routes.base import Routes, link_to

FROM_OFFSET, FROM_TIME, FROM_RETAINED = "offset:", "time:", "retained:"

FROM = Text(
    name="from",
    text="Start of the page: `offset:N`, or `time:T` for the first message published at the RFC 3339 time T or "
    "later, or the previous page's `next`; default: the oldest retained message.",
    pattern="^((offset|retained):[0-9]{1,19}|time:.+)$",
    example="offset:0",
)
MAX = page_size("messages", most=1000, default=100)
PARTITION = Number(
    name="partitionID",
    text="Partition number; required if the topic has several partitions.",
    most=PARTITION_MAX,
)


class ReplayAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """Messages of one partition in order of offset."""

    topic: Annotated[str, describe("Topic name.")]
    partition: Annotated[int, describe("Partition number.")] = msgspec.field(name="partitionID")
    messages: Annotated[list[MessageAnswer], describe("Messages on this page.")]
    count: Annotated[int, describe("Number of messages.")]
    next_offset: Annotated[
        int, describe("First offset of the next page; on the last page, lowest offset that a later message can have.")
    ]
    following: Annotated[str | None, describe("Value of `from` for the next page; null on the last page.")] = (
        msgspec.field(name="next")
    )


REPLAY = HttpOperation(
    id="replayMessages",
    summary="Replay a partition",
    tag="Messages",
    role=Role.CONSUME,
    has_large_responses=True,
    text="Returns messages in offset order, and moves no consumer. An offset or a time gets 410 if a message after it "
    "has been removed. `firstOffset` in `details` is then the offset from which on none is missing.",
    parameters=(FROM, MAX, PARTITION, CONSISTENCY),
    headers=(ACCEPT, MIN_INDEX),
    replies=(
        HttpReply(text="One page.", body=ReplayAnswer, headers=("Link", *MESSAGE_HEADERS)),
        HttpReply(text="The same page as NDJSON.", body={"type": "string"}, content_type=NDJSON, headers=("Link",)),
        NO_RAW_MESSAGE,
    ),
    problems=("topic_not_found", "unknown_partition", "offset_gone", *PROBLEMS_OF_READS),
)

_OFFSET = Number(name="from", text="Offset in `from`.")


class ReplayRoutes(Routes):
    """Handles replays. Their path is also that of single publishes, so `PublishRoutes` lists the route."""

    async def replay(self, request: Request) -> Response:
        """Returns one page of a partition's messages."""
        query = request.parameters
        start = query.text(FROM)
        offset, at_ms = read_from(start)
        partition, limit = query.number(PARTITION), query.number_or_default(MAX)
        asked = ReplayRequest(
            topic=request.topic,
            partition=partition,
            offset=offset,
            at_ms=at_ms,
            limit=limit,
            is_of_retained=start is not None and start.startswith(FROM_RETAINED),
        )
        form = form_of(request.header(ACCEPT.name))
        check_count(form, limit)
        async with self._large_read(request, limit):
            page = await self._service.replay(asked)
            return render(page, form, partial(_envelope, asked), headers=_link(request, asked, page))


def _envelope(asked: ReplayRequest, page: Deliveries, messages: list[Any]) -> ReplayAnswer:
    assert page.partition is not None
    assert page.next_offset is not None
    following = _following(asked, page) if page.has_more else None
    return ReplayAnswer(page.topic, page.partition, messages, page.count, page.next_offset, following)


def _following(asked: ReplayRequest, page: Deliveries) -> str:
    """Returns the start of the next page. A replay from the oldest message goes on across removed ones."""
    return f"{FROM_OFFSET if asked.is_of_history else FROM_RETAINED}{page.next_offset}"


def read_from(value: str | None) -> tuple[int | None, int | None]:
    """Parses `from` into (offset, time in ms), of which at most one is set. Raises: bad_request."""
    if value is None:
        return None, None
    if value.startswith((FROM_OFFSET, FROM_RETAINED)):
        return read_number(value.partition(":")[2], _OFFSET), None
    if value.startswith(FROM_TIME):
        return None, read_query_time_ms(value.removeprefix(FROM_TIME), "from")
    raise bad_field("from", f"parameter 'from' is {quoted(value)}; write offset:0 or time:2026-01-31T12:00:00Z")


def _link(request: Request, asked: ReplayRequest, page: Deliveries) -> dict[str, str]:
    if not page.has_more:
        return {}
    query: dict[str, int | str] = {FROM.name: _following(asked, page), MAX.name: asked.limit}
    if asked.partition is not None:
        query[PARTITION.name] = asked.partition
    return link_to(request, query)
