"""Finds the dead letters of SQS queues, which lie in another queue instead of a dead-letter topic.

A dead-letter queue is an ordinary queue, so its topic may still store messages that a client has deleted. Only those
that its consumer `sqs` has not settled are dead letters.
"""

from collections.abc import Iterator
from heapq import nsmallest

from msgspec.structs import replace

from falconq_cluster.server.broker.api.sqs_queues import QueueSummary
from falconq_cluster.server.broker.api.topics import TopicInfo
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER
from falconq_cluster.server.machine.format.topic_rows import MoveStatus
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import dead_letter_queue
from falconq_cluster.server.machine.state.sqs_queues import is_fifo, queue_name
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.views.delivery_state import MessagePosition
from falconq_cluster.server.machine.views.job_states import ENDED
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from falconq_cluster.server.machine.views.sqs_queues import QueueViews
from falconq_cluster.server.machine.views.topics import Views

_FAILURES = {
    MoveStatus.NO_DESTINATION: "the queue that a message came from no longer exists",
    MoveStatus.NO_SOURCE: "a message did not come from a queue that uses it; receive and delete that message",
    MoveStatus.OVER_QUOTA: "a quota is used up",
}


def dead_letter_queue_of(state: State, name: str) -> TopicState | None:
    """Returns the topic of the queue's dead-letter queue, or None if it has none or is no queue."""
    topic = state.topics.get(name)
    if topic is None or topic.sqs is None:
        return None
    return dead_letter_queue(state, topic, topic.consumers[SQS_CONSUMER])


def is_dead_letter_queue(state: State, topic: TopicState) -> bool:
    return topic.sqs is not None and topic.name in state.sqs_queues.sources


def undeleted_count(state: State, queue: TopicState) -> int:
    """Counts the messages that no client has deleted. Whether they are visible or hidden now does not matter."""
    counts = QueueViews(state).counts(queue.name, queue.consumers[SQS_CONSUMER].in_flight.now_ms)
    return counts.visible + counts.hidden


def move_failure(queue: TopicState) -> str | None:
    """Explains why the latest redrive from this queue (an SQS move task) has stopped early, or returns None."""
    return _FAILURES.get(queue.sqs.tasks[0].status) if queue.sqs is not None and queue.sqs.tasks else None


def queue_summary(state: State, name: str) -> QueueSummary | None:
    """Returns None unless the topic is a queue."""
    topic, target = state.topics.get(name), dead_letter_queue_of(state, name)
    if topic is None or topic.sqs is None:
        return None
    config = topic.sqs.config
    return QueueSummary(
        name=queue_name(name),
        is_fifo=is_fifo(name),
        visibility_ms=config.visibility_ms,
        delay_ms=config.delay_ms,
        dead_letter_queue=None if target is None else target.name,
        receives_max=None if target is None else config.receives_max,
        is_dead_letter_queue=is_dead_letter_queue(state, topic),
    )


def with_queue(state: State, topic: TopicInfo) -> TopicInfo:
    """If the topic is an SQS queue, adds the queue's settings and counts the messages of its dead-letter queue."""
    summary, target = queue_summary(state, topic.topic), dead_letter_queue_of(state, topic.topic)
    if summary is None:
        return topic
    count = topic.dead_letter_count + (0 if target is None else undeleted_count(state, target))
    return replace(topic, queue=summary, dead_letter_count=count)


def stored_after(views: Views, queue: TopicState, after: tuple[int, int], count: int) -> Iterator[DeliveredMessage]:
    """Yields up to `count` stored messages after this (offset, partition), and skips no undeleted message.

    Below the first undelivered offset, it reads only the messages that are in flight or wait for a retry. A scan there
    would be slow, because one undeleted message can keep millions of deleted ones in the store.
    """
    name, partitions = queue.name, range(len(queue.partitions))
    undelivered = min(views.next_offset(name, SQS_CONSUMER, partition) or 0 for partition in partitions)
    start = (undelivered, -1)
    while count > 0 and after < start:
        held = [(each.offset, each.partition) for each in queue.consumers[SQS_CONSUMER].in_flight]
        held += views.consumers.stored_retries(name, SQS_CONSUMER, after[0], count + 1)
        places = nsmallest(count, (place for place in held if after < place < start))
        after = places[-1] if len(places) == count else start
        for offset, partition in places:
            if (message := views.message_at(name, partition, offset)) is not None:  # Retention may have removed it.
                count -= 1
                yield message
    while count > 0:
        part = views.peek(name, partition=None, offset=after[0], count=count, after_partition=after[1])
        if not part:
            return
        yield from part
        after, count = (part[-1].offset, part[-1].partition), count - len(part)


def is_undeleted(views: Views, queue: TopicState, message: DeliveredMessage) -> bool:
    """Whether this stored message is still in the queue, which means that no client has deleted or redriven it."""
    log_index, number = map(int, message.id.split("."))
    place = MessagePosition(message.partition, message.level, message.offset)
    if views.messages.at(queue, (log_index, number), place, 0) is None:
        return False
    job = views.jobs(0).follow(queue.name, log_index, number, place, SQS_CONSUMER)
    return job is not None and (
        job.together.status == "expired" or (job.together.status not in ENDED and not job.together.redrive_count)
    )
