"""The routes that list a consumer's jobs and workers, and that retry, give up or cancel a selection of its jobs."""

import asyncio
from functools import partial
from typing import Annotated, Literal, cast, get_args

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import bad_field
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.dead_letters import DeadLetter, DeadLetterPage
from falconq_cluster.server.broker.api.job_lists import SELECTION_MAX, JobPage, JobsRequest
from falconq_cluster.server.broker.api.message import LookupRequest, MessageId
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.broker.api.steps import StepsRequest
from falconq_cluster.server.broker.jobs.lists import WORKERS_LISTED_MAX
from falconq_cluster.server.broker.jobs.workers import CONNECTED_MS
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    Choice,
    HttpOperation,
    HttpReply,
    Number,
    Text,
    describe,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.page_tokens import read_token, token_of
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.flows import FlowSummaryAnswer, flow_fields
from falconq_cluster.server.gateway.rendering.jobs import (
    JobAddressAnswer,
    ShownAwaits,
    ShownQuestion,
    duration_ms,
    shown_address,
    shown_time,
)
from falconq_cluster.server.gateway.rendering.shapes import Headers
from falconq_cluster.server.gateway.rendering.workers import (
    RunningJobAnswer,
    WorkerAnswer,
    shown_running_job,
    shown_worker,
)
from falconq_cluster.server.gateway.routes.base import READ, Routes, next_page
from falconq_cluster.server.gateway.routes.jobs.selections import (
    ERROR,
    KEY,
    ActionAnswer,
    Ids,
    Scanned,
    action_response,
    page_token,
    read_filter,
    read_letters_request,
    selection_of,
)
from falconq_cluster.server.gateway.routes.jobs.steps import reader_check
from falconq_cluster.server.machine.format.records import UNIQUE_KEY, read_headers
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import REASON_CHARS_MAX, job_id_of
from falconq_cluster.server.machine.views.job_lists import ListedJob, LiveStatus

ListedStatus = Literal["running", "retrying", "waiting", "delayed", "dead", "acked"]
_POSITION = "[0-9]{1,18}(_[0-9]{1,18}){1,2}"

STATUS = Choice(
    name="status", text="The jobs to list.", choices=get_args(ListedStatus), is_required=True, example="retrying"
)
MAX = Number(name="max", text="Maximum number of jobs in the response.", least=1, most=500, default=100)
AFTER = Text(name="after", text="`next` of the previous page.")
FLOWS = Choice(
    name="flows",
    text="Whether each `acked` job that has steps comes with their counts in `flow`.",
    choices=("false", "true"),
)


class StoredDeadLetterAnswer(msgspec.Struct, frozen=True):
    """Where a job's dead letter is."""

    topic: Annotated[str, describe("The dead-letter topic or SQS dead-letter queue.")]
    id: Annotated[str, describe("The id in the list of dead letters.")]


