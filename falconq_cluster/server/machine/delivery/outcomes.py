"""Kept outcomes: what each consumer made of a message, for those messages whose publisher has asked for it.

Such a message is listed in two *pages*, which are rows for a block of consecutive ids or of consecutive offsets. Two
things are recorded, and all else follows from them (machine/views/jobs.py):

- An *end* says that one consumer has acknowledged or dead-lettered the message.
- A *removal* says why the message has left its topic. It is the outcome for every consumer without an end, so no
  removal has to visit the consumers.

The facts beside these, such as a job's key and its tries, are in `facts.py`.

Rules (P12, P25):
- Nothing is in memory but three numbers for each topic. A topic without such messages reads no page.
- A purge marks no page. A message that is gone without a removal was purged, and its erasure records that.
- A result is deleted when its time is over, and the rest of an outcome that long after its message has left. If the
  message stays for longer, the outcome stops counting at its time (machine/operations/forgetting_jobs.py).
- Nothing here can refuse a settlement: a result that does not fit is left out, unless a final job awaits it.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import BatchPosition
from falconq_cluster.server.machine.delivery.flows import is_awaited
from falconq_cluster.server.machine.events import JobsChanged, ResultsLeftOut
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import (
    OUTCOME_BYTES,
    PAGE_BITS,
    PAGE_SIZE,
    End,
    Ending,
    EndsRow,
    JobRun,
    JobsRow,
    PositionsRow,
    Removal,
)
from falconq_cluster.server.machine.format.keys import Kept, KeptKind, RecordBatch
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import OUTCOME_ROOM_VERSION


def keep_outcomes(tx: Transaction, topic: TopicState, run: JobRun) -> None:
    """Starts to track the outcomes of messages that this entry has appended or delayed."""
    for page, part in _by_page(run, run.number):
        _jobs_page(tx, topic, run.log_index, page).runs.append(part)
    _add_positions(tx, topic, run)
    tx.count_outcomes(topic, run.count, run.count * OUTCOME_BYTES)


def keep_longer(tx: Transaction, topic: TopicState, wanted: JobRun) -> bool:
    """Keeps the outcome of an earlier entry's message for at least `wanted.keep_ms`. Returns whether it is kept."""
    runs = _runs_of_ids(tx, topic, wanted.log_index, wanted.number, 1)
    if not runs and wanted.keep_ms:
        keep_outcomes(tx, topic, wanted)
    for run in (each for each in runs if each.keep_ms < wanted.keep_ms):
        _take_positions(tx, topic, run)
        run.keep_ms = wanted.keep_ms
        _add_positions(tx, topic, run)
    return bool(runs or wanted.keep_ms)


def note_moved(tx: Transaction, topic: TopicState, first_id: tuple[int, int], to: BatchPosition) -> None:
    """Updates the stored positions of kept jobs whose delay has ended, or that an edit has moved or delayed."""
    for run in _runs_of_ids(tx, topic, *first_id, to.count):
        _take_positions(tx, topic, run)
        offset = -1 if to.base_offset < 0 else to.base_offset + run.number - first_id[1]
        run.partition, run.level, run.offset = to.partition, to.level, offset
        _add_positions(tx, topic, run)


def note_acked(
    tx: Transaction,
    topic: TopicState,
    consumer: str,
    messages: tuple[int, int, int],
    tries: int,
    results: Sequence[bytes] = (),
) -> None:
    """Records that the consumer has acknowledged these messages, and stores their results.

    `messages` is a partition, an offset and a count. `results` is empty, or has an item for each message, which is b""
    if it has no result.
    """
    for run, skipped, count in runs_at(tx, topic, *messages):
        number, until_ms, start = run.number + skipped, tx.elapsed_ms + run.keep_ms, run.offset + skipped - messages[1]
        endings = [(Ending.ACKED, count)]
        if any(own := results[start : start + count]):
            stored = _store_results(tx, topic, Kept(until_ms, KeptKind.RESULT, run.log_index, number, consumer), own)
            endings = [(ending, len(list(same))) for ending, same in groupby(stored)]
        for ending, same_count in endings:
            end = End(0, ending, tries, tx.log_time_ms, until_ms)
            note_end(tx, topic, consumer, (run.log_index, number, same_count), end)
            number += same_count
        if not (topic.config.retention.acked and len(topic.consumers) == 1) and tx.forgets_singly:
            for page, _, _ in pages_of(run.number + skipped, count):
                set_timer(tx, topic, Kept(until_ms, KeptKind.ENDS, run.log_index, page, consumer))


