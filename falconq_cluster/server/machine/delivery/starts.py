"""Records where a consumer started and where seeks have moved it (P25).

A lookup of a job uses this to tell the messages that the consumer skipped from those that it processed or lost. A new
consumer has skipped all that was gone before it. A seek decides only about the messages that are still there, so it
changes no outcome of one that was purged or dropped.
"""

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import LevelStart, StartRow
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction

RANGES_MAX = 4
"""For each partition and level, a consumer remembers this many ranges of offsets that it has skipped.

For a message in an older range, a lookup reports why it was removed, and not that it was skipped.
"""


def note_start(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, before: ConsumerState | None = None
) -> None:
    """Records where a new consumer starts, or where a seek has moved it.

    For a seek, `before` is the consumer as it was before the seek.
    """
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
    row = StartRow(tuple(starts), _first_starts(tx, topic, before) if before is not None and tx.keeps_facts else None)
    tx.key_store.rows.put(keys.start_key(topic.number, consumer.number), encode_row(row))


def _first_starts(tx: Transaction, topic: TopicState, before: ConsumerState) -> tuple[tuple[int, int, int], ...]:
    row = _row(tx.key_store.rows, topic, before)
    if row.first_starts is not None:
        return row.first_starts
    skipped = ((each.partition, each.level, *each.skipped[0]) for each in row.levels if each.skipped)
    return tuple((partition, level, end) for partition, level, first, end in skipped if not first and end)


def was_owed(rows: BufferedRows, topic: TopicState, consumer: ConsumerState, position: tuple[int, int, int]) -> bool:
    """Whether the message at this (partition, level, offset) was meant for a consumer that a seek has since moved.

    That is so if the consumer's very first start position was at or before the message.
    """
    starts = _row(rows, topic, consumer).first_starts
    return starts is not None and not any(each[:2] == position[:2] and position[2] < each[2] for each in starts)


def _row(rows: BufferedRows, topic: TopicState, consumer: ConsumerState) -> StartRow:
    value = rows.get(keys.start_key(topic.number, consumer.number))
    return StartRow(()) if value is None else decode_row(value, StartRow)


def has_unknown_start(rows: BufferedRows, topic: TopicState, consumer: ConsumerState) -> bool:
    """Whether it is unknown which messages the consumer has skipped.

    Starts and seeks are recorded only from cluster version 10 on.
    """
    return rows.get(keys.start_key(topic.number, consumer.number)) is None


def starts_of(rows: BufferedRows, topic: TopicState, consumer: ConsumerState) -> dict[tuple[int, int], LevelStart]:
    """Returns the consumer's starts by partition and level."""
    return {(each.partition, each.level): each for each in _row(rows, topic, consumer).levels}