class ListedJobAnswer(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A job of one consumer. Fields that don't apply to its status are null."""

    id: Annotated[str, describe("Message id, for the lookup and the actions.")]
    job_id: Annotated[str, describe("Id of the job's publish. It differs from `id` after a redrive.")]
    status: Annotated[ListedStatus, describe("The status that was asked for.")]
    partition_key: Annotated[str | None, describe("Key of the message.")]
    priority: Annotated[str, describe("Name of its priority level.")]
    published_at: Annotated[
        str | None,
        describe(
            "When it was published or entered its level; null before that, and once it is dead.", format="date-time"
        ),
    ]
    tries: Annotated[int | None, describe("Number of deliveries to the consumer.")]
    error: Annotated[str | None, describe("The last error that a worker gave.")]
    reason: Annotated[str | None, describe("Why it is dead, or why a final job can't become due.")]
    next_try_at: Annotated[str | None, describe("When it is due.", format="date-time")]
    started_at: Annotated[str | None, describe("When its worker got it.", format="date-time")]
    running_ms: Annotated[int | None, describe("Time since then, in ms, while it is running.")]
    worker: Annotated[WorkerAnswer | None, describe("Its worker, if that has named itself.")]
    died_at: Annotated[str | None, describe("When it became a dead letter.", format="date-time")]
    dead_letter: Annotated[StoredDeadLetterAnswer | None, describe("Its dead letter.")]
    awaits: ShownAwaits = None
    question: ShownQuestion = None
    unique_key: Annotated[str | None, describe("The `uniqueKey` of its publish.")] = None
    keep_outcome_ms: Annotated[int | None, describe("How long its outcome is kept, unless it is `dead`.")] = None
    forwarded_by: Annotated[JobAddressAnswer | None, describe("The job of which this kept one is a step.")] = None
    first_job: Annotated[JobAddressAnswer | None, describe("The first job of that step's flow.")] = None
    flow_key: Annotated[
        str | None, describe("For an open question, the `uniqueKey` of that first job, if the token may consume it.")
    ] = None
    ended_at: Annotated[str | None, describe("When it was `acked`.", format="date-time")] = None
    duration_ms: Annotated[int | None, describe("How long the delivery that has `acked` it took, in ms.")] = None
    cancel_requested: Annotated[bool, describe("Whether it is `running`, and was cancelled.")] = False
    progress: Annotated[msgspec.Raw | msgspec.UnsetType, describe("Its last progress; absent without one.")] = (
        msgspec.UNSET
    )
    flow: Annotated[
        FlowSummaryAnswer | None, describe("With `flows`, its steps, if it has any and the token may count them.")
    ] = None
    has_message: Annotated[bool, describe("Whether the message is stored. Otherwise it and its headers are null.")] = (
        True
    )
    message: Annotated[msgspec.Raw, describe("The JSON body, byte for byte as published.")]
    headers: Headers


class JobPageAnswer(msgspec.Struct, frozen=True):
    """One page of jobs."""

    jobs: Annotated[list[ListedJobAnswer], describe("Jobs on this page; there can be none even if more follow.")]
    next: Annotated[str | None, describe("Value of `after` for the next page; null on the last page.")]
    scanned: Scanned


class RetryJobsBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The jobs to act on."""

    ids: Annotated[Ids, describe(f"Up to {SELECTION_MAX} message ids.")]
    status: Annotated[
        ListedStatus | None,
        describe("The status by which they were selected. A job that has another fails with `precondition_failed`."),
    ] = None


class GiveUpJobsBody(RetryJobsBody, forbid_unknown_fields=True, frozen=True):
    """The jobs to give up."""

    reason: Annotated[
        Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] | None,
        describe("The reason of their dead letters; default `givenUp`."),
    ] = None


class ConnectedWorkerAnswer(WorkerAnswer, frozen=True):
    """A worker with what it holds."""

    node: Annotated[str, describe("The member that got its last request.")]
    last_seen_ms: Annotated[int, describe("Time since its last request began, in ms, to a few seconds.")]
    running: Annotated[int, describe("Number of jobs that it holds.")]
    oldest_job: Annotated[RunningJobAnswer | None, describe("The job that it has held longest; null without one.")]


class WorkersAnswer(msgspec.Struct, frozen=True):
    """The workers of a consumer."""

    workers: Annotated[
        list[ConnectedWorkerAnswer],
        describe(f"Up to {WORKERS_LISTED_MAX} workers: those with the oldest jobs first, and idle ones by their ids."),
    ]
    total: Annotated[int, describe("Number of all its workers.")]


_NOT_FOUND = ("topic_not_found", "consumer_not_found")
_read = partial(
    HttpOperation,
    tag="Consumers",
    role=Role.CONSUME,
    has_large_responses=True,
    headers=(MIN_INDEX,),
    problems=(*_NOT_FOUND, *PROBLEMS_OF_READS),
)
_action = partial(
    HttpOperation,
    tag="Consumers",
    role=Role.MANAGE,
    headers=(MIN_INDEX,),
    replies=(HttpReply(text="The outcome of each id.", body=ActionAnswer),),
    problems=(*_NOT_FOUND, *PROBLEMS_OF_WRITES),
)

LIST = _read(
    id="listJobs",
    summary="List the jobs of a consumer by their status",
    text="A page examines a bounded number of messages, so follow `next` until it is null. Later "
    "pages leave out what was published or has died since the first. Dead jobs are listed the "
    "oldest first, and `acked` ones, of which only those with `keepOutcomeMs` are known, the last published first. "
    "The others are listed by level, the most urgent first, and then by partition and offset.",
    parameters=(STATUS, KEY, ERROR, FLOWS, MAX, AFTER, CONSISTENCY),
    replies=(HttpReply(text="One page.", body=JobPageAnswer, headers=("Link",)),),
)
RETRY = _action(
    id="retryJobs",
    summary="Retry jobs now",
    on_retry="the same or the ids in `failed`, and retries a job that has failed again",
    text="A retrying job becomes due. So does a delayed message, for all consumers. A dead job is redriven to this "
    "consumer only. A blocked final job, which counts as `delayed`, starts without its failed steps. Each id succeeds "
    "or fails alone.",
    body=Body(content={JSON: RetryJobsBody}, examples={JSON: {"ids": ["9.0"]}}),
)
GIVE_UP = _action(
    id="giveUpJobs",
    summary="Give up jobs",
    on_retry="the ids in `failed`",
    text="A retrying or running job becomes a dead letter, and its worker loses the lease. Each id succeeds or fails "
    "alone.",
    body=Body(content={JSON: GiveUpJobsBody}, examples={JSON: {"ids": ["9.0"], "reason": "the account is closed"}}),
)
CANCEL = _action(
    id="cancelJobs",
    summary="Cancel jobs, also running ones",
    on_retry="the same, or the ids in `failed` once the jobs have ended",
    text="A job ends as `cancelled` for this consumer, without a retry or a dead letter. A running job keeps its "
    "lease: its worker is told with its next extension or progress, and can still acknowledge it. A delayed message is "
    "cancelled for all consumers. Each id succeeds or fails alone.",
    body=Body(content={JSON: RetryJobsBody}, examples={JSON: {"ids": ["9.0"]}}),
)
WORKERS = _read(
    id="listWorkers",
    summary="List the workers of a consumer",
    text="These are the workers that send `Worker-Info` to any node. One is listed while it holds a job, and until "
    f"{CONNECTED_MS // 1000} s after the end of the wait that its last request asked for.",
    parameters=(CONSISTENCY,),
    replies=(HttpReply(text="The workers.", body=WorkersAnswer),),
)


class JobRoutes(Routes):
    """Handles the routes about the jobs and workers of one consumer."""

    def routes(self) -> list[Route]:
        consumer = "/v1/topics/{topic}/consumers/{consumer}"
        return [
            Route(READ, f"{consumer}/jobs", self.listed, LIST),
            Route(("POST",), f"{consumer}/jobs/retry", self.retry, RETRY),
            Route(("POST",), f"{consumer}/jobs/give-up", self.give_up, GIVE_UP),
            Route(("POST",), f"{consumer}/jobs/cancel", self.cancel, CANCEL),
            Route(READ, f"{consumer}/workers", self.workers, WORKERS),
        ]

    async def listed(self, request: Request) -> Response:
        query = request.parameters
        if not query.has(STATUS):
            raise bad_field(STATUS.name, f"parameter 'status' is missing; give one of {', '.join(STATUS.choices)}")
        status, limit = query.choice(STATUS), query.number_or_default(MAX)
        if status == "dead":
            return await self._dead(request, limit)
        position, end = read_token(query.text(AFTER), _POSITION)
        asked = JobsRequest(
            topic=request.topic,
            consumer=request.variable("consumer"),
            status=cast("LiveStatus", status),
            wanted=read_filter(request),
            start=() if position is None else tuple(map(int, position.split("_"))),
            limit=limit,
        )
        async with self._large_read(request, limit):
            end = end or self._service.list_end()
            page = await self._service.jobs.page(replace(asked, end=end))
            following = None if page.following is None else token_of("_".join(map(str, page.following)), end)
            jobs = [self._shown(request.caller, asked, page, each) for each in page.jobs]
            if query.choice(FLOWS) != "true":
                return _page_response(request, limit, JobPageAnswer(jobs, following, page.scanned_count), page.index)
        for at, each in enumerate(page.jobs):  # A count may wait for its turn, so it must not hold up other reads.
            if each.state.forwarded is not None:
                jobs[at] = replace(jobs[at], flow=await self._flow(request, jobs[at].id))
        return _page_response(request, limit, JobPageAnswer(jobs, following, page.scanned_count), page.index)

    async def _flow(self, request: Request, job_id: str) -> FlowSummaryAnswer | None:
        await asyncio.sleep(0)
        job = LookupRequest(topic=request.topic, id=MessageId.of(job_id), deadline_ms=request.deadline_ms)
        found = await self._service.steps.summary(StepsRequest(job=job, check_topic=reader_check(request)))
        return None if found is None else FlowSummaryAnswer(**flow_fields(request.caller, found))

    async def _dead(self, request: Request, limit: int) -> Response:
        topic, consumer = request.topic, request.variable("consumer")
        asked = read_letters_request(request, request.parameters.text(AFTER), limit, consumer)
        async with self._large_read(request, limit):
            await self._service.jobs.check_exists(topic, consumer)
            end = asked.end or self._service.list_end()
            page = await self._service.dead_letters(replace(asked, origin=topic, end=end))
            jobs = [_shown_dead(each, page) for each in page.letters]
            shown = JobPageAnswer(jobs, page_token(page, end), page.scanned_count)
            return _page_response(request, limit, shown, page.index)

    def _shown(self, caller: Caller, asked: JobsRequest, page: JobPage, job: ListedJob) -> ListedJobAnswer:
        message, state, facts = job.message, job.state, job.facts
        worker = state.worker or self._service.workers.of_nonce(asked.topic, asked.consumer, state.nonce)
        flow = facts.first if state.awaits == "answer" else None
        sees_flow = flow is not None and caller.may(Role.CONSUME, flow.topic)
        return ListedJobAnswer(
            id=message.id,
            job_id=facts.job_id or job_id_of(message.id, message.headers),
            status=asked.status,
            partition_key=message.key,
            priority=page.levels[message.level],
            published_at=shown_time(facts.published_ms or message.timestamp_ms),
            tries=state.tries,
            error=state.error or state.earlier_error or None,
            reason=state.reason or None,
            awaits=state.awaits,
            question=state.question,
            unique_key=read_headers(message.headers).get(UNIQUE_KEY, facts.unique_key),
            keep_outcome_ms=job.keep_ms or None,
            forwarded_by=None if facts.forwarded_by is None else shown_address(caller, *facts.forwarded_by),
            first_job=None if facts.first is None else shown_address(caller, facts.first.topic, facts.first.id),
            flow_key=self._service.steps.flow_key(flow) if sees_flow else None,
            next_try_at=shown_time(state.due_ms),
            started_at=shown_time(state.started_ms),
            running_ms=state.running_ms,
            worker=shown_worker(worker),
            died_at=None,
            dead_letter=None,
            ended_at=shown_time(state.ended_ms),
            duration_ms=duration_ms(state),
            cancel_requested=state.is_cancelling,
            progress=msgspec.Raw(state.progress) if state.progress else msgspec.UNSET,
            has_message=job.has_message,
            message=msgspec.Raw(message.message),
            headers=msgspec.Raw(message.headers or b"null"),
        )

    async def retry(self, request: Request) -> Response:
        body, consumer = await self._read_body(request, RetryJobsBody), request.variable("consumer")
        selection = selection_of(request, self._queues, body.ids)
        await self._wait_min_index(request)
        return action_response(await self._service.selections.retry(selection, consumer, body.status))

    async def give_up(self, request: Request) -> Response:
        body, consumer = await self._read_body(request, GiveUpJobsBody), request.variable("consumer")
        selection = selection_of(request, self._queues, body.ids)
        await self._wait_min_index(request)
        result = await self._service.selections.give_up(selection, consumer, body.status, body.reason or "")
        return action_response(result)

    async def cancel(self, request: Request) -> Response:
        body, consumer = await self._read_body(request, RetryJobsBody), request.variable("consumer")
        selection = selection_of(request, self._queues, body.ids)
        await self._wait_min_index(request)
        return action_response(await self._service.selections.cancel(selection, consumer, body.status))

    async def workers(self, request: Request) -> Response:
        async with self._large_read(request, WORKERS_LISTED_MAX // 2):
            found, total = await self._service.jobs.workers(request.topic, request.variable("consumer"))
            workers = [
                ConnectedWorkerAnswer(
                    id=each.worker.id,
                    host=each.worker.host,
                    pid=each.worker.pid,
                    name=each.worker.name,
                    node=each.node,
                    last_seen_ms=each.silent_ms,
                    running=each.running_count,
                    oldest_job=shown_running_job(each.oldest_job),
                )
                for each in found
            ]
            return Response(encode(WorkersAnswer(workers, total)))


def _page_response(request: Request, limit: int, page: JobPageAnswer, index: int) -> Response:
    headers = next_page(request, limit, page.next, STATUS, KEY, ERROR, FLOWS)
    return Response(encode(page), index=index, headers=headers)


def _shown_dead(letter: DeadLetter, page: DeadLetterPage) -> ListedJobAnswer:
    return ListedJobAnswer(
        id=letter.original_id or letter.id,
        job_id=letter.job_id,
        status="dead",
        partition_key=letter.partition_key,
        priority=letter.priority,
        published_at=None,
        tries=letter.delivery_count,
        error=letter.error,
        reason=letter.reason,
        next_try_at=None,
        started_at=None,
        running_ms=None,
        worker=None,
        died_at=rfc3339(letter.died_ms),
        dead_letter=StoredDeadLetterAnswer(page.holder_of(letter), letter.id),
        message=msgspec.Raw(letter.message),
        headers=msgspec.Raw(letter.headers or b"null"),
    )
