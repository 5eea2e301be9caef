"""The history of a job that has died: its id leads to its dead letter, and after a redrive to the new message.

A dead letter and a redriven message have ids of their own, so each death leaves a row under the id that died. A job
that dies again has a chain of them. All messages get these rows, whether or not their outcomes are kept.

Rules (P25):
- A row stays while its message, its dead letter or the redriven copy may still exist. These can be removed in many
  ways, also in another topic, so a timer checks for them at growing intervals.
- A publisher can write any header. A redrive therefore continues a history only if the row names this very dead letter.
"""

import re

from msgspec.structs import replace

from falconq_cluster.server.machine.delivery.facts import drop_notes, note_published
from falconq_cluster.server.machine.delivery.flow_lives import open_flow, revive_flow
from falconq_cluster.server.machine.delivery.flows import first_of, is_in_cancelled_flow, note_step_redriven
from falconq_cluster.server.machine.delivery.outcomes import (
    announce,
    count_dead,
    has_room_for_outcomes,
    keep_outcomes,
    note_end,
    runs_at,
    set_timer,
)
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import ClockRow
from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.format.job_rows import (
    PAGE_BITS,
    PAGE_SIZE,
    DeadRow,
    End,
    Ending,
    JobRun,
    JobsRow,
    Stored,
)
from falconq_cluster.server.machine.format.keys import Kept, KeptKind
from falconq_cluster.server.machine.format.records import JOB_ID, iter_records, read_headers, record_keys
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.format.topic_rows import PlacedRow
from falconq_cluster.server.machine.operations.delayed.waiting import LastKey, find_waiting
from falconq_cluster.server.machine.operations.splitting import find_placed
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import STEPPED_SWEEPS_VERSION

CHECK_MS_MIN = 600_000
CHECK_MS_MAX = 86_400_000
_CANCELLED_MS_MIN = 10_000
"""The history of a kept job that was cancelled is first checked when its keep time is over, but not sooner than this.
It can't wait for `CHECK_MS_MIN`, because the leader's early cleanups (sweeps) skip the histories of kept jobs."""
_ID = re.compile(r"([0-9]{1,19})\.([0-9]{1,9})")


def note_death(
    tx: Transaction,
    topic: TopicState,
    consumer: ConsumerState,
    message: Stored,
    row: InFlightRow,
    progress: bytes,
    dead_topic: TopicState | None,
    letter: Stored,
) -> None:
    """Writes the history row of a job that has died or was cancelled.

    `row` is the message's last in-flight row, which has the reason. For a cancelled message, `dead_topic` is None and
    there is no dead letter.
    """
    keep_ms = next((run.keep_ms for run, _, _ in runs_at(tx, topic, message.partition, message.offset, 1)), 0)
    before = _read(tx, topic, message.log_index, message.number, consumer.name) if keep_ms else None
    if keep_ms and (before is None or not before.keep_ms):
        count_dead(tx, topic, message.log_index, message.number, 1)
    dead = DeadRow(
        message=message,
        consumer_number=consumer.number,
        keep_ms=keep_ms,
        died_ms=tx.log_time_ms,
        tries=row.try_count,
        reason=row.reason,
        error=row.error,
        traceback=row.traceback if has_room_for_outcomes(tx, topic) else "",
        letter_topic="" if dead_topic is None else dead_topic.name,
        letter_topic_number=0 if dead_topic is None else dead_topic.receipt_number,
        letter=letter,
        check_ms=tx.elapsed_ms + max(keep_ms, _CANCELLED_MS_MIN if keep_ms and dead_topic is None else CHECK_MS_MIN),
        is_lease_expired=bool(row.nonce),
        is_counted=tx.keeps_facts,
        is_cancelled=dead_topic is None,
        progress=progress if has_room_for_outcomes(tx, topic) or not tx.forgets_singly else b"",
        successor=row.successor,
    )
    drop_notes(tx, topic, consumer.name, (message.partition, message.offset))
    _write_with_timer(tx, topic, consumer.name, dead)
    _note_end(tx, topic, consumer.name, dead, Ending.CANCELLED if dead.is_cancelled else Ending.DEAD)


