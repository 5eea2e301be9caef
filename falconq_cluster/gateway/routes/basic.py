"""Basic API: peek, topics and partitions. Its other routes are in publish.py and pull.py.

Rules:
- These routes are frozen: they may only gain fields.
- Checks that do not need the topic's configuration run before the broker is called.
- Every route waits for `FalconQ-Min-Index` before it does anything.
"""

from __future__ import annotations

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.messages import Deliveries
from falconq_cluster.broker.api.reading import ORDER_DELIVERY, ORDER_OFFSET, PeekRequest
from falconq_cluster.broker.broker import Broker
from falconq_cluster.errors import bad_field
from falconq_cluster.gateway.declarations import (
    MIN_INDEX,
    PARTITION,
    PROBLEMS_OF_READS,
    Choice,
    HttpOperation,
    HttpReply,
    Number,
    Scope,
    Time,
)
from falconq_cluster.gateway.http.gate import LoadGate
from falconq_cluster.gateway.http.routing import Request, Response, Route
from falconq_cluster.gateway.parsing.fields import read_name
from falconq_cluster.gateway.parsing.query import Query
from falconq_cluster.gateway.rendering import answers
from falconq_cluster.gateway.rendering.formats import (
    Form,
    batch_envelope,
    render,
)
from falconq_cluster.gateway.rendering.shapes import BatchAnswer, PartitionsAnswer, TopicNamesAnswer
from falconq_cluster.gateway.routes.consistency import CONSISTENCY, large_read, next_page, wait_to_read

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
    summary="Names of all topics",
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
    summary="A topic's partitions with their offsets and depths",
    tag="Topics",
    role=Role.ANY,
    has_large_responses=True,
    parameters=(CONSISTENCY,),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="All partitions.", body=PartitionsAnswer),),
    problems=("topic_not_found", *PROBLEMS_OF_READS),
)


class BasicRoutes:
    """Handlers that call one broker service."""

    def __init__(self, service: Broker, gate: LoadGate) -> None:
        self._service = service
        self._gate = gate

    def routes(self) -> list[Route]:
        """Methods, path, handler and operation of each route."""
        return [
            Route(("GET", "HEAD"), "/topic/{topic}/peek", self.peek, PEEK),
            Route(("GET", "HEAD"), "/topics", self.topics, TOPICS),
            Route(("GET", "HEAD"), "/topics/{topic}/partitions", self.partitions, PARTITIONS),
        ]

    async def peek(self, request: Request) -> Response:
        """Returns stored messages; no consumer moves."""
        topic = read_name(request.topic, "topic")
        query = Query(request.query, request.operation.parameters)
        asked = PeekRequest(
            topic=topic,
            batch=read_count(query),
            partition=query.number(PARTITION),
            offset=query.number(OFFSET),
            at_ms=query.time_ms(AT),
            order=query.choice(ORDER),
        )
        async with large_read(self._service, self._gate, request, query, asked.batch):
            page = await self._service.peek(asked)
            return render(page, Form.JSON, batch_envelope, headers=_link(asked, page, query))

    async def topics(self, request: Request) -> Response:
        query = Query(request.query, request.operation.parameters)
        await wait_to_read(self._service, request, query)
        return Response(
            answers.encode_topics([topic for topic in self._service.topics() if request.caller.sees(topic)])
        )

    async def partitions(self, request: Request) -> Response:
        topic = read_name(request.topic, "topic")
        query = Query(request.query, request.operation.parameters)
        await wait_to_read(self._service, request, query)
        return Response(answers.encode_partitions(topic, self._service.partitions(topic)))


def read_count(query: Query) -> int:
    """Returns the requested number of messages, given as `batch` or as `max`. Raises: bad_request."""
    count = query.number(MAX)
    if count is None:
        return query.number_or_default(BATCH)
    if query.text(BATCH) is not None:
        raise bad_field("max", "parameters 'batch' and 'max' are the same; send one of them")
    return count


def _link(request: PeekRequest, page: Deliveries, asked: Query) -> dict[str, str]:
    if not page.has_more or page.next_offset is None:
        return {}
    query: dict[str, int | str] = {"offset": page.next_offset, "batch": request.batch}
    if request.partition is not None:
        query[PARTITION.name] = request.partition
    return next_page(f"/topic/{request.topic}/peek", query, asked)
