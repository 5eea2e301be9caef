"""Shared parts of the routes that list jobs or dead letters, or act on a selection of them."""

from collections.abc import Sequence
from functools import partial
from typing import Annotated

import msgspec

from falconq_cluster.common.errors import FalconQError, bad_field, quoted
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.dead_letters import DeadLetterPage, DeadLettersRequest
from falconq_cluster.server.broker.api.job_lists import SELECTION_MAX, ActionResult, Selection
from falconq_cluster.server.broker.api.message import MessageId
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.declarations import MESSAGE_ID_PATTERN, Text, describe
from falconq_cluster.server.gateway.http.audit import acts_on
from falconq_cluster.server.gateway.http.moves import check_may_redrive, check_may_return
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.gateway.parsing.page_tokens import read_token, token_of
from falconq_cluster.server.gateway.ports import QueueManager
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.jobs.by_id import read_message_id
from falconq_cluster.server.machine.views.job_lists import JobFilter

LETTER_POSITION = "(?:([0-9]{1,18})-([0-9]{1,9})(q)?|q)"
"""The form of a position in a list of dead letters: `offset-partition`.

The suffix `q` marks a position in the SQS dead-letter queue, and `q` alone means the start of that queue.
"""

KEY = Text(name="partitionKey", text="Show only messages with exactly this partition key.")
ERROR = Text(
    name="error",
    text="Show only those whose last error or reason contains this, in upper or lower case.",
    pattern=r"[\s\S]",
)

Ids = Annotated[
    list[Annotated[str, msgspec.Meta(extra_json_schema={"pattern": f"^{MESSAGE_ID_PATTERN}$"})]],
    msgspec.Meta(max_length=SELECTION_MAX),
]
Scanned = Annotated[int, describe("Number of messages that were examined for this page.")]


class FailedJobAnswer(msgspec.Struct, frozen=True):
    """An id on which the action has failed."""

    id: Annotated[str, describe("The id as sent.")]
    code: Annotated[
        str,
        describe(
            "The error code, such as `message_not_found` or `precondition_failed`. Send the id again after "
            "`overloaded`. After `unknown_outcome`, the action may have been done."
        ),
    ]
    detail: Annotated[str, describe("Explanation for people.")]


class ActionAnswer(msgspec.Struct, frozen=True):
    """The outcome of an action on a selection."""

    count: Annotated[int, describe("Number of jobs or dead letters on which it was done.")]
    failed: Annotated[list[FailedJobAnswer], describe("The other ids, in the order of the request.")]


def read_ids(texts: Sequence[str]) -> list[MessageId]:
    """Raises: bad_request."""
    ids = []
    for text in texts:
        try:
            ids.append(read_message_id(text))
        except FalconQError:
            raise bad_field("ids", f"field 'ids' has {quoted(text)}; use ids from the list, such as 52.0") from None
    return ids


def read_filter(request: Request) -> JobFilter:
    """Returns the filter in the query. Raises: bad_request if `error` is empty.

    An empty text, as from an unset shell variable, would match every job, and the caller may delete what matches.
    """
    if (error := request.parameters.text(ERROR)) == "":
        raise bad_field(ERROR.name, "parameter 'error' is empty, and would match everything; give a text, or omit it")
    return JobFilter(request.parameters.text(KEY), error or "")


def shown_failures(result: ActionResult) -> list[FailedJobAnswer]:
    return [FailedJobAnswer(each.id, each.error.code.code, each.error.message) for each in result.failed]


def action_response(result: ActionResult) -> Response:
    return Response(encode(ActionAnswer(result.count, shown_failures(result))), index=result.index)


def read_letters_request(request: Request, after: str | None, limit: int, consumer: str | None) -> DeadLettersRequest:
    """Returns the request for a page of dead letters. Raises: bad_request."""
    position, end = read_token(after, LETTER_POSITION)
    offset, _, partition = (position or "").removesuffix("q").partition("-")
    return DeadLettersRequest(
        topic=request.topic,
        after=(int(offset), int(partition)) if offset else (0, -1),
        limit=limit,
        is_in_queue=position is not None and position.endswith("q"),
        may_read=None if "*" in request.caller.topics(Role.CONSUME) else partial(request.caller.may, Role.CONSUME),
        wanted=read_filter(request),
        consumer=consumer,
        end=end,
    )


def page_token(page: DeadLetterPage, end: int | None) -> str | None:
    if page.following is None:
        return None
    offset, partition = page.following
    return token_of(("" if partition < 0 else f"{offset}-{partition}") + ("q" if page.follows_in_queue else ""), end)


def selection_of(request: Request, queues: QueueManager, ids: Sequence[str], topic: str = "") -> Selection:
    """Selects jobs of this topic, by default that of the request. Raises: bad_request."""
    selected = read_ids(ids)
    if not topic:
        topic = request.topic
        acts_on(ids=ids or None)
    return Selection(
        topic=topic,
        ids=selected,
        deadline_ms=request.deadline_ms,
        check_topic=lambda holder: check_may_return(request.caller, holder, topic),
        check_queue=partial(queues.check_may_redrive, request.caller),
        check_origin=None if request.caller.may(Role.ADMIN, "") else partial(check_may_redrive, request.caller),
        may_manage=partial(request.caller.may, Role.MANAGE),
        sees=request.caller.sees,
    )
