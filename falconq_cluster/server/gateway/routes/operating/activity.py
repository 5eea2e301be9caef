"""Routes that show what all topics and consumers are doing: totals with their history, and lists with the worst first.

They read the node's latest sample (node/monitoring/activity.py). A caller sees only the topics of its token, in totals
too, and the numbers of consumers only with the role `consume`. Long lists are read in steps, one request at a time, and
a response is built once for each sample and caller.
"""

import asyncio
import heapq
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Annotated, Any, get_args

import msgspec

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import GRANTED_ROLES, Role
from falconq_cluster.server.broker.api.activity import (
    HISTORY_MS,
    LONG_WAIT_MS,
    NEARLY_FULL,
    NO_COUNTS,
    RATE_WINDOW_MS,
    SILENCE_MS,
    Activity,
    Attention,
    ConsumerActivity,
    Counts,
    Interval,
    Series,
    Status,
    TopicActivity,
    TopicAttention,
)
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.room.disclosure import without_key
from falconq_cluster.server.broker.room.waits import RoomWait
from falconq_cluster.server.gateway.declarations import (
    Choice,
    HttpOperation,
    HttpReply,
    Name,
    Number,
    Scope,
    Text,
    describe,
)
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.query import Query
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.timings import TimingsAnswer, shown_timings
from falconq_cluster.server.gateway.rendering.workers import RunningJobAnswer
from falconq_cluster.server.gateway.routes.base import READ, Backend, Routes

STEP_ROWS = 500
"""One loop iteration reads this many topics or consumers, which takes about a millisecond."""
CACHED_MAX = 64
POINT_MS_MIN = 2500
"""An interval of the history that is shorter than this is not shown, because its rates are too noisy."""

_MEAN = f"per second, over the last {RATE_WINDOW_MS // 1000} s."
PublishRate = Annotated[float, describe(f"Messages published {_MEAN}")]
DeliveryRate = Annotated[float, describe(f"First deliveries {_MEAN} Retries are not counted.")]
AckRate = Annotated[float, describe(f"Messages acknowledged, or committed on delivery, {_MEAN}")]
Backlog = Annotated[int, describe("Messages that wait for their first delivery or for a retry.")]
InFlight = Annotated[int, describe("Messages that workers hold under a lease.")]
Matching = Annotated[int, describe("Number of rows on all pages together.")]


class ActivityCounts(msgspec.Struct, rename="camel"):
    """Counts and rates of some topics. Consumers count only where the token has the role `consume`."""

    publish_rate: PublishRate = 0
    delivery_rate: DeliveryRate = 0
    ack_rate: AckRate = 0
    backlog: Backlog = 0
    in_flight: InFlight = 0
    stored: Annotated[int, describe("Stored messages.")] = 0
    stored_bytes: Annotated[
        int, describe("Size of all that it stores: messages, also delayed ones, and outcomes of jobs.")
    ] = 0
    delayed: Annotated[int, describe("Messages that wait for their due time.")] = 0
    dead_letters: Annotated[int, describe("Dead letters.")] = 0
    topics: Annotated[int, describe("Number of topics.")] = 0
    consumers: Annotated[int, describe("Number of consumers.")] = 0
    needing_attention: Annotated[int, describe("Number of consumers with `needsAttention`.")] = 0
    skipping_schedules: Annotated[int, describe("Number of schedules with `needsAttention`.")] = 0
    topics_needing_attention: Annotated[int, describe("Number of topics with a reason in `attention`.")] = 0
    unhealthy_topics: Annotated[
        int, describe("Number of topics that need attention, or have a consumer or schedule that does.")
    ] = 0


class ActivityPoint(msgspec.Struct, frozen=True, rename="camel"):
    """One interval of the history: five seconds, or more in a cluster with very many topics."""

    at: Annotated[str, describe("End of the interval.", format="date-time")]
    publish_rate: Annotated[float, describe("Messages published per second.")]
    delivery_rate: Annotated[float, describe("First deliveries per second.")]
    ack_rate: Annotated[float, describe("Acknowledgements per second.")]
    backlog: Backlog


