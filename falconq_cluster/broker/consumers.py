"""Turns requests about consumers into log operations, and reads consumers for responses.

A time is resolved to offsets in this node's store before the operation is proposed, so that no node has to search while
it applies the entry. Messages that are published later have higher offsets in any case.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from falconq_cluster.broker.api.consumers import ConsumerInfo, ConsumerRequest, SeekRequest
from falconq_cluster.broker.delivery.results import known_topic
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.base import NO_DEADLINE
from falconq_cluster.machine.commands.consumers import Seek, SetBatchingConsumer, SetConsumer, Start, StartKind
from falconq_cluster.machine.views.topics import Views


def set_operation(request: ConsumerRequest, offsets: tuple[int, ...], version: int) -> SetConsumer:
    operation = SetConsumer(NO_DEADLINE, request.topic, request.consumer, request.given, offsets, request.is_change)
    count = request.messages_per_key
    # A cluster that is still being upgraded has the default anyway, so a request may name it.
    if count is None or (count == 1 and version < SetBatchingConsumer.since):
        return operation
    return SetBatchingConsumer.of(operation, count)


def seek_operation(request: SeekRequest, offsets: tuple[int, ...]) -> Seek:
    return Seek(NO_DEADLINE, request.topic, request.consumer, request.to, offsets)


def consumer_info(
    views: Views, topic: str, consumer: str, *, log_time_ms: int, index: int, is_new: bool = False
) -> ConsumerInfo:
    """Reads the consumer from this node's state. Raises: topic_not_found, consumer_not_found."""
    levels = known_topic(views, topic).config.levels
    view = views.consumers.consumer(topic, consumer)
    if view is None:
        text = f"topic {topic!r} has no consumer {consumer!r}; create it with PUT or a pull"
        raise FalconQError("consumer_not_found", text)
    return ConsumerInfo(topic=topic, levels=levels, view=view, log_time_ms=log_time_ms, index=index, is_new=is_new)


def consumers_page(
    views: Views, topic: str, after: str, limit: int, *, log_time_ms: int, index: int
) -> list[ConsumerInfo]:
    """Returns consumers whose names follow `after`. Raises: topic_not_found."""
    levels = known_topic(views, topic).config.levels
    return [
        ConsumerInfo(topic=topic, levels=levels, view=view, log_time_ms=log_time_ms, index=index)
        for view in views.consumers.consumers_after(topic, after, limit)
    ]


async def offsets_at(views: Callable[[], Views], topic: str, start: Start | None) -> tuple[int, ...]:
    """Returns the offset of a time in each partition; empty when `start` is not a time.

    Each partition is searched in its own loop iteration, since there may be hundreds of them with many levels. That is
    safe: messages published after a time stay after it. If the topic is replaced by another of the same name meanwhile,
    the search starts over.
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
