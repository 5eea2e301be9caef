"""A partition's history is what was published to it. These functions record where its stored messages differ from that.

Rules:
- The history is whole from `removed_to` on. Below that offset, retention or a purge has removed at least one message.
- A cancelled message has left the history on purpose, so the removal of its tombstone is no loss.
- A *retry* is the copy that a redrive appends of a message of the same topic. It is no part of the history.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.format.keys import RecordBatch
from falconq_cluster.server.machine.format.topic_rows import History
from falconq_cluster.server.machine.state.levels import PartitionState


def history_of(partition: PartitionState, now_ms: int) -> History:
    """Returns the partition's record. For data from before cluster version 15, it follows from the oldest message."""
    if partition.history is not None:
        return partition.history
    if not partition.first_offset:
        return History()
    first_times = (level.first_ms for level in partition.levels if level.retained_count)
    return History(removed_to=partition.first_offset, removed_ms=min(first_times, default=now_ms + 1) - 1)


def note_removal(partition: PartitionState, batch: RecordBatch, end: int, now_ms: int) -> None:
    """Records that the batch's messages below the offset `end` go. Call it before the level's counts change."""
    partition.history = history_of(partition, now_ms)
    if not batch.is_cancelled and not batch.is_retry and end > partition.history.removed_to:
        partition.history = replace(partition.history, removed_to=end, removed_ms=batch.stamp_ms)


def note_purge(partition: PartitionState, now_ms: int) -> None:
    partition.history = History(removed_to=partition.next_offset, removed_ms=now_ms)


def note_retry(partition: PartitionState, batch: RecordBatch, now_ms: int) -> None:
    partition.history = replace(history_of(partition, now_ms), retried_to=batch.end)
