"""Forgetting: results, pages of jobs, histories and unique keys are deleted when their time is over.

A *page* stores the outcomes of 64 kept jobs, a *history* records a job's death, and a stored *timer* says when to
delete or check such a row. The leader's `ApplyRetention` runs the due timers of the topics that it names, oldest first
(P12, P25). Clients can add timers faster than that. So while the leader is behind, an entry that sets timers in a topic
also runs some of that topic's due timers.

A *sweep* deletes some of these rows ahead of their timers. An operator's sweep deletes those of all jobs that had ended
at the time of the request, unless their flow is still open. The leader also begins a sweep when an eighth of a
topic's histories and keys may have become needless, if a limit counts them or the topic is a work queue.
"""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.topics import DeleteOutcomes
from falconq_cluster.server.machine.delivery.flow_lives import still_kept
from falconq_cluster.server.machine.delivery.outcomes import note_end, set_timer
from falconq_cluster.server.machine.events import TopicOverfull
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import (
    PAGE_BITS,
    PAGE_SIZE,
    Ending,
    EndsRow,
    FactsRow,
    JobRun,
    JobsRow,
    Removal,
    TriesRow,
)
from falconq_cluster.server.machine.format.keys import Kept, KeptKind
from falconq_cluster.server.machine.format.topic_rows import Sweep
from falconq_cluster.server.machine.operations.dead_letters.history import check_history, drop_needless, was_by
from falconq_cluster.server.machine.operations.delayed.waiting import note_jobs_gone
from falconq_cluster.server.machine.operations.forgetting_jobs import (
    SEEK_KEYS,
    Page,
    forget_members,
    forget_questions,
    release_ended,
)
from falconq_cluster.server.machine.operations.open_flows_before_v14 import in_open_flows
from falconq_cluster.server.machine.operations.preamble import refused_early
from falconq_cluster.server.machine.operations.unique_rows import check_row, drop_needless_row
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import dead_letter_topic
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import CONTINUED_SWEEPS_VERSION

BEHIND_MS = 5000
"""The leader is behind if a timer has been due for this long."""
_KEYS_PER_TIMER = 8
"""An upper estimate of the keys that running one timer costs. One more key is added for each consumer of the topic."""
_HISTORY_KEYS = 6
"""Checking one history costs as much as this many keys: it reads and writes a few rows, and may need two seeks to find
the dead letter."""
_BYTES_PER_KEY = 4096
_FACTS_KEYS = 10
"""A timer costs this many more keys if it also deletes what a page records about its jobs' publishes and tries."""
_SOON_MS = 2000
"""Single jobs are not deleted from a page of outcomes if the whole page will be deleted within this time."""
_PAGE_KEYS = 100
"""One step of a sweep deletes at most this many rows of notes (errors and progress) of one page of jobs."""
_SWEEP_SHARE = 8
_SHORT_SHARE = 4
"""A topic is short of room if its outcomes take at least 1/_SHORT_SHARE of its smallest byte limit."""
_NO_LETTERS = -1 << 31
"""`_letters_gone` returns this if the topic has no dead-letter topic."""
_ERASURE_WAIT_MS = 10_000
"""After a recent purge, a sweep that an operator has requested keeps repeating for up to this long. The purged jobs
count as ended only once their batches are erased, and before that the sweep can't delete their outcomes."""
_RECENT_PURGE_MS = 600_000


def has_outcomes_to_forget(topic: TopicState, elapsed_ms: int) -> bool:
    return 0 < topic.outcomes.next_ms <= elapsed_ms


def help_forgetting(tx: Transaction) -> None:
    """Runs due timers at the end of an entry that has set new ones, in topics where the leader is behind.

    The entry forgets more than it has added, so that the overdue timers become fewer.
    """
    keys_left = tx.limits.trim_keys_max
    for name, count in list(tx.timer_counts.items()):
        topic = tx.state.topics.get(name)
        if topic is not None and has_outcomes_to_forget(topic, tx.elapsed_ms - BEHIND_MS):
            each = _KEYS_PER_TIMER + len(topic.consumers)
            share = min(count * (2 * each + _FACTS_KEYS if tx.keeps_facts else each), keys_left)
            keys_left -= share - forget_outcomes(tx, topic, share)
            tx.state.watch(topic)


