"""Reads pages of dead letters, and turns redrives into log operations.

A message that was published to a dead-letter topic before release 0.9.0 is listed too, without a reason. For an SQS
queue, the list has the messages of its dead-letter topic first, and then those of its dead-letter queue.
"""

from collections.abc import AsyncIterator

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.broker.api.dead_letters import (
    DeadLetter,
    DeadLetterPage,
    DeadLettersRequest,
    RedriveRequest,
    RunningRedrive,
)
from falconq_cluster.server.broker.api.job_lists import STEPS_MAX
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.dead_letter_queues import (
    dead_letter_queue_of,
    is_undeleted,
    move_failure,
    stored_after,
    undeleted_count,
)
from falconq_cluster.server.broker.delivery.results import known_topic
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.listings import is_beyond
from falconq_cluster.server.broker.settings_operations import why_not_dead_letter_topic
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.consumers import NOTHING, Redrive, RedriveToFailed
from falconq_cluster.server.machine.format.records import read_headers
from falconq_cluster.server.machine.operations.dead_letters import dead_letters as marks
from falconq_cluster.server.machine.operations.dead_letters.left_behind import is_left_behind, left_behind_count
from falconq_cluster.server.machine.operations.topics import dead_letter_count
from falconq_cluster.server.machine.operations.work_queues import dead_letters_of
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import DEAD_SUFFIX, dead_letter_topic
from falconq_cluster.server.machine.views.reading import DeliveredMessage, ReadUnfinishedError
from falconq_cluster.server.machine.views.topics import Views

SKIPPED_MAX = 200
"""One page may read and skip this many messages of an SQS dead-letter queue, such as deleted ones."""
FILTERED_MAX = 400
"""A filtered page examines this many dead letters before it lets other work run. That takes about 3 ms."""
_DIGITS_MAX = 19
_START = (0, -1)

_Page = tuple[list[DeadLetter], tuple[int, int] | None, int]
"""Dead letters, the position after which the next page begins, and the number of messages that were examined."""


def redrive_operation(request: RedriveRequest) -> Redrive:
    count_max = 0 if request.count_max is None else request.count_max or NOTHING
    return (RedriveToFailed if request.is_to_failed else Redrive)(NO_DEADLINE, request.topic, count_max, request.rate)


async def dead_letter_page(engine: BrokerEngine, waits: AsyncEngine, request: DeadLettersRequest) -> DeadLetterPage:
    """Returns one page of the topic's dead letters on this node. Raises: topic_not_found."""
    letters: list[DeadLetter] = []
    bytes_left, scanned_count = engine.limits.pull_bytes_max, 0
    steps_left = STEPS_MAX if _skips_letters(engine.views(), request) else 1
    while True:
        try:
            step = dead_letter_step(engine.views(), request, bytes_max=bytes_left, index=engine.raft.applied_index)
        except ReadUnfinishedError:
            await waits.rest(0)
            continue
        letters += step.letters
        bytes_left -= sum(map(_size_of, step.letters))
        scanned_count, steps_left = scanned_count + step.scanned_count, steps_left - 1
        if step.following is None or len(step.letters) == request.limit or bytes_left <= 0 or not steps_left:
            return replace(step, letters=letters, scanned_count=scanned_count)
        limit = request.limit - len(step.letters)
        request = replace(request, after=step.following, is_in_queue=step.follows_in_queue, limit=limit)
        await waits.rest(0)


async def letter_origins(
    engine: BrokerEngine, waits: AsyncEngine, topic: str, holder: str, deadline_ms: int
) -> AsyncIterator[str]:
    """Yields the origins of the messages in `holder`, for a caller who lacks the role `manage` for that topic.

    It reads for half of the remaining time, which leaves the rest to the action.
    Raises: topic_not_found, and forbidden if some messages are still unread then.
    """
    until_ms = (engine.clock.monotonic_ms() + deadline_ms) // 2
    request = DeadLettersRequest(topic=topic, after=_START, limit=FILTERED_MAX)
    while engine.clock.monotonic_ms() < until_ms:
        page = await dead_letter_page(engine, waits, request)
        for origin in {each.topic or topic for each in page.letters if not each.is_in_queue}:
            yield origin
        if page.following is None or page.follows_in_queue:
            return
        request = replace(request, after=page.following)
        await waits.rest(0)
    text = (
        f"the token needs the role 'manage' for the topic {holder!r}, which has too many dead letters to check in time "
        f"that all belong to {topic!r}; without that role, name dead letters by their ids"
    )
    raise FalconQError("forbidden", text, details={"role": "manage", "topic": holder})


