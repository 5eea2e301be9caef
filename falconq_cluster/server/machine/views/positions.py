"""A consumer's position, which in each level is the offset of the oldest message that it has not finished."""

import msgspec

from falconq_cluster.server.machine.operations.retention import needed_by
from falconq_cluster.server.machine.state.key_store import KeyStore
from falconq_cluster.server.machine.state.levels import PartitionState, next_undelivered
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.storage.store import Reader


class Position(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Where a consumer stands in one partition. The lists have an item for each level."""

    partition: int
    offsets: list[int]
    """A level without an unfinished message has the partition's `next_offset`."""
    lag: list[int]
    """The numbers of undelivered messages."""
    next_offset: int


def position_in(reader: Reader, topic: TopicState, consumer: ConsumerState, partition: PartitionState) -> Position:
    cursors = consumer.cursors_of(partition)
    rows = KeyStore(reader).rows
    offsets, lag = [], []
    for number, (level, cursor) in enumerate(zip(partition.levels, cursors, strict=True)):
        undelivered = next_undelivered(reader, level, cursor, partition.next_offset)
        unfinished = needed_by(rows, topic, consumer, (partition.number, number), undelivered)
        offsets.append(max(unfinished, level.first_offset) if level.retained_count else partition.next_offset)
        lag.append(cursor.left_count(level))
    return Position(partition=partition.number, offsets=offsets, lag=lag, next_offset=partition.next_offset)
