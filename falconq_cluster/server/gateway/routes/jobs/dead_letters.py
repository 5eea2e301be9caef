"""The routes that list, redrive and delete dead letters: /v1/topics/{topic}/dead-letters and below."""

from collections.abc import Sequence
from http import HTTPStatus
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.dead_letters import DeadLetter, DeadLetterPage, RedriveInfo, RedriveRequest
from falconq_cluster.server.broker.api.job_lists import SELECTION_MAX, ActionResult
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    Choice,
    HttpOperation,
    HttpReply,
    Name,
    Number,
    Text,
    describe,
)
from falconq_cluster.server.gateway.http.access import forbidden
from falconq_cluster.server.gateway.http.moves import check_may_return
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.page_tokens import token_pattern
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.shapes import Headers
from falconq_cluster.server.gateway.rendering.unchanged import UNCHANGED, noting_unchanged
from falconq_cluster.server.gateway.routes.base import READ, Routes, next_page, refuse_body
from falconq_cluster.server.gateway.routes.jobs.by_id import read_message_id
from falconq_cluster.server.gateway.routes.jobs.selections import (
    ERROR,
    KEY,
    LETTER_POSITION,
    ActionAnswer,
    FailedJobAnswer,
    Ids,
    Scanned,
    action_response,
    page_token,
    read_letters_request,
    selection_of,
    shown_failures,
)
from falconq_cluster.server.machine.operations.dead_letters.redrive import RATE_MAX
from falconq_cluster.server.machine.stored_settings import dead_letter_topic

REDRIVEN_MAX = 2**31 - 1
REDRIVEN = "dead letters redriven"

MAX = Number(name="max", text="Maximum number of dead letters in the response.", least=1, most=1000, default=100)
AFTER = Text(name="after", text="`next` of the previous page.", pattern=token_pattern(LETTER_POSITION))
CONSUMER = Name(name="consumer", text="Show only those that this consumer could not process.")
_TO = "`failed` delivers a dead letter only to the consumer that failed, and `all` to every consumer of its topic."
TO = Choice(name="to", text=_TO, choices=("failed", "all"))


class OriginAnswer(msgspec.Struct, frozen=True):
    """Where a dead letter came from."""

    topic: Annotated[str, describe("Topic name.")]
    id: Annotated[str | None, describe("Message id that it had there.")]
    partition: Annotated[int | None, describe("Partition number.")] = msgspec.field(name="partitionID")
    offset: Annotated[int | None, describe("Offset in that partition.")]


class DeadLetterAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A message that could not be processed."""

    id: Annotated[str, describe("Message id in the topic `storedIn`.")]
    job_id: Annotated[str, describe("Id of the job's publish. A redrive or a deletion takes this id too.")]
    message: Annotated[msgspec.Raw, describe("The JSON body, byte for byte as published.")]
    priority: Annotated[str, describe("Name of its priority level.")]
    partition_key: Annotated[str | None, describe("Key that determined its partition.")]
    headers: Headers
    reason: Annotated[
        str | None,
        describe("The reject's reason, or `maxDeliveries` after too many failures; null if it was published here."),
    ]
    error: Annotated[str | None, describe("The last error that a worker gave with a nack; null if none did.")]
    consumer: Annotated[str | None, describe("Consumer that could not process it.")]
    delivery_count: Annotated[int | None, describe("Number of deliveries to that consumer.")]
    died_at: Annotated[str, describe("When it became a dead letter.", format="date-time")]
    origin: Annotated[OriginAnswer | None, describe("Where it was before; null if it was published here.")]
    stored_in: Annotated[str, describe("The dead-letter topic or SQS dead-letter queue that holds it.")]


class RunningRedriveAnswer(msgspec.Struct, frozen=True):
    """A redrive in progress. A redrive with a `max` of 0 stops it."""

    left: Annotated[int, describe("Number of dead letters that it has yet to move.")]
    rate: Annotated[int | None, describe("Maximum number of messages per second; null without a limit.")]


class DeadLetterPageAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """One page of dead letters, the oldest first. Those of an SQS dead-letter queue follow those of the topic."""

    topic: Annotated[str, describe("Topic name.")]
    dead_letter_topic: Annotated[str, describe("Its dead-letter topic.")]
    dead_letters: Annotated[
        list[DeadLetterAnswer], describe("Dead letters on this page; can be fewer than `max` even if more follow.")
    ]
    following: Annotated[str | None, describe("Value of `after` for the next page; null on the last page.")] = (
        msgspec.field(name="next")
    )
    dead_letter_queue: Annotated[str | None, describe("Topic of its SQS dead-letter queue; null without one.")]
    redrive_failure: Annotated[
        str | None, describe("Why the latest redrive of that queue has left messages behind; null if it has not.")
    ]
    scanned: Scanned
    redrive: Annotated[RunningRedriveAnswer | None, describe("The redrive in progress; null without one.")]


class RedriveBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Options of a redrive."""

    count: Annotated[
        Annotated[int, msgspec.Meta(ge=0, le=REDRIVEN_MAX)] | None,
        describe("Maximum number of messages; default: all; 0 ends the redrive in progress."),
    ] = msgspec.field(name="max", default=None)
    rate: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=RATE_MAX)] | None,
        describe("Maximum number of messages per second; default: no limit."),
    ] = None
    to: Annotated[Literal["failed", "all"], describe(f"{_TO} Default `failed`.")] = "failed"
    ids: Annotated[
        Ids | msgspec.UnsetType,
        describe(f"Up to {SELECTION_MAX} dead letters to move; default: all. Not with `max` or `rate`."),
    ] = msgspec.UNSET


class DeleteDeadLettersBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The dead letters to delete. Give one of the two fields."""

    ids: Annotated[Ids | None, describe(f"Up to {SELECTION_MAX} ids from the list of dead letters.")] = None
    is_all: Annotated[bool, describe("Whether to delete all in the dead-letter topic.")] = msgspec.field(
        name="all", default=False
    )


class WithheldAnswer(msgspec.Struct, frozen=True):
    """Dead letters whose jobs will not run, because their consumer is deleted or their flow is cancelled."""

    count: Annotated[int, describe("Their number.")]
    detail: Annotated[str, describe("Explanation for people.")]


class RedrivenAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The redrive has started. If there are many dead letters, some move after this response."""

    status: Annotated[str, describe("Outcome of the request.", const=REDRIVEN)]
    topic: Annotated[str, describe("Topic that receives them.")]
    dead_letter_topic: Annotated[str, describe("Its dead-letter topic.")]
    count: Annotated[int, describe("Number of messages that move.")]
    failed: Annotated[list[FailedJobAnswer], describe("Those of `ids` that have not moved.")]
    withheld: Annotated[list[WithheldAnswer], describe("Without `ids`, those of `count` that will not run.")] = []
    exact: Annotated[bool, describe("Whether `withheld` is complete. Only the oldest ones are examined.")] = True
    stopped: Annotated[int, describe("Number of dead letters that the redrive in progress had yet to move.")] = 0


LIST = HttpOperation(
    id="listDeadLetters",
    summary="List the dead letters of a topic",
    tag="Consumers",
    role=Role.CONSUME,
    has_large_responses=True,
    text="A filtered page examines a bounded number of dead letters, so follow `next` until it is null. If other "
    "topics share the dead-letter topic, a token sees theirs only with the role `consume` for them or for that topic.",
    parameters=(CONSUMER, KEY, ERROR, MAX, AFTER, CONSISTENCY),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="One page.", body=DeadLetterPageAnswer, headers=("Link",)),),
    problems=("topic_not_found", *PROBLEMS_OF_READS),
)
REDRIVE = HttpOperation(
    id="redriveDeadLetters",
    summary="Move dead letters back to their topic",
    on_retry="a new `count`",
    tag="Consumers",
    role=Role.MANAGE,
    text="Each dead letter moves once, keeps its level, and is delivered to the consumers that `to` names. A new "
    "redrive without `ids` replaces the one in progress. An SQS dead-letter queue is redriven by a move task, and `to` "
    "has no effect on its messages. If other topics share the dead-letter topic, a token moves theirs only with the "
    "role `manage` for them or for that topic, and without it must give `ids`.",
    headers=(MIN_INDEX,),
    body=Body(content={JSON: RedriveBody}, is_required=False, examples={JSON: {"max": 100, "rate": 10}}),
    replies=(HttpReply(text="The dead letters are moved.", body=RedrivenAnswer, headers=(UNCHANGED,)),),
    problems=("topic_not_found", "already_exists", *PROBLEMS_OF_WRITES),
)
REDRIVE_ONE = HttpOperation(
    id="redriveDeadLetter",
    summary="Redrive one dead letter",
    on_retry="`message_not_found`",
    tag="Consumers",
    role=Role.MANAGE,
    text="The id is that of a dead letter, or of its job. It is delivered to the consumers that `to` names. "
    "A message of an SQS dead-letter queue returns to the queue that it came from, unless it is hidden by a receive.",
    parameters=(TO,),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="The dead letter is moved.", body=RedrivenAnswer),),
    problems=("topic_not_found", "message_not_found", "consumer_not_found", "already_delivered", *PROBLEMS_OF_WRITES),
)
_DELETES = (
    "If the topic names its own `deadLetterTopic`, the token needs the role `manage` for that topic too. Messages of "
    "an SQS dead-letter queue are not deleted here, but with DeleteMessage or PurgeQueue."
)
DELETE = HttpOperation(
    id="deleteDeadLetters",
    summary="Delete dead letters",
    on_retry="a new `count`",
    tag="Consumers",
    role=Role.MANAGE,
    text=f"Each id succeeds or fails alone. `all` is refused if other topics share the dead-letter topic. {_DELETES}",
    headers=(MIN_INDEX,),
    body=Body(content={JSON: DeleteDeadLettersBody}, examples={JSON: {"ids": ["9.0"]}}),
    replies=(HttpReply(text="The outcome of each id.", body=ActionAnswer),),
    problems=("topic_not_found", *PROBLEMS_OF_WRITES),
)
DELETE_ONE = HttpOperation(
    id="deleteDeadLetter",
    summary="Delete one dead letter",
    on_retry="`message_not_found`",
    tag="Consumers",
    role=Role.MANAGE,
    text=f"The id is that of a dead letter, or of its job. {_DELETES}",
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="The dead letter is deleted.", body=ActionAnswer),),
    problems=(
        "topic_not_found",
        "message_not_found",
        "already_delivered",
        "request_timeout",
        "body_too_large",
        *PROBLEMS_OF_WRITES,
    ),
)


