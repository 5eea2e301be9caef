"""The routes that manage consumers: /v1/topics/{topic}/consumers and below.

PUT and PATCH keep the settings that they do not name. PUT creates a missing consumer, and PATCH refuses it.
"""

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Literal, assert_never

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import bad_field
from falconq_cluster.common.only_consumer import DEFAULT
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.consumers import ConsumerInfo, ConsumerRequest, SeekRequest
from falconq_cluster.server.broker.api.following import StreamPosition
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    HttpOperation,
    HttpReply,
    Name,
    describe,
    page_size,
)
from falconq_cluster.server.gateway.http.audit import acts_on_key
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.conditions import IF_MATCH, IF_NONE_MATCH
from falconq_cluster.server.gateway.parsing.consumer_settings import (
    ORDERS,
    ConsumerBody,
    LaterAnswer,
    SeekPlace,
    Word,
    read_consumer_settings,
    read_later_settings,
    read_seek_position,
    shown_later_settings,
)
from falconq_cluster.server.gateway.parsing.publish import PARTITION_KEY_CHARS_MAX
from falconq_cluster.server.gateway.parsing.units import UNITS_TEXT
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.jobs import PauseAnswer, shown_pause
from falconq_cluster.server.gateway.rendering.shapes import MissingAnswer, shown_missing
from falconq_cluster.server.gateway.rendering.unchanged import UNCHANGED, noting_unchanged
from falconq_cluster.server.gateway.routes.base import DRY_RUN, READ, Routes, is_dry_run, next_page, refuse_body
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.consumers import PAUSE_REASON_CHARS_MAX, PauseFor, Start, StartKind
from falconq_cluster.server.machine.delivery.failures import ERRORS_MAX
from falconq_cluster.server.machine.operations.delayed.waiting import DELAY_MS_MAX
from falconq_cluster.server.machine.views.pauses import PauseView
from falconq_cluster.server.machine.views.positions import Position

MAX = page_size("consumers", most=1000, default=100)
AFTER = Name(name="after", text="Last name on the previous page.")

DELETED = "consumer deleted"


class SeekBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The new position of a consumer."""

    to: Annotated[Word | SeekPlace, describe('New position: `"earliest"`, `"latest"`, offsets or a time.')]


class ResumeBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, rename="camel"):
    """What to resume."""

    partition_key: Annotated[
        Annotated[str, msgspec.Meta(min_length=1, max_length=PARTITION_KEY_CHARS_MAX)] | None,
        describe("Only this key, and not the consumer."),
    ] = None


class PauseBody(ResumeBody, forbid_unknown_fields=True, frozen=True, rename="camel"):
    """What to pause, and for how long."""

    for_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=DELAY_MS_MAX)] | None,
        describe("Length of the pause, which a key or a reason needs. A pause that ends later stays."),
    ] = None
    reason: Annotated[
        Annotated[str, msgspec.Meta(max_length=PAUSE_REASON_CHARS_MAX)] | None, describe("Why; lookups show it.")
    ] = None


class PlaceAnswer(msgspec.Struct, frozen=True, omit_defaults=True):
    """A position in the topic: either an offset or a time."""

    offset: Annotated[int | None, describe("Offset in every partition.")] = None
    time: Annotated[str | None, describe("Time of the position.", format="date-time")] = None


class LastErrorAnswer(msgspec.Struct, frozen=True):
    """An error that a worker gave with a nack, or its reason for a rejection."""

    error: Annotated[str, describe("The worker's text.")]
    at: Annotated[str, describe("Time at which it was last given.", format="date-time")]
    count: Annotated[int, describe("A lower bound: it starts anew whenever the error returns to this list.")]
    job_id: Annotated[
        str | None,
        describe("Id of the last job with this error; null if that is gone, and far down in a list of consumers."),
    ] = msgspec.field(name="jobId")


class SeekMoveAnswer(msgspec.Struct, frozen=True):
    """How a seek has moved a consumer in one partition."""

    partition: Annotated[int, describe("Partition number.")] = msgspec.field(name="partitionID")
    before: Annotated[int, describe("Offset of its oldest unfinished message before. A seek to it returns there.")]
    after: Annotated[int, describe("The same offset after the seek.")]


# mypy can't see a generated base class.
class ConsumerAnswer(LaterAnswer, frozen=True, rename="camel"):  # type: ignore[misc,call-arg]
    """A consumer with its settings and lag."""

    topic: Annotated[str, describe("Topic name.")]
    consumer: Annotated[str, describe("Consumer name.")]
    start: Annotated[str | PlaceAnswer, describe("Start position: `earliest`, `latest`, an offset or a time.")]
    lease_ms: Annotated[int | None, describe("Lease duration in ms; null means the topic's `leaseMs`.")]
    in_flight_max: Annotated[
        int | None, describe("Maximum number of messages in flight; null means the topic's `maxInFlight`.")
    ] = msgspec.field(name="maxInFlight")
    ordering: Annotated[
        Literal["none", "key", "partition"], describe("Scope in which messages are delivered one at a time.")
    ]
    expire_after_ms: Annotated[int, describe("Idle time after which it is deleted, in ms; 0 means never.")]
    paused: Annotated[bool, describe("Whether deliveries are paused until they are resumed.")]
    pause: Annotated[PauseAnswer | None, describe("A pause of the whole consumer that ends by itself.")]
    created_at: Annotated[str, describe("Time of creation.", format="date-time")]
    used_at: Annotated[str, describe("Time of last use, to the minute or an eighth of `expireAfterMs`.")]
    lag: Annotated[dict[str, int], describe("For each level, the number of undelivered messages.")]
    oldest_age_ms: Annotated[
        dict[str, int | None],
        describe("For each level, the age of the oldest undelivered message, in ms; null if none."),
    ]
    leased_count: Annotated[int, describe("Number of messages whose lease has not ended.")] = msgspec.field(
        name="inFlight"
    )
    returned_count: Annotated[int, describe("Number of messages waiting for redelivery.")] = msgspec.field(
        name="returned"
    )
    lost: Annotated[
        dict[str, int],
        describe("For each level, the number of messages removed by retention before the consumer settled them."),
    ]
    failed_count: Annotated[
        int,
        describe(
            "Number of deliveries that ended in a nack, a rejection or an expired lease, since the consumer was "
            "created or moved. An expired lease counts when its message is delivered again or becomes a dead letter."
        ),
    ] = msgspec.field(name="failed")
    errors: Annotated[
        list[LastErrorAnswer],
        describe(
            f"The last {ERRORS_MAX} different errors that workers gave, the newest first; "
            "empty without the role `consume`."
        ),
    ] = msgspec.field(name="lastErrors")
    workload: Annotated[
        int | msgspec.UnsetType,
        describe("For autoscalers, the number of jobs of all priorities that are running or due; absent in a list."),
    ] = msgspec.UNSET
    skipped_count: Annotated[
        int | msgspec.UnsetType,
        describe("Only for a seek with `dryRun`: the unfinished messages that it would skip. It may be too high."),
    ] = msgspec.field(name="wouldSkip", default=msgspec.UNSET)
    missing: Annotated[
        list[MissingAnswer] | msgspec.UnsetType,
        describe("Only for a seek or a new consumer, and only if messages after its offset or time have been removed."),
    ] = msgspec.UNSET
    moves: Annotated[
        list[SeekMoveAnswer] | msgspec.UnsetType, describe("Only for a seek: the old and the new position.")
    ] = msgspec.UNSET


class PartitionPositionAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """Where a consumer stands in one partition."""

    partition: Annotated[int, describe("Partition number.")] = msgspec.field(name="partitionID")
    offset: Annotated[int, describe("Offset of its oldest unfinished message, or `nextOffset` if it has none.")]
    offsets: Annotated[dict[str, int], describe("The same for each level.")]
    lag: Annotated[dict[str, int], describe("For each level, the number of undelivered messages.")]
    next_offset: Annotated[int, describe("The offset of the partition's next message.")]


class PositionAnswer(msgspec.Struct, frozen=True):
    """A consumer's position. A seek to each partition's `offset` returns to it."""

    topic: Annotated[str, describe("Topic name.")]
    consumer: Annotated[str, describe("Consumer name.")]
    partitions: Annotated[list[PartitionPositionAnswer], describe("Partitions in order of number.")]


class ConsumerPageAnswer(msgspec.Struct, frozen=True):
    """One page of consumers, sorted by name."""

    consumers: Annotated[
        list[ConsumerAnswer], describe("Consumers on this page; can be fewer than `max` even if more follow.")
    ]
    following: Annotated[str | None, describe("Value of `after` for the next page; null on the last page.")] = (
        msgspec.field(name="next")
    )


class ConsumerDeletedAnswer(msgspec.Struct, frozen=True):
    """The consumer is deleted on every node from the response's `FalconQ-Index` on."""

    status: Annotated[str, describe("Outcome of the request.", const=DELETED)]
    topic: Annotated[str, describe("Topic name.")]
    consumer: Annotated[str, describe("Deleted name, free for reuse.")]


