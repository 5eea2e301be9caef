"""Move tasks: they move the visible messages of a dead-letter queue to their sources, or to one destination.

A task takes its messages as a receive would, and the same entry appends them elsewhere, so each message is always in
exactly one queue. The leader continues a task like a redrive, in bounded steps and at its rate (P12, P15).

A single message can also be returned by its id, wherever it is in the queue. The queue then treats it as received and
deleted.
"""

from functools import partial

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Done, Refused
from falconq_cluster.server.machine.commands.consumers import Redriven
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER, LeasePull, Range
from falconq_cluster.server.machine.commands.edit import RedriveFromQueue
from falconq_cluster.server.machine.commands.sqs import StartLimitedMove, StartMove
from falconq_cluster.server.machine.delivery.consumers import add_in_flight, drop_in_flight
from falconq_cluster.server.machine.delivery.key_index import is_indexed, take_out_of_turn
from falconq_cluster.server.machine.delivery.rates import waits_for_rate
from falconq_cluster.server.machine.delivery.retries import recall, store_idle, unsettled
from falconq_cluster.server.machine.delivery.taken import TakenBits
from falconq_cluster.server.machine.events import Event, LeftUndone
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record, read_headers, write_headers
from falconq_cluster.server.machine.format.sqs_messages import FIRST_RECEIVE_MS, MESSAGE_ID, RECEIVES, SENT_MS
from falconq_cluster.server.machine.format.topic_rows import MoveStatus, MoveTask, QueueRow, RedriveRow
from falconq_cluster.server.machine.operations.consumers import refusal_of_deletion
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import (
    TOPIC,
    Mover,
    is_retry,
    job_of,
    source_queue_topic,
    without_marks,
)
from falconq_cluster.server.machine.operations.dead_letters.history import note_redriven, with_job_id
from falconq_cluster.server.machine.operations.dead_letters.redrive import redrive_on
from falconq_cluster.server.machine.operations.edit import find_stored, not_found, ordinal_of, refusal_of_edit
from falconq_cluster.server.machine.operations.leases.pull_and_settle import NONCE_BYTES, lease_pull
from falconq_cluster.server.machine.operations.preamble import advance
from falconq_cluster.server.machine.room.quota_refusals import QUOTA_EXCEEDED, refusal_of_moved
from falconq_cluster.server.machine.state.leases_in_flight import Phase
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import CHECKED_MOVES_VERSION

RATE_MAX = 500
TASKS_MAX = 10
_MOVES_EACH = 4
"""A task charges each message as this many moves to the entry's budget. It leases, settles and appends the message,
which writes as many keys as that many moves of ordinary dead letters."""
_HISTORY = (MESSAGE_ID, SENT_MS, RECEIVES, FIRST_RECEIVE_MS)
"""A moved message is a new one, so it loses these headers."""
_STAYS = {
    MoveStatus.RUNNING: ("overloaded", "many dead letters are being moved at this moment; retry a little later"),
    MoveStatus.NO_SOURCE: ("bad_request", "it did not come from a queue that uses this one; receive and delete it"),
    MoveStatus.NO_DESTINATION: ("bad_request", "the queue that it came from no longer exists"),
    MoveStatus.OVER_QUOTA: (QUOTA_EXCEEDED, "the queue that it came from has used up its quota storedBytes"),
}
"""The error code and the explanation if one message can't return."""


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
    """Starts a task for as many messages as are visible now, up to its limit."""
    if topic.redrive_left:
        rule = "Only one active task is allowed for a source queue arn at a given time."
        return Refused("already_exists", f"There is already a task running. {rule}")
    if not 0 <= operation.rate <= RATE_MAX or operation.destination == topic.name:
        return Refused("bad_request", f"a task moves 1 to {RATE_MAX} messages a second, to another queue")
    count = visible_count(topic, tx.elapsed_ms)
    if isinstance(operation, StartLimitedMove):
        count = min(count, max(operation.count_max, 0))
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
    """Moves the next messages of the move task that is emptying this dead-letter queue."""
    redrive_on(tx, topic, _move_visible)


