"""The route that publishes one job and responds when that has ended: /v1/topics/{topic}/messages:wait.

Rules:
- Everything that can refuse the request, such as a missing role, is checked before the publish.
- Once the job is published, the response is a success with its id. If the lookup fails, `job` is null, and the caller
  looks the job up itself. An error would claim that nothing was done, and could make a relay publish again.
- A retry with the same `Idempotency-Key` waits for the job of the first try.
- The wait counts as a waiting lookup, and no longer as a publish in progress.
"""

from typing import Annotated

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.message import JobLookup, LookupRequest
from falconq_cluster.server.broker.api.publish import NO_OPTIONS, Published
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.gateway.declarations import Body, HttpOperation, HttpReply, Name, Number, describe
from falconq_cluster.server.gateway.http.access import Access, forbidden
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.publish import PublishBody
from falconq_cluster.server.gateway.rendering.answers import encode, shown_publish
from falconq_cluster.server.gateway.rendering.shapes import PublishAnswer
from falconq_cluster.server.gateway.routes.base import Backend
from falconq_cluster.server.gateway.routes.jobs.by_id import ExplainedMessageAnswer, read_message_id, shown_lookup
from falconq_cluster.server.gateway.routes.publish import (
    BASIC_PUBLISH,
    PROBLEMS_OF_PUBLISHES,
    PUBLISH_EXAMPLE,
    PublishRoutes,
    traced_batch,
)

CONSUMER = Name(name="consumer", text="Consumer for which the job must end; default: all consumers.")
WAIT = Number(
    name="waitMs",
    text="How long to wait for the job's end, in ms. The default and the longest wait is `long_poll_ms_max`.",
    example=0,
)


class PublishedJobAnswer(msgspec.Struct, frozen=True):
    """The job is on the disks of a majority, and this has become of it."""

    published: PublishAnswer
    job: Annotated[
        ExplainedMessageAnswer | None,
        describe("The job as its lookup shows it, or null. Unless it has `ended`, look it up by `published.id`."),
    ]


PUBLISH_AND_WAIT = HttpOperation(
    id="createMessageAndWait",
    summary="Publish one job, and wait for its end",
    on_retry="the first job, with an `Idempotency-Key`",
    tag="Messages",
    role=Role.PUBLISH,
    publishes=True,
    creates_topic=True,
    may_wait=True,
    is_hot=True,
    text="It needs the role `track` or `consume` too. The job's outcome is kept, as with `keepOutcome`. "
    "The response comes when the job has ended, when `waitMs` is over, or when this node can't wait any longer.",
    parameters=(CONSUMER, WAIT),
    headers=BASIC_PUBLISH.headers,
    body=Body(content={JSON: PublishBody}, examples={JSON: PUBLISH_EXAMPLE}),
    replies=(HttpReply(text="The job is published, and may have ended.", body=PublishedJobAnswer),),
    problems=PROBLEMS_OF_PUBLISHES,
)


class PublishAndWaitRoutes(PublishRoutes):
    """Handles the publishes that wait for their jobs."""

    def __init__(self, backend: Backend, access: Access) -> None:
        super().__init__(backend)
        self._access = access

    def routes(self) -> list[Route]:
        return [Route(("POST",), "/v1/topics/{topic}/messages:wait", self.publish_and_wait, PUBLISH_AND_WAIT)]

    async def publish_and_wait(self, request: Request) -> Response:
        caller, topic, query = request.caller, request.topic, request.parameters
        role = Role.CONSUME if caller.may(Role.CONSUME, topic) else Role.TRACK
        if not caller.may(role, topic):
            raise forbidden(caller, role, topic)
        consumer, wait_ms = query.name(CONSUMER), self._limits.long_poll_ms_max
        if (asked_ms := query.number(WAIT)) is not None:
            wait_ms = min(asked_ms, wait_ms)

        batch = traced_batch(request)
        await self._read_json(request, batch)
        batch.options[0] = replace(batch.options.get(0, NO_OPTIONS), keeps_outcome=True)
        published = await self._publish(request, batch)
        self._access.leave_publish(request)

        job = await self._look_up(request, published, consumer, wait_ms)
        has_lost = caller.has_lost is not None and caller.has_lost(role, topic)
        shown = None if job is None or has_lost else shown_lookup(caller, job)
        # The response names no log entry, or the metrics and the slow log would count the wait as a slow publish.
        return Response(encode(PublishedJobAnswer(shown_publish(published), shown)))

    async def _look_up(
        self, request: Request, published: Published, consumer: str | None, wait_ms: int
    ) -> JobLookup | None:
        """Returns the job at its end or after the wait, or None if this node can't tell.

        This node has applied the publish, so it needs no confirmation that it knows the job.
        """
        if published.id is None:
            return None
        asked = LookupRequest(
            topic=request.topic,
            id=read_message_id(published.id),
            consumer=consumer,
            deadline_ms=request.deadline_ms,
            wait_ms=wait_ms,
            wait=request.wait,
            token_quota=request.caller.token_quota,
            is_only_kept=not request.caller.may(Role.CONSUME, request.topic),
        )
        try:
            return await self._service.look_up_job(asked)
        except FalconQError:
            return None