class ActivityReport(msgspec.Struct, frozen=True, rename="camel"):
    """Totals and their history."""

    read_at: Annotated[str, describe("When the node read these numbers.", format="date-time")]
    totals: Annotated[ActivityCounts, describe("The current totals.")]
    history: Annotated[list[ActivityPoint], describe("Up to 15 minutes since this node started, the oldest first.")]
    history_complete: Annotated[bool, describe("False if `history_series_max` left something out of the history.")]
    roles: Annotated[dict[str, list[str]], describe("Role -> patterns of the topics for which the caller has it.")]
    timings: Annotated[
        TimingsAnswer | None, describe("With `consumer`, how long its jobs wait and run; otherwise null.")
    ]


class RoomWaitAnswer(msgspec.Struct, frozen=True):
    """Accepted work, such as a forward, that a limit refuses. Its sender keeps trying, and no job fails."""

    topic: Annotated[str | None, describe("The topic that is written; null if the token has no role for it.")]
    limit: Annotated[
        str,
        describe(
            "The limit to raise: the topic's `retention`, `quotas.storedBytes` or `quotas.rememberedKeys`, the "
            "writer's `token.storedBytes` or `token.rememberedKeys`, or the nodes' `disk_low_bytes`, `dedupe_max`, "
            "`delayed_max` or `topics_max`."
        ),
    ]
    since: Annotated[str, describe("When the first write was refused.", format="date-time")]
    detail: Annotated[
        str | None,
        describe("The last refusal, which says what to do. It is null if `topic` is. Only admins see that of a token."),
    ]


class ConsumerActivityRow(msgspec.Struct, frozen=True, rename="camel"):
    """A consumer with its rates and the state of its workers."""

    topic: Annotated[str, describe("Topic name.")]
    consumer: Annotated[str, describe("Consumer name.")]
    status: Annotated[
        Status,
        describe(
            f"`no_workers`: no lease is open, and nobody has pulled or waited on any node for {SILENCE_MS // 1000} s. "
            "`stalled`: it has workers and a backlog, and has settled nothing for far longer than its jobs take. "
            "`falling_behind`: its backlog keeps reaching new peaks, in a stream or in three bursts. "
            "`failing`: most of its recent deliveries have failed. "
            "`waiting_for_room`: a limit refuses its forwards, so more workers would not help. "
            "`rate_limited`: its workers take all that its rates and the pauses of its keys allow."
        ),
    ]
    needs_attention: Annotated[bool, describe("Whether `attention` has a reason.")]
    backlog: Backlog
    returned: Annotated[int, describe("The part of the backlog that waits for a redelivery.")]
    in_flight: InFlight
    delivery_rate: DeliveryRate
    ack_rate: AckRate
    failure_rate: Annotated[float, describe(f"Failed deliveries {_MEAN}")]
    backlog_rate: Annotated[
        float, describe("Growth of the backlog per second. It is negative while the backlog shrinks.")
    ]
    catch_up_ms: Annotated[int | None, describe("Estimated time until its jobs are done, while the backlog shrinks.")]
    last_pull_at: Annotated[
        str | None,
        describe("When a worker last pulled or waited, to a few seconds; null if none has.", format="date-time"),
    ]
    oldest_age_ms: Annotated[int | None, describe("Age of the oldest message of the backlog; null without one.")]
    deliverable: Annotated[
        int, describe("About how much of the backlog a worker could take. The rest waits for a retry, rate or key.")
    ]
    attention: Annotated[
        Sequence[Attention],
        describe(
            "Why it needs attention, the worst reason first. `behind`: its backlog will last over 15 minutes. "
            f"`waiting_for_room`: `waitingForRoom` has lasted {LONG_WAIT_MS // 1000} s. "
            "`held_back`: its backlog grows while all of it waits for its keys, so more workers would not help. "
            "`long_job`: `oldestJob` has run for `long_job_ms`, and far longer than its jobs usually do."
        ),
    ]
    new_dead_letters: Annotated[
        int, describe(f"Its dead letters of the last {HISTORY_MS // 60_000} minutes; 0 once the topic has none left.")
    ]
    oldest_job: Annotated[RunningJobAnswer | None, describe("The job that has run longest; null without one.")]
    waiting_for_room: Annotated[
        RoomWaitAnswer | None, describe("The longest wait of its forwards for room; null without one.")
    ]


