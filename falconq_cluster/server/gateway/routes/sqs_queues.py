"""The route that shows and declares a topic's SQS queue: /v1/topics/{topic}/sqs-queue."""

from typing import Annotated

import msgspec

from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.broker.api.sqs_queues import QueueInfo
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    HttpOperation,
    HttpReply,
    describe,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.conditions import IF_MATCH, IF_NONE_MATCH
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.base import Routes

_EXAMPLE = {"attributes": {"VisibilityTimeout": "120"}, "tags": {"team": "media"}}


class QueueSummaryAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """An SQS queue. Its clients follow these settings instead of the topic's lease, retry and dead-letter settings."""

    name: Annotated[str, describe("Name of the queue.")]
    is_fifo: Annotated[bool, describe("Whether it is a FIFO queue.")] = msgspec.field(name="fifo")
    visibility_ms: Annotated[int, describe("Its visibility timeout, in ms.")] = msgspec.field(
        name="visibilityTimeoutMs"
    )
    delay_ms: Annotated[int, describe("Its delivery delay, in ms.")]
    dead_letter_queue: Annotated[str | None, describe("Topic of its dead-letter queue; null without one.")]
    receives_max: Annotated[int | None, describe("Receives after which a message moves there; null without one.")] = (
        msgspec.field(name="maxReceiveCount")
    )
    is_dead_letter_queue: Annotated[bool, describe("Whether the redrive policy of a queue names this one.")]


class QueueBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Some attributes and tags of an SQS queue. The others keep their values, or take their defaults on creation."""

    attributes: Annotated[dict[str, str], describe("Attributes as in `SetQueueAttributes`.")] = {}
    tags: Annotated[dict[str, str], describe("Tags as in `TagQueue`.")] = {}


class QueueAnswer(QueueSummaryAnswer, frozen=True):
    """An SQS queue with its attributes and counts."""

    topic: Annotated[str, describe("Topic name.")]
    attributes: Annotated[dict[str, str], describe("The attributes that can be set, with the values in force.")]
    tags: Annotated[dict[str, str], describe("Its tags.")]
    owns_topic: Annotated[bool, describe("Whether the topic was created with the queue, and is deleted with it.")]
    visible: Annotated[int, describe("Number of messages that can be received.")]
    in_flight: Annotated[int, describe("Number of messages that a receive has hidden.")]
    delayed: Annotated[int, describe("Number of delayed messages.")]
    sources: Annotated[list[str], describe("Topics of the first 100 queues whose dead-letter queue this is.")]


QUEUE: dict[str, HttpOperation] = {
    "GET": HttpOperation(
        id="getSqsQueue",
        summary="Get the SQS queue of a topic",
        tag="Topics",
        role=Role.ANY,
        parameters=(CONSISTENCY,),
        headers=(MIN_INDEX,),
        replies=(HttpReply(text="The queue.", body=QueueAnswer),),
        problems=("topic_not_found", *PROBLEMS_OF_READS),
    ),
    "PUT": HttpOperation(
        id="putSqsQueue",
        summary="Create an SQS queue, or change some of its attributes and tags",
        tag="Topics",
        role=Role.MANAGE,
        text="An existing topic becomes a queue. A name that ends in `.fifo` makes a FIFO queue.",
        headers=(IF_MATCH, IF_NONE_MATCH, MIN_INDEX),
        body=Body(content={JSON: QueueBody}, is_required=False, examples={JSON: _EXAMPLE}),
        replies=(
            HttpReply(text="The queue with its new attributes.", body=QueueAnswer),
            HttpReply(text="The queue was created.", status=201, body=QueueAnswer),
        ),
        problems=("topic_not_found", "other_shard", "precondition_failed", "operation_unknown", *PROBLEMS_OF_WRITES),
    ),
}


class QueueRoutes(Routes):
    """Handles the route of SQS queues."""

    def routes(self) -> list[Route]:
        return [Route(("GET", "HEAD", "PUT"), "/v1/topics/{topic}/sqs-queue", self.queue, QUEUE)]

    async def queue(self, request: Request) -> Response:
        """Reads, creates or updates the queue, by method."""
        topic = request.topic
        if request.method != "PUT":
            await self._wait_to_read(request)
            return _shown(await self._queues.queue(request.caller, topic))
        body = await self._read_body(request, QueueBody)
        await self._wait_min_index(request)
        await self._check_existence(request, lambda: self._queues.queue(request.caller, topic))
        return _shown(
            await self._queues.declare(
                request.caller, topic, body.attributes, body.tags, deadline_ms=request.deadline_ms
            )
        )


def _shown(queue: QueueInfo) -> Response:
    response = QueueAnswer(
        **msgspec.structs.asdict(queue.summary),
        topic=queue.topic,
        attributes=dict(sorted(queue.attributes.items())),
        tags=dict(sorted(queue.tags.items())),
        owns_topic=queue.owns_topic,
        visible=queue.counts.visible,
        in_flight=queue.counts.hidden,
        delayed=queue.counts.delayed,
        sources=list(queue.sources),
    )
    return Response(encode(response), status=201 if queue.is_new else 200, index=queue.index)
