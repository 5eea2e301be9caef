"""The route that acknowledges and publishes atomically: /v1/topics/{topic}/consumers/{consumer}/forward.

The leases are the idempotency key of the request, so a retry publishes nothing again.
"""

from __future__ import annotations

from itertools import chain
from typing import Annotated

import msgspec

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.publish import ForwardRequest, PublishBatch
from falconq_cluster.broker.api.response import JSON, Response
from falconq_cluster.errors import FalconQError, detached
from falconq_cluster.gateway.declarations import MIN_INDEX, Body, HttpOperation, HttpReply, describe, reference
from falconq_cluster.gateway.http.access import forbidden
from falconq_cluster.gateway.http.routing import Request, Route
from falconq_cluster.gateway.parsing.fields import read_name
from falconq_cluster.gateway.parsing.publish import PublishBody, read_message
from falconq_cluster.gateway.rendering import answers
from falconq_cluster.gateway.rendering.shapes import BatchResultsAnswer
from falconq_cluster.gateway.routes.base import Routes
from falconq_cluster.gateway.routes.consuming.ack import LEASES_MAX, LeaseId
from falconq_cluster.gateway.routes.publish import PROBLEMS_OF_PUBLISHES

MESSAGES_MAX = 400
"""This equals the limit on leases. A log entry of this size is applied in 5 ms."""


class ForwardBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The leases of processed messages, and the messages that result from them."""

    ack: Annotated[
        Annotated[list[LeaseId], msgspec.Meta(min_length=1, max_length=LEASES_MAX)],
        describe("Leases of the processed messages."),
    ]
    topic: Annotated[str, describe("Topic to publish to.")]
    messages: Annotated[
        Annotated[
            list[Annotated[msgspec.Raw, describe("", **reference(PublishBody))]],
            msgspec.Meta(min_length=1, max_length=MESSAGES_MAX),
        ],
        describe("Messages to publish."),
    ]


EXAMPLE = {
    "ack": ["0.5.3f2a9c4e8b7d61500f1e2d3c4b5a6978"],
    "topic": "invoices",
    "messages": [{"message": {"order": 17, "total": 42}}],
}
_HINT = '{"ack": [id], "topic": "invoices", "messages": [{"message": …}]}'

FORWARD = HttpOperation(
    id="forward",
    summary="Acknowledge messages and publish their results atomically",
    on_retry="the first results, which it finds by `ack`",
    tag="Queues",
    role=Role.CONSUME,
    text="One log entry settles all leases and appends all messages, or changes nothing. So each message has its "
    "results exactly once, whatever fails. A retry gets the first response for the target topic's `dedupeWindowMs`. "
    "A token needs the role `publish` for the target topic too.",
    headers=(MIN_INDEX,),
    body=Body(content={JSON: ForwardBody}, examples={JSON: EXAMPLE}, hint=_HINT),
    replies=(
        HttpReply(text="The result of each message.", body=BatchResultsAnswer, headers=("Idempotency-Replayed",)),
    ),
    problems=("lease_lost", "other_shard", "forbidden", *PROBLEMS_OF_PUBLISHES),
)


class ForwardRoutes(Routes):
    """The handler of forwards."""

    def routes(self) -> list[Route]:
        return [Route(("POST",), "/v1/topics/{topic}/consumers/{consumer}/forward", self.forward, FORWARD)]

    async def forward(self, request: Request) -> Response:
        """Responds with one result per message. An error means that nothing was acknowledged or published."""
        topic, consumer = request.topic, request.variable("consumer")
        body = await self._read_body(request, ForwardBody)
        target = read_name(body.topic, "topic")
        if not request.caller.may(Role.PUBLISH, target):
            raise forbidden(request.caller, Role.PUBLISH, target)
        batch = PublishBatch(target, is_atomic=True)
        for message in body.messages:
            try:
                read_message(batch, bytes(message), self._limits.json_depth_max)
            except FalconQError as error:
                batch.add_error(detached(error))
        await self._wait_min_index(request)
        forward = ForwardRequest(topic=topic, consumer=consumer, lease_ids=body.ack, results=batch)
        result = await self._service.forward(forward, account=request.caller, deadline_ms=request.deadline_ms)
        first = result.ranges[0].first
        shown = answers.join_results(dict(chain.from_iterable(answers.result_texts(result))))
        return Response(shown, index=first.index, headers=answers.REPLAYED if first.duplicate else {}, about=forward)
