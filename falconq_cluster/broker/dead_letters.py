"""Reads pages of dead letters, and turns redrives into log operations.

A message that was published directly to a dead-letter topic is listed too, without a reason. The dead letters of an
SQS queue follow those of its topic.
"""

from __future__ import annotations

from msgspec.structs import replace

from falconq_cluster.broker.api.dead_letters import (
    DeadLetter,
    DeadLetterPage,
    DeadLettersRequest,
    RedriveInfo,
    RedriveRequest,
)
from falconq_cluster.broker.dead_letter_queues import (
    dead_letter_queue_of,
    is_undeleted,
    move_failure,
    stored_after,
    undeleted_count,
)
from falconq_cluster.broker.delivery.results import known_topic
from falconq_cluster.machine.commands.base import NO_DEADLINE
from falconq_cluster.machine.commands.consumers import NOTHING, Redrive, Redriven
from falconq_cluster.machine.operations.dead_letters import dead_letters as marks
from falconq_cluster.machine.state.state import TopicState
from falconq_cluster.machine.stored_settings import dead_letter_topic
from falconq_cluster.machine.views.reading import DeliveredMessage
from falconq_cluster.machine.views.topics import Views

SKIPPED_MAX = 200
"""The messages of a dead-letter queue that one page may read without listing them."""
_DIGITS_MAX = 19
_START = (0, -1)

_Page = tuple[list[DeadLetter], tuple[int, int] | None]
"""Dead letters, and the position after which the next page begins."""


def redrive_operation(request: RedriveRequest) -> Redrive:
    count_max = 0 if request.count_max is None else request.count_max or NOTHING
    return Redrive(NO_DEADLINE, request.topic, count_max, request.rate)


def redrive_info(moved: Redriven, index: int, dead_letter_queue: str | None = None) -> RedriveInfo:
    return RedriveInfo(
        topic=moved.topic,
        dead_letter_topic=moved.dead_letter_topic,
        count=moved.count,
        index=index,
        dead_letter_queue=dead_letter_queue,
    )


def dead_letter_page(views: Views, request: DeadLettersRequest, *, bytes_max: int, index: int) -> DeadLetterPage:
    """Returns one page of the topic's dead letters on this node. Raises: topic_not_found."""
    topic = known_topic(views, request.topic)
    name, queue = dead_letter_topic(topic.name, topic.config), dead_letter_queue_of(views.state, topic.name)
    letters, following = ([], None) if request.is_in_queue else _topic_page(views, name, request, bytes_max)
    follows_in_queue = following is None and queue is not None and undeleted_count(views.state, queue) > 0
    if queue is not None and follows_in_queue:
        after = request.after if request.is_in_queue else _START
        count = request.limit - len(letters)
        bytes_left = bytes_max - sum(len(each.message) + len(each.headers or b"") for each in letters)
        more, following = _queue_page(views, queue, replace(request, after=after, limit=count), bytes_left)
        letters += more
    return DeadLetterPage(
        topic=topic.name,
        dead_letter_topic=name,
        letters=letters,
        following=following,
        index=index,
        follows_in_queue=follows_in_queue,
        dead_letter_queue=None if queue is None else queue.name,
        redrive_failure=move_failure(queue) if queue is not None and undeleted_count(views.state, queue) else None,
    )


def _topic_page(views: Views, name: str, request: DeadLettersRequest, bytes_max: int) -> _Page:
    dead_topic = views.topic(name)
    if dead_topic is None or not dead_topic.is_dead_letters:
        return [], None
    offset, partition = request.after
    found = views.peek(
        name, partition=None, offset=offset, count=request.limit, bytes_max=bytes_max, after_partition=partition
    )
    following = None
    if found:
        last = found[-1].offset, found[-1].partition
        if views.peek(name, partition=None, offset=last[0], count=1, after_partition=last[1]):
            following = last
    return [_letter(message, dead_topic.config.levels) for message in found], following


def _queue_page(views: Views, queue: TopicState, request: DeadLettersRequest, bytes_left: int) -> _Page:
    """Reads a bounded number of stored messages, so a page may be short although more dead letters follow."""
    letters: list[DeadLetter] = []
    last, shows_all = request.after, request.may_read is None or request.may_read(queue.name)
    count_max = request.limit + SKIPPED_MAX
    for read_count, message in enumerate(stored_after(views, queue, last, count_max + 1)):
        if len(letters) == request.limit or read_count == count_max or bytes_left <= 0:
            return letters, last
        last = message.offset, message.partition
        bytes_left -= len(message.message) + len(message.headers or b"")
        is_shown = shows_all or marks.source_queue_topic(marks.read_headers(message.headers)) == request.topic
        if is_shown and is_undeleted(views, queue, message):
            letters.append(replace(_letter(message, queue.config.levels), is_in_queue=True))
    return letters, None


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
        error=headers.get(marks.ERROR),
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