def note_end(tx: Transaction, topic: TopicState, consumer: str, ids: tuple[int, int, int], end: End) -> None:
    """Records how these jobs have ended for the consumer, replacing any earlier record.

    `ids` is the log index and the number of the first id, and the count of the jobs.
    """
    log_index, number, count = ids
    for page, first, own_count in pages_of(number, count):
        members = (1 << own_count) - 1 << first % PAGE_SIZE
        ends = tx.job_pages.change(keys.job_key(keys.JOB_ENDS, topic.number, log_index, page, consumer), EndsRow).ends
        if any(each.members & members for each in ends):  # A seek or a redrive has made the earlier end obsolete.
            ends[:] = [replace(each, members=rest) for each in ends if (rest := each.members & ~members)]
        if ends and replace(end, members=ends[-1].members) == ends[-1]:
            ends[-1].members |= members
        else:
            ends.append(replace(end, members=members))
        announce(tx, topic, log_index, page)


def note_batch_removed(
    tx: Transaction, topic: TopicState, partition: int, batch: RecordBatch, removal: Removal, part: range | None = None
) -> int:
    """Records why the batch's kept jobs have left the topic, or only those at the offsets in `part`.

    Returns the cost, which is the number of further rows that this has loaded into `tx.job_pages`.
    """
    if not topic.outcomes.message_count or batch.is_cancelled:
        return 0
    pages_before, at_ms = len(tx.job_pages), tx.log_time_ms
    if removal is Removal.PURGED:
        at_ms = topic.purged_ms or at_ms
    elif batch.is_expired(at_ms):
        removal, at_ms = Removal.EXPIRED, batch.expires_ms
    offsets = range(batch.base, batch.end) if part is None else part
    for run, skipped, count in runs_at(tx, topic, partition, offsets.start, len(offsets)):
        note_removed(tx, topic, (run.log_index, run.number + skipped, count), removal, at_ms)
    return len(tx.job_pages) - pages_before


def note_removed(tx: Transaction, topic: TopicState, ids: tuple[int, int, int], removal: Removal, at_ms: int) -> None:
    """Records why these messages have left the topic. They are given as log index, first number and count."""
    for run in _runs_of_ids(tx, topic, *ids):
        _take_positions(tx, topic, run)
        run.removal, run.removed_ms = removal, at_ms
        tx.count_outcomes(topic, -run.count, 0)
        page = run.number >> PAGE_BITS
        row = _jobs_page(tx, topic, run.log_index, page)
        until_ms = tx.elapsed_ms + run.keep_ms
        row.until_ms = max(row.until_ms, until_ms)
        if (len(row.runs) > 1 or row.dead_count) and tx.forgets_singly:
            _forget_singly(tx, topic, row, run, until_ms)
        announce(tx, topic, run.log_index, page)
        _forget_later(tx, topic, row)


def count_dead(tx: Transaction, topic: TopicState, log_index: int, number: int, change: int) -> None:
    """Adds `change` to the number of `DeadRow`s that belong to this kept job's page (its block of ids).

    The page is not deleted while any of those rows exists.
    """
    row = _jobs_page(tx, topic, log_index, number >> PAGE_BITS)
    row.dead_count += change
    if change < 0 and tx.forgets_singly and (job := row.job(number)) is not None and job.removal:
        until_ms = max(row.kept_until_ms(job.members), tx.elapsed_ms + 1)
        set_timer(tx, topic, Kept(until_ms, KeptKind.PAGE, log_index, number >> PAGE_BITS))
    _forget_later(tx, topic, row)


def runs_at(
    tx: Transaction, topic: TopicState, partition: int, offset: int, count: int
) -> list[tuple[JobRun, int, int]]:
    """Returns the runs of kept jobs that overlap these offsets.

    Each item is (run, how many of its messages lie before the offsets, how many lie among them).
    """
    found, end = [], offset + count
    for page in range(offset >> PAGE_BITS, (end - 1 >> PAGE_BITS) + 1) if topic.outcomes.message_count else ():
        for run in tx.job_pages.read(keys.job_positions_key(topic.number, partition, page), PositionsRow).runs:
            if (skipped := offset - run.offset) < run.count and run.offset < end:
                first = skipped if skipped > 0 else 0  # noqa: FURB136 (`max` takes three times as long)
                found.append((run, first, min(skipped + count, run.count) - first))
    return found


