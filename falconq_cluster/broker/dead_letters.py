"""Reads pages of dead letters, and turns redrives into log operations.

A message that was published directly to a dead-letter topic is listed too, without a reason.
"""

from __future__ import annotations

from falconq_cluster.broker.api.dead_letters import (
    DeadLetter,
    DeadLetterPage,
    DeadLettersRequest,
    RedriveInfo,
    RedriveRequest,
)
from falconq_cluster.broker.delivery.results import known_topic
from falconq_cluster.machine.commands.base import NO_DEADLINE
from falconq_cluster.machine.commands.consumers import NOTHING, Redrive, Redriven
from falconq_cluster.machine.operations.dead_letters import dead_letters as marks
from falconq_cluster.machine.stored_settings import dead_letter_topic
from falconq_cluster.machine.views.reading import DeliveredMessage
from falconq_cluster.machine.views.topics import Views

_DIGITS_MAX = 19


def redrive_operation(request: RedriveRequest) -> Redrive:
    count_max = 0 if request.count_max is None else request.count_max or NOTHING
    return Redrive(NO_DEADLINE, request.topic, count_max, request.rate)


def redrive_info(moved: Redriven, index: int) -> RedriveInfo:
    return RedriveInfo(topic=moved.topic, dead_letter_topic=moved.dead_letter_topic, count=moved.count, index=index)


def dead_letter_page(views: Views, request: DeadLettersRequest, *, bytes_max: int, index: int) -> DeadLetterPage:
    """Returns one page of the topic's dead letters on this node. Raises: topic_not_found."""
    topic = known_topic(views, request.topic)
    name = dead_letter_topic(topic.name, topic.config)
    dead_topic = views.topic(name)
    found: list[DeliveredMessage] = []
    following = None
    if dead_topic is not None and dead_topic.is_dead_letters:
        offset, partition = request.after
        found = views.peek(
            name,
            partition=None,
            offset=offset,
            count=request.limit,
            bytes_max=bytes_max,
            after_partition=partition,
        )
    if found:
        last = found[-1].offset, found[-1].partition
        if views.peek(name, partition=None, offset=last[0], count=1, after_partition=last[1]):
            following = last
    levels = () if dead_topic is None else dead_topic.config.levels
    letters = [_letter(message, levels) for message in found]
    return DeadLetterPage(topic=topic.name, dead_letter_topic=name, letters=letters, following=following, index=index)


def _letter(message: DeliveredMessage, levels: tuple[str, ...]) -> DeadLetter:
    headers = marks.read_headers(message.headers)
    return DeadLetter(
        id=message.id,
        message=message.message,
        priority=levels[message.level],
        partition_key=message.key,
        headers=marks.write_headers(marks.without_marks(headers)),
        died_ms=message.timestamp_ms,
        reason=headers.get(marks.REASON),
        consumer=headers.get(marks.CONSUMER),
        delivery_count=_number(headers.get(marks.DELIVERIES)),
        topic=headers.get(marks.TOPIC),
        partition=_number(headers.get(marks.PARTITION)),
        offset=_number(headers.get(marks.OFFSET)),
        original_id=headers.get(marks.ID),
    )


def _number(text: str | None) -> int | None:
    """Parses a header as a number. Returns None if it is not one, because a publisher may have written anything."""
    is_number = text is not None and text.isascii() and text.isdigit() and len(text) < _DIGITS_MAX
    return int(text) if text is not None and is_number else None
