"""Tells how near the retention of a dead-letter topic or queue is to dropping a letter that somebody still needs.

If it has consumers, a letter that all of them have settled is no longer needed. Otherwise every letter is.
"""

from typing import NamedTuple

from falconq_cluster.server.broker.room.fill import drops_for_size
from falconq_cluster.server.machine.operations.keeping import keeps_unfinished
from falconq_cluster.server.machine.operations.retention import levels_of, needed_by
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.levels import Cursor
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.storage.store import Reader


class Risk(NamedTuple):
    """Each field is None if the topic has no such limit that drops letters."""

    expiry_ms: int | None
    """The time until the oldest needed letter reaches the age limit. It is also None without such a letter."""
    fill: float | None
    """The share of the size limit that the oldest needed letter and all later ones take."""


class _Needed(NamedTuple):
    """The dead letters of one priority in one partition, from the oldest one that is still needed to the newest."""

    first_ms: int
    letter_count: int
    size_bytes: int


def risk_of(state: State, reader: Reader, letters: TopicState, now_ms: int, *, reads_consumers: bool) -> Risk:
    """Returns how close the topic's retention is to dropping a dead letter that is still needed.

    If `reads_consumers` is false, even letters that all consumers have settled count as needed. `now_ms` is log time.
    """
    retention, needed = letters.config.retention, []
    for level_id, level in levels_of(letters) if letters.retained_count > letters.tombstone_count else ():
        if level.retained_count and not (reads_consumers and letters.consumers):
            needed.append(_Needed(level.first_ms, level.retained_count, level.retained_bytes))
        elif level.retained_count and (found := _unsettled(reader, letters, level_id)) is not None:
            needed.append(found)
    expiry_ms = fill = None
    if retention.ms and needed and not keeps_unfinished(state, letters):
        expiry_ms = max(retention.ms - max(state.clock.age_ms(each.first_ms, now_ms) for each in needed), 0)
    if drops_for_size(letters):
        count, size = sum(each.letter_count for each in needed), sum(each.size_bytes for each in needed)
        fill = max(used / most for used, most in ((count, retention.messages), (size, retention.bytes)) if most)
    return Risk(expiry_ms, fill)


def _unsettled(reader: Reader, letters: TopicState, level_id: tuple[int, int]) -> _Needed | None:
    """Returns the letters of one partition and priority that some consumer has not settled, or None if there are none.

    The count is derived from offsets, and may be too high because other priorities use some of them. The size is
    estimated from the average size of the letters.
    """
    partition, rows = letters.partitions[level_id[0]], BufferedRows(reader)
    level, offset, count = partition.levels[level_id[1]], partition.next_offset, 0
    for consumer in letters.consumers.values():
        cursors = consumer.cursors.get(partition.number, ())
        cursor = cursors[level_id[1]] if level_id[1] < len(cursors) else Cursor()
        left_count = cursor.left_count(level)
        held_offset = needed_by(rows, letters, consumer, level_id, partition.next_offset)
        if left_count or held_offset < partition.next_offset:
            offset = min(offset, held_offset, cursor.next_offset if left_count else held_offset)
            count = max(count, left_count + cursor.taken_count + max(cursor.next_offset - held_offset, 0))
    if not count:
        return None
    offset, count = max(offset, level.first_offset), min(count, level.retained_count)
    batch = level.batch_holding(reader, offset) or next(level.batches(reader, offset), None)
    first_ms = level.first_ms if batch is None else batch.stamp_ms
    return _Needed(first_ms, count, level.retained_bytes * count // level.retained_count)
