"""The routes about the flows of a topic: /v1/topics/{topic}/flows."""

from typing import Annotated, cast, get_args

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.message import MessageId
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.api.steps import FlowsRequest, FlowStatus, ListedFlow
from falconq_cluster.server.gateway.declarations import (
    MIN_INDEX,
    PROBLEMS_OF_READS,
    Choice,
    HttpOperation,
    HttpReply,
    Text,
    describe,
    page_size,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.page_tokens import bad_token
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.flows import FlowSummaryAnswer, flow_fields
from falconq_cluster.server.gateway.routes.base import READ, Routes, next_page
from falconq_cluster.server.gateway.routes.jobs.by_id import read_message_id
from falconq_cluster.server.gateway.routes.jobs.steps import reader_check

STATUS = Choice(name="status", text="List only the flows with this `flowStatus`.", choices=get_args(FlowStatus))
KEY = Text(name="partitionKey", text="List only the flows whose first job has this partition key.")
UNIQUE_KEY = Text(name="uniqueKey", text="List only the flows whose first job has this `uniqueKey`.")
AWAITS = Choice(name="awaits", text="List only the flows that have `openQuestions`.", choices=("answer",))
MAX = page_size("flows", most=500, default=100)
AFTER = Text(name="after", text="`next` of the previous page.")


class ListedFlowAnswer(FlowSummaryAnswer, frozen=True, kw_only=True):
    """A flow with its first job."""

    id: Annotated[str, describe("The id of the first job.")]
    unique_key: Annotated[str | None, describe("Its `uniqueKey`; null without the role `consume`.")]
    partition_key: Annotated[str | None, describe("Its partition key; null without the role `consume`.")]
    published_at: Annotated[str, describe("When it was published.", format="date-time")]


class FlowPageAnswer(msgspec.Struct, frozen=True):
    """One page of flows."""

    flows: Annotated[list[ListedFlowAnswer], describe("Flows on this page; there can be none even if more follow.")]
    next: Annotated[str | None, describe("Value of `after` for the next page; null on the last page.")]


class DueFlowsAnswer(msgspec.Struct, frozen=True):
    """Whether the cluster is about to start a job of a flow."""

    due: Annotated[bool, describe("If this is true, pull again in a moment.")]


LIST = HttpOperation(
    id="listFlows",
    summary="List the flows that begin in a topic",
    tag="Messages",
    role=Role.CONSUME,
    limited_roles=(Role.TRACK,),
    has_large_responses=True,
    text="Each kept job that is not a step counts as a flow, and the last one published comes first. A page examines "
    "a bounded number of jobs, so follow `next` until it is null. The read is linearizable. A token needs the role "
    "`track` for this topic, or else it sees only the flows whose steps are all in topics that it may consume or "
    "track.",
    parameters=(STATUS, KEY, UNIQUE_KEY, AWAITS, MAX, AFTER),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="One page.", body=FlowPageAnswer, headers=("Link",)),),
    problems=("topic_not_found", *PROBLEMS_OF_READS),
)
DUE = HttpOperation(
    id="getDueFlows",
    summary="Learn whether a flow is about to go on",
    tag="Messages",
    role=Role.CONSUME,
    text="A final job, a job behind a flow and a notice of `onFailure` can be pulled a moment after the last step has "
    "ended. This covers the topic's final jobs and the flows that begin in it, so that a test can wait for that "
    "moment. The read is linearizable.",
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="The verdict.", body=DueFlowsAnswer),),
    problems=("topic_not_found", *PROBLEMS_OF_READS),
)


class FlowRoutes(Routes):
    def routes(self) -> list[Route]:
        return [
            Route(READ, "/v1/topics/{topic}/flows", self.listed, LIST),
            Route(READ, "/v1/topics/{topic}/flows/due", self.due, DUE),
        ]

    async def due(self, request: Request) -> Response:
        await self._wait_min_index(request)
        await self._service.confirm_read(request.deadline_ms)
        return Response(encode(DueFlowsAnswer(await self._service.has_due_flows(request.topic))))

    async def listed(self, request: Request) -> Response:
        query = request.parameters
        asked = FlowsRequest(
            topic=request.topic,
            status=cast("FlowStatus", query.choice(STATUS)) if query.has(STATUS) else None,
            partition_key=query.text(KEY),
            unique_key=query.text(UNIQUE_KEY),
            awaits_answer=query.has(AWAITS) and query.choice(AWAITS) == "answer",
            after=_read_after(query.text(AFTER)),
            limit=query.number_or_default(MAX),
            check_topic=reader_check(request),
            deadline_ms=request.deadline_ms,
        )
        await self._wait_min_index(request)
        await self._service.confirm_read(request.deadline_ms)
        page = await self._service.flows.page(asked)
        following = None if page.following is None else str(page.following)
        shown = FlowPageAnswer([_shown(request, each) for each in page.flows], following)
        link = next_page(request, asked.limit, following, STATUS, KEY, UNIQUE_KEY, AWAITS)
        return Response(encode(shown), index=page.index, headers=link)


def _read_after(text: str | None) -> MessageId | None:
    try:
        return None if text is None else read_message_id(text)
    except FalconQError as error:
        raise bad_token(text or "") from error


def _shown(request: Request, flow: ListedFlow) -> ListedFlowAnswer:
    assert flow.progress is not None
    may_consume = request.caller.may(Role.CONSUME, request.topic)
    return ListedFlowAnswer(
        id=str(flow.id),
        unique_key=flow.unique_key if may_consume else None,
        partition_key=flow.partition_key if may_consume else None,
        published_at=rfc3339(flow.published_ms),
        **flow_fields(request.caller, flow.progress),
    )
