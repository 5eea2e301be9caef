"""Deletes the outcomes of single kept jobs, so that they need not wait for the jobs stored with them (P25).

A *page* stores the outcomes of 64 jobs, which are usually deleted together (`forgetting.py`). But one of the jobs may
be dead or wait for hours, and a topic may keep its messages long after their jobs have ended. So:

- A job whose message was removed leaves its page when its own keep time is over, unless it has a history of a death.
- An ended job whose message stays can still be looked up, and a seek or a new consumer can run it again. So it stays in
  its page, but loses its errors and progress, and its outcome no longer counts toward the topic's limits.

Nothing here is done before cluster version 12.
"""

from collections.abc import Iterator
from itertools import islice

from msgspec.structs import replace

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import (
    PAGE_BITS,
    PAGE_SIZE,
    EndsRow,
    FactsRow,
    JobRun,
    JobsRow,
    NotesRow,
    TriesRow,
)
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.operations.delayed.waiting import note_jobs_gone
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction

SEEK_KEYS = 3
"""A seek in the store, near the previous one, takes as long as deleting this many keys."""
_CONSUMERS_MAX = 8
"""A forgotten job is removed from the rows of at most this many consumers. The rows of further consumers still name it
until its whole page is deleted."""

Page = tuple[int, int]
"""The log index and the number of a page."""


def forget_members(tx: Transaction, topic: TopicState, page: Page, members: int, keys_left: int) -> int:
    """Deletes from the page the jobs in the bit mask `members`, except those with a history of a death.

    Returns the remaining budget of keys, or 0 if the budget ran out and the call must be repeated.
    """
    row, cost = _jobs_row(tx, topic, page), 1
    for member, _ in _keys_of(tx, topic, keys.DEAD_JOB, page, members if row.dead_count else 0, is_once=True):
        members, cost = members & ~member, cost + 1
    if not members:
        return max(keys_left - cost, 1)
    if tx.keeps_flows and (keys_left := forget_questions(tx, topic, page, members, keys_left)) < 1:
        return 0
    wanted, last = members, 0
    for member, key in _keys_of(tx, topic, keys.JOB_NOTES, page, members):
        # Stop only between two jobs, because a job without its notes would seem to have forwarded nothing.
        if keys_left < 1 and last not in (0, member):
            members &= member - 1
            break
        tx.put_outcome(topic, key, None)
        keys_left, last = keys_left - 1, member
    row = tx.job_pages.change(keys.job_key(keys.JOBS, topic.number, *page), JobsRow)
    before_bytes = row.counted_bytes
    row.runs = [part for run in row.runs for part in _without(run, members)]
    row.expiries = tuple((rest, until_ms) for own, until_ms in row.expiries if (rest := own & ~members))
    row.uncounted, row.forgotten = row.uncounted & ~members, row.forgotten | members
    tx.count_outcomes(topic, 0, row.counted_bytes - before_bytes)
    note_jobs_gone(tx, topic, members.bit_count())
    keys_left -= cost + _forget_facts(tx, topic, page, members) + 3 * SEEK_KEYS
    return max(keys_left, 1) if members == wanted else 0


def forget_questions(tx: Transaction, topic: TopicState, page: Page, members: int, keys_left: int) -> int:
    """Deletes the questions of the flows that begin with these jobs.

    Returns the remaining budget of keys, or 0 if the budget ran out and the call must be repeated.
    """
    lives = tx.job_pages.read(keys.job_key(keys.JOB_FACTS, topic.number, *page), FactsRow).lives
    for _, key in _keys_of(tx, topic, keys.QUESTION, page, members & sum(1 << member for member, _ in lives)):
        tx.put_outcome(topic, key, None)
        if (keys_left := keys_left - 1) < 1:
            return 0
    return keys_left


def release_ended(tx: Transaction, topic: TopicState, page: Page, consumer: str, members: int) -> int:
    """Stops counting the jobs in the bit mask `members`, which the consumer has ended, toward the topic's limits.

    It also deletes their errors, tracebacks and progress. Returns the cost in keys.
    """
    row, cost = _jobs_row(tx, topic, page), 2
    members &= row.members
    noted = members & tx.job_pages.read(keys.job_key(keys.JOB_TRIES, topic.number, *page, consumer), TriesRow).noted
    for member in _bits(noted):
        key = keys.job_key(keys.JOB_NOTES, topic.number, page[0], _number(page, member), consumer)
        if (value := tx.key_store.rows.get(key)) is not None and (notes := decode_row(value, NotesRow)).is_counted:
            # Keep the steps in the row, or a lookup would show the job as having forwarded nothing.
            rest = replace(notes.without_texts, is_counted=False)
            tx.put_outcome(topic, key, encode_row(rest) if rest.has_forwarded or rest.replaced else None)
        cost += 1
    if members & ~row.uncounted:
        row = tx.job_pages.change(keys.job_key(keys.JOBS, topic.number, *page), JobsRow)
        before_bytes, row.uncounted = row.counted_bytes, row.uncounted | members
        tx.count_outcomes(topic, 0, row.counted_bytes - before_bytes)
    return cost


