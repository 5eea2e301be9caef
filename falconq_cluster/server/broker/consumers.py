"""Turns requests about consumers into log operations, and reads consumers for responses.

A time is resolved to offsets in this node's store before the operation is proposed, so that no node has to search while
it applies the entry. Messages that are published later have higher offsets in any case.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import islice

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.only_consumer import DEFAULT
from falconq_cluster.server.broker.api.consumers import ConsumerInfo, ConsumerRequest
from falconq_cluster.server.broker.delivery.results import known_topic
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.settings_operations import consumer_operation
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, SetConsumer, Start, StartKind
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import LATEST
from falconq_cluster.server.machine.views.consumers import ConsumerView
from falconq_cluster.server.machine.views.leases import EXAMINED_MAX
from falconq_cluster.server.machine.views.topics import Views

PARTITIONS_READ_MAX = 16
ERROR_JOBS_MAX = 20
"""A page of consumers looks up the job ids of about this many errors, because each lookup reads a record batch."""


def set_operation(request: ConsumerRequest, offsets: tuple[int, ...], version: int) -> SetConsumer:
    operation = SetConsumer(NO_DEADLINE, request.topic, request.consumer, request.given, offsets, request.is_change)
    return consumer_operation(operation, request.later, version)


def first_consumer(topic: TopicState, deadline_ms: int) -> ConsumerRequest:
    """Returns the request that creates the consumer `default`, which starts where a pull would start it."""
    given = ConsumerSettings(start=Start(StartKind.LATEST) if topic.config.consumer_start == LATEST else None)
    return ConsumerRequest(topic=topic.name, consumer=DEFAULT, given=given, deadline_ms=deadline_ms)


def known_consumer(views: Views, topic: str, consumer: str) -> tuple[TopicState, ConsumerState]:
    """Raises: topic_not_found, consumer_not_found."""
    found = known_topic(views, topic)
    if consumer not in found.consumers:
        text = f"topic {topic!r} has no consumer {consumer!r}; create it with PUT or a pull"
        raise FalconQError("consumer_not_found", text)
    return found, found.consumers[consumer]


def consumer_info(engine: BrokerEngine, topic: str, consumer: str, *, index: int, is_new: bool = False) -> ConsumerInfo:
    """Reads the consumer from this node's state. Raises: topic_not_found, consumer_not_found."""
    views, elapsed_ms = engine.views(), engine.raft.elapsed_ms()
    found, _ = known_consumer(views, topic, consumer)
    view = views.consumers.consumer(topic, consumer)
    assert view is not None
    view = _at(found, view, elapsed_ms)
    return ConsumerInfo(
        topic=topic,
        levels=found.config.levels,
        view=view,
        log_time_ms=engine.raft.log_time_ms(),
        index=index,
        is_new=is_new,
        error_job_ids=_error_job_ids(views, topic, view),
        oldest_returned_ms=_oldest_returned_ms(views, topic, consumer, elapsed_ms) if view.returned_count else None,
        workload=_workload(views, found, view, elapsed_ms),
    )


def why_pause_stays(
    engine: BrokerEngine, topic: str, consumer: str, key: str | None, duration_ms: int | None
) -> str | None:
    """Returns why a pause would change nothing. Its duration is None until a resume, and a resume has 0."""
    views = engine.views()
    if not views.consumer_exists(topic, consumer):
        return None
    found, state = known_consumer(views, topic, consumer)
    pauses = views.jobs(engine.raft.elapsed_ms()).pauses
    pause = pauses.of_consumer(state) if key is None else pauses.of_key(found, state, key)
    if duration_ms is None:
        return "the consumer was already paused" if state.is_paused else None
    if duration_ms:
        lasts_longer = pause is not None and pause.until_ms >= engine.raft.log_time_ms() + duration_ms
        return "a pause that ends later is in force; to shorten it, resume first" if lasts_longer else None
    if key is not None:
        return "the key was not paused" if pause is None else None
    return "the consumer was not paused" if pause is None and not state.is_paused else None