def note_redriven(
    tx: Transaction,
    topic: TopicState,
    job: tuple[str, str],
    letter_id: str,
    record: bytes,
    copy: Stored,
    only_for: int = 0,
) -> None:
    """Records in a dead job's history that a redrive has returned it as the new message `copy`.

    `job` has the id of the failed message and the name of its consumer, both from the dead letter's headers.
    """
    if (dead := _of_letter(tx, topic, job, letter_id)) is None:
        return
    _write(tx, topic, job[1], replace(dead, copy=copy, is_replayed=False))
    _note_end(tx, topic, job[1], dead, Ending.REDRIVEN)
    if dead.keep_ms:
        position = copy.partition, copy.level, copy.offset
        keep_outcomes(tx, topic, run := JobRun(copy.log_index, copy.number, 1, dead.keep_ms, *position, only_for))
        headers = read_headers(next(iter_records(record)).headers)
        note_published(tx, topic, run, record_keys(record, 0), headers.get(JOB_ID, job[0]))
        if tx.has_flows:
            note_step_redriven(tx, topic, dead.message, copy)
        if tx.keeps_flows:
            first = first_of(tx, topic, dead.message.log_index, dead.message.number)
            revive_flow(tx, first)
            if topic.schedules and first.topic == topic.name:  # A schedule may have to wait for its retried run.
                open_flow(tx, first, dead.keep_ms)


def is_flow_cancelled(tx: Transaction, topic: TopicState, job: tuple[str, str], letter_id: str) -> bool:
    """Whether the job of this dead letter belongs to a flow that was cancelled since."""
    dead = _of_letter(tx, topic, job, letter_id)
    return dead is not None and is_in_cancelled_flow(tx, topic, dead.message.log_index, dead.message.number)


def with_job_id(
    tx: Transaction, topic: TopicState, headers: dict[str, str], job: tuple[str, str], letter_id: str
) -> dict[str, str]:
    """Adds the header with the job's original id to a redriven message that lacks it.

    Only dead letters from before cluster version 11 lack it.
    """
    if tx.keeps_facts and JOB_ID not in headers and _of_letter(tx, topic, job, letter_id) is not None:
        return headers | {JOB_ID: job[0]}
    return headers


def note_letter_moved(tx: Transaction, topic: TopicState, job: tuple[str, str], letter_id: str, letter: Stored) -> None:
    """Records the new position of a dead letter that a redrive has put back at the end of the dead-letter topic."""
    if (dead := _of_letter(tx, topic, job, letter_id)) is not None:
        _write(tx, topic, job[1], replace(dead, letter=letter))


def check_history(tx: Transaction, topic: TopicState, timer: Kept) -> None:
    """Deletes the history row that this timer names. If the row is still needed, it sets a later timer instead."""
    dead = _read(tx, topic, timer.log_index, timer.number, timer.consumer)
    if dead is None or dead.check_ms != timer.until_ms:
        return  # The message has died again after a seek, and has a later timer.
    if _is_needed(tx, topic, timer.consumer, dead):
        wait_ms = min(max(tx.log_time_ms - dead.died_ms, CHECK_MS_MIN), CHECK_MS_MAX)
        _write_with_timer(tx, topic, timer.consumer, replace(dead, check_ms=tx.elapsed_ms + wait_ms))
        if dead.keep_ms and tx.forgets_singly:
            _look_at_page(tx, topic, dead.message)
        return
    _delete(tx, topic, timer.consumer, dead)


