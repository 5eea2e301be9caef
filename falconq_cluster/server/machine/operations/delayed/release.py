"""Release of delayed messages: they enter their level when they are due.

Rules (P12, P14):
- Messages enter by due time, then topic and id, and only by a ReleaseDelayed, so all nodes assign equal offsets.
- One `ReleaseDelayed` moves a bounded number of messages. It must be alone in its command, because it scans the store,
  which does not show that command's writes yet.
- Its scan starts where the last one ended, so that it need not skip all keys deleted before.
- Messages enter even if the topic is full by then.
"""

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.commands.append import Part
from falconq_cluster.server.machine.events import DelayedReleased
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.keys import Waiting
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DelayedRow
from falconq_cluster.server.machine.operations.append import store
from falconq_cluster.server.machine.operations.clock import shift_due_times
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction

_KEYS_EACH = 5
"""Releasing one group of delayed messages changes this many keys. It writes the batch, the position of its ids and its
partition's row, and deletes the group's due key and body."""


def release_delayed(tx: Transaction) -> None:
    """Moves messages that are due by log time into their levels, as many as one command may."""
    tx.events.append(DelayedReleased())
    if tx.changes:
        return
    if tx.state.clock.shift is not None:
        # The clock was set back. Release nothing until all due times are corrected, because their order may change.
        shift_due_times(tx, tx.state.clock.shift)
        return
    keys_left, bytes_left = tx.limits.release_keys_max, tx.limits.release_bytes_max
    staged = frozenset(tx.state.staged_numbers)
    delays, next_ms, front = tx.state.delays, None, keys.prefix_end(keys.DUE)
    for key, value in tx.reader.scan(delays.front, front):
        waiting = keys.read_due_key(key)
        if waiting.due_ms > tx.log_time_ms or keys_left < _KEYS_EACH or bytes_left < 1:
            next_ms, front = waiting.due_ms, key
            break
        tx.delete(key)
        keys_left -= _KEYS_EACH
        delays.count -= waiting.record_count
        name, size = keys.read_due_value(value)
        topic = tx.state.topics.get(name)
        if topic is not None and topic.number == waiting.topic and not keys.is_purged(waiting, topic.purged_to):
            topic.delayed_bytes -= size
            pages_before = len(tx.job_pages)
            bytes_left -= _enter(tx, topic, waiting)
            keys_left -= len(tx.job_pages) - pages_before
        elif waiting.topic in staged:
            tx.changes.append((keys.parked_key(waiting), value))
    delays.next_ms, delays.front = next_ms, front


def _enter(tx: Transaction, topic: TopicState, waiting: Waiting) -> int:
    """Moves the messages into their level; returns their size in bytes. Raises: CorruptionError."""
    key = keys.delayed_key(waiting)
    value = tx.reader.get(key)
    if value is None:
        raise CorruptionError(f"key {key.hex()} is missing, of messages that are due")
    row = decode_row(value, DelayedRow)
    tx.delete(key)
    topic.delayed_count -= waiting.record_count
    part = Part(row.partition, row.level, waiting.record_count, row.records, ttl_ms=row.ttl_ms)
    store(tx, topic, part, first_id=(waiting.log_index, waiting.first_id))
    return len(row.records)
