"""Move tasks: they move the visible messages of a dead-letter queue to their sources, or to one destination.

A task takes its messages as a receive would, and the same entry appends them elsewhere, so each message is always in
exactly one queue. The leader continues a task like a redrive, in bounded steps and at its rate (P12, P15).
"""

from __future__ import annotations

from msgspec.structs import replace

from falconq_cluster.machine.commands.base import NO_DEADLINE, Done, Refused
from falconq_cluster.machine.commands.deliver import SQS_CONSUMER, LeasePull
from falconq_cluster.machine.commands.sqs import StartMove
from falconq_cluster.machine.delivery.consumers import add_in_flight, drop_in_flight
from falconq_cluster.machine.events import LeftUndone
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.format.rows import MoveStatus, MoveTask, QueueRow, RedriveRow
from falconq_cluster.machine.format.sqs_messages import FIRST_RECEIVE_MS, MESSAGE_ID, RECEIVES, SENT_MS
from falconq_cluster.machine.operations.dead_letters.dead_letters import (
    TOPIC,
    Mover,
    read_headers,
    source_queue_topic,
    without_marks,
    write_headers,
)
from falconq_cluster.machine.operations.dead_letters.redrive import redrive_on
from falconq_cluster.machine.operations.leases.pull_and_settle import NONCE_BYTES, advance, lease_pull
from falconq_cluster.machine.operations.quota_refusals import refusal_of_moved
from falconq_cluster.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.machine.state.state import TopicState
from falconq_cluster.machine.transaction import Transaction
from falconq_cluster.machine.versions import CHECKED_MOVES_VERSION

RATE_MAX = 500
TASKS_MAX = 10
_MOVES_EACH = 4
"""A message is leased, settled and appended, which writes as many keys as this number of plain moves."""
_HISTORY = (MESSAGE_ID, SENT_MS, RECEIVES, FIRST_RECEIVE_MS)
"""A moved message is a new one, so it loses these headers."""


def visible_count(topic: TopicState, elapsed_ms: int) -> int:
    """Counts the messages of the queue that are neither hidden nor delayed at this time."""
    consumer = topic.consumers[SQS_CONSUMER]
    undelivered_count = sum(
        cursor.left_count(level)
        for partition in topic.partitions
        for level, cursor in zip(partition.levels, consumer.cursors_of(partition), strict=True)
    )
    return undelivered_count + consumer.unsettled_count - consumer.in_flight.leased_count_at(elapsed_ms)


def start_move(tx: Transaction, topic: TopicState, queue: QueueRow, operation: StartMove) -> Done | Refused:
    """Starts a task for as many messages as are visible now."""
    if topic.redrive_left:
        rule = "Only one active task is allowed for a source queue arn at a given time."
        return Refused("already_exists", f"There is already a task running. {rule}")
    if not 0 <= operation.rate <= RATE_MAX or operation.destination == topic.name:
        return Refused("bad_request", f"a task moves 1 to {RATE_MAX} messages a second, to another queue")
    count = visible_count(topic, tx.elapsed_ms)
    status = MoveStatus.RUNNING if count else MoveStatus.COMPLETED
    task = MoveTask(operation.task_id, operation.destination, operation.rate, tx.log_time_ms, count, 0, status)
    topic.sqs = replace(queue, tasks=(task, *queue.tasks[: TASKS_MAX - 1]))
    topic.redrive_left, topic.redrive_to = count, topic.name
    topic.redrive = RedriveRow(tx.log_time_ms, operation.rate, 0, tx.elapsed_ms)
    tx.put(keys.topic_key(topic.name), topic.row())
    if count:
        tx.events.append(LeftUndone((), (topic.name,)))
    return Done()


def cancel_move(tx: Transaction, topic: TopicState, queue: QueueRow, task_id: str) -> Done:
    """Ends the task if it is still running. The messages that it has moved stay where they are."""
    if topic.redrive_left and queue.tasks[0].id == task_id:
        topic.redrive_left = 0
        _update_task(topic, 0, MoveStatus.CANCELLED)
        tx.put(keys.topic_key(topic.name), topic.row())
    return Done()