async def check_may_take(engine: BrokerEngine, waits: AsyncEngine, topic: str, name: str) -> None:
    """Raises: bad_request if `topic` can't take `name` as its dead-letter topic."""
    if name.endswith(DEAD_SUFFIX) and name != topic + DEAD_SUFFIX:
        await waits.confirm()  # Its owner may just have been created through another node.
    if reason := why_not_dead_letter_topic(engine.views().state.topics.get, topic, name):
        raise bad_field("deadLetterTopic", reason)


async def check_none_hidden(engine: BrokerEngine, waits: AsyncEngine, name: str, new_target: str) -> None:
    """Refuses another dead-letter topic while the current one has dead jobs of the topic, which no list would show.

    `new_target` is empty for the default. Raises: bad_request.
    """
    topic = engine.views().state.topics.get(name)
    if topic is None or (target := dead_letter_topic(name, topic.config)) == (new_target or name + DEAD_SUFFIX):
        return
    page = await dead_letter_page(engine, waits, DeadLettersRequest(topic=name, after=_START, limit=1, origin=name))
    is_unfinished = page.following is not None and not page.follows_in_queue
    if is_unfinished or any(not each.is_in_queue for each in page.letters):
        count = dead_letter_count(engine.views().state, topic)
        text = f"a new 'deadLetterTopic' would hide the dead jobs in {target!r}, which holds {count}"
        raise bad_field("deadLetterTopic", f"{text}; retry or delete those of {name!r} first")


def dead_letter_step(views: Views, request: DeadLettersRequest, *, bytes_max: int, index: int) -> DeadLetterPage:
    """Reads as much of a page as fits into one loop iteration. Raises: topic_not_found, ReadUnfinishedError."""
    topic = known_topic(views, request.topic)
    name, queue = dead_letter_topic(topic.name, topic.config), dead_letter_queue_of(views.state, topic.name)
    letters, following, count = ([], None, 0) if request.is_in_queue else _topic_page(views, name, request, bytes_max)
    follows_in_queue = following is None and queue is not None and undeleted_count(views.state, queue) > 0
    if queue is not None and follows_in_queue:
        rest = replace(
            request, after=request.after if request.is_in_queue else _START, limit=request.limit - len(letters)
        )
        more, following, more_count = _queue_page(views, queue, rest, bytes_max - sum(map(_size_of, letters)))
        letters, count = letters + more, count + more_count
    return DeadLetterPage(
        topic=topic.name,
        dead_letter_topic=name,
        letters=letters,
        following=following,
        index=index,
        follows_in_queue=follows_in_queue,
        dead_letter_queue=None if queue is None else queue.name,
        redrive_failure=move_failure(queue) if queue is not None and undeleted_count(views.state, queue) else None,
        scanned_count=count,
        redrive=_running_redrive(views.state.topics.get(name)) or _running_redrive(queue),
    )


def _running_redrive(holder: TopicState | None) -> RunningRedrive | None:
    """An SQS move task with a destination of its own is no redrive."""
    if holder is None or not holder.redrive_left or (holder.sqs is not None and holder.sqs.tasks[0].destination):
        return None
    return RunningRedrive(holder.redrive_left, holder.redrive.rate)


def _topic_page(views: Views, name: str, request: DeadLettersRequest, bytes_max: int) -> _Page:
    dead_topic = views.topic(name)
    if dead_topic is None or not dead_topic.is_dead_letters:
        return [], None, 0
    offset, partition = request.after
    count = FILTERED_MAX if _skips_letters(views, request) else request.limit
    letters: list[DeadLetter] = []
    last, read_count = None, 0
    may_read = request.may_read or (lambda _: True)
    for message in views.peek(
        name, partition=None, offset=offset, count=count, bytes_max=bytes_max, after_partition=partition
    ):
        last, read_count = (message.offset, message.partition), read_count + 1
        if _is_of_deleted_topic(views, message):
            continue
        if _is_wanted(request, message) and (may_read(name) or may_read(origin_of(message, request.topic))):
            letters.append(_letter(message, dead_topic.config.levels))
            if len(letters) == request.limit:
                break
    has_more = last is not None and any(
        not is_beyond(following.id, request.end)
        for number in range(dead_topic.config.partitions)
        for following in views.peek(name, partition=number, offset=last[0], count=1, after_partition=last[1])
    )
    return letters, last if has_more else None, read_count