class ConsumerActivityPage(msgspec.Struct, frozen=True):
    """One page of consumers."""

    consumers: Annotated[list[ConsumerActivityRow], describe("The consumers on this page.")]
    total: Matching


class TopicActivityRow(msgspec.Struct, frozen=True, rename="camel"):
    """A topic with its counts and rates."""

    topic: Annotated[str, describe("Topic name.")]
    partitions: Annotated[int, describe("Number of partitions.")]
    holds_dead_letters: Annotated[bool, describe("Whether it is a dead-letter topic or queue.")]
    totals: Annotated[ActivityCounts, describe("Its counts and rates.")]
    is_sqs_queue: Annotated[bool, describe("Whether it is an SQS queue.")]
    is_work_queue: Annotated[bool, describe("Whether it is a work queue.")]
    fill: Annotated[
        float | None,
        describe("The used share of its tightest limit that refuses publishes, where 1 is full; null without one."),
    ]
    attention: Annotated[
        Sequence[TopicAttention],
        describe(
            "Why it needs attention, the worst reason first. `lost_messages`: it has `newLostMessages`. "
            f"`waiting_for_room`: `waitingForRoom` has lasted {LONG_WAIT_MS // 1000} s. "
            "`full`: it has no room for another message of its usual size. "
            "`no_workers`: it is a work queue that has jobs, but no consumer. "
            f"`nearly_full`: its `fill` is at least {NEARLY_FULL}."
        ),
    ]
    waiting_for_room: Annotated[
        RoomWaitAnswer | None, describe("The longest wait of accepted work for this topic; null without one.")
    ]
    lost_dead_letters: Annotated[
        int, describe("Number of dead letters that retention has dropped from its dead-letter topic, or from itself.")
    ]
    new_lost_messages: Annotated[
        int,
        describe(
            f"Unfinished messages and dead letters that its retention dropped in the last {HISTORY_MS // 60_000} "
            "minutes, once for each consumer that needed them. It is 0 without the role `consume`."
        ),
    ]
    worst_consumers: Annotated[
        list[ConsumerActivityRow],
        describe("As many of its consumers as `consumers` asks for, the worst first; none without the role `consume`."),
    ]


class TopicActivityPage(msgspec.Struct, frozen=True):
    """One page of topics."""

    topics: Annotated[list[TopicActivityRow], describe("The topics on this page.")]
    total: Matching


TOPIC_SORTS: Mapping[str, Callable[[ActivityCounts], Any]] = {
    "worst": attrgetter("unhealthy_topics", "backlog", "dead_letters", "publish_rate", "stored"),
    "publishRate": attrgetter("publish_rate"),
    "deliveryRate": attrgetter("delivery_rate"),
    "ackRate": attrgetter("ack_rate"),
    "backlog": attrgetter("backlog"),
    "inFlight": attrgetter("in_flight"),
    "stored": attrgetter("stored"),
    "storedBytes": attrgetter("stored_bytes"),
    "delayed": attrgetter("delayed"),
    "deadLetters": attrgetter("dead_letters"),
    "consumers": attrgetter("consumers"),
}
CONSUMER_SORTS: Mapping[str, Callable[[ConsumerActivity], Any]] = {
    "worst": lambda row: (row.needs_attention, row.status == "failing", row.backlog, row.rates.acked),
    "name": attrgetter("name"),
    "backlog": attrgetter("backlog"),
    "inFlight": attrgetter("in_flight"),
    "deliveryRate": attrgetter("rates.delivered"),
    "ackRate": attrgetter("rates.acked"),
    "failureRate": attrgetter("rates.failed"),
    "lastPullAt": lambda row: row.pulled_ms or 0,
}

