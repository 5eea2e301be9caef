"""Pull over several topics: /v1/pull.

Rules:
- The consumer has the same name in each topic, unless the topic is asked for with another one, as `topic/consumer`.
- Leases are settled by the ack route of their own topic and consumer.
- A token needs the role `consume` for each topic that is named; a pattern stands for those that it may consume.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec

from falconq_cluster.auth.caller import Caller
from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.messages import EMPTY, Deliveries, Delivery, PullRequest, TopicsPullRequest
from falconq_cluster.errors import FalconQError, bad_field
from falconq_cluster.gateway.declarations import (
    JSON,
    MIN_INDEX,
    PROBLEMS_OF_WRITES,
    Body,
    HttpOperation,
    HttpReply,
    describe,
)
from falconq_cluster.gateway.http.access import forbidden
from falconq_cluster.gateway.http.routing import Request, Response, Route
from falconq_cluster.gateway.parsing.bodies import read_body
from falconq_cluster.gateway.parsing.fields import check_content_type, read_name
from falconq_cluster.gateway.parsing.query import Query
from falconq_cluster.gateway.ports import Service
from falconq_cluster.gateway.rendering.answers import encode
from falconq_cluster.gateway.routes.consistency import wait_min_index
from falconq_cluster.gateway.routes.consuming.leases import (
    LEASES_MAX,
    BytesMax,
    DeliveryAnswer,
    LeaseMs,
    delivery_answer,
)

TOPICS_MAX = 100
"""Each topic has a wait of its own, so a pull of 100 topics costs as much as 100 pulls."""


class TopicsPullBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Topics and options of a pull."""

    topics: Annotated[
        Annotated[list[str], msgspec.Meta(min_length=1, max_length=TOPICS_MAX)],
        describe(
            "Names of topics, or their beginning and `*` for those that exist now, without dead-letter topics. "
            "`orders/audit` is the topic `orders` with the consumer `audit`."
        ),
    ]
    consumer: Annotated[str, describe("The consumer's name in each topic that is asked for without one.")]
    order: Annotated[
        Literal["listed", "fair"],
        describe("`listed`: messages of the first topics go first. `fair`: the topics take turns. Default `listed`."),
    ] = "listed"
    count: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=LEASES_MAX)],
        describe("Maximum number of messages, of all topics together; default 1."),
    ] = msgspec.field(name="max", default=1)
    bytes_max: BytesMax = msgspec.field(name="maxBytes", default=None)
    wait_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=0)],
        describe("How long to wait for a message of any topic, in ms; default 0, at most `long_poll_ms_max`."),
    ] = msgspec.field(name="waitMs", default=0)
    lease_ms: Annotated[
        LeaseMs | None, describe("Lease duration, in ms; default: the consumer's or topic's `leaseMs`.")
    ] = msgspec.field(name="leaseMs", default=None)


class TopicDeliveryAnswer(DeliveryAnswer, frozen=True):
    """A message, and the consumer that got it, whose ack route settles the lease."""

    topic: Annotated[str, describe("The message's topic.")]
    consumer: Annotated[str, describe("The consumer's name.")]


class TopicsDeliveriesAnswer(msgspec.Struct, frozen=True):
    """The deliveries of one pull over several topics."""

    deliveries: Annotated[
        list[TopicDeliveryAnswer], describe("Deliveries by topic, in each as its scheduler chose them.")
    ]
    reasons: Annotated[
        dict[str, str],
        describe(
            "Without deliveries: topic, or `topic/consumer` if it was asked for so -> `empty`, `paused` or "
            "`in_flight_full`, as for one topic. Else empty."
        ),
    ]


EXAMPLE = {"topics": ["urgent", "orders"], "consumer": "billing", "max": 10, "waitMs": 1000}
_EXAMPLE = '{"topics": ["urgent", "orders"], "consumer": "billing", "max": 10, "waitMs": 1000}'

