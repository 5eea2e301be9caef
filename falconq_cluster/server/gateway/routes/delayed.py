"""The route that lists a topic's delayed messages."""

from typing import Annotated

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MESSAGE_ID_PATTERN,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    HttpOperation,
    HttpReply,
    Number,
    Text,
    describe,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.page_tokens import bad_token, read_token, token_of, token_pattern
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.base import READ, Routes, next_page
from falconq_cluster.server.gateway.routes.jobs.by_id import ExplainedMessageAnswer, read_message_id, shown_message


class DelayedPage(msgspec.Struct, frozen=True):
    """One page of delayed messages, in the order in which they were published."""

    messages: Annotated[
        list[ExplainedMessageAnswer], describe("The messages; there can be fewer than `max` even if more follow.")
    ]
    next: Annotated[str | None, describe("Value of `after` for the next page; null on the last page.")]


MAX = Number(name="max", text="Maximum number of messages in the response.", least=1, most=500, default=100)
AFTER = Text(name="after", text="`next` of the previous page.", pattern=token_pattern(MESSAGE_ID_PATTERN))
LIST = HttpOperation(
    id="listDelayedMessages",
    summary="List the delayed messages of a topic",
    tag="Messages",
    role=Role.CONSUME,
    has_large_responses=True,
    parameters=(MAX, AFTER, CONSISTENCY),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="One page.", body=DelayedPage, headers=("Link",)),),
    problems=("topic_not_found", *PROBLEMS_OF_READS),
)


class DelayedRoutes(Routes):
    """Reads delayed messages through the broker."""

    def routes(self) -> list[Route]:
        return [Route(READ, "/v1/topics/{topic}/delayed-messages", self.listed, LIST)]

    async def listed(self, request: Request) -> Response:
        topic, query = request.topic, request.parameters
        limit, (text, end) = query.number_or_default(MAX), read_token(query.text(AFTER), MESSAGE_ID_PATTERN)
        try:
            after = None if text is None else read_message_id(text)
        except FalconQError:
            raise bad_token(text or "") from None
        async with self._large_read(request, limit):
            end = end or self._service.list_end()
            page, has_more = self._service.delayed_messages(topic, after, limit, end)
            following = token_of(page[-1].id if has_more else None, end)
            body = encode(DelayedPage([shown_message(request.caller, each) for each in page], following))
        return Response(body, headers=next_page(request, limit, following))