def forget_outcomes(tx: Transaction, topic: TopicState, keys_left: int) -> int:
    """Runs the topic's due timers within a budget of about `keys_left` keys, and returns the remaining budget."""
    if keys_left < 1 or not has_outcomes_to_forget(topic, tx.elapsed_ms):
        return keys_left
    rows, stop = tx.key_store.rows, keys.topic_range(keys.KEPT, topic.number)[1]
    key = rows.first_key(keys.kept_key(topic.number, Kept(topic.outcomes.next_ms, 0, 0, 0)), stop)
    while key is not None and keys_left > 0 and (timer := keys.read_kept_key(key)).until_ms <= tx.elapsed_ms:
        if timer.kind == KeptKind.RESULT:
            result = rows.get(key) or b""
            keys_left -= len(result) // _BYTES_PER_KEY + _renew_result(tx, topic, timer, result)
        elif timer.kind == KeptKind.DEAD_JOB:
            check_history(tx, topic, timer)
            keys_left -= _HISTORY_KEYS
        elif timer.kind == KeptKind.UNIQUE_KEY:
            check_row(tx, topic, timer)
            keys_left -= _HISTORY_KEYS
        elif timer.kind == KeptKind.ENDS:
            keys_left -= _release_ends(tx, topic, timer, ended_ms=-1)
        elif (keys_left := _forget_page(tx, topic, timer, keys_left)) < 1:
            break  # The budget is spent. The timer stays, because rows of the page may remain.
        tx.put_outcome(topic, key, None)
        keys_left -= 1
        key = rows.first_key(key, stop)
    topic.outcomes = replace(topic.outcomes, next_ms=0 if key is None else keys.read_kept_key(key).until_ms)
    tx.topic_changed(topic)
    return keys_left - SEEK_KEYS


def _renew_result(tx: Transaction, topic: TopicState, timer: Kept, result: bytes) -> int:
    """Moves a result to a later timer if its flow keeps it. Returns the cost in keys."""
    if not topic.has_flow_jobs:
        return 0
    page, member = (timer.log_index, timer.number >> PAGE_BITS), 1 << timer.number % PAGE_SIZE
    pages_before = len(tx.job_pages)
    kept, at_ms = still_kept(tx, topic, page, member)
    key = keys.job_key(keys.JOB_ENDS, topic.number, *page, timer.consumer)
    ends = tx.job_pages.read(key, EndsRow).ends if kept else ()
    end = next((each for each in ends if each.members & member and each.until_ms == timer.until_ms), None)
    if end is not None:
        tx.key_store.rows.delete(keys.kept_key(topic.number, timer))
        # The result of a run before a seek may have been moved to the same time.
        tx.put_outcome(topic, keys.kept_key(topic.number, timer._replace(until_ms=at_ms)), None)
        set_timer(tx, topic, timer._replace(until_ms=at_ms), result)
        note_end(tx, topic, timer.consumer, (timer.log_index, timer.number, 1), replace(end, until_ms=at_ms))
    return len(tx.job_pages) - pages_before + (end is not None)