_SEEK_HINT = '{"to": "earliest"}, {"to": {"offset": 5}} or {"to": {"time": "2026-01-31T12:00:00Z"}}'
_PROBLEMS = ("topic_not_found", "consumer_not_found", *PROBLEMS_OF_WRITES)
_SHOWN = HttpReply(text="The consumer.", body=ConsumerAnswer)
_CHANGED = HttpReply(text="The consumer.", body=ConsumerAnswer, headers=(UNCHANGED,))

LIST = HttpOperation(
    id="listConsumers",
    summary="List the consumers of a topic",
    tag="Consumers",
    role=Role.CONSUME,
    has_large_responses=True,
    parameters=(MAX, AFTER, CONSISTENCY),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="One page.", body=ConsumerPageAnswer, headers=("Link",)),),
    problems=("topic_not_found", *PROBLEMS_OF_READS),
)
CONSUMER: dict[str, HttpOperation] = {
    "GET": HttpOperation(
        id="getConsumer",
        summary="Get a consumer's settings and lag",
        tag="Consumers",
        role=Role.CONSUME,
        parameters=(CONSISTENCY,),
        headers=(MIN_INDEX,),
        replies=(_SHOWN,),
        problems=("topic_not_found", "consumer_not_found", *PROBLEMS_OF_READS),
    ),
    "PUT": HttpOperation(
        id="putConsumer",
        summary="Create a consumer, or change some of its settings",
        tag="Consumers",
        role=Role.MANAGE,
        text="Omitted settings stay unchanged; a new consumer gets their defaults. The `start` of an existing "
        f"consumer can't be changed; use seek. A missing topic is created unless `auto_create` is off. {UNITS_TEXT}",
        headers=(IF_MATCH, IF_NONE_MATCH, MIN_INDEX),
        body=Body(
            content={JSON: ConsumerBody}, is_required=False, examples={JSON: {"start": "latest", "leaseMs": 60000}}
        ),
        replies=(
            _CHANGED,
            HttpReply(text="The consumer was created.", status=201, body=ConsumerAnswer, headers=("Location",)),
        ),
        problems=("topic_not_found", "already_exists", "precondition_failed", *PROBLEMS_OF_WRITES),
    ),
    "PATCH": HttpOperation(
        id="patchConsumer",
        summary="Change some settings of a consumer",
        tag="Consumers",
        role=Role.MANAGE,
        text="Omitted settings stay unchanged.",
        headers=(MIN_INDEX,),
        body=Body(content={JSON: ConsumerBody}, is_required=False, examples={JSON: {"leaseMs": 60000}}),
        replies=(_CHANGED,),
        problems=("already_exists", *_PROBLEMS),
    ),
    "DELETE": HttpOperation(
        id="deleteConsumer",
        summary="Delete a consumer with its position and leases",
        on_retry="`consumer_not_found`",
        tag="Consumers",
        role=Role.MANAGE,
        headers=(MIN_INDEX,),
        replies=(HttpReply(text="The consumer is deleted.", body=ConsumerDeletedAnswer),),
        problems=("request_timeout", "body_too_large", *_PROBLEMS),
    ),
}
POSITION = HttpOperation(
    id="getConsumerPosition",
    summary="Get a consumer's position in each partition",
    tag="Consumers",
    role=Role.CONSUME,
    has_large_responses=True,
    parameters=(CONSISTENCY,),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="The position.", body=PositionAnswer),),
    problems=("topic_not_found", "consumer_not_found", *PROBLEMS_OF_READS),
)
SEEK = HttpOperation(
    id="seekConsumer",
    summary="Move a consumer to another position",
    on_retry="the same, but with the new position as `before` in `moves`",
    tag="Consumers",
    role=Role.MANAGE,
    text="All leases of the consumer end, and its messages in flight count as undelivered.",
    parameters=(DRY_RUN,),
    headers=(MIN_INDEX,),
    body=Body(content={JSON: SeekBody}, examples={JSON: {"to": "earliest"}}, hint=_SEEK_HINT),
    replies=(_CHANGED,),
    problems=("unknown_partition", "offset_gone", *_PROBLEMS),
)
PAUSE = HttpOperation(
    id="pauseConsumer",
    summary="Pause deliveries to a consumer",
    tag="Consumers",
    role=Role.MANAGE,
    text=(
        "Without a body, the pause lasts until it is resumed. Messages in flight can still be settled. If the topic "
        f"has no consumer yet, pausing `{DEFAULT}` creates that, so that its first worker waits. {UNITS_TEXT}"
    ),
    body=Body(content={JSON: PauseBody}, is_required=False, examples={JSON: {"forMs": 60000, "reason": "upkeep"}}),
    headers=(MIN_INDEX,),
    replies=(_CHANGED,),
    problems=("precondition_failed", *_PROBLEMS),
)
RESUME = HttpOperation(
    id="resumeConsumer",
    summary="Resume deliveries to a consumer",
    tag="Consumers",
    role=Role.MANAGE,
    text="Without a key, this ends both kinds of pause of the whole consumer, and leaves those of keys.",
    body=Body(content={JSON: ResumeBody}, is_required=False, examples={JSON: {"partitionKey": "acme"}}),
    headers=(MIN_INDEX,),
    replies=(_CHANGED,),
    problems=_PROBLEMS,
)


