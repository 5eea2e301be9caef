"""Finds positions in a topic's stream, and checks that a reader can continue at one without missing a message."""

from collections.abc import Sequence
from itertools import zip_longest

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.following import StreamPosition
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.views.history import Missing, missing_from_offsets


def creation_of(topic: TopicState) -> tuple[int, int]:
    """A move between shards and a restore keep both values, whereas a move changes the topic's number."""
    return topic.created_ms, topic.created_index


def position_at(topic: TopicState, offsets: Sequence[int], *, skips_removed: bool = False) -> StreamPosition:
    """Returns the position with these next offsets. It skips removed messages only while some lie ahead of it."""
    listed = list(offsets)
    while listed and not listed[-1]:  # Adding a partition must not change any position.
        listed.pop()
    position = StreamPosition(creation_of(topic), tuple(listed), restored_index=topic.restored_index)
    if skips_removed and _missing_after(topic, position):
        return replace(position, skips_removed=True)
    return position


def beginning_of(topic: TopicState) -> StreamPosition:
    return StreamPosition(creation_of(topic), (), skips_removed=True, restored_index=topic.restored_index)


def end_of(topic: TopicState) -> StreamPosition:
    return position_at(topic, [each.next_offset for each in topic.partitions])


def has_reached(topic: TopicState, position: StreamPosition) -> bool:
    """Whether the position is one of this topic, and this node has every message before it."""
    if position.creation != creation_of(topic) or len(position.offsets) > len(topic.partitions):
        return False
    if position.restored_index != topic.restored_index and topic.restored_index:
        # Beyond these ends, the reader has seen lost messages, whose offsets now belong to other ones.
        ends = topic.restored_ends
    else:
        ends = tuple(each.next_offset for each in topic.partitions)
    return all(offset <= end for offset, end in zip_longest(position.offsets, ends, fillvalue=0))


def check_reached(topic: TopicState, position: StreamPosition) -> None:
    """Raises: offset_gone unless `has_reached` is true. The caller has made sure that this node is not behind."""
    if has_reached(topic, position):
        return
    if position.creation == creation_of(topic):
        reason = f"lies beyond the messages of topic {topic.name!r}, which may have been restored from an older backup"
    else:
        reason = f"is from another topic, or from a topic {topic.name!r} that has been deleted since"
    raise _gone(f"the offset {reason}; read this topic from its beginning", beginning_of(topic))


def check_position(topic: TopicState, position: StreamPosition) -> None:
    """Raises: offset_gone if a reader at this position would not get every later message."""
    check_reached(topic, position)
    if not position.skips_removed:
        refuse_missing(_missing_after(topic, position), position)


def refuse_missing(missing: Sequence[Missing], position: StreamPosition) -> None:
    """Raises: offset_gone if any partition is listed."""
    if missing:
        text = f"partition {missing[0].partition} no longer retains all messages from this position on"
        raise _gone(f"{text}; skip the removed ones", replace(position, skips_removed=True))


def _missing_after(topic: TopicState, position: StreamPosition) -> list[Missing]:
    offsets = {each.number: position.offset_in(each.number) for each in topic.partitions}
    return missing_from_offsets(topic.partitions, offsets)


def _gone(text: str, resume: StreamPosition) -> FalconQError:
    details: dict[str, object] = {"field": "offset", "resumeOffset": resume.text}
    return FalconQError("offset_gone", f"{text} with the offset {resume.text}", details=details)