def _forget_page(tx: Transaction, topic: TopicState, timer: Kept, keys_left: int) -> int:
    """Runs the timer of a page of kept jobs, and returns the remaining budget of keys.

    If the time of all its jobs is over, it deletes the page and then the rows that say how they ended. Otherwise it
    forgets at most the jobs whose time is over. It sets a later timer for those that their flows keep.
    """
    page = topic.number, timer.log_index, timer.number
    row = tx.job_pages.read(key := keys.job_key(keys.JOBS, *page), JobsRow)
    over, pages_before = row.over_at(tx.elapsed_ms), len(tx.job_pages)
    # A sweep clears `until_ms` in order to delete the page early.
    kept, at_ms = still_kept(tx, topic, page[1:], over, only_open=not row.until_ms)
    if tx.keeps_flows:
        keys_left = max(keys_left - (len(tx.job_pages) - pages_before), 1)
    if kept:
        set_timer(tx, topic, timer._replace(until_ms=at_ms))
        return forget_members(tx, topic, page[1:], over & ~kept, keys_left)
    if not row.is_finished or (row.until_ms > tx.elapsed_ms and over != row.members):
        # The page has a later timer, or will get one.
        if not tx.forgets_singly or (row.is_finished and row.until_ms <= tx.elapsed_ms + _SOON_MS):
            return keys_left
        return forget_members(tx, topic, page[1:], over, keys_left)
    if tx.keeps_flows and (keys_left := forget_questions(tx, topic, page[1:], row.members, keys_left)) < 1:
        return 0
    tx.count_outcomes(topic, 0, -row.counted_bytes)
    note_jobs_gone(tx, topic, sum(run.count for run in row.runs))
    row = tx.job_pages.change(key, JobsRow)
    row.runs, row.expiries, row.uncounted, row.forgotten = [], (), 0, 0
    for key in tx.reader.scan_keys(*keys.job_range(keys.JOB_ENDS, *page)):
        tx.job_pages.change(key, EndsRow).ends.clear()
        if (keys_left := keys_left - 1) < 1:
            return 0
    if tx.keeps_facts and (keys_left := _forget_facts(tx, topic, timer, keys_left)) < 1:
        return 0
    return max(keys_left - SEEK_KEYS, 1)


def _release_ends(tx: Transaction, topic: TopicState, at: Kept, ended_ms: int) -> int:
    """Stops counting one consumer's ended jobs of one page toward the topic's limits. Returns the cost in keys.

    This applies to a job whose keep time is over, or which had ended by the log time `ended_ms`.
    """
    key = keys.job_key(keys.JOB_ENDS, topic.number, at.log_index, at.number, at.consumer)
    ends = (end for end in tx.job_pages.read(key, EndsRow).ends if end.ending < Ending.DEAD)
    members = sum(end.members for end in ends if end.until_ms <= tx.elapsed_ms or was_by(tx, end.at_ms, ended_ms))
    return release_ended(tx, topic, (at.log_index, at.number), at.consumer, members)


def _forget_facts(tx: Transaction, topic: TopicState, timer: Kept, keys_left: int) -> int:
    """Deletes the rows about the publishes (facts), reports (notes) and tries of a page's jobs.

    The tries go last, because they record whether any notes exist.
    """
    page = topic.number, timer.log_index, timer.number
    tx.job_pages.change(keys.job_key(keys.JOB_FACTS, *page), FactsRow).published_ms = 0
    first, end = (keys.job_key(keys.JOB_NOTES, *page[:2], each << PAGE_BITS) for each in (page[2], page[2] + 1))
    has_seen_notes = False
    for key in tx.reader.scan_keys(*keys.job_range(keys.JOB_TRIES, *page)):
        if tx.job_pages.read(key, TriesRow).noted and not has_seen_notes:
            for notes in tx.reader.scan_keys(first, end):
                tx.put_outcome(topic, notes, None)
                if (keys_left := keys_left - 1) < 1:
                    return 0
            has_seen_notes = True
        tx.job_pages.change(key, TriesRow).tries.clear()
        if (keys_left := keys_left - 1) < 1:
            return 0
    return max(keys_left - 1 - SEEK_KEYS, 1)