def set_timer(tx: Transaction, topic: TopicState, kept: Kept, value: bytes = b"") -> None:
    """Writes a timer row, which the leader deletes at `kept.until_ms` (machine/operations/forgetting.py)."""
    tx.key_store.rows.put(keys.kept_key(topic.number, kept), value)
    _note_timers(tx, topic, kept.until_ms, 1)


def has_room_for_outcomes(tx: Transaction, topic: TopicState, added_bytes: int = 0) -> bool:
    """Whether the outcomes alone are below `retention.bytes`. No message is ever dropped to make room for them."""
    most = topic.config.retention.bytes
    return not 0 < most <= topic.outcomes.size_bytes + added_bytes or tx.state.cluster.version < OUTCOME_ROOM_VERSION


def has_room_for_last_progress(tx: Transaction, topic: TopicState) -> bool:
    """Whether the outcomes without their results leave room for the progress of a job that has succeeded.

    That progress may stand in for the job's message, as it does for a task of Django. So a topic that removes settled
    messages allows twice its `retention.bytes`, which covers a backlog that had filled it and its reserve.
    """
    retention = topic.config.retention
    most = retention.bytes * (2 if retention.acked else 1)
    return tx.has_flows and topic.outcomes.size_bytes - topic.result_bytes < most


def has_room_for_results(topic: TopicState, added_bytes: int = 0) -> bool:
    """Whether the results alone are below `retention.bytes`.

    The other parts of outcomes are not counted, because they stay as long as their messages. In a topic that drops
    messages only when newer ones arrive, they could leave no room for results for ever.
    """
    return not 0 < topic.config.retention.bytes <= topic.result_bytes + added_bytes


def announce(tx: Transaction, topic: TopicState, log_index: int, page: int) -> None:
    """Wakes the callers that wait for a job whose id is in this page (a block of consecutive ids)."""
    tx.job_pages.announced[JobsChanged(topic.name, log_index, page)] = None


def _store_results(tx: Transaction, topic: TopicState, first: Kept, results: Sequence[bytes]) -> list[Ending]:
    """Stores the results of successive ids as far as the topic's limits have room, and returns the ending of each."""
    rows, quota, used_bytes = tx.key_store.rows, topic.quotas.stored_bytes, topic.stored_bytes
    endings, added_bytes, is_limited = [], 0, tx.state.cluster.version >= OUTCOME_ROOM_VERSION
    for number, result in enumerate(results, first.number):
        if not result:
            endings.append(Ending.ACKED)
            continue
        key = keys.kept_key(topic.number, Kept(first.until_ms, first.kind, first.log_index, number, first.consumer))
        replaced = rows.get(key)  # It exists only after a seek and a second ack in the same millisecond.
        size = len(result) + OUTCOME_BYTES if replaced is None else len(result) - len(replaced)
        is_over = 0 < quota < used_bytes + added_bytes + size or (
            is_limited and not has_room_for_results(topic, added_bytes)
        )
        if is_over and not is_awaited(tx, topic, first.log_index, number):
            endings.append(Ending.OVER_QUOTA)
            continue
        rows.put(key, result)
        added_bytes += size
        endings.append(Ending.WITH_RESULT)
    if stored_count := endings.count(Ending.WITH_RESULT):
        _note_timers(tx, topic, first.until_ms, stored_count)
        tx.count_outcomes(topic, 0, added_bytes)
        topic.result_bytes += added_bytes if is_limited else 0
    if left_out_count := endings.count(Ending.OVER_QUOTA):
        tx.events.append(ResultsLeftOut(topic.name, left_out_count))
    return endings


def _note_timers(tx: Transaction, topic: TopicState, until_ms: int, count: int) -> None:
    tx.timer_counts[topic.name] = tx.timer_counts.get(topic.name, 0) + count
    if not 0 < topic.outcomes.next_ms <= until_ms:
        topic.outcomes = replace(topic.outcomes, next_ms=until_ms)
        tx.topic_changed(topic)
        if tx.state.topics.get(topic.name) is topic:
            tx.state.watch(topic)