class DeadLetterRoutes(Routes):
    """Handles the dead-letter routes."""

    def routes(self) -> list[Route]:
        return [
            Route(READ, "/v1/topics/{topic}/dead-letters", self.listed, LIST),
            Route(("POST",), "/v1/topics/{topic}/dead-letters:redrive", self.redrive, REDRIVE),
            Route(("POST",), "/v1/topics/{topic}/dead-letters/{id}/redrive", self.redrive_one, REDRIVE_ONE),
            Route(("POST",), "/v1/topics/{topic}/dead-letters/delete", self.delete, DELETE),
            Route(("DELETE",), "/v1/topics/{topic}/dead-letters/{id}", self.delete_one, DELETE_ONE),
        ]

    async def listed(self, request: Request) -> Response:
        """Returns one page of dead letters, with a link to the next page."""
        query = request.parameters
        asked = read_letters_request(request, query.text(AFTER), query.number_or_default(MAX), query.name(CONSUMER))
        async with self._large_read(request, asked.limit):
            asked = replace(asked, end=asked.end or self._service.list_end())
            page = await self._service.dead_letters(asked)
            shown_page = _shown_page(page, asked.end)
            body = encode(shown_page)
        headers = next_page(request, asked.limit, shown_page.following, CONSUMER, KEY, ERROR)
        return Response(body, index=page.index, headers=headers)

    async def redrive(self, request: Request) -> Response:
        """Moves dead letters back to their topic."""
        topic = request.topic
        body = await self._read_body(request, RedriveBody)
        if body.ids is not msgspec.UNSET:
            if body.count is not None or body.rate is not None:
                raise bad_field(
                    "ids", "field 'ids' names exactly what moves, so it can't be given with 'max' or 'rate'"
                )
            return await self._redriven(request, await self._redrive_selection(request, body.ids, body.to))
        await self._wait_min_index(request)
        await self._check_may_redrive(request, topic)
        everything = selection_of(request, self._queues, ())
        await self._service.selections.check_origins(everything, is_moving=body.count != 0)
        asked = RedriveRequest(
            topic=topic,
            count_max=body.count,
            rate=body.rate or 0,
            is_to_failed=body.to == "failed",
            deadline_ms=request.deadline_ms,
        )
        info = await self._service.redrive(asked)
        count, index = await self._redrive_queue(request, asked, info)
        forecast = info.forecast
        shown = RedrivenAnswer(
            status=REDRIVEN,
            topic=info.topic,
            dead_letter_topic=info.dead_letter_topic,
            count=info.count + count,
            failed=[],
            withheld=[WithheldAnswer(number, detail) for detail, number in forecast.withheld.items()],
            exact=forecast.is_exact,
            stopped=0 if forecast.replaced is None else forecast.replaced.left_count,
        )
        reason = "no redrive was in progress" if body.count == 0 else "the topic had no dead letters to move"
        response = Response(encode(shown), index=index or info.index)
        return noting_unchanged(response, None if shown.count or shown.stopped else reason)

    async def _redrive_queue(
        self, request: Request, asked: RedriveRequest, info: RedriveInfo
    ) -> tuple[int, int | None]:
        """Continues a redrive with the SQS dead-letter queue, if there is one. Returns as `QueueManager.redrive`."""
        if info.dead_letter_queue is None or (info.count and info.count == asked.count_max):
            return 0, None
        count_max = None if asked.count_max is None else asked.count_max - info.count
        try:
            return await self._queues.redrive(
                request.caller, replace(asked, topic=info.dead_letter_queue, count_max=count_max)
            )
        except FalconQError as error:
            # The dead-letter topic was already redriven, and an error would hide that. So ignore the SQS queue's
            # refusal. The next redrive reports it.
            is_refusal = error.code.status < HTTPStatus.INTERNAL_SERVER_ERROR or error.code.code == "operation_unknown"
            if (info.count or asked.count_max == 0) and is_refusal:
                return 0, None
            raise

    async def redrive_one(self, request: Request) -> Response:
        """Moves one dead letter back to its topic."""
        message, to = read_message_id(request.variable("id")), request.parameters.choice(TO)
        await refuse_body(request)
        return await self._redriven(request, _of_one(await self._redrive_selection(request, [str(message)], to)))

    async def _redrive_selection(self, request: Request, ids: Sequence[str], to: str) -> ActionResult:
        selection = selection_of(request, self._queues, ids)
        await self._wait_min_index(request)
        await self._check_may_redrive(request, request.topic)
        return await self._service.selections.redrive(selection, is_to_failed=to == "failed")

    async def _redriven(self, request: Request, result: ActionResult) -> Response:
        holder = result.holder or dead_letter_topic(request.topic, (await self._service.topic(request.topic)).config)
        shown = RedrivenAnswer(
            REDRIVEN, result.destination or request.topic, holder, result.count, shown_failures(result)
        )
        return Response(encode(shown), index=result.index)

    async def delete(self, request: Request) -> Response:
        body = await self._read_body(request, DeleteDeadLettersBody)
        if body.is_all == (body.ids is not None):
            raise bad_field("ids", 'give either the dead letters, as in {"ids": ["52.0"]}, or {"all": true}')
        selection = selection_of(request, self._queues, body.ids or ())
        await self._check_may_delete(request)
        if body.is_all:
            result = await self._service.selections.delete_all(request.topic, request.deadline_ms, selection.may_manage)
            return action_response(result)
        return action_response(await self._service.selections.delete(selection))

    async def delete_one(self, request: Request) -> Response:
        selection = selection_of(request, self._queues, [str(read_message_id(request.variable("id")))])
        await refuse_body(request)
        await self._check_may_delete(request)
        return action_response(_of_one(await self._service.selections.delete(selection)))

    async def _check_may_delete(self, request: Request) -> None:
        """Requires the role `manage` for a custom dead-letter topic, which others may share. Raises: forbidden."""
        await self._wait_min_index(request)
        await self._service.confirm_read(request.deadline_ms)
        named = (await self._service.topic(request.topic)).config.dead_letter_topic
        if named and not request.caller.may(Role.MANAGE, named):
            raise forbidden(request.caller, Role.MANAGE, named)

    async def _check_may_redrive(self, request: Request, topic: str) -> None:
        """Keeps a caller from using a redrive to publish to a topic for which it lacks the role `publish`.

        Raises: forbidden if the caller may publish to the dead-letter topic, but not to `topic`.
        """
        if request.caller.topics(Role.PUBLISH) and not request.caller.may(Role.PUBLISH, topic):
            check_may_return(request.caller, dead_letter_topic(topic, (await self._service.topic(topic)).config), topic)


