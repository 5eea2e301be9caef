"""The routes that manage schedules: /v1/topics/{topic}/schedules and below, and /v1/cluster/schedules.

Setting, resuming or running a schedule causes publishes, so it needs the role `publish` as well as `manage`. A
schedule's message is shown only to a token with the role `consume`, or to the one that has just sent it.
"""

from functools import partial
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.broker.api.schedules import (
    SKIPS_MIN,
    AwaitedJob,
    AwaitedReason,
    OwnerQuotas,
    ScheduleAccount,
    ScheduleInfo,
    keeps_skipping,
)
from falconq_cluster.server.broker.schedules.cron import warnings_of
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    IDEMPOTENCY_KEY,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    Choice,
    HttpOperation,
    HttpReply,
    Name,
    Scope,
    describe,
    page_size,
)
from falconq_cluster.server.gateway.http.access import forbidden
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.conditions import IF_MATCH, IF_NONE_MATCH
from falconq_cluster.server.gateway.parsing.fields import check_content_type
from falconq_cluster.server.gateway.parsing.publish import read_idempotency_key
from falconq_cluster.server.gateway.parsing.schedule_settings import EXAMPLE, ScheduleBody, read_schedule
from falconq_cluster.server.gateway.parsing.units import UNITS_TEXT
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.unchanged import UNCHANGED, noting_unchanged
from falconq_cluster.server.gateway.routes.base import READ, Routes, condition_of, next_page, refuse_body
from falconq_cluster.server.gateway.routes.failure_topics import admit_failure_topics
from falconq_cluster.server.gateway.routes.operating.activity import FILTER, OFFSET, Matching, filter_words, has_words
from falconq_cluster.server.gateway.routes.operating.activity import MAX as ROWS_MAX
from falconq_cluster.server.gateway.routes.publish import PROBLEMS_OF_PUBLISHES
from falconq_cluster.server.machine.commands.schedules import RunOutcome, ScheduleOwner
from falconq_cluster.server.machine.format.records import ON_FAILURE
from falconq_cluster.server.machine.format.topic_rows import LastRun, ScheduleRow
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS

DELETED = "schedule deleted"


class LastRunAnswer(msgspec.Struct, frozen=True):
    """The latest run of a schedule."""

    at: Annotated[str, describe("When it happened.", format="date-time")]
    outcome: Annotated[str, describe("What came of it.", enum=[each.name.lower() for each in RunOutcome])]
    id: Annotated[str | None, describe("Id of its message; null unless it was published.")]
    error: Annotated[str | None, describe("Error code, such as `topic_full`; null unless it was refused.")]


class RunCountsAnswer(msgspec.Struct, frozen=True):
    """The number of runs since the schedule was created, by their outcome."""

    published: Annotated[int, describe("Runs that have published their message.")]
    missed: Annotated[int, describe("Runs that were left out after an outage.")]
    skipped: Annotated[int, describe("Runs that were left out because of `skipIfUnsettled`.")]
    refused: Annotated[int, describe("Runs whose message was refused.")]


class AwaitedJobAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The unsettled job for which a schedule skips its runs."""

    job_id: Annotated[str | None, describe("Its message id; null if that is not known.")]
    consumer: Annotated[str | None, describe("The first consumer that has not settled it; null if none is known.")]
    reason: Annotated[
        AwaitedReason,
        describe(
            "The job's status, or `paused` if that consumer is, or `no_consumer` if the topic has none, or `steps` if "
            "the job has forwarded steps that had not ended at the last run."
        ),
    ]
    running_ms: Annotated[int | None, describe("How long it has been running, in ms.")]
    next_try_at: Annotated[str | None, describe("When it is due, if it is retrying or delayed.", format="date-time")]


class ScheduleAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A schedule with its last and next run."""

    topic: Annotated[str, describe("Topic name.")]
    schedule: Annotated[str, describe("Schedule name.")]
    cron: Annotated[str | None, describe("Cron expression; null with `everyMs`.")]
    time_zone: Annotated[str | None, describe("Time zone of `cron`; null with `everyMs`.")]
    every_ms: Annotated[int | None, describe("Interval in ms; null with `cron`.")]
    missed: Annotated[Literal["once", "skip"], describe("What happens to the runs that an outage has missed.")]
    skip_if_unsettled: Annotated[bool, describe("Whether a run is skipped while the previous message is unsettled.")]
    message: Annotated[
        msgspec.Raw, describe("Message body. Without the role `consume`, it is null, like the key and the headers.")
    ]
    priority: Annotated[str | int | None, describe("Priority level as it was given; null for the topic's default.")]
    partition_key: Annotated[str | None, describe("Key of the messages.")]
    partition: Annotated[int | None, describe("Partition number, if it was given.")] = msgspec.field(name="partitionID")
    headers: Annotated[dict[str, str] | None, describe("Message headers.")]
    ttl_ms: Annotated[int | None, describe("Time to live of each message, in ms.")]
    keep_outcome_ms: Annotated[int | None, describe("How long the outcome of each run is kept, in ms.")]
    on_failure: Annotated[str | None, describe("The topic that hears of each run that has finally failed.")]
    paused: Annotated[bool, describe("Whether its runs are paused.")]
    created_at: Annotated[str, describe("Time of creation.", format="date-time")]
    next_run_at: Annotated[str | None, describe("Time of the next run; null during a pause.", format="date-time")]
    last_run: Annotated[LastRunAnswer | None, describe("The latest run; null before the first.")]
    runs: Annotated[RunCountsAnswer, describe("The number of runs with each outcome.")]
    owner: Annotated[
        str | None, describe("Name of the token that set it, whose quotas its runs count toward; null without one.")
    ]
    warnings: Annotated[list[str], describe("Steps in `cron` that a new schedule may not have, such as `*/90`.")]
    skipped_in_a_row: Annotated[int, describe("Runs that were skipped since the last one that was not.")]
    needs_attention: Annotated[bool, describe(f"Whether it has skipped {SKIPS_MIN} runs in a row, and is not paused.")]
    waits_for: Annotated[
        AwaitedJobAnswer | None, describe("Why the last run was skipped; null if it was not, or the cause is gone.")
    ]


