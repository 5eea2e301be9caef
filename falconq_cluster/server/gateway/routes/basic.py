"""The read routes of the basic API, which has no `/v1` prefix: peek, topics and partitions.

Its other routes are in publish.py and consuming/pull.py.

Rules:
- These routes are frozen: they may only gain fields.
- Checks that do not need the topic's configuration run before the broker is called.
- Every route waits for `FalconQ-Min-Index` before it does anything.
"""

from typing import Annotated

import msgspec

from falconq_cluster.common.errors import bad_field
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.reading import ORDER_DELIVERY, ORDER_OFFSET, PeekRequest
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    PARTITION,
    PROBLEMS_OF_READS,
    Choice,
    HttpOperation,
    HttpReply,
    Number,
    Scope,
    Time,
    describe,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.query import Query
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.formats import Form, batch_envelope, render
from falconq_cluster.server.gateway.rendering.shapes import BatchAnswer
from falconq_cluster.server.gateway.routes.base import READ, Routes, link_to

BATCH_MAX = 1000

BATCH = Number(
    name="batch", text="Maximum number of messages in the response.", least=1, most=BATCH_MAX, default=1, example=10
)
MAX = Number(name="max", text="The same as `batch`, named as under `/v1`.", least=1, most=BATCH_MAX)
OFFSET = Number(name="offset", text="Lowest offset to return; default: the oldest stored message.")
AT = Time(name="at", text="Return only messages published at or after this time.")
ORDER = Choice(
    name="order",
    text="Order of messages: by `offset`, or by `delivery` to a new consumer.",
    choices=(ORDER_OFFSET, ORDER_DELIVERY),
)


class PartitionAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A partition as this node sees it."""

    id: Annotated[int, describe("Partition number.")]
    leader: Annotated[str | None, describe("Leader of the partition; one node leads all partitions.")]
    first_offset: Annotated[int, describe("Oldest retained offset; equal to `nextOffset` if the partition is empty.")]
    next_offset: Annotated[int, describe("The offset of the next message.")]
    depth: Annotated[dict[str, int], describe("For each level, the number of retained messages.")]
    bytes: Annotated[int, describe("Size of the retained messages, in bytes.")]


class PartitionsAnswer(msgspec.Struct, frozen=True):
    """The partitions of a topic."""

    topic: Annotated[str, describe("Topic name.")]
    partitions: Annotated[list[PartitionAnswer], describe("Partitions in order of number.")]


class TopicNamesAnswer(msgspec.Struct, frozen=True):
    """The names of all topics."""

    topics: Annotated[list[str], describe("Topic names, sorted.")]


PEEK = HttpOperation(
    id="peek",
    summary="Read messages without changing anything",
    tag="Messages",
    role=Role.CONSUME,
    has_large_responses=True,
    parameters=(OFFSET, BATCH, MAX, PARTITION, AT, ORDER, CONSISTENCY),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="Messages stored on this node.", body=BatchAnswer, headers=("Link",)),),
    problems=("topic_not_found", "unknown_partition", *PROBLEMS_OF_READS),
)
TOPICS = HttpOperation(
    id="listTopicNames",
    scope=Scope.ALL,
    summary="List the names of all topics",
    tag="Topics",
    role=Role.ANY,
    has_large_responses=True,
    parameters=(CONSISTENCY,),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="All topic names.", body=TopicNamesAnswer),),
    problems=PROBLEMS_OF_READS,
)
PARTITIONS = HttpOperation(
    id="listPartitions",
    summary="List a topic's partitions with their offsets and depths",
    tag="Topics",
    role=Role.ANY,
    has_large_responses=True,
    parameters=(CONSISTENCY,),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="All partitions.", body=PartitionsAnswer),),
    problems=("topic_not_found", *PROBLEMS_OF_READS),
)


class BasicRoutes(Routes):
    """Handles the reads of the basic API."""

    def routes(self) -> list[Route]:
        return [
            Route(READ, "/topic/{topic}/peek", self.peek, PEEK),
            Route(READ, "/topics", self.topics, TOPICS),
            Route(READ, "/topics/{topic}/partitions", self.partitions, PARTITIONS),
        ]

    async def peek(self, request: Request) -> Response:
        """Returns stored messages; no consumer moves."""
        topic, query = request.topic, request.parameters
        asked = PeekRequest(
            topic=topic,
            batch=read_count(query),
            partition=query.number(PARTITION),
            offset=query.number(OFFSET),
            at_ms=query.time_ms(AT),
            order=query.choice(ORDER),
        )
        async with self._large_read(request, asked.batch):
            page = await self._service.peek(asked)
            return render(page, Form.JSON, batch_envelope, headers=_link(request, asked, page))

    async def topics(self, request: Request) -> Response:
        await self._wait_to_read(request)
        names = list(filter(request.caller.sees, self._service.topics()))
        return Response(encode(TopicNamesAnswer(names)))

    async def partitions(self, request: Request) -> Response:
        await self._wait_to_read(request)
        rows = [
            PartitionAnswer(row.id, row.leader, row.first_offset, row.next_offset, row.depth, row.bytes)
            for row in self._service.partitions(request.topic)
        ]
        return Response(encode(PartitionsAnswer(request.topic, rows)))


def read_count(query: Query) -> int:
    """Returns the requested number of messages, given as `batch` or as `max`. Raises: bad_request."""
    count = query.number(MAX)
    if count is None:
        return query.number_or_default(BATCH)
    if query.text(BATCH) is not None:
        raise bad_field("max", "parameters 'batch' and 'max' are the same; send one of them")
    return count


def _link(request: Request, asked: PeekRequest, page: Deliveries) -> dict[str, str]:
    if not page.has_more or page.next_offset is None:
        return {}
    query: dict[str, int | str] = {"offset": page.next_offset, "batch": asked.batch}
    if asked.partition is not None:
        query[PARTITION.name] = asked.partition
    return link_to(request, query)
