"""Forward route: /v1/topics/{topic}/consumers/{consumer}/forward.

Rules:
- Messages are acknowledged and their results published together, or nothing happens.
- The leases are the key of the request: a repeat publishes nothing again.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.messages import AtomicRequest, ForwardRequest, PublishRequest
from falconq_cluster.broker.quotas.token_quotas import keys_of_forward
from falconq_cluster.errors import FalconQError, bad_field
from falconq_cluster.gateway.declarations import JSON, MIN_INDEX, Body, HttpOperation, HttpReply, describe, reference
from falconq_cluster.gateway.http.access import forbidden
from falconq_cluster.gateway.http.routing import Request, Response, Route
from falconq_cluster.gateway.parsing.bodies import read_body
from falconq_cluster.gateway.parsing.fields import check_content_type, read_name
from falconq_cluster.gateway.parsing.publish import PublishBody
from falconq_cluster.gateway.parsing.query import Query
from falconq_cluster.gateway.ports import Service
from falconq_cluster.gateway.rendering import answers
from falconq_cluster.gateway.rendering.shapes import BatchResultsAnswer
from falconq_cluster.gateway.routes.ack import LEASES_MAX, LeaseId
from falconq_cluster.gateway.routes.basic import PROBLEMS_OF_PUBLISHES, publish_request
from falconq_cluster.gateway.routes.consistency import wait_min_index
from falconq_cluster.gateway.routes.publishing.messages import refuse_two_partitions

MESSAGES_MAX = 400
"""As many as leases: a log entry of this size is applied in 5 ms."""


class ForwardBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Processed messages, and what came of them."""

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
_EXAMPLE = '{"ack": [id], "topic": "invoices", "messages": [{"message": …}]}'

FORWARD = HttpOperation(
    id="forward",
    summary="Acknowledge messages and publish their results, as one",
    tag="Queues",
    role=Role.CONSUME,
    text="One log entry settles all leases and appends all messages, or changes nothing. So each message has its "
    "results exactly once, whatever fails. A repeat gets the first answer for the target topic's `dedupeWindowMs`. "
    "A token needs the role `publish` for the target topic too.",
    headers=(MIN_INDEX,),
    body=Body(content={JSON: ForwardBody}, examples={JSON: EXAMPLE}),
    replies=(
        HttpReply(text="The result of each message.", body=BatchResultsAnswer, headers=("Idempotency-Replayed",)),
    ),
    problems=("lease_lost", "forbidden", *PROBLEMS_OF_PUBLISHES),
)


class ForwardRoutes:
    """Handler that calls one broker service."""

    def __init__(self, service: Service, *, json_depth_max: int) -> None:
        self._service = service
        self._json_depth_max = json_depth_max

    def routes(self) -> list[Route]:
        """Methods, path, handler and operation of the route."""
        return [Route(("POST",), "/v1/topics/{topic}/consumers/{consumer}/forward", self.forward, FORWARD)]

    async def forward(self, call: Request) -> Response:
        """Answers with one result per message; an error means that nothing was acknowledged or published."""
        topic, consumer = read_name(call.topic, "topic"), read_name(call.variable("consumer"), "consumer")
        Query(call.query, call.operation.parameters)
        data = await call.body()
        check_content_type(call.header("Content-Type"), call.header("Content-Encoding"))
        body = read_body(data, ForwardBody, depth_max=self._json_depth_max, example=_EXAMPLE)
        target = read_name(body.topic, "topic")
        if not call.caller.may(Role.PUBLISH, target):
            raise forbidden(call.caller, Role.PUBLISH, target)
        messages = [self._message(bytes(each), target, place, call) for place, each in enumerate(body.messages)]
        await wait_min_index(self._service, call)
        results = AtomicRequest(topic=target, messages=messages, deadline_ms=call.deadline_ms)
        request = ForwardRequest(topic=topic, consumer=consumer, lease_ids=body.ack, results=results)
        async with call.caller.remembering(target, keys_of_forward(request)):
            call.caller.spend(len(messages), sum(each.size for each in messages))
            published = await self._service.forward(request)
        headers = answers.REPLAYED if published[0].duplicate else {}
        shown = answers.join_results([answers.encode_results(published)])
        return Response(shown, index=published[0].index, headers=headers, about=request)

    def _message(self, data: bytes, topic: str, place: int, call: Request) -> PublishRequest:
        try:
            request = publish_request(data, topic, depth_max=self._json_depth_max, deadline_ms=call.deadline_ms)
            refuse_two_partitions(request)
            if request.producer is not None:
                raise bad_field("producer", "a result has no 'producer'; the leases are its key")
        except FalconQError as error:
            raise error.at_place(place) from error
        return request