class AllSchedulesAnswer(msgspec.Struct, frozen=True):
    """One page of the schedules of all topics."""

    schedules: Annotated[list[ScheduleAnswer], describe("Those that need attention first, then by topic and name.")]
    total: Matching


class SchedulePageAnswer(msgspec.Struct, frozen=True):
    """One page of schedules, sorted by name."""

    schedules: Annotated[
        list[ScheduleAnswer], describe("Schedules on this page; can be fewer than `max` even if more follow.")
    ]
    next: Annotated[str | None, describe("Value of `after` for the next page; null on the last page.")]


class ScheduleDeletedAnswer(msgspec.Struct, frozen=True):
    """The schedule runs no more."""

    status: Annotated[str, describe("Outcome of the request.", const=DELETED)]
    topic: Annotated[str, describe("Topic name.")]
    schedule: Annotated[str, describe("Deleted name, free for reuse.")]


MAX = page_size("schedules", most=1000, default=100)
AFTER = Name(name="after", text="Last name on the previous page.")
STATUS = Choice(name="status", text="Show only schedules in this state.", choices=("any", "needs_attention"))

_SHOWN = HttpReply(text="The schedule.", body=ScheduleAnswer, headers=("ETag",))
_PAUSED = HttpReply(text="The schedule.", body=ScheduleAnswer, headers=("ETag", UNCHANGED))
_NOT_FOUND = ("topic_not_found", "schedule_not_found")
_read = partial(HttpOperation, tag="Schedules", role=Role.CONSUME, headers=(MIN_INDEX,))
_change = partial(
    HttpOperation,
    tag="Schedules",
    role=Role.MANAGE,
    headers=(IF_MATCH, MIN_INDEX),
    refused_headers=(IF_NONE_MATCH.name,),
    replies=(_SHOWN,),
    problems=("request_timeout", "body_too_large", "precondition_failed", *_NOT_FOUND, *PROBLEMS_OF_WRITES),
)