def _look_at_page(tx: Transaction, topic: TopicState, message: Stored) -> None:
    """Schedules a cleanup of the page (64 kept jobs stored together) that holds this dead job, if one is needed.

    It is needed if the page still holds other removed jobs whose keep time is over. Those that were removed before
    cluster version 12 have no timer that would clean them up.
    """
    page = message.log_index, message.number >> PAGE_BITS
    row = tx.job_pages.read(keys.job_key(keys.JOBS, topic.number, *page), JobsRow)
    if row.over_at(tx.elapsed_ms).bit_count() > row.dead_count:
        set_timer(tx, topic, Kept(tx.elapsed_ms + 1, KeptKind.PAGE, *page))


def sweeping_clock(tx: Transaction) -> ClockRow:
    """Returns the steps of log time for which a sweep allows."""
    return tx.state.clock if tx.state.cluster.version >= STEPPED_SWEEPS_VERSION else ClockRow()


def was_by(tx: Transaction, stamp_ms: int, sweep_ms: int) -> bool:
    """Whether something with this timestamp had happened by the log time of an operator's sweep."""
    return sweeping_clock(tx).published_ms(stamp_ms, tx.log_time_ms) <= sweep_ms


def drop_needless(tx: Transaction, topic: TopicState, job: tuple[int, int, str], kept_to_ms: int) -> bool:
    """Deletes a history row ahead of its timer, and returns whether it did.

    The row stays if it is still needed, or if the job died after the log time `kept_to_ms` and its keep time is not
    over.
    """
    dead = _read(tx, topic, *job)
    if dead is None:
        return False
    age_ms = max(sweeping_clock(tx).age_ms(dead.died_ms, tx.log_time_ms), 0)
    left_ms = 0 if was_by(tx, dead.died_ms, kept_to_ms) else dead.keep_ms - age_ms
    if left_ms > 0 and (not tx.forgets_singly or dead.check_ms <= tx.elapsed_ms + left_ms):
        return False
    if _is_needed(tx, topic, job[2], dead):
        return False
    tx.key_store.rows.delete(keys.kept_key(topic.number, Kept(dead.check_ms, KeptKind.DEAD_JOB, *job)))
    if left_ms > 0:
        # Move the timer to the end of the keep time. Another sweep may never come, and the row would otherwise count
        # toward the limits until its old timer, which may be minutes later.
        _write_with_timer(tx, topic, job[2], replace(dead, check_ms=tx.elapsed_ms + left_ms))
        return False
    _delete(tx, topic, job[2], dead)
    return True


def _delete(tx: Transaction, topic: TopicState, consumer: str, dead: DeadRow) -> None:
    log_index, number = dead.message.log_index, dead.message.number
    tx.put_outcome(topic, keys.job_key(keys.DEAD_JOB, topic.number, log_index, number, consumer), None)
    topic.history_count -= dead.is_counted
    if dead.keep_ms:
        count_dead(tx, topic, log_index, number, -1)


def letter_topic_of(state: State, dead: DeadRow) -> TopicState | None:
    """Returns the topic of the dead letter, unless it was deleted."""
    found = state.topics.get(dead.letter_topic)
    return found if found is not None and found.receipt_number == dead.letter_topic_number else None


def may_have_letter(tx: Transaction, dead: DeadRow) -> bool:
    """Whether the job's dead letter may still be stored."""
    return _may_be_there(tx, letter_topic_of(tx.state, dead), dead.letter)


def _is_needed(tx: Transaction, topic: TopicState, consumer: str, dead: DeadRow) -> bool:
    if tx.keeps_facts:
        may_be_there, has_message = _may_be_there, _may_be_there(tx, topic, dead.message)
    else:
        may_be_there, has_message = _may_be_there_before_v11, not _is_trimmed(topic, dead.message)
    if has_message:
        return True
    if (copy := dead.copy) is None:
        return may_be_there(tx, letter_topic_of(tx.state, dead), dead.letter)
    if may_be_there(tx, topic, copy) or _read(tx, topic, copy.log_index, copy.number, consumer) is not None:
        return True
    page = keys.job_key(keys.JOBS, topic.number, copy.log_index, copy.number >> PAGE_BITS)
    row = tx.job_pages.read(page, JobsRow)
    if not dead.keep_ms:  # The copy's outcome is kept only if it has begun a flow.
        return tx.keeps_flows and row.job(copy.number) is not None
    return bool(row.runs) and not row.forgotten >> copy.number % PAGE_SIZE & 1


