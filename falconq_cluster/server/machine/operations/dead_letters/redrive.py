"""Redrive: dead letters move back to the topics that they came from.

Rules (P12, P15):
- A dead letter leaves the dead-letter topic by the entry that appends it to its topic, so it is always in one of them.
- It keeps its message, key, level and own headers; one header names the consumer that failed to process it.
- A redrive can send it only to the consumer that failed. All other consumers then skip it, including those created
  later. If that consumer no longer exists, it stays a dead letter, and a redrive of many puts it back at the end of the
  dead-letter topic. The same holds for one that a deleted topic has left behind, once its name is in use again.
- A redrive moves the dead letters that were there when it began, the most urgent level first, then the oldest. Messages
  that fail again meanwhile stay.
- With a rate, the entry's elapsed time says how many may go, so a new leader goes on at the same pace.
- Builds before 0.1.0 did not remove redriven dead letters, but only moved the cursor of the consumer `_redrive` past
  them. A redrive removes those without moving them a second time.
"""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.consumers import NOTHING, Redrive, Redriven, RedriveToFailed
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER
from falconq_cluster.server.machine.commands.edit import RedriveMessage, RedriveMessageToFailed
from falconq_cluster.server.machine.delivery.rates import wait_ms
from falconq_cluster.server.machine.events import LeftUndone
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record, read_batch_header, read_headers, write_headers
from falconq_cluster.server.machine.format.topic_rows import RedriveRow
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import (
    CONSUMER,
    ID,
    PARTITION,
    TOPIC,
    MovedMessage,
    Mover,
    is_retry,
    job_of,
    without_marks,
)
from falconq_cluster.server.machine.operations.dead_letters.history import (
    is_flow_cancelled,
    note_letter_moved,
    note_redriven,
    with_job_id,
)
from falconq_cluster.server.machine.operations.dead_letters.left_behind import (
    is_left_behind,
    left_behind_count,
    note_other_gone,
)
from falconq_cluster.server.machine.operations.edit import (
    find_stored,
    not_found,
    note_taken_out,
    refusal_of_edit,
    take_stored,
)
from falconq_cluster.server.machine.operations.preamble import expired
from falconq_cluster.server.machine.operations.retention import Trimming
from falconq_cluster.server.machine.room.quota_refusals import refusal_of_redriven
from falconq_cluster.server.machine.state.levels import Cursor, LevelState
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import dead_letter_topic
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import CHECKED_REDRIVE_VERSION, CLOCK_STEPS_VERSION, LEGACY_DATA_VERSION

RATE_MAX = 10_000
"""The highest rate in messages a second. A redrive without a rate reaches about this speed."""
_ONE = 1000
"""Moving one message costs this much of a redrive's credit, which is counted in thousandths of a message."""
_BURST_PARTS = 10
"""Unused credit accumulates for at most a tenth of a second."""
_DIGITS_MAX = 9
"""More digits than any partition number has."""
LEGACY_CONSUMER = "_redrive"


def redrive(tx: Transaction, operation: Redrive) -> Redriven | Refused:
    """Starts a redrive, which replaces any that is in progress. The result says how many dead letters will move."""
    topic = tx.state.topics.get(operation.topic)
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    if topic is None:
        return Refused("topic_not_found", f"there is no topic {operation.topic[:200]!r}")
    if not 0 <= operation.rate <= RATE_MAX:
        return Refused("bad_request", f"a redrive moves 1 to {RATE_MAX} messages a second, not {operation.rate}")
    name = dead_letter_topic(topic.name, topic.config)
    dead_topic = tx.state.topics.get(name)
    if dead_topic is None or not dead_topic.is_dead_letters:
        return Redriven(topic.name, name, 0)
    moved_count = sum(
        max(0, _legacy_cursor(tx, dead_topic, partition.number, number).delivered_count - level.trimmed_count)
        for partition in dead_topic.partitions
        for number, level in enumerate(partition.levels)
    )
    staying_count = moved_count + left_behind_count(dead_topic, topic.name)
    waiting = max(0, dead_topic.retained_count - dead_topic.tombstone_count - staying_count)
    count = 0 if operation.count_max == NOTHING else min(operation.count_max or waiting, waiting)
    if count and (refusal := refusal_of_redriven(tx, topic, 1)) is not None:
        return refusal
    if count or dead_topic.redrive_left:
        dead_topic.redrive_left, dead_topic.redrive_to = count, topic.name
        dead_topic.redrive = RedriveRow(tx.log_time_ms, operation.rate, _ONE, tx.elapsed_ms)
        dead_topic.redrive_index = tx.id_index if tx.state.cluster.version >= CLOCK_STEPS_VERSION else 0
        dead_topic.redrives_to_failed = isinstance(operation, RedriveToFailed)
        redrive_on(tx, dead_topic)
        if dead_topic.redrive_left:
            tx.events.append(LeftUndone((), (name,)))
    return Redriven(topic.name, name, count)