TOPIC = Name(name="topic", text="Show only this topic.")
CONSUMER = Name(name="consumer", text="Show only this consumer of `topic`.")
FILTER = Text(name="filter", text="Show only names that contain each of these words, in upper or lower case.")
STATUS = Choice(
    name="status", text="Show only consumers in this state.", choices=("any", "needs_attention", *get_args(Status))
)
TOPIC_STATUS = Choice(
    name="status",
    text="`needs_attention` shows only topics with a reason in `attention`, and `unhealthy` also those whose consumers "
    "or schedules need attention. Any other status shows the topics that have a consumer in that state.",
    choices=("any", "needs_attention", "unhealthy", *get_args(Status)),
)
HIDE = Choice(
    name="hide",
    text="`dead_letter_topics` leaves out the topics that hold dead letters, unless they are unhealthy.",
    choices=("nothing", "dead_letter_topics"),
)
WORST = Number(name="consumers", text="Maximum number of `worstConsumers` of each topic.", most=5, default=0)
_SORT = "Field to sort by; `worst` begins with what fails or needs attention, and then goes by backlog."
TOPIC_SORT = Choice(name="sort", text=_SORT, choices=(*TOPIC_SORTS, "name", "fill"))
CONSUMER_SORT = Choice(name="sort", text=_SORT, choices=tuple(CONSUMER_SORTS))
ORDER = Choice(name="order", text="Direction of the sort; equal rows are sorted by name.", choices=("desc", "asc"))
OFFSET = Number(name="offset", text="Number of rows to skip.", most=2**31 - 1, default=0)
MAX = Number(name="max", text="Maximum number of rows in the response.", least=1, most=100, default=25)

ACTIVITY = HttpOperation(
    id="getActivity",
    scope=Scope.SHARD,
    summary="Get totals and rates, with the last 15 minutes",
    tag="Operations",
    role=Role.ANY,
    text="The totals cover all topics that the token may see. The node reads them every second, and less often if "
    "there are thousands of topics. A topic or consumer that is unknown has totals of zero.",
    parameters=(TOPIC, CONSUMER),
    replies=(HttpReply(text="The totals and their history.", body=ActivityReport),),
)
TOPICS = HttpOperation(
    id="listTopicActivity",
    scope=Scope.SHARD,
    summary="List topics with their rates, the worst first",
    tag="Operations",
    role=Role.ANY,
    parameters=(TOPIC, FILTER, TOPIC_STATUS, HIDE, WORST, TOPIC_SORT, ORDER, OFFSET, MAX),
    replies=(HttpReply(text="One page.", body=TopicActivityPage),),
)
CONSUMERS = HttpOperation(
    id="listConsumerActivity",
    scope=Scope.SHARD,
    summary="List consumers with their rates, the worst first",
    tag="Operations",
    role=Role.ANY,
    text="The list has the consumers of all topics for which the token has the role `consume`.",
    parameters=(TOPIC, CONSUMER, FILTER, STATUS, CONSUMER_SORT, ORDER, OFFSET, MAX),
    replies=(HttpReply(text="One page.", body=ConsumerActivityPage),),
)

Build = Callable[[Activity, Caller, Query], Awaitable[object]]


