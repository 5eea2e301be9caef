"""Basic API: publish, consume, peek, topics, partitions.

Rules:
- These routes are frozen: they may only gain fields.
- Checks that do not need the topic's configuration run before the broker is called.
- Every route waits for `FalconQ-Min-Index` before it does anything.
"""

from __future__ import annotations

from msgspec.structs import replace

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.messages import ConsumedBatch, ConsumeRequest, Producer, PublishRequest
from falconq_cluster.broker.api.reading import ORDER_DELIVERY, ORDER_OFFSET, PeekRequest
from falconq_cluster.broker.quotas.token_quotas import keys_of
from falconq_cluster.errors import bad_field
from falconq_cluster.gateway.declarations import (
    CONSUMER_ID,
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
    Name,
    Number,
    Time,
)
from falconq_cluster.gateway.http.gate import LoadGate, units_of_body, units_of_read
from falconq_cluster.gateway.http.routing import Request, Response, Route
from falconq_cluster.gateway.parsing.fields import check_content_type, read_attempt, read_name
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
    ACCEPT,
    MESSAGE_HEADERS,
    NO_RAW_MESSAGE,
    Form,
    answer_as,
    check_count,
    form_of,
    of_messages,
    shown_message,
)
from falconq_cluster.gateway.rendering.shapes import BatchAnswer, PartitionsAnswer, PublishAnswer, TopicNamesAnswer
from falconq_cluster.gateway.routes.consistency import CONSISTENCY, next_page, wait_min_index, wait_to_read

BATCH_MAX = 1000
NO_STORE = {"Cache-Control": "no-store"}

BATCH = Number(
    name="batch", text="Maximum number of messages in the answer.", least=1, most=BATCH_MAX, default=1, example=10
)
MAX = Number(name="max", text="The same as `batch`, named as under `/v1`.", least=1, most=BATCH_MAX)
ATTEMPT = Name(
    name="attempt",
    text="Retry id, such as a UUID: for five minutes, a repeated request with the same id returns the same batch. "
    "With `worker`, a whole number that grows with each new attempt.",
    example="1769860800000",
)
WORKER = Name(
    name="worker",
    text="Worker that makes the `attempt`; only the last attempt of each worker is remembered.",
    example="host-4.1",
)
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
    summary="Append one message",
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


def consume_operation(wait: Number) -> HttpOperation:
    """The consume operation; the bound of `wait` depends on the configuration."""
    return HttpOperation(
        id="consume",
        is_hot=True,
        summary="Consume the next messages",
        tag="Messages",
        role=Role.CONSUME,
        has_large_answers=True,
        text="The consumer's position moves before the answer is sent: without `attempt`, a lost answer loses its "
        "messages. With `attempt`, repeat until an answer has messages, then use a new id.",
        parameters=(CONSUMER_ID, BATCH, MAX, PARTITION, wait, ATTEMPT, WORKER),
        headers=(ACCEPT, MIN_INDEX),
        replies=(
            HttpReply(text="The next messages, if any.", body=BatchAnswer, headers=("Cache-Control", *MESSAGE_HEADERS)),
            NO_RAW_MESSAGE,
        ),
        problems=(
            "topic_not_found",
            "consumer_not_found",
            "unknown_partition",
            "messages_in_flight",
            "attempt_over",
            "attempts_full",
            "request_timeout",
            "body_too_large",
            *PROBLEMS_OF_WRITES,
        ),
    )


class BasicRoutes:
    """Handlers that call one broker service."""

    def __init__(self, service: Service, gate: LoadGate, *, long_poll_ms_max: int, json_depth_max: int) -> None:
        self._service = service
        self._gate = gate
        self._wait = Number(
            name="waitMs",
            text="How long to wait for a message, in ms; default 0.",
            most=long_poll_ms_max,
            default=0,
            example=1000,
        )
        self._json_depth_max = json_depth_max

    def routes(self) -> list[Route]:
        """Methods, path, handler and operation of each route."""
        return [
            Route(("POST",), "/topic/{topic}/publish", self.publish, PUBLISH),
            Route(("GET", "POST"), "/topic/{topic}/consume", self.consume, consume_operation(self._wait)),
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

    async def consume(self, call: Request) -> Response:
        """Returns the next messages, with the consumer's position already moved past them."""
        topic = read_name(call.topic, "topic")
        query = Query(call.query, call.operation.parameters)
        consumer = query.required_name(CONSUMER_ID)
        batch = _count(query)
        form = form_of(call.header(ACCEPT.name))
        check_count(form, batch)
        partition = query.number(PARTITION)
        wait_ms = query.number_or_default(self._wait)
        attempt, worker = read_attempt(query.text(ATTEMPT), query.text(WORKER))
        if call.method == "POST" and await call.body():
            raise bad_field("body", "consume takes its parameters from the query; send an empty body")
        await wait_min_index(self._service, call)
        taken = await self._service.consume(
            ConsumeRequest(
                topic=topic,
                consumer=consumer,
                batch=batch,
                partition=partition,
                wait_ms=wait_ms,
                attempt=attempt,
                worker=worker,
                share=call.caller.share,
                is_revoked=call.caller.is_revoked,
                deadline_ms=call.deadline_ms + wait_ms,
            )
        )
        if form is Form.JSON:
            return Response(answers.encode_batch(taken), index=taken.index, headers=NO_STORE, about=taken)
        answer = answer_as(
            form,
            topic,
            of_messages(taken.messages),
            shown_message,
            index=taken.index,
            headers=NO_STORE,
            reason=taken.reason,
        )
        return replace(answer, about=taken)

    async def peek(self, call: Request) -> Response:
        """Returns stored messages; no consumer moves."""
        topic = read_name(call.topic, "topic")
        query = Query(call.query, call.operation.parameters)
        request = PeekRequest(
            topic=topic,
            batch=_count(query),
            partition=query.number(PARTITION),
            offset=query.number(OFFSET),
            at_ms=query.time_ms(AT),
            order=query.choice(ORDER),
        )
        await wait_to_read(self._service, call, query)
        async with self._gate.passed(units_of_read(request.batch), deadline_ms=call.deadline_ms):
            batch = await self._service.peek(request)
            following = _next_offset(request, batch)
            body = answers.encode_batch(batch, following=following)
        headers = {} if following is None else _link(request, following, query)
        return Response(body, index=batch.index, headers=headers)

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


def _count(query: Query) -> int:
    """The wanted number of messages, by either of its names. Raises: bad_request."""
    count = query.number(MAX)
    if count is None:
        return query.number_or_default(BATCH)
    if query.text(BATCH) is not None:
        raise bad_field("max", "parameters 'batch' and 'max' are the same; send one of them")
    return count


def _next_offset(request: PeekRequest, batch: ConsumedBatch) -> int | None:
    """First offset of the next page; None on the last page, or if a single offset can't mark its start."""
    is_last = len(batch.messages) < request.batch or request.order != ORDER_OFFSET
    return None if is_last else batch.next_offset


def _link(request: PeekRequest, following: int, asked: Query) -> dict[str, str]:
    query: dict[str, int | str] = {"offset": following, "batch": request.batch}
    if request.partition is not None:
        query[PARTITION.name] = request.partition
    return next_page(f"/topic/{request.topic}/peek", query, asked)