def move_on(tx: Transaction, topic: TopicState) -> None:
    """Continues the queue's running task."""
    redrive_on(tx, topic, _move_visible)


def _update_task(topic: TopicState, moved_count: int, status: MoveStatus) -> None:
    assert topic.sqs is not None
    task, *earlier = topic.sqs.tasks
    task = replace(task, moved_count=task.moved_count + moved_count, status=status)
    topic.sqs = replace(topic.sqs, tasks=(task, *earlier))


def _move_visible(tx: Transaction, topic: TopicState, count_max: int) -> tuple[int, bool]:
    """Moves up to `count_max` messages. Returns their number, and whether the task is still running."""
    count_max = min(count_max, tx.move_count_left // _MOVES_EACH)
    if count_max < 1 or tx.move_bytes_left < 1:
        return 0, True
    consumer = topic.consumers[SQS_CONSUMER]
    if tx.state.cluster.version >= CHECKED_MOVES_VERSION:
        advance(tx, topic, consumer)  # A restarted node announces ready messages again, which is no progress.
    events_count = len(tx.events)
    pull = LeasePull(NO_DEADLINE, topic.name, SQS_CONSUMER, count_max, tx.move_bytes_left, 0, 0, bytes(NONCE_BYTES), 0)
    leased = lease_pull(tx, pull)
    if isinstance(leased, Refused):
        _update_task(topic, 0, MoveStatus.OVER_QUOTA)
        return 0, False
    mover, moved_count = Mover(tx), 0
    stop: MoveStatus | None = None
    for found in (each.messages for each in leased.ranges):
        for offset in range(found.offset, found.offset + found.count):
            held = consumer.in_flight.get(found.partition, offset)
            assert held is not None
            if stop is None and (stop := _move(tx, topic, held, mover)) is None:
                drop_in_flight(tx, topic, consumer, held)
                moved_count += 1
            else:
                released = replace(held.row, nonce=b"", until_ms=tx.elapsed_ms)
                add_in_flight(tx, topic, consumer, (found.partition, offset), released)
    mover.close()
    tx.move_count_left = max(tx.move_count_left - (_MOVES_EACH * count_max - moved_count), 0)
    # A pull that did something without delivering may get further in the next step.
    is_over = moved_count == topic.redrive_left or len(tx.events) == events_count
    status = stop or (MoveStatus.COMPLETED if is_over else MoveStatus.RUNNING)
    _update_task(topic, moved_count, status)
    return moved_count, status is MoveStatus.RUNNING


def _move(tx: Transaction, topic: TopicState, held: InFlightMessage, mover: Mover) -> MoveStatus | None:
    """Adds the message to the mover, or returns the task's status if it has to stay."""
    assert topic.sqs is not None
    level = topic.partitions[held.partition].levels[held.row.level]
    if not mover.has_room_for(level, held.row.batch_offset, held.offset, is_first_free=True):
        return MoveStatus.RUNNING
    record = mover.read(level, held.row.batch_offset, held.offset).record
    headers, named = read_headers(record.headers), topic.sqs.tasks[0].destination
    is_checked = tx.state.cluster.version >= CHECKED_MOVES_VERSION
    source = source_queue_topic(headers) if is_checked else headers.get(TOPIC)
    if not named and source is None:
        return MoveStatus.NO_SOURCE
    destination = tx.state.topics.get(named or source or "")
    if destination is None or destination.sqs is None:
        return MoveStatus.NO_DESTINATION
    if not named and destination.sqs.config.dead_letter_topic != topic.name:
        return MoveStatus.NO_SOURCE
    kept = {name: value for name, value in without_marks(headers).items() if name not in _HISTORY}
    packed = pack_record(record.message, record.key, write_headers(kept))
    if refusal_of_moved(tx, destination, mover.bytes_for(destination) + len(packed)) is not None:
        return MoveStatus.OVER_QUOTA
    partition = held.partition % len(destination.partitions)
    mover.add(destination, partition, min(held.row.level, len(destination.config.levels) - 1), packed)
    return None
