"""The starts of a consumer, by which a lookup tells what the consumer skipped from what it did or lost (P25).

A new consumer has skipped all that was gone before it. A seek decides only about the messages that are still there, so
it changes no outcome of one that was purged or dropped.
"""

from __future__ import annotations

from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.job_rows import LevelStart, StartRow
from falconq_cluster.machine.format.rows import decode_row, encode_row
from falconq_cluster.machine.state.buffered_rows import BufferedRows
from falconq_cluster.machine.state.state import ConsumerState, TopicState
from falconq_cluster.machine.transaction import Transaction

RANGES_MAX = 4
"""A level remembers this many skipped ranges. A message of an earlier one is then reported by why it was removed."""


def note_start(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, before: ConsumerState | None = None
) -> None:
    """Records the cursors of a new consumer, or those to which a seek has moved the consumer `before`."""
    if not tx.follows_jobs:
        return
    earlier, starts = {} if before is None else starts_of(tx.key_store.rows, topic, before), []
    for partition in topic.partitions:
        cursors = consumer.cursors.get(partition.number, ())
        for number, level in enumerate(partition.levels):
            gone_to = level.trimmed_to
            end = max(gone_to, cursors[number].next_offset if cursors else 0)
            if before is None:
                start = LevelStart(partition.number, number, ((0, end),))
            else:
                old = earlier.get((partition.number, number)) or LevelStart(partition.number, number)
                final = [(first, min(stop, gone_to)) for first, stop in old.skipped if first < min(stop, gone_to)]
                first = final.pop()[0] if final and final[-1][1] == gone_to else gone_to
                cursor = before.cursors_of(partition)[number]
                received_to = max(old.received_to, partition.next_offset if cursor.taken_count else cursor.next_offset)
                start = LevelStart(partition.number, number, (*final, (first, end))[-RANGES_MAX:], received_to)
            if end or start.received_to:
                starts.append(start)
    tx.key_store.rows.put(keys.start_key(topic.number, consumer.number), encode_row(StartRow(tuple(starts))))


def has_unknown_start(rows: BufferedRows, topic: TopicState, consumer: ConsumerState) -> bool:
    """Whether the consumer may have skipped messages at its start or by a seek, before version 10 recorded which."""
    return rows.get(keys.start_key(topic.number, consumer.number)) is None


def starts_of(rows: BufferedRows, topic: TopicState, consumer: ConsumerState) -> dict[tuple[int, int], LevelStart]:
    """Returns the consumer's starts by partition and level."""
    value = rows.get(keys.start_key(topic.number, consumer.number))
    return {} if value is None else {(each.partition, each.level): each for each in decode_row(value, StartRow).levels}
