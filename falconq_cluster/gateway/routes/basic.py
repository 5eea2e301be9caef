"""Basic API: publish, peek, topics and partitions. Its consume route is in pull.py.

Rules:
- These routes are frozen: they may only gain fields.
- Checks that do not need the topic's configuration run before the broker is called.
- Every route waits for `FalconQ-Min-Index` before it does anything.
"""

from __future__ import annotations

from msgspec.structs import replace

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.messages import Deliveries, Producer, PublishRequest
from falconq_cluster.broker.api.reading import ORDER_DELIVERY, ORDER_OFFSET, PeekRequest
from falconq_cluster.broker.quotas.token_quotas import keys_of
from falconq_cluster.errors import bad_field
from falconq_cluster.gateway.declarations import (
    IDEMPOTENCY_KEY,
    JSON,
    MIN_INDEX,
    PARTITION,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    Choice,
    HttpOperation,
    HttpReply,
    Number,
    Time,
)
from falconq_cluster.gateway.http.gate import LoadGate, units_of_body
from falconq_cluster.gateway.http.routing import Request, Response, Route
from falconq_cluster.gateway.parsing.fields import check_content_type, read_name
from falconq_cluster.gateway.parsing.json_bounds import SLICE_BYTES, check_large
from falconq_cluster.gateway.parsing.publish import (
    TRACEPARENT,
    PublishBody,
    read_idempotency_key,
    read_producer,
    read_publish,
    read_traceparent,
)
from falconq_cluster.gateway.parsing.query import Query
from falconq_cluster.gateway.parsing.raw import read_times
from falconq_cluster.gateway.ports import Service
from falconq_cluster.gateway.rendering import answers
from falconq_cluster.gateway.rendering.formats import (
    Form,
    batch_envelope,
    render,
)
from falconq_cluster.gateway.rendering.shapes import BatchAnswer, PartitionsAnswer, PublishAnswer, TopicNamesAnswer
from falconq_cluster.gateway.routes.consistency import CONSISTENCY, large_read, next_page, wait_min_index, wait_to_read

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
PUBLISH_EXAMPLE = {"message": {"order": 17}, "priority": "high", "partitionKey": "customer-4"}
PROBLEMS_OF_PUBLISHES = (
    "unknown_priority",
    "unknown_partition",
    "topic_not_found",
    "sequence_gap",
    "offset_conflict",
    "partitions_changed",
    "key_reused",
    "dedupe_full",
    "delayed_full",
    "topic_full",
    "disk_low",
    "body_too_large",
    *PROBLEMS_OF_WRITES,
)

PUBLISH = HttpOperation(
    id="publish",
    summary="Publish one message",
    tag="Messages",
    role=Role.PUBLISH,
    is_hot=True,
    text="A missing topic is created unless `auto_create` is off.",
    headers=(IDEMPOTENCY_KEY, TRACEPARENT, MIN_INDEX),
    body=Body(content={JSON: PublishBody}, examples={JSON: PUBLISH_EXAMPLE}),
    replies=(
        HttpReply(
            text="The message is on the disks of a majority.", body=PublishAnswer, headers=("Idempotency-Replayed",)
        ),
    ),
    problems=PROBLEMS_OF_PUBLISHES,
)
PEEK = HttpOperation(
    id="peek",
    summary="Read messages without changing anything",
    tag="Messages",
    role=Role.CONSUME,
    has_large_answers=True,
    parameters=(OFFSET, BATCH, MAX, PARTITION, AT, ORDER, CONSISTENCY),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="Messages stored on this node.", body=BatchAnswer, headers=("Link",)),),
    problems=("topic_not_found", "unknown_partition", *PROBLEMS_OF_READS),
)
TOPICS = HttpOperation(
    id="listTopicNames",
    summary="Names of all topics",
    tag="Topics",
    role=Role.ANY,
    has_large_answers=True,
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
    has_large_answers=True,
    parameters=(CONSISTENCY,),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="All partitions.", body=PartitionsAnswer),),
    problems=("topic_not_found", *PROBLEMS_OF_READS),
)


