"""The rules of a partition's history, as the manual states them for cluster version 15.

- A reader from a position gets every message that was published after it once, or learns that some are gone.
- A reader of all that is stored gets a retry only if its original may be gone.
- A seek passes a retry only if the consumer has finished it or gets its original, and always passes a finished one.
- No start position lets the first consumer of a work queue skip a job.
"""

from collections import Counter

from falconq_cluster.server.machine.commands.consumers import STAYS
from falconq_cluster.server.machine.versions import FIRST_WORKERS_VERSION, HISTORY_VERSION
from falconq_cluster.server.machine.views.history import Retries, missing_from_offset
from falconq_cluster.server.machine.views.reading import ReadUnfinishedError


def gets_all_jobs(topic, version):
    """Whether the consumer that has just been created is the first one of a topic that removes finished jobs."""
    state = topic.state
    removes_finished = state.later.is_work_queue or (state.is_dead_letters and state.config.retention.acked)
    return version >= FIRST_WORKERS_VERSION and removes_finished and len(state.consumers) == 1


def owed_after_partition_seek(topic, before, state, offsets):
    """Returns what a consumer gets after a seek of some partitions. It must get all that it had left in the others."""
    owed = []
    for message in (each for each in topic.retained if not each.is_cancelled):
        target = offsets[message.partition] if message.partition < len(offsets) else STAYS
        if target != STAYS:
            is_owed = message.offset >= target
        else:
            cursor = _cursor(state, message)
            is_owed = cursor is None or message.offset >= cursor.next_offset
            assert is_owed or not _is_unfinished(before, message), f"a seek of other partitions has skipped {message}"
        if is_owed:
            owed.append(message)
    return owed


def without_passed_retries(topic, before, state, owed, now_ms):
    """Checks which retries a new or moved consumer passes, and returns the other messages."""
    kept = [each for each in owed if not _is_passed(state, each)]
    originals = {each.body for each in kept if not each.is_retry and not each.is_expired(now_ms)}
    for retry in (each for each in owed if each.is_retry):
        if _is_passed(state, retry):
            is_done = before is not None and not _is_unfinished(before, retry)
            assert is_done or retry.body in originals, f"{retry} is passed, and its job is lost"
        else:
            assert not _must_pass(topic, before, retry, owed), f"{retry} is delivered again"
    return kept


def _must_pass(topic, before, retry, owed):
    published = [each for each in topic.messages.values() if each.partition == retry.partition]
    is_plain = not topic.state.has_expiring and not topic.state.outcomes.message_count
    is_whole = not any(each.is_gone for each in published)
    if is_plain and is_whole and set(owed) >= {each for each in published if not each.only_for}:
        return True
    if before is None:
        return False
    cursor = _cursor(before.state, retry)
    earlier = (each for each in published if each.level == retry.level and each.offset <= retry.offset)
    return (
        cursor is not None
        and cursor.next_offset > retry.offset
        and not any(each in before.in_flight for each in earlier)
    )


def _is_unfinished(consumer, message):
    return not message.has_ttl and (message in consumer.waiting or message in consumer.in_flight)


def _cursor(state, message):
    cursors = state.cursors.get(message.partition, ())
    return cursors[message.level] if message.level < len(cursors) else None


def _is_passed(state, message):
    cursor = _cursor(state, message)
    return message.is_retry and cursor is not None and message.offset < cursor.retries_passed_to


def check_reads(topic, views):
    """Compares the reads by offset with what was published."""
    for partition in topic.state.partitions:
        published = [each for each in topic.messages.values() if each.partition == partition.number]
        stored = sorted((each for each in published if not each.is_gone), key=lambda each: each.offset)
        is_old = topic.first_version < HISTORY_VERSION
        history = [each for each in stored if not each.is_retry and not (each.only_for and is_old)]
        assert _read(topic, views, partition, Retries.NONE) == history, "a replay differs from what was published"
        shown = _read(topic, views, partition, Retries.WITHOUT_ORIGINAL)
        assert {each.body for each in shown} == {each.body for each in stored}, "an export would lose a retried job"
        if is_old:
            continue
        if not any(each.is_gone for each in published):
            most = Counter(each.body for each in history)
            assert all(not most[each.body] for each in shown if each.is_retry), "an export has a retried message twice"
        removed = [each for each in published if each.is_trimmed and not each.is_cancelled and not each.is_retry]
        whole_from = max((each.offset + 1 for each in removed), default=0)
        assert not whole_from or missing_from_offset([partition], whole_from - 1), "a replay hides a removed message"
        assert topic.was_purged or not missing_from_offset([partition], whole_from), "a whole replay is refused"


def _read(topic, views, partition, retries):
    while True:
        try:
            options = {"offset": 0, "count": 1 << 30, "bytes_max": 1 << 40, "retries": retries}
            found = views.peek(topic.state.name, partition=partition.number, **options)
        except ReadUnfinishedError:
            continue
        return [topic.messages[each.partition, each.offset] for each in found]