def delete_outcomes(tx: Transaction, operation: DeleteOutcomes) -> Done | Refused:
    topic = tx.state.topics.get(operation.topic)
    if topic is None or tx.is_expired(operation.not_after_ms):
        return refused_early(tx, operation.not_after_ms, operation.topic)
    running, topic.sweep = topic.sweep, Sweep(max(tx.elapsed_ms, 1), tx.log_time_ms)
    if running is not None and tx.state.cluster.version >= CONTINUED_SWEEPS_VERSION:
        # If each request began at the first row, frequent ones would keep the sweep from ever reaching the last rows.
        topic.sweep = replace(topic.sweep, at=running.at, has_deleted=True)
    tx.topic_changed(topic)
    tx.state.watch(topic)
    tx.events.append(TopicOverfull(topic.name))
    return Done()


def needs_sweep(state: State, topic: TopicState) -> bool:
    if topic.sweep is not None:
        return True
    row_count = topic.history_count + topic.unique_count
    if not row_count or not ((limits := state.byte_limits_of(topic)) or topic.later.is_work_queue):
        return False
    gone_count = abs(_letters_gone(state, topic) - topic.letters_gone) if topic.history_count else 0
    # A unique key, or the history of a cancelled or redriven job, becomes needless when a message leaves the topic
    # itself. But most messages have neither, so their removal counts toward a sweep only if room is short.
    if limits and min(limits) <= _SHORT_SHARE * topic.outcomes.size_bytes:
        gone_count += (_gone_count(topic) - topic.messages_gone) * max(len(topic.consumers), 1)
    return gone_count > row_count // _SWEEP_SHARE


def _gone_count(topic: TopicState) -> int:
    return topic.appended[0] - topic.retained_count + topic.tombstone_count


def _letters_gone(state: State, topic: TopicState) -> int:
    names = dead_letter_topic(topic.name, topic.config), "" if topic.sqs is None else topic.sqs.config.dead_letter_topic
    holders = [state.topics[name] for name in names if name in state.topics]
    return sum(map(_gone_count, holders)) if holders else _NO_LETTERS


def sweep_outcomes(tx: Transaction, topic: TopicState, keys_left: int) -> int:
    """Begins or continues the topic's sweep within a budget of about `keys_left` keys, and returns what remains."""
    if keys_left < 1 or not needs_sweep(tx.state, topic):
        return keys_left
    if topic.sweep is None:
        topic.letters_gone, topic.messages_gone = _letters_gone(tx.state, topic), _gone_count(topic)
    sweep = topic.sweep or Sweep()
    at: Kept | None = Kept(*sweep.at)
    has_deleted = sweep.has_deleted
    while at is not None and keys_left > 0:
        step = _sweep_timer if at.until_ms else _SWEEPS.get(at.kind, _sweep_history)
        at, cost, is_deleted = step(tx, topic, sweep, at)
        keys_left, has_deleted = keys_left - cost, has_deleted or is_deleted
    if at is not None:
        topic.sweep = replace(
            sweep, at=(at.until_ms, at.kind, at.log_index, at.number, at.consumer), has_deleted=has_deleted
        )
    elif has_deleted or _awaits_erasure(tx, topic, sweep):
        # Make another pass: deleting a history can make a page needless, and the reverse.
        topic.sweep = Sweep(sweep.ended_ms, sweep.removed_ms)
    else:
        topic.sweep = None
    tx.topic_changed(topic)
    return keys_left - SEEK_KEYS


def _awaits_erasure(tx: Transaction, topic: TopicState, sweep: Sweep) -> bool:
    """Whether the sweep must make another pass, because a recent purge is not erased yet.

    Other pending erasures don't count, since a work queue nearly always has some.
    """
    follows_purge = 0 < topic.purged_ms > sweep.removed_ms - _RECENT_PURGE_MS
    return follows_purge and topic.has_unerased and 0 < sweep.ended_ms > tx.elapsed_ms - _ERASURE_WAIT_MS


