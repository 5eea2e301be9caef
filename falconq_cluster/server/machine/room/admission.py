"""Admission: whether a topic has room for more messages, by its retention and its quota `storedBytes`.

- Messages count toward all limits. In a log, settled ones don't count toward the retention, since they give way.
- Outcomes count toward `retention.bytes` only in a topic that refuses messages when it is full. In a topic that drops
  messages instead, the jobs' results are counted separately, and must stay below `retention.bytes` too.
- The dead letters of a topic that drops nothing count toward its retention, since nothing else bounds them, unless the
  consumers of the dead-letter topic have handled them.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import Append, Part
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.delivery.outcomes import has_room_for_results
from falconq_cluster.server.machine.events import TopicRefusedWrite
from falconq_cluster.server.machine.format.job_rows import OUTCOME_BYTES
from falconq_cluster.server.machine.operations.dead_letters.left_behind import left_behind_count
from falconq_cluster.server.machine.operations.keeping import keeps_unfinished, makes_room
from falconq_cluster.server.machine.operations.retention import levels_of, settled_by_all, settled_bytes, settled_count
from falconq_cluster.server.machine.operations.work_queues import dead_letters_of
from falconq_cluster.server.machine.room.paused_backlog import PASSING_FACTOR_MAX, PAUSED_KEY, PausedBacklog
from falconq_cluster.server.machine.room.quota_refusals import refusal_of_stored, stored_usage
from falconq_cluster.server.machine.room.remedies import remedy
from falconq_cluster.server.machine.room.rule import NEW_WORK, NO_ROOM, Claim, Usage, fits
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import DROP_LOWEST, DROP_OLDEST, REJECT
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import OUTCOME_ROOM_VERSION

TOPIC_FULL = "topic_full"


def refusal_of_full(
    tx: Transaction, topic: TopicState, parts: Sequence[Append | Part], kept_count: int = 0
) -> Refused | None:
    """Returns a refusal if the topic has no room for these messages, of which `kept_count` are kept jobs."""
    refusal = _refusal_with_mark(tx, topic, parts, kept_count)
    if refusal is not None and refusal.code in NO_ROOM and makes_room(tx.state, topic):
        tx.events.append(TopicRefusedWrite(topic.name))
    if refusal is None or not tx.claim.is_accepted or not (paused := PausedBacklog(tx, topic, parts)):
        return refusal
    if (key := paused.paused_key()) is not None:
        text = f"{refusal.detail}; the partition key {key!r} is paused in that topic"
        return Refused(refusal.code, text, {**refusal.details, PAUSED_KEY: key})
    # The mark includes the delayed messages, so that those which the topic had then take no room when they are due.
    count, size = topic.retained_count - settled_count(tx.state, topic), topic.retained_bytes
    held = count + topic.delayed_count, size + topic.delayed_bytes
    passing_mark = tuple(map(min, topic.passing_mark or held, held))
    count, size, retention = count - passing_mark[0], size - passing_mark[1], topic.config.retention
    growth = (count, retention.messages), (size, retention.bytes), (size, topic.quotas.stored_bytes)
    if any(most and added >= PASSING_FACTOR_MAX * most for added, most in growth):
        return refusal
    refusal = _refusal(tx, topic, parts, kept_count, replace(tx.claim, counted_share=paused.counted_share()))
    if refusal is None:
        # This growth must not use up the room above the other mark, which a circle may need.
        _set_marks(tx, topic, (), passing_mark)
    return refusal


def note_final_job(tx: Transaction, topic: TopicState, part: Part) -> None:
    """Adds a stored final job of a paused key to the passing mark. No limit refuses one that a step has named."""
    if topic.passing_mark and PausedBacklog(tx, topic, [part]).paused_key() is not None:
        count, size = topic.passing_mark
        _set_marks(tx, topic, topic.mark, (count + part.count, size + len(part.records)))


def _refusal_with_mark(
    tx: Transaction, topic: TopicState, parts: Sequence[Append | Part], kept_count: int
) -> Refused | None:
    """Returns a refusal if the topic has no room, and keeps its marks up to date.

    A circular write, such as a forward into the job's own topic, may pass where others are refused. The first one that
    does so records the topic's number and size of jobs as its *mark*, which bounds further growth. A write that fits in
    the ordinary way removes the marks (machine/room/rule.py).
    """
    claim = tx.claim
    if not topic.mark and not topic.passing_mark and not claim.is_circular:
        return _refusal(tx, topic, parts, kept_count, claim)
    if _refusal(tx, topic, parts, kept_count, claim.ordinary) is None:
        _set_marks(tx, topic, (), ())
        return None
    if (refusal := _refusal(tx, topic, parts, kept_count, claim)) is None:
        _set_marks(tx, topic, topic.mark or _jobs_of(tx.state, topic), topic.passing_mark)
    return refusal


def _set_marks(tx: Transaction, topic: TopicState, mark: tuple[int, ...], passing_mark: tuple[int, ...]) -> None:
    if (mark, passing_mark) != (topic.mark, topic.passing_mark):
        topic.mark, topic.passing_mark = mark, passing_mark
        tx.topic_changed(topic)


def refusal_of_results(tx: Transaction, topic: TopicState | None) -> Refused | None:
    """Refuses further kept jobs if results fill a topic that drops messages, and so would never refuse them."""
    if topic is None or topic.config.overflow == REJECT or has_room_for_results(topic):
        return None
    size = topic.outcomes.size_bytes
    return _full(tx, topic, "bytes", Usage(topic.config.retention.bytes, size, 0, size), size)


def refusal_of_new_work(tx: Transaction, topic: TopicState, part: Part) -> Refused | None:
    """Returns a refusal if a topic that drops nothing has no room for this publish. It changes nothing."""
    if topic.config.overflow != REJECT:
        return None
    return _refusal(tx, topic, [part], part.count if topic.later.keep_outcome_ms else 0, NEW_WORK)


def refusal_of_remains(tx: Transaction, topic: TopicState) -> Refused | None:
    """Returns a refusal if the topic would exceed a limit even after its workers had finished all jobs that are due."""
    if any(each.remains + each.delayed > each.most for each in _refusing_limits(tx.state, topic)):
        return _refusal(tx, topic, (), 0, NEW_WORK)
    return refusal_of_results(tx, topic) if topic.is_awaited(tx.elapsed_ms) else None


def above_mark(state: State, topic: TopicState) -> tuple[int, int]:
    """Returns by how many messages and bytes the topic has grown since its mark was set."""
    if not topic.mark:
        return 0, 0
    count, size = _jobs_of(state, topic)
    return count - topic.mark[0], size - topic.mark[1]


def _unhandled_letters(state: State, topic: TopicState) -> tuple[int, int]:
    """Returns the number and about the size of the dead letters, without those that their consumers have settled."""
    letters = dead_letters_of(state, topic)
    if letters is None or not (count := letters.retained_count):
        return 0, 0
    foreign_count = left_behind_count(letters, topic.name)
    left_count = count - max(settled_by_all(letters), foreign_count)
    own_count = count - letters.tombstone_count - foreign_count
    return min(left_count, own_count), letters.retained_bytes * left_count // count


def _jobs_of(state: State, topic: TopicState) -> tuple[int, int]:
    """Returns the number and size of the topic's jobs. Delayed and dead ones count, as they can enter at any time."""
    letter_count, letter_bytes = _unhandled_letters(state, topic)
    count = topic.retained_count - settled_count(state, topic) + topic.delayed_count + letter_count
    return count, topic.retained_bytes + topic.delayed_bytes + letter_bytes