class ActivityRoutes(Routes):
    """Serves the counts and rates of topics and consumers from this node's latest sample."""

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self._turn = asyncio.Lock()
        """Lets one request read at a time. Otherwise the steps of all requests would add up in each loop iteration."""
        self._sample: Activity | None = None
        self._responses: dict[tuple[Caller, str, str], bytes] = {}
        """Caches the response bodies built from `_sample`, by caller, operation and query."""

    def routes(self) -> list[Route]:
        return [
            Route(READ, "/v1/cluster/activity", partial(self._respond, _report), ACTIVITY),
            Route(READ, "/v1/cluster/topics", partial(self._respond, self._topics), TOPICS),
            Route(READ, "/v1/cluster/consumers", partial(self._respond, self._consumers), CONSUMERS),
        ]

    async def _respond(self, build: Build, request: Request) -> Response:
        query, key = request.parameters, (request.caller, request.operation.id, request.query)
        try:
            async with asyncio.timeout((request.deadline_ms - self._clock.monotonic_ms()) / 1000), self._turn:
                sample = self._node.activity()
                if sample is not self._sample or len(self._responses) > CACHED_MAX:
                    self._sample, self._responses = sample, {}
                if key not in self._responses:
                    self._responses[key] = encode(await build(sample, request.caller, query))
                return Response(self._responses[key])
        except TimeoutError:
            raise FalconQError("overloaded", "the activity was not read in time; retry, or use another node") from None

    async def _topics(self, sample: Activity, caller: Caller, query: Query) -> TopicActivityPage:
        words, sort, status = filter_words(query), query.choice(TOPIC_SORT), query.choice(TOPIC_STATUS)
        hides_dead_letters = query.choice(HIDE) == "dead_letter_topics"

        def is_shown(row: TopicActivity) -> bool:
            if hides_dead_letters and row.holds_dead_letters and not _has_status(row, "unhealthy", caller):
                return False
            is_wanted = status == "any" or _has_status(row, status, caller)
            return is_wanted and caller.sees(row.name[0]) and has_words(row.name, words)

        def key(row: TopicActivity) -> object:
            if sort == "fill":
                return -1 if row.fill is None else row.fill
            if sort == "name":
                return row.name
            is_urgent = sort == "worst" and (
                any(reason != "nearly_full" for reason in _attention(row, caller))
                or (row.attention_count > 0 and _has_status(row, "failing", caller))
            )
            return is_urgent, TOPIC_SORTS[sort](_counts(row, caller))

        topics = sample.topics if (topic := query.name(TOPIC)) is None else _named(sample.topics, (topic, ""))
        page, total = await _page(topics, is_shown, key, query)
        consumers_max = query.number_or_default(WORST)
        return TopicActivityPage([await self._topic(row, caller, consumers_max) for row in page], total)

    async def _topic(self, row: TopicActivity, caller: Caller, consumers_max: int) -> TopicActivityRow:
        may_consume = caller.may(Role.CONSUME, row.name[0])
        worst: list[ConsumerActivity] = []
        async for step in _steps(row.consumers if may_consume and consumers_max else ()):
            worst = heapq.nlargest(consumers_max, [*worst, *step], key=CONSUMER_SORTS["worst"])
        return TopicActivityRow(
            topic=row.name[0],
            partitions=row.partitions,
            holds_dead_letters=row.holds_dead_letters,
            totals=_counts(row, caller),
            is_sqs_queue=row.is_sqs_queue,
            is_work_queue=row.is_work_queue,
            fill=row.fill,
            attention=_attention(row, caller),
            waiting_for_room=_shown_wait(row.room_wait, caller),
            lost_dead_letters=row.lost_dead_letters,
            new_lost_messages=row.new_lost_messages if may_consume else 0,
            worst_consumers=[await self._consumer(each, caller) for each in worst],
        )

    async def _consumers(self, sample: Activity, caller: Caller, query: Query) -> ConsumerActivityPage:
        status, words = query.choice(STATUS), filter_words(query)

        def is_shown(row: ConsumerActivity) -> bool:
            is_wanted = status in ("any", row.status) or (status == "needs_attention" and row.needs_attention)
            return is_wanted and caller.may(Role.CONSUME, row.name[0]) and has_words(row.name, words)

        topics, consumers = _selected(sample, query)
        if consumers is None:
            consumers = sample.consumers if topics is sample.topics else topics[0].consumers if topics else ()
        page, total = await _page(consumers, is_shown, CONSUMER_SORTS[query.choice(CONSUMER_SORT)], query)
        return ConsumerActivityPage([await self._consumer(row, caller) for row in page], total)

    async def _consumer(self, row: ConsumerActivity, caller: Caller) -> ConsumerActivityRow:
        oldest_age_ms = None
        if row.backlog:
            await asyncio.sleep(0)  # Let other work run, as the age takes a store read for each partition and priority.
            with suppress(FalconQError):  # The consumer was deleted after the sample.
                info = await self._service.consumer(*row.name)
                times = (*info.view.oldest_ms, info.oldest_returned_ms)
                ages = (max(info.log_time_ms - at_ms, 0) for at_ms in times if at_ms is not None)
                oldest_age_ms = max(ages, default=None)
        oldest_job = None
        if row.oldest_job is not None:
            await asyncio.sleep(0)
            if (position := row.oldest_job) is not None:  # A new sample may have changed the row meanwhile.
                oldest_job = RunningJobAnswer(self._service.jobs.id_at(row.name[0], *position), row.running_ms)
        return ConsumerActivityRow(
            topic=row.name[0],
            consumer=row.name[1],
            status=row.status,
            needs_attention=row.needs_attention,
            backlog=row.backlog,
            returned=row.returned,
            in_flight=row.in_flight,
            delivery_rate=row.rates.delivered,
            ack_rate=row.rates.acked,
            failure_rate=row.rates.failed,
            backlog_rate=row.rates.backlog,
            catch_up_ms=row.catch_up_ms,
            last_pull_at=None if row.pulled_ms is None else rfc3339(row.pulled_ms),
            oldest_age_ms=oldest_age_ms,
            deliverable=row.deliverable,
            attention=row.attention,
            new_dead_letters=row.new_dead_letters,
            oldest_job=oldest_job,
            waiting_for_room=_shown_wait(row.room_wait, caller),
        )