def _forget_facts(tx: Transaction, topic: TopicState, page: Page, members: int) -> int:
    """Removes the jobs in the bit mask `members` from the page's rows about their publishes, ends and tries.

    Returns the number of keys written.
    """
    count, key = 0, keys.job_key(keys.JOB_FACTS, topic.number, *page)
    facts = tx.job_pages.read(key, FactsRow)
    # `facts.awaited` needs no check: only a final job has an item there, and it is in `facts.flows` too. Likewise,
    # `joints` and `questions` go with `flows`, `lives` and `starts` with `flow_states`, and `successors` and `changed`
    # with `unique_keys`.
    if facts.keys or facts.job_ids or facts.sources or facts.flows or facts.flow_states or facts.unique_keys:
        facts, count = tx.job_pages.change(key, FactsRow), 1
        facts.keys = [each for each in facts.keys if not members >> each[0] & 1]
        facts.job_ids = [each for each in facts.job_ids if not members >> each[0] & 1]
        facts.sources = [(rest, name, job) for own, name, job in facts.sources if (rest := own & ~members)]
        facts.flows = tuple((rest, flow) for own, flow in facts.flows if (rest := own & ~members))
        facts.flow_states = tuple(each for each in facts.flow_states if not members >> each[0] & 1)
        facts.awaited = tuple(each for each in facts.awaited if not members >> each[0] & 1)
        facts.lives = tuple(each for each in facts.lives if not members >> each[0] & 1)
        facts.starts = tuple(each for each in facts.starts if not members >> each[0] & 1)
        facts.successors = tuple(each for each in facts.successors if not members >> each[0] & 1)
        facts.changed &= ~members
        facts.joints = tuple((rest, final) for own, final in facts.joints if (rest := own & ~members))
        facts.unique_keys = tuple(each for each in facts.unique_keys if not members >> each[0] & 1)
        facts.questions = tuple(each for each in facts.questions if not members >> each[0] & 1)
    for key in islice(tx.reader.scan_keys(*keys.job_range(keys.JOB_ENDS, topic.number, *page)), _CONSUMERS_MAX):
        ends, count = tx.job_pages.change(key, EndsRow).ends, count + 1
        ends[:] = [replace(each, members=rest) for each in ends if (rest := each.members & ~members)]
    for key in islice(tx.reader.scan_keys(*keys.job_range(keys.JOB_TRIES, topic.number, *page)), _CONSUMERS_MAX):
        row, count = tx.job_pages.change(key, TriesRow), count + 1
        row.tries = [replace(each, members=rest) for each in row.tries if (rest := each.members & ~members)]
        tags = [each.worker_tag for each in row.tries]
        row.workers, row.noted = [each for each in row.workers if each[0] in tags], row.noted & ~members
    return count


def _keys_of(
    tx: Transaction, topic: TopicState, table: bytes, page: Page, members: int, *, is_once: bool = False
) -> Iterator[tuple[int, bytes]]:
    """Yields the keys that these jobs have in a table keyed by job and consumer, each with its job's bit.

    With `is_once`, only each job's first key is yielded. Otherwise the caller must delete each key, or it comes again.
    """
    stop = keys.job_key(table, topic.number, page[0], page[1] + 1 << PAGE_BITS)
    while members:
        start = keys.job_key(table, topic.number, page[0], _number(page, members & -members))
        if (key := tx.key_store.rows.first_key(start, stop)) is None:
            return
        member = 1 << keys.read_job_key(key)[1] % PAGE_SIZE
        if is_named := members & member:
            yield member, key
        members &= -member if is_named and not is_once else -member << 1


def _without(run: JobRun, members: int) -> Iterator[JobRun]:
    """Yields the parts of the run that are not among the members."""
    rest = (run.members & ~members) >> run.number % PAGE_SIZE
    while rest:
        lowest = rest & -rest
        count = (rest & ~(rest + lowest)).bit_count()
        yield run.part(lowest.bit_length() - 1, count)
        rest &= rest + lowest


def _bits(members: int) -> Iterator[int]:
    while members:
        yield members & -members
        members &= members - 1


def _number(page: Page, member: int) -> int:
    return (page[1] << PAGE_BITS) + member.bit_length() - 1


def _jobs_row(tx: Transaction, topic: TopicState, page: Page) -> JobsRow:
    return tx.job_pages.read(keys.job_key(keys.JOBS, topic.number, *page), JobsRow)