def _refusal(
    tx: Transaction, topic: TopicState, parts: Sequence[Append | Part], kept_count: int, claim: Claim
) -> Refused | None:
    retention, overflow = topic.config.retention, topic.config.overflow
    count, size = sum(part.count for part in parts), sum(len(part.records) for part in parts)
    above = above_mark(tx.state, topic) if claim.is_circular else (None, None)
    added = size + kept_count * OUTCOME_BYTES
    if (refusal := refusal_of_stored(tx, topic, added, claim, above[1], parts)) is not None:
        return replace(refusal, details=dict(refusal.details) | _until_room(tx, topic))
    if not retention.bytes and not retention.messages:
        return None
    claim = claim.under(covers_source=claim.source == topic.name)
    if 0 < retention.bytes < size and not (claim.is_accepted and overflow == REJECT):
        text = f"the messages have {size} bytes together, topic {topic.name!r} keeps at most {retention.bytes}"
        return Refused("body_too_large", text)
    usages = _usages(tx.state, topic, (count, size), above)
    if overflow == REJECT:
        # If the topic holds outcomes, a write that would fill the byte limit exactly is refused too.
        has_outcomes = usages[1].remains > 0 and topic.outcomes.size_bytes > 0 and not claim.freed_bytes
        return _refusal_of_retention(tx, topic, usages, (count, size + has_outcomes), claim)
    if kept_count and not claim.is_accepted and (refusal := refusal_of_results(tx, topic)):
        return refusal
    if overflow == DROP_OLDEST:
        return None
    # The topic would drop whatever went beyond its limits, so it has no reserve.
    refusal = _refusal_of_retention(tx, topic, usages, (count, size), replace(claim, reserve_percent=0))
    return None if refusal and overflow == DROP_LOWEST and _may_give_way(topic, parts, usages[0].used) else refusal