def redrive_message(tx: Transaction, operation: RedriveMessage) -> Redriven | Refused:
    """Moves one dead letter back and leaves a tombstone at its offset, or changes nothing."""
    if (refusal := refusal_of_edit(tx, operation)) is not None:
        return refusal
    topic = tx.state.topics[operation.topic]
    dead_topic = tx.state.topics.get(dead_letter_topic(topic.name, topic.config))
    if dead_topic is None or not dead_topic.is_dead_letters:
        return not_found(operation, "it has no dead letters")
    found = find_stored(tx, dead_topic, operation)
    if isinstance(found, Refused):
        return found
    mover, level = Mover(tx), found.partition.levels[found.level]
    if not mover.has_room_for(level, found.batch.base, found.offset, is_first_free=True):
        return Refused("overloaded", "many dead letters are being moved at this moment; retry a little later")
    letter = mover.read(level, found.batch.base, found.offset)
    back = _Return(tx, dead_topic, letter, topic.name, is_to_failed=isinstance(operation, RedriveMessageToFailed))
    if back.is_left_behind:
        return not_found(operation, "it belongs to a deleted topic")
    if is_flow_cancelled(tx, back.origin, back.job, letter.id):
        text = f"the job of dead letter {letter.id} belongs to a cancelled flow, so it can't run again"
        return Refused("precondition_failed", f"{text}; delete the dead letter, and publish the work anew")
    if back.must_stay:
        text = f"dead letter {letter.id} failed in consumer {back.job[1][:200]!r}, which no longer exists"
        advice = "create it with the start 'latest', so that it repeats no finished job, and redrive again"
        return Refused("consumer_not_found", f"{text}; {advice}")
    taken = refusal_of_redriven(tx, back.origin, len(back.record)) or take_stored(tx, dead_topic, found)
    if isinstance(taken, Refused):
        return taken
    note_taken_out(tx, dead_topic, operation)
    note_other_gone(tx, dead_topic)
    back.add_to(mover, found.level)
    mover.close()
    return Redriven(topic.name, dead_topic.name, 1)