LIST = _read(
    id="listSchedules",
    summary="List the schedules of a topic",
    has_large_responses=True,
    parameters=(MAX, AFTER, CONSISTENCY),
    replies=(HttpReply(text="One page.", body=SchedulePageAnswer, headers=("Link",)),),
    problems=("topic_not_found", *PROBLEMS_OF_READS),
)
LIST_ALL = HttpOperation(
    id="listAllSchedules",
    scope=Scope.SHARD,
    summary="List the schedules of all topics",
    tag="Schedules",
    role=Role.ANY,
    has_large_responses=True,
    text="The list has the schedules of all topics for which the token has the role `consume`.",
    parameters=(FILTER, STATUS, OFFSET, ROWS_MAX, CONSISTENCY),
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="One page.", body=AllSchedulesAnswer),),
    problems=PROBLEMS_OF_READS,
)
SCHEDULE = {
    "GET": _read(
        id="getSchedule",
        summary="Get a schedule with its last and next run",
        has_large_responses=True,
        parameters=(CONSISTENCY,),
        replies=(_SHOWN,),
        problems=(*_NOT_FOUND, *PROBLEMS_OF_READS),
    ),
    "PUT": _change(
        id="putSchedule",
        summary="Create or replace a schedule",
        text="It needs the role `publish` too. Only another `cron`, `timeZone` or `everyMs` changes the next run, and "
        "a paused schedule stays paused. Its runs count toward the quotas of the token that set it last. "
        f"A missing topic is created unless `auto_create` is off. {UNITS_TEXT}",
        headers=(IF_MATCH, IF_NONE_MATCH, MIN_INDEX),
        refused_headers=(),
        body=Body(content={JSON: ScheduleBody}, examples={JSON: EXAMPLE}),
        replies=(
            _SHOWN,
            HttpReply(text="The schedule was created.", status=201, body=ScheduleAnswer, headers=("ETag", "Location")),
        ),
        problems=("unknown_priority", "unknown_partition", "precondition_failed", *_NOT_FOUND, *PROBLEMS_OF_WRITES),
    ),
    "DELETE": _change(
        id="deleteSchedule",
        summary="Delete a schedule",
        on_retry="`schedule_not_found`",
        text="The messages that it has published stay.",
        replies=(HttpReply(text="The schedule is deleted.", body=ScheduleDeletedAnswer),),
    ),
}
PAUSE = _change(id="pauseSchedule", summary="Pause the runs of a schedule", replies=(_PAUSED,))
RESUME = _change(
    id="resumeSchedule",
    summary="Resume the runs of a schedule",
    text="It needs the role `publish` too. The runs that fell into the pause are left out.",
    replies=(_PAUSED,),
)
RUN = _change(
    id="runSchedule",
    summary="Publish a schedule's message now",
    on_retry="the same, with an `Idempotency-Key`",
    text="It needs the role `publish` too. The next run stays as it is, and `lastRun` has the id of the message.",
    headers=(IDEMPOTENCY_KEY, IF_MATCH, MIN_INDEX),
    problems=("request_timeout", "precondition_failed", "schedule_not_found", *PROBLEMS_OF_PUBLISHES),
)


class ScheduleRoutes(Routes):
    """Handles the schedule routes."""

    def routes(self) -> list[Route]:
        one = "/v1/topics/{topic}/schedules/{schedule}"
        return [
            Route(READ, "/v1/topics/{topic}/schedules", self.listed, LIST),
            Route((*READ, "PUT", "DELETE"), one, self.schedule, SCHEDULE),
            Route(("POST",), f"{one}/pause", partial(self._pause, is_paused=True), PAUSE),
            Route(("POST",), f"{one}/resume", partial(self._pause, is_paused=False), RESUME),
            Route(("POST",), f"{one}/run", self.run, RUN),
            Route(READ, "/v1/cluster/schedules", self.of_all_topics, LIST_ALL),
        ]

    async def of_all_topics(self, request: Request) -> Response:
        query = request.parameters
        words, is_any = filter_words(query), query.choice(STATUS) == "any"
        offset, limit = query.number_or_default(OFFSET), query.number_or_default(ROWS_MAX)

        def is_shown(topic: str, name: str, row: ScheduleRow) -> bool:
            is_wanted = (is_any or keeps_skipping(row)) and has_words((topic, name), words)
            return is_wanted and request.caller.may(Role.CONSUME, topic)

        async with self._large_read(request, limit):
            page, total = await self._service.schedules.of_all_topics(is_shown, offset, limit)
            return Response(encode(AllSchedulesAnswer([shown_schedule(info) for info in page], total)))

    async def listed(self, request: Request) -> Response:
        limit, after = request.parameters.number_or_default(MAX), request.parameters.name(AFTER) or ""
        async with self._large_read(request, limit):
            page, has_more = await self._service.schedules.page(request.topic, after, limit)
            following = page[-1].name if has_more else None
            body = encode(SchedulePageAnswer([shown_schedule(info) for info in page], following))
        return Response(body, headers=next_page(request, limit, following))

    async def schedule(self, request: Request) -> Response:
        """Reads, replaces or deletes one schedule, by method."""
        schedules, topic, name = self._service.schedules, request.topic, request.variable("schedule")
        match request.method:
            case "PUT":
                _require_publish(request)
                check_content_type(request.header("Content-Type"), request.header("Content-Encoding"))
                settings = read_schedule(await request.body() or b"{}", depth_max=self._limits.json_depth_max)
                await self._wait_min_index(request)
                await self._confirm_token(request)
                if (target := settings.message.on_failure) is not None:
                    await admit_failure_topics(
                        self._service, request, [target], wants_work_queue=settings.wants_work_queue
                    )
                account, if_version = _account_of(request.caller), condition_of(request)
                info = await schedules.put(
                    topic, name, settings, account=account, if_version=if_version, deadline_ms=request.deadline_ms
                )
                return _response(request, info)
            case "DELETE":
                await refuse_body(request)
                await self._wait_min_index(request)
                index = await schedules.delete(
                    topic, name, if_version=condition_of(request), deadline_ms=request.deadline_ms
                )
                return Response(encode(ScheduleDeletedAnswer(DELETED, topic, name)), index=index)
            case _:
                await self._wait_to_read(request)
                return _response(request, await schedules.get(topic, name))

    async def _pause(self, request: Request, *, is_paused: bool) -> Response:
        schedules, topic, name = self._service.schedules, request.topic, request.variable("schedule")
        await refuse_body(request)
        await self._wait_min_index(request)
        if not is_paused:
            _require_publish(request)
            await self._confirm_token(request)
        info = await schedules.pause(
            topic, name, is_paused=is_paused, if_version=condition_of(request), deadline_ms=request.deadline_ms
        )
        return noting_unchanged(_response(request, info), info.unchanged)

    async def run(self, request: Request) -> Response:
        _require_publish(request)
        schedules, topic, name = self._service.schedules, request.topic, request.variable("schedule")
        key = read_idempotency_key(request.headers(IDEMPOTENCY_KEY.name))
        await refuse_body(request)
        await self._wait_min_index(request)
        info = await schedules.run(
            topic,
            name,
            key=key,
            account=request.caller,
            if_version=condition_of(request),
            deadline_ms=request.deadline_ms,
        )
        return _response(request, info)