def _sweep_history(tx: Transaction, topic: TopicState, sweep: Sweep, at: Kept) -> tuple[Kept | None, int, bool]:
    """Deletes the next history of a dead or cancelled job, if it is no longer needed.

    Returns the position at which the sweep continues, the cost in keys, and whether something was deleted.
    """
    start = keys.job_key(keys.DEAD_JOB, topic.number, at.log_index, at.number, at.consumer)
    key = tx.key_store.rows.first_key(start, keys.topic_range(keys.DEAD_JOB, topic.number)[1])
    if key is None:
        return Kept(0, KeptKind.UNIQUE_KEY, 0, 0), 1, False
    (log_index, number), consumer = keys.read_job_key(key), keys.read_job_consumer(key)
    is_deleted = drop_needless(tx, topic, (log_index, number, consumer), sweep.removed_ms)
    return Kept(0, 0, log_index, number, consumer + "\0"), _HISTORY_KEYS, is_deleted


def _sweep_key(tx: Transaction, topic: TopicState, sweep: Sweep, at: Kept) -> tuple[Kept | None, int, bool]:
    """Deletes the row of the next unique key, if it is no longer needed."""
    first, stop = keys.topic_range(keys.UNIQUE, topic.number)
    if (key := tx.key_store.rows.first_key(keys.unique_key(topic.number, at.consumer), stop)) is None:
        return Kept(tx.elapsed_ms + 1, 0, 0, 0) if sweep.ended_ms else None, 1, False
    name = key.removeprefix(first).decode()
    return at._replace(consumer=name + "\0"), SEEK_KEYS + _HISTORY_KEYS, drop_needless_row(tx, topic, name)


def _sweep_timer(tx: Transaction, topic: TopicState, sweep: Sweep, at: Kept) -> tuple[Kept | None, int, bool]:
    """Examines the next timer, and acts on it early if its jobs had ended before the sweep began.

    A result is deleted at once. The timer of a page of jobs is made due now.
    """
    rows = tx.key_store.rows
    key = rows.first_key(keys.kept_key(topic.number, at), keys.topic_range(keys.KEPT, topic.number)[1])
    if key is None:
        return Kept(0, KeptKind.PAGE, 0, 0) if tx.forgets_singly else None, 1, False
    timer, cost, is_deleted = keys.read_kept_key(key), SEEK_KEYS, False
    page = timer.number if timer.kind == KeptKind.PAGE else timer.number >> PAGE_BITS
    row = tx.job_pages.read(page_key := keys.job_key(keys.JOBS, topic.number, timer.log_index, page), JobsRow)
    if timer.kind == KeptKind.RESULT:
        job = row.job(timer.number)
        members = 0 if job is None else job.members
        spared, read_count = _spared(tx, topic, (timer.log_index, page), members, is_result=True)
        is_deleted = job is None or (not spared and _was_stored_before(tx, topic, sweep, timer, job))
        cost += read_count + len(rows.get(key) or b"") // _BYTES_PER_KEY
    elif timer.kind == KeptKind.PAGE and row.runs and row.is_finished and timer.until_ms > tx.elapsed_ms:
        members, read_count = _swept_members(tx, topic, sweep, (timer.log_index, page), row)
        is_deleted, cost = members == row.members, cost + read_count
        if is_deleted:
            tx.job_pages.change(page_key, JobsRow).until_ms = 0
            set_timer(tx, topic, timer._replace(until_ms=tx.elapsed_ms))
    if is_deleted:
        tx.put_outcome(topic, key, None)
    return timer._replace(consumer=timer.consumer + "\0"), cost, is_deleted


def _was_stored_before(tx: Transaction, topic: TopicState, sweep: Sweep, result: Kept, job: JobRun) -> bool:
    seems_older = result.until_ms - job.keep_ms <= sweep.ended_ms
    if not tx.has_flows or tx.state.clock.set_back_index >= job.log_index:
        return seems_older  # Log times can't be compared across a reset of the clock.
    if not seems_older and not (tx.keeps_flows and topic.has_flow_jobs):  # A flow may have renewed the timer.
        return False
    # Another consumer's final job may have raised `keep_ms` since, which makes the result seem older than it is.
    key = keys.job_key(keys.JOB_ENDS, topic.number, job.log_index, job.number >> PAGE_BITS, result.consumer)
    ends = tx.job_pages.read(key, EndsRow).ends
    return not any(end.members & job.members and sweep.removed_ms < end.at_ms <= tx.log_time_ms for end in ends)