PULL_TOPICS = HttpOperation(
    id="pullTopics",
    is_hot=True,
    summary="Lease the next messages of several topics",
    tag="Queues",
    role=Role.CONSUME,
    has_large_answers=True,
    text="As a pull from each topic, with one `max` and one wait, which ends as soon as any topic has a message. If a "
    "topic fails and no other one has a message, the answer is its error. A token needs the role `consume` for each "
    "topic that is named.",
    headers=(MIN_INDEX,),
    body=Body(content={JSON: TopicsPullBody}, examples={JSON: EXAMPLE}),
    replies=(HttpReply(text="The next messages, or why there are none.", body=TopicsDeliveriesAnswer),),
    problems=("topic_not_found", "consumer_not_found", "leases_full", *PROBLEMS_OF_WRITES),
)


class TopicPullRoutes:
    """Handler that calls one broker service."""

    def __init__(self, service: Service, *, long_poll_ms_max: int, json_depth_max: int) -> None:
        self._service = service
        self._long_poll_ms_max = long_poll_ms_max
        self._json_depth_max = json_depth_max

    def routes(self) -> list[Route]:
        """Methods, path, handler and operation of the route."""
        return [Route(("POST",), "/v1/pull", self.pull, PULL_TOPICS)]

    async def pull(self, call: Request) -> Response:
        """Returns the next messages, or after `waitMs` why there are none."""
        Query(call.query, call.operation.parameters)
        data = await call.body()
        check_content_type(call.header("Content-Type"), call.header("Content-Encoding"))
        body = read_body(data, TopicsPullBody, depth_max=self._json_depth_max, example=_EXAMPLE)
        consumer = read_name(body.consumer, "consumer")
        if body.wait_ms > self._long_poll_ms_max:
            raise bad_field("waitMs", f"field 'waitMs' is {body.wait_ms}; it is at most {self._long_poll_ms_max}")
        await wait_min_index(self._service, call)
        each = PullRequest(
            topic="",
            consumer="",
            count=body.count,
            bytes_max=body.bytes_max,
            wait_ms=body.wait_ms,
            lease_ms=body.lease_ms,
            share=call.caller.share,
            is_revoked=call.caller.is_revoked,
            deadline_ms=call.deadline_ms + body.wait_ms,
        )
        asked = self._consumers(body.topics, consumer, call.caller)
        taken = await self._service.pull_topics(
            TopicsPullRequest(consumers=list(asked), is_fair=body.order == "fair", each=each)
        )
        shown = [_shown(part, delivery) for part in taken for delivery in part.deliveries]
        reasons = {} if shown else {asked[part.topic, part.consumer]: part.reason or EMPTY for part in taken}
        answer = encode(TopicsDeliveriesAnswer(shown, reasons))
        return Response(answer, index=max(part.index for part in taken), about=list(taken))

    def _consumers(self, words: Sequence[str], consumer: str, caller: Caller) -> dict[tuple[str, str], str]:
        """(topic, consumer) -> how it was asked for. Raises: forbidden, topic_not_found."""
        asked: dict[tuple[str, str], str] = {}
        for word in words:
            if word.endswith("*"):
                for name in self._matching(word[:-1], caller):
                    asked.setdefault((name, consumer), name)
                continue
            topic, slash, other = word.partition("/")
            read_name(topic, "topics")
            if not caller.may(Role.CONSUME, topic):
                raise forbidden(caller, Role.CONSUME, topic)
            asked.setdefault((topic, read_name(other, "topics") if slash else consumer), word)
        if not asked:
            text = f"no topic fits {', '.join(words)}; also name one that may be created while the pull waits"
            raise FalconQError("topic_not_found", text)
        if len(asked) > TOPICS_MAX:
            raise bad_field("topics", f"more than {TOPICS_MAX} topics fit 'topics'; pull from fewer at a time")
        return asked

    def _matching(self, start: str, caller: Caller) -> Sequence[str]:
        def sees(name: str) -> bool:
            return name.startswith(start) and caller.may(Role.CONSUME, name)

        # A topic has at most one dead-letter topic.
        found = self._service.topics_after("", 2 * TOPICS_MAX + 2, sees)
        return [topic.topic for topic in found if not topic.is_dead_letters]


def _shown(part: Deliveries, delivery: Delivery) -> TopicDeliveryAnswer:
    fields = msgspec.structs.asdict(delivery_answer(delivery))
    return TopicDeliveryAnswer(**fields, topic=part.topic, consumer=part.consumer)