def _require_publish(request: Request) -> None:
    if not request.caller.may(Role.PUBLISH, request.topic):
        raise forbidden(request.caller, Role.PUBLISH, request.topic)


def _account_of(caller: Caller) -> ScheduleAccount | None:
    """Returns the owner and the quotas that a schedule's runs count toward, or None while access control is off."""
    if caller.usage is None:
        return None
    quotas = None if caller.quotas is None else OwnerQuotas(caller.quotas, caller.topics(Role.PUBLISH))
    return ScheduleAccount(ScheduleOwner(caller.name, caller.is_web_token), quotas, caller.usage.quotas != NO_QUOTAS)


def _response(request: Request, info: ScheduleInfo) -> Response:
    shown, headers = shown_schedule(info), {"ETag": f'"{info.row.version:x}"'}
    if request.method != "PUT" and not request.caller.may(Role.CONSUME, request.topic):
        shown = replace(shown, message=msgspec.Raw(b"null"), partition_key=None, headers=None, on_failure=None)
    if info.is_new:
        headers["Location"] = f"/v1/topics/{info.topic}/schedules/{info.name}"
    return Response(encode(shown), status=201 if info.is_new else 200, index=info.index, headers=headers)


def shown_schedule(info: ScheduleInfo) -> ScheduleAnswer:
    """Returns the JSON form of a schedule."""
    row, message = info.row, info.message
    return ScheduleAnswer(
        topic=info.topic,
        schedule=info.name,
        cron=row.timing.cron or None,
        time_zone=row.timing.time_zone or None,
        every_ms=row.timing.every_ms or None,
        missed="skip" if row.options.skips_missed else "once",
        skip_if_unsettled=row.options.skips_while_unsettled,
        message=msgspec.Raw(message.message),
        priority=message.priority,
        partition_key=message.partition_key,
        partition=message.partition,
        headers={name: value for name, value in message.headers if name != ON_FAILURE} or None,
        on_failure=message.on_failure,
        ttl_ms=message.ttl_ms or None,
        keep_outcome_ms=row.keep_ms or None,
        paused=row.is_paused,
        created_at=rfc3339(row.created_ms),
        next_run_at=rfc3339(row.next_ms) if row.next_ms and not row.is_paused else None,
        last_run=None if row.last is None else _shown_run(row.last),
        runs=RunCountsAnswer(*row.counts),
        owner=None if row.owner is None else row.owner.name,
        warnings=warnings_of(row.timing.cron),
        skipped_in_a_row=row.skipped_in_row,
        needs_attention=keeps_skipping(row),
        waits_for=None if info.awaited is None else _shown_awaited(info.awaited),
    )


def _shown_awaited(job: AwaitedJob) -> AwaitedJobAnswer:
    next_try_at = None if job.due_ms is None else rfc3339(job.due_ms)
    return AwaitedJobAnswer(job.job_id, job.consumer, job.reason, job.running_ms, next_try_at)


def _shown_run(run: LastRun) -> LastRunAnswer:
    message_id = run.detail if run.outcome is RunOutcome.PUBLISHED else None
    error = run.detail if run.outcome is RunOutcome.REFUSED else None
    return LastRunAnswer(rfc3339(run.at_ms), run.outcome.name.lower(), message_id, error)