def _is_trimmed(topic: TopicState, message: Stored) -> bool:
    levels = topic.partitions[message.partition].levels if message.partition < len(topic.partitions) else ()
    return message.level >= len(levels) or levels[message.level].is_trimmed(message.offset)


def _may_be_there(tx: Transaction, topic: TopicState | None, message: Stored) -> bool:
    """Whether the message may be at its first position, or wherever an edit has put it."""
    if topic is None:
        return False
    if not _is_trimmed(topic, message):
        batch = topic.partitions[message.partition].levels[message.level].batch_holding(tx.reader, message.offset)
        if batch is not None and not batch.is_cancelled:
            return True
    if not tx.forgets_singly:
        return _was_moved(tx.last_key_of_ids, topic, message)
    ids = message.log_index, message.number
    if find_waiting(tx.last_key_of_ids, topic, *ids) is not None:
        return True
    key = find_placed(tx.last_key_of_ids, topic.number, *ids)
    if key is None or (value := tx.reader.get(key)) is None:
        return key is not None  # An edit in this entry has moved it.
    # An edit has moved the message, and this key has its new position. The key outlives the message until the erasure,
    # which triggers no new check of this history. So check now whether retention has removed it.
    placed = decode_row(value, PlacedRow)
    offset = placed.base + message.number - keys.read_placed_key(key).first_id
    return not topic.partitions[placed.partition].levels[placed.level].is_trimmed(offset)


def _may_be_there_before_v11(tx: Transaction, topic: TopicState | None, message: Stored) -> bool:
    return topic is not None and (not _is_trimmed(topic, message) or _was_moved(tx.last_stored_key, topic, message))


def _was_moved(last_key: LastKey, topic: TopicState, message: Stored) -> bool:
    ids = message.log_index, message.number
    return find_waiting(last_key, topic, *ids) is not None or find_placed(last_key, topic.number, *ids) is not None


def _of_letter(tx: Transaction, topic: TopicState, job: tuple[str, str], letter_id: str) -> DeadRow | None:
    if (match := _ID.fullmatch(job[0])) is None:
        return None
    dead = _read(tx, topic, int(match[1]), int(match[2]), job[1])
    return dead if dead is not None and dead.copy is None and dead.letter.id == letter_id else None


def _note_end(tx: Transaction, topic: TopicState, consumer: str, dead: DeadRow, ending: Ending) -> None:
    log_index, number = dead.message.log_index, dead.message.number
    if dead.keep_ms:
        end = End(0, ending, dead.tries, dead.died_ms, tx.elapsed_ms + dead.keep_ms)
        note_end(tx, topic, consumer, (log_index, number, 1), end)
    announce(tx, topic, log_index, number >> PAGE_BITS)


def _read(tx: Transaction, topic: TopicState, log_index: int, number: int, consumer: str) -> DeadRow | None:
    value = tx.key_store.rows.get(keys.job_key(keys.DEAD_JOB, topic.number, log_index, number, consumer))
    return None if value is None else decode_row(value, DeadRow)


def _write(tx: Transaction, topic: TopicState, consumer: str, dead: DeadRow) -> None:
    key = keys.job_key(keys.DEAD_JOB, topic.number, dead.message.log_index, dead.message.number, consumer)
    before = _read(tx, topic, dead.message.log_index, dead.message.number, consumer)
    topic.history_count += dead.is_counted - (before is not None and before.is_counted)
    tx.put_outcome(topic, key, encode_row(dead))


def _write_with_timer(tx: Transaction, topic: TopicState, consumer: str, dead: DeadRow) -> None:
    _write(tx, topic, consumer, dead)
    set_timer(tx, topic, Kept(dead.check_ms, KeptKind.DEAD_JOB, dead.message.log_index, dead.message.number, consumer))