def redrive_from_queue(tx: Transaction, operation: RedriveFromQueue) -> Redriven | Refused:
    """Returns one visible message to the queue that it came from, or changes nothing."""
    if (refusal := refusal_of_edit(tx, operation)) is not None:
        return refusal
    topic = tx.state.topics[operation.topic]
    found = not_found(operation, "it is no queue") if topic.sqs is None else find_stored(tx, topic, operation)
    if isinstance(found, Refused):
        return found
    consumer, partition, ordinal = topic.consumers[SQS_CONSUMER], found.partition, ordinal_of(tx, found)
    level, cursor = partition.levels[found.level], consumer.cursors_of(partition)[found.level]
    stays = f"message {operation.log_index}.{operation.number} stays in the dead-letter queue {topic.name!r}"
    advance(tx, topic, consumer)
    held = unsettled(tx.key_store.rows, topic, consumer, partition.number, found.offset)
    if held is None:
        if ordinal < cursor.delivered_count or TakenBits(tx.key_store, consumer, level, cursor).read(ordinal, 1):
            return not_found(operation, "it was deleted or redriven")
        if is_indexed(cursor, ordinal) and (refusal := refusal_of_deletion(tx)) is not None:
            return refusal
    elif held.phase is Phase.DEAD:
        return not_found(operation, "it is moving to another dead-letter queue")
    elif held.phase is Phase.LEASED:
        return Refused("already_delivered", f"{stays}: a client has received it; retry when it is visible again")
    mover = Mover(tx)
    source = _move(tx, topic, Range(partition.number, found.level, found.batch.base, found.offset, 1), "", mover)
    if isinstance(source, MoveStatus):
        code, reason = _STAYS[source]
        return Refused(code, f"{stays}: {reason}")
    if held is None:
        take_out_of_turn(tx, topic, consumer, partition, found.level, ordinal)
        topic.note_settled(partition.number, found.level, found.batch.base, found.offset + 1, tx.elapsed_ms)
    else:
        drop_in_flight(tx, topic, consumer, recall(tx, topic, consumer, held))
        store_idle(tx, topic, consumer)
    mover.close()
    return Redriven(source.name, topic.name, 1)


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
    earlier: list[Event] = []
    if tx.state.cluster.version >= CHECKED_MOVES_VERSION:
        # Below, any event of the pull counts as progress. A restarted node announces ready messages once more, so let
        # that happen before the pull.
        advance(tx, topic, consumer)
        # Set the entry's earlier events aside, or they could hide an equal event of the pull.
        earlier, tx.events = tx.events, []
    events_count = len(tx.events)
    pull = LeasePull(NO_DEADLINE, topic.name, SQS_CONSUMER, count_max, tx.move_bytes_left, 0, 0, bytes(NONCE_BYTES), 0)
    leased = lease_pull(tx, pull)
    has_events = len(tx.events) > events_count
    tx.events[:0] = earlier
    if isinstance(leased, Refused):
        _update_task(topic, 0, MoveStatus.OVER_QUOTA)
        return 0, False
    assert topic.sqs is not None
    mover, moved_count, named = Mover(tx), 0, topic.sqs.tasks[0].destination
    stop: MoveStatus | None = None
    for found in (each.messages for each in leased.ranges):
        for offset in range(found.offset, found.offset + found.count):
            held = consumer.in_flight.get(found.partition, offset)
            assert held is not None
            if stop is None:
                message = Range(held.partition, held.row.level, held.row.batch_offset, offset, 1)
                outcome = _move(tx, topic, message, named, mover)
                stop = outcome if isinstance(outcome, MoveStatus) else None
            if stop is None:
                drop_in_flight(tx, topic, consumer, held)
                moved_count += 1
            else:
                released = replace(held.row, nonce=b"", until_ms=tx.elapsed_ms)
                add_in_flight(tx, topic, consumer, (found.partition, offset), released)
    mover.close()
    tx.move_count_left = max(tx.move_count_left - (_MOVES_EACH * count_max - moved_count), 0)
    # If the pull emitted events, it has made progress even without a message, so the next step may find one.
    is_stuck = not has_events and not waits_for_rate(topic, consumer, tx.elapsed_ms)
    is_over = moved_count == topic.redrive_left or is_stuck
    status = stop or (MoveStatus.COMPLETED if is_over else MoveStatus.RUNNING)
    _update_task(topic, moved_count, status)
    return moved_count, status is MoveStatus.RUNNING


def _move(tx: Transaction, topic: TopicState, message: Range, named: str, mover: Mover) -> TopicState | MoveStatus:
    """Adds the message to the mover, for the named queue or else its source, and returns that queue's topic.

    If the message has to stay, the result is the status that a task then has.
    """
    level = topic.partitions[message.partition].levels[message.level]
    if not mover.has_room_for(level, message.batch_offset, message.offset, is_first_free=True):
        return MoveStatus.RUNNING
    letter = mover.read(level, message.batch_offset, message.offset)
    record, headers = letter.record, read_headers(letter.record.headers)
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
    kept = with_job_id(tx, destination, kept, job_of(headers), letter.id)
    packed = pack_record(record.message, record.key, write_headers(kept))
    if refusal_of_moved(tx, destination, mover.bytes_for(destination) + len(packed)) is not None:
        return MoveStatus.OVER_QUOTA
    partition = message.partition % len(destination.partitions)
    then = partial(note_redriven, tx, destination, job_of(headers), letter.id, packed)
    number = min(message.level, len(destination.config.levels) - 1)
    mover.add(destination, partition, number, packed, then, is_retry=is_retry(tx, destination, partition, headers))
    return destination