def _counts(topic: TopicActivity, caller: Caller) -> ActivityCounts:
    return _add(ActivityCounts(dead_letters=topic.dead_letters), topic, caller)


def _has_status(topic: TopicActivity, status: str, caller: Caller) -> bool:
    """Whether the topic matches this value of `TOPIC_STATUS`, as far as the caller may know."""
    if status == "needs_attention":
        return bool(_attention(topic, caller))
    if status == "unhealthy":
        has_troubled_part = bool(topic.attention_count or topic.skipping_schedules)
        return bool(_attention(topic, caller)) or (has_troubled_part and caller.may(Role.CONSUME, topic.name[0]))
    return caller.may(Role.CONSUME, topic.name[0]) and any(each.status == status for each in topic.consumers)


def _attention(topic: TopicActivity, caller: Caller) -> Sequence[TopicAttention]:
    """Returns why the topic needs attention. The reasons that are about consumers need the role `consume`."""
    if not topic.attention or caller.may(Role.CONSUME, topic.name[0]):
        return topic.attention
    return [reason for reason in topic.attention if reason not in ("lost_messages", "no_workers")]


def _shown_wait(wait: RoomWait | None, caller: Caller) -> RoomWaitAnswer | None:
    """Returns the JSON form of a write that waits because a limit is reached.

    The target topic and the refusal's text are hidden from a caller who may not see them, and so is a partition key.
    """
    if wait is None:
        return None
    sees_topic = caller.sees(wait.target)
    sees_detail = caller.may(Role.ADMIN, "") if wait.is_of_token else sees_topic
    detail = wait.detail if caller.may(Role.CONSUME, wait.target) else without_key(wait.detail)
    topic = wait.target if sees_topic else None
    return RoomWaitAnswer(topic, wait.limit, rfc3339(wait.since_ms), detail if sees_detail else None)


async def _report(sample: Activity, caller: Caller, query: Query) -> ActivityReport:
    topics, consumers = _selected(sample, query)
    totals, incomplete_until_ms = ActivityCounts(), 0
    timings = None
    if consumers is None:
        dead_letters: dict[str, int] = {}  # Topics that share a dead-letter topic must not count it twice.
        async for step in _steps(topics):
            for topic in step:
                if caller.sees(topic.name[0]):
                    _add(totals, topic, caller)
                    dead_letters.update(topic.dead_letter_counts or {})
                    incomplete_until_ms = max(incomplete_until_ms, topic.incomplete_until_ms)
        totals.dead_letters = sum(dead_letters.values())
    elif consumers and caller.may(Role.CONSUME, consumers[0].name[0]):
        _add_consumers(totals, consumers[0], 1, consumers[0].needs_attention)
        totals.publish_rate, incomplete_until_ms = consumers[0].rates.published, consumers[0].incomplete_until_ms
        timings = shown_timings(consumers[0].timings, sample)
    name = query.name(TOPIC), query.name(CONSUMER)
    is_everything = name[0] is None and "*" in caller.topics(Role.CONSUME)
    points, backlog = [], totals.backlog
    for interval in reversed(sample.history):
        counts = interval.total if is_everything else await _visible_counts(interval, caller, *name)
        if interval.duration_ms >= POINT_MS_MIN:
            points.append(_point(interval, counts, max(backlog, 0)))
        backlog -= counts.backlog
    return ActivityReport(
        read_at=rfc3339(sample.read_ms),
        totals=totals,
        history=points[::-1],
        history_complete=is_everything or incomplete_until_ms <= sample.read_ms,
        roles={role: list(caller.topics(role)) for role in GRANTED_ROLES},
        timings=timings,
    )


def _point(interval: Interval, counts: Counts, backlog: int) -> ActivityPoint:
    def rate(count: int) -> float:
        return round(1000 * count / interval.duration_ms, 2)

    return ActivityPoint(
        rfc3339(interval.end_ms), rate(counts.published), rate(counts.delivered), rate(counts.acked), backlog
    )