def consumers_page(engine: BrokerEngine, topic: str, after: str, limit: int) -> list[ConsumerInfo]:
    """Returns consumers whose names follow `after`. Raises: topic_not_found."""
    views, raft = engine.views(), engine.raft
    found, now_ms, elapsed_ms = known_topic(views, topic), raft.log_time_ms(), raft.elapsed_ms()
    info_of = partial(ConsumerInfo, topic=topic, levels=found.config.levels, log_time_ms=now_ms)
    page: list[ConsumerInfo] = []
    reads_left = ERROR_JOBS_MAX
    for view in views.consumers.consumers_after(topic, after, limit):
        ids = _error_job_ids(views, topic, view) if reads_left > 0 else ()
        reads_left -= len(ids)
        page.append(info_of(view=_at(found, view, elapsed_ms), index=raft.applied_index, error_job_ids=ids))
    return page


def topic_workload(views: Views, topic: TopicState, elapsed_ms: int) -> int | None:
    """Returns the workload of the consumer that is meant if none is named, or None if that is not clear.

    Before the first worker has created a consumer, it is all that the topic stores.
    """
    if not (names := topic.consumers.sorted_names):
        return topic.retained_count
    view = views.consumers.consumer(topic.name, names[0] if len(names) == 1 else DEFAULT)
    return None if view is None else _workload(views, topic, _at(topic, view, elapsed_ms), elapsed_ms)


def _workload(views: Views, topic: TopicState, view: ConsumerView, elapsed_ms: int) -> int:
    """Counts the jobs that are running or due."""
    retry_count = views.consumers.due_retry_count(topic, topic.consumers[view.name], elapsed_ms)
    return sum(view.lag) + view.leased_count + retry_count


def _error_job_ids(views: Views, topic: str, view: ConsumerView) -> list[str | None]:
    return [None if at is None else views.consumers.id_at(topic, *at) for at in view.error_positions]


def _at(topic: TopicState, view: ConsumerView, elapsed_ms: int) -> ConsumerView:
    """Returns the view with expired leases counted as `returned`, although no operation has recorded their expiry."""
    leased_count = topic.consumers[view.name].in_flight.leased_count_at(elapsed_ms)
    return replace(
        view, leased_count=leased_count, returned_count=view.returned_count + view.leased_count - leased_count
    )


def _oldest_returned_ms(views: Views, topic: str, consumer: str, elapsed_ms: int) -> int | None:
    """Returns when the oldest message that waits for redelivery was published, among a bounded number of them."""
    examined = islice(views.state.topics[topic].consumers[consumer].in_flight, EXAMINED_MAX)
    places = [
        (each.offset, each.partition) for each in examined if not each.row.nonce or each.row.until_ms <= elapsed_ms
    ]
    places += views.consumers.stored_retries(topic, consumer, 0, 1)
    lowest = {partition: offset for offset, partition in sorted(places, reverse=True)}
    found = (views.message_at(topic, *place) for place in islice(lowest.items(), PARTITIONS_READ_MAX))
    return min((message.timestamp_ms for message in found if message is not None), default=None)


async def offsets_at(views: Callable[[], Views], topic: str, start: Start | None) -> tuple[int, ...]:
    """Returns the offset of a time in each partition; empty when `start` is not a time.

    Each partition is searched in its own loop iteration, since there may be hundreds of them with many levels. That is
    safe, because messages that are published meanwhile get higher offsets. If the topic is replaced by another of the
    same name meanwhile, the search starts over.
    """
    if start is None or start.kind is not StartKind.TIME:
        return ()
    offsets: list[int] = []
    view = views().topic(topic)
    while (offset := views().consumers.offset_at(topic, len(offsets), start.value)) is not None:
        offsets.append(offset)
        await asyncio.sleep(0)
        before, view = view, views().topic(topic)
        if before is not None and view is not None and before.number != view.number:
            offsets.clear()
    return tuple(offsets)
