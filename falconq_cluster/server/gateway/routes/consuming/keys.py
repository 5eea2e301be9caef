"""The route that lists a consumer's keys with the largest backlog."""

from typing import Annotated

import msgspec

from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    HttpOperation,
    HttpReply,
    describe,
    page_size,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.consumer_settings import RateBody, shown_rate
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.jobs import PauseAnswer, shown_pause
from falconq_cluster.server.gateway.routes.base import READ, Routes
from falconq_cluster.server.machine.views.keys import KEYS_SHOWN_MAX, KeyWaitsFor


class KeyAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The backlog of one key."""

    partition_key: Annotated[
        str | None, describe("The key; null for messages without one, and if the consumer orders by partition.")
    ]
    partition: Annotated[int, describe("Partition of its newest message.")] = msgspec.field(name="partitionID")
    waiting: Annotated[int, describe("Number of undelivered messages, including cancelled ones not yet skipped.")]
    retrying: Annotated[int, describe("Number of messages that have failed, and wait for their next try.")]
    postponed: Annotated[int, describe("Number of messages that a worker has postponed.")]
    in_flight: Annotated[
        int | None,
        describe(
            "Number of its running messages, or of its running batches with `batchSize`. For an ordered key, its "
            "retries count too. It is null unless the key is ordered, or some key has a limit."
        ),
    ]
    waits_for: Annotated[
        KeyWaitsFor,
        describe("What its next message waits for: its turn, a limit or a pause, an earlier message, or its retry."),
    ]
    oldest_at: Annotated[str, describe("When its oldest waiting message was published.", format="date-time")]
    pause: Annotated[PauseAnswer | None, describe("The key's pause.")]
    max_in_flight: Annotated[int | None, describe("The key's own limit; null means the topic's `maxInFlightPerKey`.")]
    rate: Annotated[RateBody | None, describe("The key's own rate; null means the consumer's `ratePerKey`.")]


class KeysAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The keys of a consumer that have the largest backlog."""

    keys: Annotated[list[KeyAnswer], describe("The keys, the largest first.")]
    by_key: Annotated[
        bool, describe("Whether keys take turns, as with an ordering, `fairness`, or a limit or rate of keys.")
    ]
    unsorted: Annotated[int, describe("Number of messages that are not sorted by key yet, and so are not counted.")]
    exact: Annotated[bool, describe("False if there are so many keys or retries that these are only a sample.")]
    pauses: Annotated[list[PauseAnswer], describe("The paused keys, with or without a backlog, the longest first.")]


MAX = page_size("keys", most=KEYS_SHOWN_MAX, default=20)
LIST = HttpOperation(
    id="listKeys",
    summary="List the keys with the largest backlog",
    tag="Consumers",
    role=Role.CONSUME,
    parameters=(MAX, CONSISTENCY),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="The keys; none unless the consumer delivers by key.", body=KeysAnswer),),
    problems=("topic_not_found", "consumer_not_found", *PROBLEMS_OF_READS),
)


class KeyRoutes(Routes):
    """Handles the route that lists keys."""

    def routes(self) -> list[Route]:
        return [Route(READ, "/v1/topics/{topic}/consumers/{consumer}/keys", self.listed, LIST)]

    async def listed(self, request: Request) -> Response:
        topic, consumer = request.topic, request.variable("consumer")
        limit = request.parameters.number_or_default(MAX)
        await self._wait_to_read(request)
        view = await self._service.jobs.keys(topic, consumer, limit)
        keys = [
            KeyAnswer(
                partition_key=each.key,
                partition=each.partition,
                waiting=each.waiting_count,
                retrying=each.retrying_count,
                postponed=each.postponed_count,
                pause=shown_pause(each.pause),
                in_flight=each.in_flight_count,
                max_in_flight=each.own_limit.in_flight_max or None,
                rate=shown_rate(each.own_limit.rate),
                waits_for=each.waits_for,
                oldest_at=rfc3339(each.oldest_ms),
            )
            for each in view.keys
        ]
        pauses = list(filter(None, map(shown_pause, view.pauses)))
        return Response(encode(KeysAnswer(keys, view.is_keyed, view.unindexed_count, view.is_exact, pauses)))