def _forget_singly(tx: Transaction, topic: TopicState, row: JobsRow, run: JobRun, until_ms: int) -> None:
    """Sets a separate time for deleting these jobs' outcomes, because others in the same row may stay much longer."""
    if row.expiries and row.expiries[-1][1] == until_ms:
        row.expiries = (*row.expiries[:-1], (row.expiries[-1][0] | run.members, until_ms))
    else:
        row.expiries += ((run.members, until_ms),)
        set_timer(tx, topic, Kept(until_ms, KeptKind.PAGE, run.log_index, run.number >> PAGE_BITS))


def _forget_later(tx: Transaction, topic: TopicState, row: JobsRow) -> None:
    if row.runs and row.is_finished:
        first = row.runs[0]
        until_ms = max(row.until_ms, tx.elapsed_ms + 1)
        set_timer(tx, topic, Kept(until_ms, KeptKind.PAGE, first.log_index, first.number >> PAGE_BITS))


def _jobs_page(tx: Transaction, topic: TopicState, log_index: int, page: int) -> JobsRow:
    return tx.job_pages.change(keys.job_key(keys.JOBS, topic.number, log_index, page), JobsRow)


def pages_of(first: int, count: int) -> list[tuple[int, int, int]]:
    """Splits successive ids or offsets at page borders, and returns (page, first id or offset, count) for each."""
    pages = []
    while count > (room := PAGE_SIZE - first % PAGE_SIZE):
        pages.append((first >> PAGE_BITS, first, room))
        first, count = first + room, count - room
    if count > 0:
        pages.append((first >> PAGE_BITS, first, count))
    return pages


def _by_page(run: JobRun, start: int) -> Iterator[tuple[int, JobRun]]:
    """Yields the parts of the run with their pages. `start` is its first number or its first offset."""
    for page, first, count in pages_of(start, run.count):
        yield page, run.part(first - start, count)


def _cut(run: JobRun, start: int, first: int, end: int) -> tuple[JobRun | None, list[JobRun]]:
    """Returns the part of the run from `first` up to `end` (None if it is empty), and the remaining parts.

    The three arguments are all id numbers or all offsets. `start` is that of the run's first message.
    """
    low, high = max(first - start, 0), min(end - start, run.count)
    if low >= high:
        return None, [run]
    rest = [run.part(skipped, count) for skipped, count in ((0, low), (high, run.count - high)) if count]
    return run.part(low, high - low), rest


def _runs_of_ids(tx: Transaction, topic: TopicState, log_index: int, number: int, count: int) -> list[JobRun]:
    """Returns the stored runs (groups of consecutive kept jobs) for these ids, without jobs that have left the topic.

    A run that also covers other ids is split first, so that the caller can change the returned runs in place.
    """
    found: list[JobRun] = []
    for page, _, _ in pages_of(number, count) if topic.outcomes.message_count else ():
        runs, found_count = [], len(found)
        for run in tx.job_pages.read(keys.job_key(keys.JOBS, topic.number, log_index, page), JobsRow).runs:
            part, rest = (None, [run]) if run.removal else _cut(run, run.number, number, number + count)
            runs += rest
            if part is not None:
                runs.append(part)
                found.append(part)
        if len(found) > found_count:
            _jobs_page(tx, topic, log_index, page).runs = runs
    return found


def _add_positions(tx: Transaction, topic: TopicState, run: JobRun) -> None:
    for page, part in _by_page(run, run.offset) if run.offset >= 0 else ():
        tx.job_pages.change(keys.job_positions_key(topic.number, run.partition, page), PositionsRow).runs.append(part)


def _take_positions(tx: Transaction, topic: TopicState, run: JobRun) -> None:
    first, end = run.offset, run.offset + run.count
    for page, _, _ in pages_of(first, run.count) if first >= 0 else ():
        runs = tx.job_pages.change(keys.job_positions_key(topic.number, run.partition, page), PositionsRow).runs
        for index in reversed([n for n, each in enumerate(runs) if first - each.count < each.offset < end]):
            runs[index : index + 1] = _cut(runs[index], runs[index].offset, first, end)[1]