def _queue_page(views: Views, queue: TopicState, request: DeadLettersRequest, bytes_left: int) -> _Page:
    """Reads a bounded number of stored messages, so a page may be short although more dead letters follow."""
    letters: list[DeadLetter] = []
    last, shows_all = request.after, request.may_read is None or request.may_read(queue.name)
    read_count, count_max = 0, request.limit + SKIPPED_MAX
    for message in stored_after(views, queue, last, count_max + 1):
        if len(letters) == request.limit or read_count == count_max or bytes_left <= 0:
            return letters, last, read_count
        last, read_count = (message.offset, message.partition), read_count + 1
        bytes_left -= _size_of(message)
        is_shown = shows_all or marks.source_queue_topic(read_headers(message.headers)) == request.topic
        if is_shown and _is_wanted(request, message) and is_undeleted(views, queue, message):
            letters.append(replace(_letter(message, queue.config.levels), is_in_queue=True))
    return letters, None, read_count


def origin_of(letter: DeliveredMessage, topic: str) -> str:
    """Returns the topic whose job a dead letter is. One that was published directly counts as a job of `topic`."""
    return read_headers(letter.headers).get(marks.TOPIC, topic)


def _skips_letters(views: Views, request: DeadLettersRequest) -> bool:
    """Whether the list may have to examine many more letters than it shows."""
    topic = views.state.topics.get(request.topic)
    letters = None if topic is None else dead_letters_of(views.state, topic)
    return request.is_filtered or (letters is not None and left_behind_count(letters, request.topic) > 0)


def _is_of_deleted_topic(views: Views, letter: DeliveredMessage) -> bool:
    headers = read_headers(letter.headers)
    return is_left_behind(views.state.topics.get(headers.get(marks.TOPIC, "")), headers.get(marks.ID, ""))


def _is_wanted(request: DeadLettersRequest, message: DeliveredMessage) -> bool:
    if request.wanted.key not in (None, message.key) or is_beyond(message.id, request.end):
        return False
    if request.consumer is None and request.origin is None and not request.wanted.error:
        return True
    headers = read_headers(message.headers)
    return (
        request.consumer in (None, headers.get(marks.CONSUMER))
        and request.origin in (None, headers.get(marks.TOPIC))
        and request.wanted.admits_error(headers.get(marks.ERROR), headers.get(marks.REASON))
    )


def _size_of(message: DeadLetter | DeliveredMessage) -> int:
    return len(message.message) + len(message.headers or b"")


def _letter(message: DeliveredMessage, levels: tuple[str, ...]) -> DeadLetter:
    headers = read_headers(message.headers)
    return DeadLetter(
        id=message.id,
        message=message.message,
        priority=levels[message.level],
        partition_key=message.key,
        headers=marks.own_headers(message.headers),
        died_ms=message.timestamp_ms,
        reason=headers.get(marks.REASON),
        error=headers.get(marks.ERROR),
        consumer=headers.get(marks.CONSUMER),
        delivery_count=_number(headers.get(marks.DELIVERIES)),
        topic=headers.get(marks.TOPIC),
        partition=_number(headers.get(marks.PARTITION)),
        offset=_number(headers.get(marks.OFFSET)),
        original_id=headers.get(marks.ID),
        job_id=marks.job_id_of(headers.get(marks.ID, message.id), message.headers),
    )


def _number(text: str | None) -> int | None:
    """Parses a header as a number. Returns None if it is not one, because a publisher may have written anything."""
    is_number = text is not None and text.isascii() and text.isdigit() and len(text) < _DIGITS_MAX
    return int(text) if text is not None and is_number else None