def redrive_wait_ms(dead_topic: TopicState, elapsed_ms: int) -> int:
    """Time until the next dead letter may go, by the rates of the redrive and of an SQS queue. Reads only."""
    if dead_topic.sqs is not None and (limited_ms := wait_ms(dead_topic.consumers[SQS_CONSUMER], elapsed_ms)):
        return limited_ms
    rate = dead_topic.redrive.rate
    missing = _ONE - _credit(dead_topic.redrive, elapsed_ms) if rate else 0
    return -(-missing // rate) if missing > 0 else 0


def redrive_on(
    tx: Transaction,
    dead_topic: TopicState,
    move: Callable[[Transaction, TopicState, int], tuple[int, bool]] | None = None,
) -> None:
    """Moves as many dead letters as the entry's budget and the redrive's rate allow.

    If `move` is given, it moves them in place of `_move_oldest`.
    """
    pace = dead_topic.redrive
    if dead_topic.redrive_to not in tx.state.topics:
        dead_topic.redrive_left = 0
    credit = _credit(pace, tx.elapsed_ms)
    count_max = min(dead_topic.redrive_left, credit // _ONE) if pace.rate else dead_topic.redrive_left
    if count_max:
        moved_count, has_more = (move or _move_oldest)(tx, dead_topic, count_max)
        dead_topic.redrive_left = dead_topic.redrive_left - moved_count if has_more else 0
        dead_topic.redrive = replace(pace, credit=credit - moved_count * _ONE if pace.rate else 0, at_ms=tx.elapsed_ms)
        tx.state.watch(dead_topic)
    tx.put(keys.topic_key(dead_topic.name), dead_topic.row())


def _credit(pace: RedriveRow, elapsed_ms: int) -> int:
    """Returns how much the rate allows to move at this time, in thousandths of a message."""
    most = max(pace.rate * _ONE // _BURST_PARTS, _ONE)
    return min(pace.credit + (elapsed_ms - pace.at_ms) * pace.rate, most)


def _move_oldest(tx: Transaction, dead_topic: TopicState, count_max: int) -> tuple[int, bool]:
    """Moves up to `count_max` dead letters; returns how many, and whether some may be left that could go."""
    trimming, mover, count = Trimming(tx, dead_topic), Mover(tx), 0
    level_ids = (
        ((partition.number, number), partition.levels[number])
        for number in reversed(range(len(dead_topic.config.levels)))
        for partition in dead_topic.partitions
    )
    for level_id, level in level_ids:
        moved_to = _legacy_cursor(tx, dead_topic, *level_id).next_offset
        while level.retained_count:
            batch = trimming.first_batch(level_id, level)
            if _is_after_redrive(tx, dead_topic, level, batch):
                break
            offset = max(level.trimmed_to, batch.base)
            is_gone = offset < moved_to or batch.is_cancelled or batch.is_expired(tx.log_time_ms)
            has_room = tx.move_count_left > 0 and (
                is_gone or mover.has_room_for(level, batch.base, offset, is_first_free=True)
            )
            if count == count_max or not has_room:
                mover.close()
                return count, True
            if is_gone:
                tx.move_count_left -= 1
                trimming.drop(level_id, level, (moved_to if offset < moved_to else batch.end) - offset)
                continue
            back = _move(tx, dead_topic, level_id, level, offset, batch.base, mover)
            if back is None:
                mover.close()
                return count, False
            trimming.drop(level_id, level, 1)
            note_other_gone(tx, dead_topic)
            count += not back.is_left_behind
    mover.close()
    return count, False


def _is_after_redrive(tx: Transaction, dead_topic: TopicState, level: LevelState, batch: keys.RecordBatch) -> bool:
    """Whether the batch's messages died after the redrive began, so that they stay."""
    # If the redrive goes only to the failed consumers, compare log indexes instead of times. Such a redrive appends the
    # letters of missing consumers to the dead-letter topic again, perhaps with its own start time as their timestamp.
    if not dead_topic.redrives_to_failed:
        if tx.state.clock.published_ms(batch.stamp_ms, tx.log_time_ms) <= dead_topic.redrive.until_ms:
            return False
        if not tx.state.clock.set_back_ms:
            return True
    index = batch.entered_index or read_batch_header(tx.stored(keys.batch_key(level.prefix, batch))).log_index
    return index >= dead_topic.redrive_index


def _legacy_cursor(tx: Transaction, dead_topic: TopicState, partition: int, level: int) -> Cursor:
    """Returns how far a build before 0.1.0 has redriven this level, or an empty cursor if none has."""
    consumer = dead_topic.consumers.get(LEGACY_CONSUMER)
    if consumer is None or tx.state.cluster.version < LEGACY_DATA_VERSION:
        return Cursor()
    cursors = consumer.cursors.get(partition, [])
    return cursors[level] if level < len(cursors) else Cursor()


def _move(
    tx: Transaction,
    dead_topic: TopicState,
    level_id: tuple[int, int],
    level: LevelState,
    offset: int,
    base: int,
    mover: Mover,
) -> _Return | None:
    """Moves one dead letter. Returns None if it does not fit into its topic's quota, which ends the redrive."""
    letter = mover.read(level, base, offset)
    back = _Return(tx, dead_topic, letter, dead_topic.redrive_to, is_to_failed=dead_topic.redrives_to_failed)
    if back.must_stay:
        record = pack_record(letter.record.message, letter.record.key, letter.record.headers)
        mover.add(dead_topic, *level_id, record, partial(note_letter_moved, tx, back.origin, back.job, letter.id))
    elif refusal_of_redriven(tx, back.origin, mover.bytes_for(back.origin) + len(back.record)) is None:
        back.add_to(mover, level_id[1])
    else:
        return None
    return back


class _Return:
    """Decides to which topic, partition and consumer a dead letter returns, and builds its new record.

    It goes to the topic `fallback` if its headers name no valid topic of origin.
    """

    def __init__(
        self, tx: Transaction, dead_topic: TopicState, letter: MovedMessage, fallback: str, *, is_to_failed: bool
    ) -> None:
        headers = read_headers(letter.record.headers)
        origin = tx.state.topics.get(headers.get(TOPIC, ""))
        self.is_left_behind = is_left_behind(origin, headers.get(ID, ""))
        if origin is None or origin is dead_topic or _is_foreign(tx, origin, dead_topic):
            origin = tx.state.topics[fallback]
        kept = without_marks(headers)
        if CONSUMER in headers:
            kept[CONSUMER] = headers[CONSUMER]
        self.origin, self.job = origin, job_of(headers)
        kept = with_job_id(tx, origin, kept, self.job, letter.id)
        self.record = pack_record(letter.record.message, letter.record.key, write_headers(kept))
        # A message that was published into the dead-letter topic names no consumer, and none has received it yet.
        consumer = self.job[1] if is_to_failed else ""
        self.must_stay = self.is_left_behind or (bool(consumer) and consumer not in origin.consumers)
        self._partition = _known_partition(origin, headers.get(PARTITION, ""))
        self._is_retry = is_retry(tx, origin, self._partition, headers)
        self._only_for = keys.consumer_hash(consumer) if consumer else 0
        self._then = partial(note_redriven, tx, origin, self.job, letter.id, self.record, only_for=self._only_for)

    def add_to(self, mover: Mover, level: int) -> None:
        level = min(level, len(self.origin.config.levels) - 1)
        mover.add(self.origin, self._partition, level, self.record, self._then, self._only_for, is_retry=self._is_retry)


def _is_foreign(tx: Transaction, origin: TopicState, dead_topic: TopicState) -> bool:
    """Whether `origin` sends its dead letters to another topic than `dead_topic`.

    The name of `origin` comes from a header, which a publisher may have forged.
    """
    is_checked = tx.state.cluster.version >= CHECKED_REDRIVE_VERSION
    return is_checked and dead_letter_topic(origin.name, origin.config) != dead_topic.name


def _known_partition(topic: TopicState, number: str) -> int:
    """The partition of this number, or 0: the header may come from a publisher and hold anything."""
    if not number.isascii() or not number.isdigit() or len(number) > _DIGITS_MAX:
        return 0
    return int(number) if int(number) < len(topic.partitions) else 0