def _of_one(result: ActionResult) -> ActionResult:
    """Returns the result of an action on a single id. Raises: that id's error, if the action failed."""
    for failure in result.failed:
        raise failure.error
    return result


def _shown_page(page: DeadLetterPage, end: int | None) -> DeadLetterPageAnswer:
    running = page.redrive
    return DeadLetterPageAnswer(
        topic=page.topic,
        dead_letter_topic=page.dead_letter_topic,
        dead_letters=[_shown(each, page) for each in page.letters],
        following=page_token(page, end),
        dead_letter_queue=page.dead_letter_queue,
        redrive_failure=page.redrive_failure,
        scanned=page.scanned_count,
        redrive=None if running is None else RunningRedriveAnswer(running.left_count, running.rate or None),
    )


def _shown(letter: DeadLetter, page: DeadLetterPage) -> DeadLetterAnswer:
    origin = None
    if letter.topic is not None:
        origin = OriginAnswer(letter.topic, letter.original_id, letter.partition, letter.offset)
    return DeadLetterAnswer(
        id=letter.id,
        job_id=letter.job_id,
        message=msgspec.Raw(letter.message),
        priority=letter.priority,
        partition_key=letter.partition_key,
        headers=msgspec.Raw(letter.headers or b"null"),
        reason=letter.reason,
        error=letter.error,
        consumer=letter.consumer,
        delivery_count=letter.delivery_count,
        died_at=rfc3339(letter.died_ms),
        origin=origin,
        stored_in=page.holder_of(letter),
    )