class ConsumerRoutes(Routes):
    """Handles the consumer routes."""

    def routes(self) -> list[Route]:
        consumers = "/v1/topics/{topic}/consumers"
        return [
            Route(READ, consumers, self.listed, LIST),
            Route((*READ, "PUT", "PATCH", "DELETE"), f"{consumers}/{{consumer}}", self.consumer, CONSUMER),
            Route(READ, f"{consumers}/{{consumer}}/position", self.position, POSITION),
            Route(("POST",), f"{consumers}/{{consumer}}/seek", self.seek, SEEK),
            Route(("POST",), f"{consumers}/{{consumer}}/pause", self._pause, PAUSE),
            Route(("POST",), f"{consumers}/{{consumer}}/resume", self._resume, RESUME),
        ]

    async def listed(self, request: Request) -> Response:
        """Returns one page of consumers, with a link to the next page."""
        topic, query = request.topic, request.parameters
        limit, after = query.number_or_default(MAX), query.name(AFTER) or ""
        async with self._large_read(request, limit):
            page, has_more = await self._service.consumers_after(topic, after, limit)
            shown = [shown_consumer(info) for info in page]
            following = shown[-1].consumer if has_more else None
            body = encode(ConsumerPageAnswer(shown, following))
        return Response(body, headers=next_page(request, limit, following))

    async def consumer(self, request: Request) -> Response:
        """Reads, creates, updates or deletes one consumer, by method."""
        topic, consumer = request.topic, request.variable("consumer")
        match request.method:
            case "PUT" | "PATCH":
                return await self._set(request, topic, consumer, is_change=request.method == "PATCH")
            case "DELETE":
                await refuse_body(request)
                await self._wait_min_index(request)
                index = await self._service.delete_consumer(topic, consumer, deadline_ms=request.deadline_ms)
                return Response(encode(ConsumerDeletedAnswer(DELETED, topic, consumer)), index=index)
            case _:
                await self._wait_to_read(request)
                return _response(request, await self._service.consumer(topic, consumer))

    async def _set(self, request: Request, topic: str, consumer: str, *, is_change: bool) -> Response:
        body = await self._read_body(request, ConsumerBody)
        given = read_consumer_settings(body)
        await self._wait_min_index(request)
        if not is_change:
            await self._check_existence(request, partial(self._service.consumer, topic, consumer))
        asked = ConsumerRequest(
            topic=topic,
            consumer=consumer,
            given=given,
            later=read_later_settings(body),
            is_change=is_change,
            deadline_ms=request.deadline_ms,
        )
        return _response(request, await self._service.set_consumer(asked))

    async def position(self, request: Request) -> Response:
        """Returns where the consumer stands in each partition."""
        topic, consumer = request.topic, request.variable("consumer")
        async with self._large_read(request, 1):
            found = await self._service.positions(topic, consumer)
            partitions = [_shown_position(each, found.levels) for each in found.partitions]
            return Response(encode(PositionAnswer(topic, consumer, partitions)), index=found.index)

    async def seek(self, request: Request) -> Response:
        """Moves the consumer to a position and ends its leases."""
        topic, consumer = request.topic, request.variable("consumer")
        to = read_seek_position((await self._read_body(request, SeekBody)).to)
        await self._wait_min_index(request)
        if isinstance(to, StreamPosition):
            to = await self._service.followers.offsets_for_seek(topic, to, request.deadline_ms)
        asked = SeekRequest(topic=topic, consumer=consumer, to=to, deadline_ms=request.deadline_ms)
        if is_dry_run(request):
            skipped_count = await self._service.try_seek(asked)
            return _response(request, await self._service.consumer(topic, consumer), skipped_count)
        return _response(request, await self._service.seek_consumer(asked))

    async def _pause(self, request: Request) -> Response:
        body = await self._read_body(request, PauseBody)
        if body.for_ms is None and (body.partition_key is not None or body.reason):
            raise bad_field("forMs", "a pause with a key or a reason needs 'forMs', which is at most a year")
        return await self._set_pause(request, body.partition_key, body.for_ms, body.reason or "", is_paused=True)

    async def _resume(self, request: Request) -> Response:
        key = (await self._read_body(request, ResumeBody)).partition_key
        return await self._set_pause(request, key, None if key is None else 0, "", is_paused=False)

    async def _set_pause(
        self, request: Request, key: str | None, duration_ms: int | None, reason: str, *, is_paused: bool
    ) -> Response:
        topic, consumer, deadline_ms = request.topic, request.variable("consumer"), request.deadline_ms
        acts_on_key(key)
        await self._wait_min_index(request)
        if is_paused and key is None and consumer == DEFAULT:
            await self._service.create_default_consumer(topic, deadline_ms)
        wanted = topic, consumer, key, duration_ms if is_paused else 0
        unchanged = await self._why_unchanged(request, partial(self._service.why_pause_stays, *wanted))
        if duration_ms is None:
            info = await self._service.pause_consumer(topic, consumer, is_paused=is_paused, deadline_ms=deadline_ms)
        else:
            operation = PauseFor(NO_DEADLINE, topic, consumer, key, duration_ms, reason)
            info = await self._service.pause_for(operation, deadline_ms)
        return noting_unchanged(_response(request, info), unchanged)