def fullest(state: State, topic: TopicState) -> Usage | None:
    """Returns the usage of the topic's fullest limit among those that refuse publishes, or None if it has none.

    The settled messages of a log are left out, since they give way.
    """
    if topic.is_dead_letters:
        return None  # Dead letters enter it whatever its limits are.
    usages = _refusing_limits(state, topic)
    if topic.retained_count and makes_room(state, topic):
        retention, quota = topic.config.retention, stored_usage(topic)
        size = topic.retained_bytes * settled_by_all(topic) // topic.retained_count
        quota = quota._replace(used=quota.used - size)
        usages = [each for each in (quota, *_usages(state, topic, (retention.messages, retention.bytes))) if each.most]
    return max(usages, key=lambda each: (each.used << 32) // each.most, default=None)


def _refusing_limits(state: State, topic: TopicState) -> list[Usage]:
    usages = [stored_usage(topic), *(_usages(state, topic, (0, 0)) if topic.config.overflow == REJECT else ())]
    return [each for each in usages if each.most]


def _usages(
    state: State, topic: TopicState, coming: tuple[int, int], above: tuple[int | None, int | None] = (None, None)
) -> tuple[Usage, Usage]:
    """Returns what counts toward `retention.messages`, and toward `retention.bytes`.

    `coming` is the number and the size of the messages that are to be added.
    """
    retention, (coming_count, coming_bytes) = topic.config.retention, coming
    has_letters = topic.later.is_work_queue or keeps_unfinished(state, topic)
    letter_count, remains_bytes = _unhandled_letters(state, topic) if has_letters else (0, 0)
    if topic.config.overflow == REJECT and state.cluster.version >= OUTCOME_ROOM_VERSION:
        remains_bytes += topic.outcomes.size_bytes
    count = topic.retained_count - settled_count(state, topic, coming_count + letter_count)
    size = topic.retained_bytes - settled_bytes(state, topic, coming_bytes + remains_bytes)
    return (
        Usage(retention.messages, count + letter_count, count, letter_count, above[0]),
        Usage(retention.bytes, size + remains_bytes, size, remains_bytes, above[1]),
    )


def _refusal_of_retention(
    tx: Transaction, topic: TopicState, usages: tuple[Usage, Usage], added: tuple[int, int], claim: Claim
) -> Refused | None:
    (messages, size), (count, added_bytes) = usages, added
    if messages.most and not fits(messages, count, claim, claim.freed_count, count):
        return _full(tx, topic, "messages", messages)
    if size.most and not fits(size, added_bytes, claim, claim.freed_bytes, count):
        return _full(tx, topic, "bytes", size, min(size.remains, topic.outcomes.size_bytes))
    return None


def _full(tx: Transaction, topic: TopicState, unit: str, usage: Usage, outcome_bytes: int = 0) -> Refused:
    text = f"topic {topic.name!r} is full: it holds {usage.used} {unit}, and its limit retention.{unit} is {usage.most}"
    retry = {} if 2 * usage.remains > usage.used else _until_room(tx, topic)
    return Refused(TOPIC_FULL, f"{text}; {remedy(tx, topic, usage, outcome_bytes)}, or raise the limit", retry)


def _until_room(tx: Transaction, topic: TopicState) -> dict[str, int]:
    """Returns `retryAfterMs`, the time until the oldest message is removed for its age, or {} if that is unknown."""
    retention = topic.config.retention
    # Where settled or expired messages go at once, there may be room at any moment.
    if not retention.ms or not topic.retained_count or retention.acked or topic.has_expiring:
        return {}
    if keeps_unfinished(tx.state, topic):
        return {}  # Only its consumers can make room.
    oldest_ms = min(level.first_ms for _, level in levels_of(topic) if level.retained_count)
    return {"retryAfterMs": max(0, retention.ms - tx.state.clock.age_ms(oldest_ms, tx.log_time_ms))}


def _may_give_way(topic: TopicState, parts: Sequence[Append | Part], count_all: int) -> bool:
    """Whether each part, taken in order, would fit if messages of its own or a less urgent priority were dropped."""
    retention, bytes_all = topic.config.retention, topic.retained_bytes
    counts, sizes = [0] * len(topic.config.levels), [0] * len(topic.config.levels)
    for (_, number), level in levels_of(topic):
        counts[number] += level.retained_count
        sizes[number] += level.retained_bytes
    for part in parts:
        count_all, bytes_all = count_all + part.count, bytes_all + len(part.records)
        lower = slice(part.level + 1)
        if retention.messages and count_all - retention.messages > sum(counts[lower]):
            return False
        if retention.bytes and bytes_all - retention.bytes > sum(sizes[lower]):
            return False
        counts[part.level] += part.count
        sizes[part.level] += len(part.records)
    return True
