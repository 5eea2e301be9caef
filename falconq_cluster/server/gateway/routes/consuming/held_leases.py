"""The route that lists a consumer's leases by worker. Its response contains no lease ids."""

import asyncio
from typing import Annotated

import msgspec

from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.jobs.lists import STEP_READS
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    HttpOperation,
    HttpReply,
    describe,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.workers import WorkerAnswer, shown_worker
from falconq_cluster.server.gateway.routes.base import READ, Routes
from falconq_cluster.server.machine.views.leases import EXAMINED_MAX, HOLDERS_MAX


class HolderAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The leases that a worker holds from one pull or one event stream."""

    holder: Annotated[str, describe("Name of the pull or stream, the same on all nodes. It is not a lease id.")]
    stream: Annotated[bool, describe("Whether it is an event stream.")]
    messages: Annotated[int, describe("Number of messages that it holds.")]
    redelivered: Annotated[int, describe("Number of those that were delivered before.")]
    partition: Annotated[int, describe("Partition of its first message.")] = msgspec.field(name="partitionID")
    offset: Annotated[int, describe("Offset of its first message.")]
    expires_at: Annotated[str, describe("When the first of its leases ends.", format="date-time")]
    running_ms: Annotated[int | None, describe("Age of its oldest lease, in ms; null if that is not known.")]
    worker: Annotated[WorkerAnswer | None, describe("The worker; null unless it has named itself.")]
    job_id: Annotated[str | None, describe("Id of its first message; null if retention has removed that.")]


class HoldersAnswer(msgspec.Struct, frozen=True):
    """The leases of a consumer."""

    holders: Annotated[list[HolderAnswer], describe("The holders, sorted by the end of their leases.")]
    complete: Annotated[
        bool, describe(f"False if there are over {HOLDERS_MAX} holders or {EXAMINED_MAX} messages in flight.")
    ]


LIST = HttpOperation(
    id="listLeases",
    summary="List the leases of a consumer",
    tag="Consumers",
    role=Role.CONSUME,
    parameters=(CONSISTENCY,),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="The leases that have not ended, by pull.", body=HoldersAnswer),),
    problems=("topic_not_found", "consumer_not_found", *PROBLEMS_OF_READS),
)


class HeldLeaseRoutes(Routes):
    """Handles the route that lists leases."""

    def routes(self) -> list[Route]:
        return [Route(READ, "/v1/topics/{topic}/consumers/{consumer}/leases", self.listed, LIST)]

    async def listed(self, request: Request) -> Response:
        topic, consumer = request.topic, request.variable("consumer")
        await self._wait_to_read(request)
        view = await self._service.leases(topic, consumer)
        holders = []
        for number, each in enumerate(view.holders, start=1):
            holders.append(
                HolderAnswer(
                    holder=each.name,
                    stream=each.is_stream,
                    messages=each.count,
                    redelivered=each.redelivered_count,
                    partition=each.partition,
                    offset=each.offset,
                    expires_at=rfc3339(each.until_ms),
                    running_ms=each.running_ms,
                    worker=shown_worker(self._service.workers.of_nonce(topic, consumer, each.nonce)),
                    job_id=self._service.jobs.id_at(topic, each.partition, each.offset),
                )
            )
            if not number % STEP_READS:
                await asyncio.sleep(0)
        return Response(encode(HoldersAnswer(holders, view.is_complete)))