async def _visible_counts(interval: Interval, caller: Caller, topic: str | None, consumer: str | None) -> Counts:
    """Returns the interval's counts for one topic or consumer, or for all topics, as far as the caller may see them."""
    names = list(interval.counts) if topic is None else [(topic, consumer or "")]
    total = NO_COUNTS
    async for step in _steps(names):
        for name in step:
            if name[1] == (consumer or "") and (counts := interval.counts.get(name)) is not None:
                if caller.may(Role.CONSUME, name[0]):
                    total += counts
                elif consumer is None and caller.sees(name[0]):
                    total += Counts(counts.published)
    return total


def _add(totals: ActivityCounts, topic: TopicActivity, caller: Caller) -> ActivityCounts:
    """Adds what the caller may know of the topic, except for its dead letters."""
    totals.topics += 1
    totals.publish_rate += topic.rates.published
    totals.stored += topic.stored
    totals.stored_bytes += topic.stored_bytes
    totals.delayed += topic.delayed
    if topic.attention and _attention(topic, caller):
        totals.topics_needing_attention += 1
    if topic.attention or topic.attention_count or topic.skipping_schedules:
        totals.unhealthy_topics += _has_status(topic, "unhealthy", caller)
    if (topic.consumers or topic.backlog or topic.skipping_schedules) and caller.may(Role.CONSUME, topic.name[0]):
        totals.skipping_schedules += len(topic.skipping_schedules)
        _add_consumers(totals, topic, len(topic.consumers), topic.attention_count)
    return totals


def _add_consumers(totals: ActivityCounts, series: Series, count: int, attention_count: int) -> None:
    totals.delivery_rate += series.rates.delivered
    totals.ack_rate += series.rates.acked
    totals.backlog += series.backlog
    totals.in_flight += series.in_flight
    totals.consumers += count
    totals.needing_attention += attention_count


def _selected(sample: Activity, query: Query) -> tuple[Sequence[TopicActivity], Sequence[ConsumerActivity] | None]:
    """The topics that the query selects, and its consumer, if it names one. Raises: bad_request."""
    topic, consumer = query.name(TOPIC), query.name(CONSUMER)
    if topic is None:
        if consumer is not None:
            raise bad_field("topic", "parameter 'consumer' needs the parameter 'topic'")
        return sample.topics, None
    topics = _named(sample.topics, (topic, ""))
    return topics, None if consumer is None else _named(sample.consumers, (topic, consumer))


def _named[S: Series](rows: Sequence[S], name: tuple[str, str]) -> list[S]:
    index = bisect_left(rows, name, key=attrgetter("name"))
    return [row for row in rows[index : index + 1] if row.name == name]


def filter_words(query: Query) -> set[str]:
    return set((query.text(FILTER) or "").lower().replace("/", " ").split())


def has_words(names: Iterable[str], words: set[str]) -> bool:
    if not words:
        return True
    name = " ".join(names).lower()
    return all(word in name for word in words)


async def _steps[T](rows: Iterable[T]) -> AsyncIterator[list[T]]:
    """Yields the rows in parts, each in its own loop iteration."""
    remaining = iter(rows)
    while step := list(islice(remaining, STEP_ROWS)):
        await asyncio.sleep(0)
        yield step


async def _page[S: Series](
    rows: Sequence[S], is_shown: Callable[[S], bool], key: Callable[[S], Any], query: Query
) -> tuple[list[S], int]:
    """Returns one page of the sorted rows, and the number of rows on all pages. Sorted parts are merged in steps."""
    offset, limit = query.number_or_default(OFFSET), query.number_or_default(MAX)
    is_descending, first = query.choice(ORDER) == "desc", itemgetter(0)
    parts, total = [], 0
    async for step in _steps(rows):
        part = sorted([(key(row), row) for row in step if is_shown(row)], key=first, reverse=is_descending)
        parts.append(part[: offset + limit])
        total += len(part)
    merged = islice(heapq.merge(*parts, key=first, reverse=is_descending), offset + limit)
    ordered = [row async for step in _steps(merged) for _, row in step]
    return ordered[offset:], total
