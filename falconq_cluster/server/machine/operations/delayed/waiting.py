"""Delayed messages: they wait for their due time before they enter their level.

Rules (P14):
- A delayed message gets its id when published, and its offset when it enters its level.
- A delayed message has two keys. Its body is stored with its topic's other rows, and its *due key* is in one table for
  all topics, ordered by due time.
- A deleted topic's bodies and due times are erased with it; a leftover due key is deleted when it is due.
  The same holds for purged messages.
"""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import BatchPosition, Part
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.events import DelayedAdded, TopicOverfull
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.keys import Waiting
from falconq_cluster.server.machine.format.records import cut_records
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DelayedRow, DeletionRow
from falconq_cluster.server.machine.room.rule import Claim, Usage, fits
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import RETURN_MS_MAX_BEFORE_V14
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import DELAY_ACCOUNTING_VERSION, EXACT_DELAYS_VERSION, LONG_DELAYS_VERSION

DELAY_MS_MAX = 31_536_000_000
"""One year."""
NEVER_MS = 1000 * DELAY_MS_MAX
"""The delay of a final job. A due time from this value on stands for no time at all."""

_FINAL_JOBS_RETRY_MS = 1000

LastKey = Callable[[bytes, bytes], bytes | None]
"""Finds the last key with start <= key < stop."""


def refusal_of_delays(tx: Transaction, parts: Sequence[Part], topic: TopicState | None) -> Refused | None:
    """Refuses parts with invalid times, or with more delayed messages than the limits allow."""
    count = 0
    for part in parts:
        if not (part.delay_ms or part.ttl_ms or part.due_ms or part.expires_ms):
            continue
        if not 0 <= part.delay_ms <= DELAY_MS_MAX:
            return Refused("bad_request", f"a delay must be 0 to {DELAY_MS_MAX} ms, not {part.delay_ms}")
        if not 0 <= part.ttl_ms <= DELAY_MS_MAX:
            return Refused(
                "bad_request", f"a time to live must be 1 to {DELAY_MS_MAX} ms, or 0 for no limit, not {part.ttl_ms}"
            )
        until_ms = tx.log_time_ms + DELAY_MS_MAX
        if not (0 <= part.due_ms <= until_ms and 0 <= part.expires_ms <= until_ms + DELAY_MS_MAX):
            return Refused("bad_request", "a message must be due within a year, and expire within two")
        if part.expires_ms and part.expires_ms <= max(tx.log_time_ms, due_ms_of(tx, part)):
            text = f"the message expires at {part.expires_ms}, before it can be delivered"
            return Refused("bad_request", text, {"expiresAtMs": part.expires_ms})
        count += part.count if due_ms_of(tx, part) else 0
    return refusal_of_more(tx, topic, count) if count else None


def due_ms_of(tx: Transaction, part: Part) -> int:
    """Returns the log time at which the part enters its level, or 0 if it does at once."""
    if part.delay_ms:
        return tx.log_time_ms + part.delay_ms
    return part.due_ms if part.due_ms > tx.log_time_ms else 0


def return_ms_max(version: int) -> int:
    """Returns the longest delay of a redelivery, and the longest pause, in this cluster version."""
    return DELAY_MS_MAX if version >= LONG_DELAYS_VERSION else RETURN_MS_MAX_BEFORE_V14


def until_ms_of(tx: Transaction, delay_ms: int) -> int | None:
    """Returns the elapsed time at which a delay from now ends, to be stored as `DelayedRow.until_ms`.

    It is 0 if `delay_ms` is not positive, as for a message with a fixed due time, and None in older cluster versions.
    """
    if tx.state.cluster.version < EXACT_DELAYS_VERSION:
        return None
    return tx.elapsed_ms + delay_ms if delay_ms > 0 else 0


def refusal_of_more(
    tx: Transaction, topic: TopicState | None, count: int, claim: Claim | None = None
) -> Refused | None:
    """Refuses `count` more delayed messages of the topic if they would exceed a limit, by default with `tx.claim`."""
    own, all_count, limits = 0 if topic is None else topic.delayed_count, tx.state.delays.count, tx.limits
    claim = (claim or tx.claim).under(covers_source=False)
    if not fits(Usage(limits.delayed_per_topic_max, own, own, delayed=own), count, claim):
        text = f"{own} messages of the topic are delayed, and delayed_per_topic_max is {limits.delayed_per_topic_max}"
    elif not fits(Usage(limits.delayed_max, all_count, own, delayed=all_count), count, claim):
        text = f"{all_count} messages of all topics are delayed, and delayed_max is {limits.delayed_max}"
    else:
        return None
    next_ms = tx.state.delays.next_ms or 0
    wait_ms = max(0, next_ms - tx.log_time_ms) if next_ms < NEVER_MS else _FINAL_JOBS_RETRY_MS
    detail = f"{text}; retry when some have become due, or raise that setting on the nodes"
    return Refused("delayed_full", detail, {"retryAfterMs": wait_ms})