class BasicRoutes:
    """Handlers that call one broker service."""

    def __init__(self, service: Service, gate: LoadGate, *, json_depth_max: int) -> None:
        self._service = service
        self._gate = gate
        self._json_depth_max = json_depth_max

    def routes(self) -> list[Route]:
        """Methods, path, handler and operation of each route."""
        return [
            Route(("POST",), "/topic/{topic}/publish", self.publish, PUBLISH),
            Route(("GET", "HEAD"), "/topic/{topic}/peek", self.peek, PEEK),
            Route(("GET", "HEAD"), "/topics", self.topics, TOPICS),
            Route(("GET", "HEAD"), "/topics/{topic}/partitions", self.partitions, PARTITIONS),
        ]

    async def publish(self, call: Request) -> Response:
        """Answers 200 once the message is on the disks of a majority."""
        topic = read_name(call.topic, "topic")
        Query(call.query, call.operation.parameters)
        request = await read_json_publish(call, topic, self._gate, depth_max=self._json_depth_max)
        await wait_min_index(self._service, call)
        async with call.caller.remembering(topic, keys_of(request)):
            call.caller.spend(1, request.size)
            return answers.published_answer(await self._service.publish(request))

    async def peek(self, call: Request) -> Response:
        """Returns stored messages; no consumer moves."""
        topic = read_name(call.topic, "topic")
        query = Query(call.query, call.operation.parameters)
        request = PeekRequest(
            topic=topic,
            batch=read_count(query),
            partition=query.number(PARTITION),
            offset=query.number(OFFSET),
            at_ms=query.time_ms(AT),
            order=query.choice(ORDER),
        )
        async with large_read(self._service, self._gate, call, query, request.batch):
            page = await self._service.peek(request)
            return render(page, Form.JSON, batch_envelope, headers=_link(request, page, query))

    async def topics(self, call: Request) -> Response:
        query = Query(call.query, call.operation.parameters)
        await wait_to_read(self._service, call, query)
        return Response(answers.encode_topics([topic for topic in self._service.topics() if call.caller.sees(topic)]))

    async def partitions(self, call: Request) -> Response:
        topic = read_name(call.topic, "topic")
        query = Query(call.query, call.operation.parameters)
        await wait_to_read(self._service, call, query)
        return Response(answers.encode_partitions(topic, self._service.partitions(topic)))


async def read_json_publish(call: Request, topic: str, gate: LoadGate, *, depth_max: int) -> PublishRequest:
    """Reads a publish with a JSON body, and its headers. Raises: FalconQError."""
    key = read_idempotency_key(call.headers(IDEMPOTENCY_KEY.name))
    check_content_type(call.header("Content-Type"), call.header("Content-Encoding"))
    body = await call.body()
    if len(body) <= SLICE_BYTES:
        request = publish_request(body, topic, depth_max=depth_max, deadline_ms=call.deadline_ms)
    else:
        async with gate.passed(units_of_body(len(body)), deadline_ms=call.deadline_ms):
            depth_max = await check_large(body, depth_max)
            request = publish_request(body, topic, depth_max=depth_max, deadline_ms=call.deadline_ms)
    if key is not None and request.producer is not None:
        raise bad_field("producer", "there are both an 'Idempotency-Key' and a 'producer'; give one of them")
    return replace(request, idempotency_key=key, traceparent=read_traceparent(call.headers(TRACEPARENT.name)))


def publish_request(data: bytes, topic: str, *, depth_max: int, deadline_ms: int) -> PublishRequest:
    """Reads one message in JSON; the caller adds values from headers. Raises: FalconQError."""
    body = read_publish(data, depth_max=depth_max)
    producer = read_producer(bytes(body.producer))
    headers = bytes(body.headers)
    if body.expected_last_offset is not None and body.partition is None:
        text = "'expectedLastOffset' applies to one partition; add its 'partitionID'"
        raise bad_field("expectedLastOffset", text)
    if body.expected_last_offset is not None and (body.delay_ms or body.due_at is not None):
        raise bad_field("delayMs", "a delayed message has no offset yet; give 'delayMs' or 'expectedLastOffset'")
    due_ms = expires_ms = 0
    if body.due_at is not None or body.expires_at is not None:
        times = (body.due_at, body.expires_at, body.delay_ms, body.ttl_ms)
        due_ms, expires_ms = read_times(*times, ("dueAt", "expiresAt"))
    return PublishRequest(
        topic=topic,
        message=bytes(body.message),
        priority=body.priority,
        partition_key=body.partition_key,
        partition=body.partition,
        headers=None if headers in (b"", b"null") else headers,
        producer=None if producer is None else Producer(id=producer[0], sequence=producer[1]),
        expected_last_offset=body.expected_last_offset,
        delay_ms=body.delay_ms or 0,
        ttl_ms=body.ttl_ms or 0,
        due_ms=due_ms,
        expires_ms=expires_ms,
        deadline_ms=deadline_ms,
    )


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
