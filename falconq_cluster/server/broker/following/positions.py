"""Finds positions in a topic's stream."""

from collections.abc import Iterable

from falconq_cluster.server.broker.api.following import StreamPosition
from falconq_cluster.server.machine.state.state import TopicState


def creation_of(topic: TopicState) -> tuple[int, int]:
    """A move between shards and a restore keep both values, whereas a move changes the topic's number."""
    return topic.created_ms, topic.created_index


def position_at(topic: TopicState, offsets: Iterable[int], *, skips_removed: bool = False) -> StreamPosition:
    """Returns the position with these next offsets. Adding a partition changes no position."""
    listed = list(offsets)
    while listed and not listed[-1]:
        listed.pop()
    return StreamPosition(creation_of(topic), tuple(listed), skips_removed)


def end_of(topic: TopicState) -> StreamPosition:
    return position_at(topic, (each.next_offset for each in topic.partitions))