def delay(tx: Transaction, topic: TopicState, part: Part, first_id: tuple[int, int] | None = None) -> BatchPosition:
    """Stores the part as delayed messages, with `first_id` if they have ids already. The caller has validated it."""
    due_ms = due_ms_of(tx, part)
    ttl_ms = part.expires_ms - due_ms if part.expires_ms else part.ttl_ms
    waiting = Waiting(due_ms, topic.number, *(first_id or (tx.id_index, tx.message_count)), part.count)
    until_ms = until_ms_of(tx, part.delay_ms)
    if first_id is None and not tx.claim.is_circular:
        topic.fed_bytes += len(part.records)
        topic.fed_delayed_bytes += len(part.records)
    wait(tx, topic, waiting, DelayedRow(part.partition, part.level, part.records, ttl_ms, until_ms))
    tx.message_count += 0 if first_id else part.count
    return BatchPosition(part.partition, part.level, -1, part.count, due_ms)


def wait(tx: Transaction, topic: TopicState, waiting: Waiting, row: DelayedRow) -> None:
    """Stores delayed messages that already have their ids."""
    key = keys.due_key(waiting)
    size = len(row.records) if tx.state.cluster.version >= DELAY_ACCOUNTING_VERSION else 0
    tx.changes.append((key, keys.due_value(topic.name, size)))
    tx.put(keys.delayed_key(waiting), row)
    topic.delayed_count += waiting.record_count
    topic.delayed_bytes += size
    if tx.state.delays.added(waiting.record_count, key):
        tx.events.append(DelayedAdded())


def find_waiting(last_key: LastKey, topic: TopicState, log_index: int, number: int) -> Waiting | None:
    """Returns the group of delayed messages that contains this id."""
    key = last_key(*keys.ids_range(keys.DELAYED, topic.number, log_index, number))
    waiting = None if key is None else keys.read_delayed_key(key)
    if waiting is None or keys.is_purged(waiting, topic.purged_to):
        return None
    return waiting if number < waiting.first_id + waiting.record_count else None


def purge_delayed(tx: Transaction, topic: TopicState) -> None:
    """Removes all delayed messages of the topic at once. Their keys are erased later, in bounded steps."""
    # Ids only rise, so one key separates the purged messages from those that are delayed later.
    purged_to = keys.delayed_from(topic.number, tx.id_index, tx.message_count)
    name = topic.name if topic.outcomes.message_count else ""
    deletion = DeletionRow(topic.number, topic.purged_to, purged_to=purged_to, purged_name=name)
    tx.put_deletion(tx.next_number(), deletion)
    note_jobs_gone(tx, topic, topic.delayed_count)
    topic.purged_to, topic.delayed_count, topic.delayed_bytes = deletion.purged_to, 0, 0
    tx.put(keys.topic_key(topic.name), topic.row())


def note_jobs_gone(tx: Transaction, topic: TopicState, count: int) -> None:
    """Counts `count` removed jobs toward the threshold at which the leader deletes unneeded unique keys (a sweep)."""
    if topic.unique_count:
        topic.messages_gone -= count
        tx.topic_changed(topic)
        tx.events.append(TopicOverfull(topic.name))


def take_out(tx: Transaction, topic: TopicState, waiting: Waiting, number: int) -> DelayedRow:
    """Removes one message from its group of delayed messages, and returns its own row. Raises: CorruptionError."""
    row = decode_row(tx.latest(keys.delayed_key(waiting)), DelayedRow)
    topic.delayed_bytes -= keys.read_due_value(tx.latest(keys.due_key(waiting)))[1]
    tx.delete(keys.due_key(waiting))
    tx.delete(keys.delayed_key(waiting))
    topic.delayed_count -= waiting.record_count
    tx.state.delays.removed(waiting.record_count)
    position = number - waiting.first_id
    before, record, after = cut_records(row.records, (position, position + 1))
    after_count = waiting.record_count - position - 1
    for first_id, count, records in ((waiting.first_id, position, before), (number + 1, after_count, after)):
        if count:
            part = waiting._replace(first_id=first_id, record_count=count)
            wait(tx, topic, part, replace(row, records=records))
    return replace(row, records=record)