def _response(request: Request, info: ConsumerInfo, skipped_count: int | msgspec.UnsetType = msgspec.UNSET) -> Response:
    shown = replace(shown_consumer(info), skipped_count=skipped_count)
    if not request.caller.may(Role.CONSUME, request.topic):  # Hide errors and reasons, which often quote messages.
        shown = replace(shown, errors=[], pause=shown.pause and replace(shown.pause, reason=None))
    headers = {"Location": f"/v1/topics/{shown.topic}/consumers/{shown.consumer}"} if info.is_new else {}
    response = Response(encode(shown), status=201 if info.is_new else 200, index=info.index, headers=headers)
    return noting_unchanged(response, info.unchanged)


def shown_consumer(info: ConsumerInfo) -> ConsumerAnswer:
    """Returns the JSON form of a consumer."""
    view, config, pause = info.view, info.view.config, info.view.pause
    ages = [None if at_ms is None else max(0, info.log_time_ms - at_ms) for at_ms in view.oldest_ms]
    return ConsumerAnswer(
        topic=info.topic,
        consumer=view.name,
        start=_shown_start(config.start),
        lease_ms=config.lease_ms or None,
        in_flight_max=config.in_flight_max or None,
        ordering=ORDERS[config.ordering],
        **shown_later_settings(view.later),
        expire_after_ms=config.expire_after_ms,
        paused=view.is_paused,
        pause=shown_pause(
            PauseView(pause.until_ms, pause.reason, None) if pause and pause.until_ms > info.log_time_ms else None
        ),
        created_at=rfc3339(view.created_ms),
        used_at=rfc3339(view.used_ms),
        lag=dict(zip(info.levels, view.lag, strict=True)),
        oldest_age_ms=dict(zip(info.levels, ages, strict=True)),
        leased_count=view.leased_count,
        returned_count=view.returned_count,
        lost=dict(zip(info.levels, view.lost, strict=True)),
        failed_count=view.failed_count,
        missing=shown_missing(info.missing),
        moves=[SeekMoveAnswer(*each) for each in info.moves] or msgspec.UNSET,
        workload=msgspec.UNSET if info.workload is None else info.workload,
        errors=[
            LastErrorAnswer(each.text, rfc3339(each.at_ms), each.count, job_id)
            for each, job_id in zip(view.errors, info.error_job_ids or [None] * len(view.errors), strict=True)
        ],
    )


def _shown_position(position: Position, levels: Sequence[str]) -> PartitionPositionAnswer:
    return PartitionPositionAnswer(
        partition=position.partition,
        offset=min(position.offsets),
        offsets=dict(zip(levels, position.offsets, strict=False)),
        lag=dict(zip(levels, position.lag, strict=False)),
        next_offset=position.next_offset,
    )


def _shown_start(start: Start) -> str | PlaceAnswer:
    match start.kind:
        case StartKind.EARLIEST:
            return "earliest"
        case StartKind.LATEST:
            return "latest"
        case StartKind.OFFSET:
            return PlaceAnswer(offset=start.value)
        case StartKind.TIME:
            return PlaceAnswer(time=rfc3339(start.value))
        case _:
            assert_never(start.kind)