def _swept_members(tx: Transaction, topic: TopicState, sweep: Sweep, page: Page, row: JobsRow) -> tuple[int, int]:
    """Returns the jobs of the page that the sweep deletes, as a bit mask, and the cost of finding them."""
    members = sum(run.members for run in row.runs if _was_removed_before(tx, topic, run, sweep))
    spared, cost = _spared(tx, topic, page, members)
    return members & ~spared, cost


def _spared(
    tx: Transaction, topic: TopicState, page: Page, members: int, *, is_result: bool = False
) -> tuple[int, int]:
    """Returns those of the page's jobs in the bit mask `members` whose flows are open, and the number of rows read."""
    if not tx.keeps_flows:
        return in_open_flows(tx, topic, page, members, is_result=is_result)
    pages_before = len(tx.job_pages)
    return still_kept(tx, topic, page, members, only_open=True)[0], len(tx.job_pages) - pages_before


def _was_removed_before(tx: Transaction, topic: TopicState, run: JobRun, sweep: Sweep) -> bool:
    # Before cluster version 11 a purge recorded no time, so its jobs carry the later time of their erasure.
    is_untimed = run.removal is Removal.PURGED and not topic.purged_ms
    return run.removal is not Removal.NONE and (is_untimed or was_by(tx, run.removed_ms, sweep.removed_ms))


def _sweep_page(tx: Transaction, topic: TopicState, sweep: Sweep, at: Kept) -> tuple[Kept | None, int, bool]:
    """Forgets the removed jobs of the next page, if that page must stay for its other jobs."""
    start, stop = (
        keys.job_key(keys.JOBS, topic.number, at.log_index, at.number),
        keys.topic_range(keys.JOBS, topic.number)[1],
    )
    if (key := tx.key_store.rows.first_key(start, stop)) is None:
        return Kept(0, KeptKind.ENDS, 0, 0), 1, False
    (log_index, number), row = keys.read_job_key(key), tx.job_pages.read(key, JobsRow)
    before, (members, cost) = row.members, _swept_members(tx, topic, sweep, (log_index, number), row)
    if not members or (members == before and row.is_finished):  # If the whole page can go, its timer deletes it.
        return Kept(0, KeptKind.PAGE, log_index, number + 1), cost + SEEK_KEYS, False
    keys_left = forget_members(tx, topic, (log_index, number), members, _PAGE_KEYS)
    cost += _PAGE_KEYS - keys_left
    return Kept(0, KeptKind.PAGE, log_index, number + (keys_left > 0)), cost, row.members != before


def _sweep_ends(tx: Transaction, topic: TopicState, sweep: Sweep, at: Kept) -> tuple[Kept | None, int, bool]:
    """Stops counting ended jobs toward the topic's limits although their messages stay, for one page and consumer."""
    start = keys.job_key(keys.JOB_ENDS, topic.number, at.log_index, at.number, at.consumer)
    if (key := tx.key_store.rows.first_key(start, keys.topic_range(keys.JOB_ENDS, topic.number)[1])) is None:
        return None, 1, False
    at = Kept(0, KeptKind.ENDS, *keys.read_job_key(key), keys.read_job_consumer(key))
    return at._replace(consumer=at.consumer + "\0"), SEEK_KEYS + _release_ends(tx, topic, at, sweep.removed_ms), False


_SWEEPS: Mapping[int, Callable[[Transaction, TopicState, Sweep, Kept], tuple[Kept | None, int, bool]]] = {
    KeptKind.UNIQUE_KEY: _sweep_key,
    KeptKind.PAGE: _sweep_page,
    KeptKind.ENDS: _sweep_ends,
}
"""The function for each phase of a sweep, apart from the phases for histories and timers. Every sweep examines
histories and then unique keys. An operator's sweep continues with timers, pages of jobs, and the consumers' rows of
ended jobs."""
