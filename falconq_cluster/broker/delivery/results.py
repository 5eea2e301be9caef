"""Stored messages as answers: the envelopes of consume, pull, peek and replay.

Rules:
- Messages, cursors and index are read in one loop iteration, so that they belong together (P13).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

from falconq_cluster.broker.api.messages import (
    EMPTY,
    IN_FLIGHT_FULL,
    PAUSED,
    ConsumedBatch,
    ConsumeRequest,
    Deliveries,
    Delivery,
    Message,
    PartitionInfo,
    PullRequest,
    TopicInfo,
)
from falconq_cluster.broker.api.reading import ORDER_DELIVERY, ORDER_OFFSET, PeekRequest, ReplayPage, ReplayRequest
from falconq_cluster.broker.api.slices import DeliveredSlice, Sliced
from falconq_cluster.broker.delivery.leases import joint_lease_ids, lease_id
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.deliver import Leased, Pulled
from falconq_cluster.machine.commands.topics import TopicSet
from falconq_cluster.machine.settings import TopicConfig
from falconq_cluster.machine.views.reading import DeliveredMessage, Order
from falconq_cluster.machine.views.topics import TopicView, Views


def consumed_batch(views: Views, request: ConsumeRequest, pulled: Pulled | None, index: int) -> ConsumedBatch:
    """The answer to a consume, with the pulled messages if any. Raises: FalconQError (unknown_partition)."""
    if views.config(request.topic) is None:
        return _no_batch_yet(request, index)
    # While the request waited, a snapshot may have brought another topic of this name.
    topic = find_partition(views, request.topic, request.partition)
    asked = _single_partition(topic, request.partition)
    read = [] if pulled is None else views.read_slices(request.topic, pulled.ranges)
    next_offset = None if asked is None else views.next_offset(request.topic, request.consumer, asked)
    start_offset = next_offset
    if pulled is not None and asked is not None:
        start_offset = pulled.start_offsets.get(asked, next_offset)
    levels = topic.config.levels
    slices = [DeliveredSlice(stored, levels[stored.level], 1) for parts in read for stored in parts]
    cursor: dict[str, int] | None = None
    if asked is not None:
        cursor = dict(zip(levels, views.cursor(request.topic, request.consumer, asked), strict=True))
    pending = views.pending(request.topic, request.consumer, -1 if request.partition is None else request.partition)
    return ConsumedBatch(
        topic=request.topic,
        consumer=request.consumer,
        partition=asked,
        messages=Sliced(slices, partial(_messages, levels)),
        start_offset=start_offset,
        next_offset=next_offset,
        cursor=cursor,
        pending=dict(zip(levels, pending, strict=True)),
        reason=None if slices else reason_of_nothing(views, request.topic, request.consumer, is_leasing=False),
        index=index,
    )


def _no_batch_yet(request: ConsumeRequest, index: int) -> ConsumedBatch:
    """The answer for a topic that is still to be created: that of an empty one."""
    zeros = dict.fromkeys(TopicConfig().levels, 0)
    return ConsumedBatch(
        topic=request.topic,
        consumer=request.consumer,
        partition=request.partition or 0,
        messages=[],
        start_offset=0,
        next_offset=0,
        cursor=zeros,
        pending=zeros,
        index=index,
    )


def peeked_batch(views: Views, request: PeekRequest, *, bytes_max: int, index: int) -> ConsumedBatch:
    """The answer to a peek. Raises: FalconQError (topic_not_found, unknown_partition)."""
    topic = find_partition(views, request.topic, request.partition)
    asked = _single_partition(topic, request.partition)
    start, at_ms = request.offset or 0, request.at_ms or 0
    if at_ms and asked is not None:
        start = views.offset_at(request.topic, asked, at_ms, least=start)
    order: Order = "delivery" if request.order == ORDER_DELIVERY else "offset"
    messages = views.peek(
        request.topic,
        partition=request.partition,
        offset=start,
        count=request.batch,
        order=order,
        bytes_max=bytes_max,
        at_ms=at_ms,
    )
    next_offset = start
    if messages:
        next_offset = max(message.offset for message in messages) + 1
    has_pages = asked is not None and request.order == ORDER_OFFSET
    return ConsumedBatch(
        topic=request.topic,
        consumer=None,
        partition=asked,
        messages=shown_messages(messages, topic.config.levels, delivery_count=0),
        start_offset=None if asked is None else start,
        next_offset=next_offset if has_pages else None,
        index=index,
    )


def leased_deliveries(views: Views, request: PullRequest, leased: Leased | None, index: int) -> Deliveries:
    """The answer to a pull, with the leased messages if any. Raises: FalconQError (topic_not_found)."""
    if leased is None:
        reason = reason_of_nothing(views, request.topic, request.consumer, is_leasing=not request.auto_commit)
        return Deliveries(topic=request.topic, consumer=request.consumer, deliveries=[], index=index, reason=reason)
    levels = known_config(views, request.topic).levels
    ranges = [found.messages for found in leased.ranges]
    slices = [
        DeliveredSlice(stored, levels[stored.level], found.delivery_count, leased.nonce, leased.expires_ms)
        for found, parts in zip(leased.ranges, views.read_slices(request.topic, ranges), strict=True)
        for stored in parts
    ]
    return Deliveries(
        topic=request.topic,
        consumer=request.consumer,
        deliveries=Sliced(slices, partial(_deliveries, levels, leased)),
        index=index,
        nonce=leased.nonce,
        lease_ids=joint_lease_ids(ranges, leased.nonce) if leased.expires_ms else (),
    )


def _messages(levels: Sequence[str], slices: list[DeliveredSlice]) -> list[Message]:
    return [
        message
        for each in slices
        for message in shown_messages(each.stored.messages(), levels, delivery_count=each.delivery_count)
    ]


def _deliveries(levels: Sequence[str], leased: Leased, slices: list[DeliveredSlice]) -> list[Delivery]:
    return [
        Delivery(
            message,
            lease_id(message.partition, message.offset, leased.nonce) if leased.expires_ms else None,
            leased.expires_ms,
            leased.first_number + place if leased.first_number else 0,
        )
        for place, message in enumerate(_messages(levels, slices))
    ]


def reason_of_nothing(views: Views, topic: str, consumer: str, *, is_leasing: bool) -> str:
    """Why the consumer got nothing, as far as this node knows: the state may have changed since."""
    if views.consumers.is_paused(topic, consumer):
        return PAUSED
    return IN_FLIGHT_FULL if is_leasing and views.consumers.is_in_flight_full(topic, consumer) else EMPTY


def partition_statuses(views: Views, name: str, leader: str | None) -> Sequence[PartitionInfo]:
    """All partitions of a topic. Raises: FalconQError (topic_not_found)."""
    levels = known_topic(views, name).config.levels
    return [
        PartitionInfo(
            id=status.partition,
            leader=leader,
            first_offset=status.first_offset,
            next_offset=status.next_offset,
            bytes=status.size_bytes,
            depth=dict(zip(levels, status.depth, strict=True)),
            appended=dict(zip(levels, status.appended, strict=True)),
        )
        for status in views.partition_status(name)
    ]


def find_partition(views: Views, name: str, partition: int | None) -> TopicView:
    """The topic, which has the partition. Raises: FalconQError (topic_not_found, unknown_partition)."""
    topic = known_topic(views, name)
    count = topic.config.partitions
    if partition is not None and not 0 <= partition < count:
        raise FalconQError("unknown_partition", f"topic {name!r} has partitions 0 to {count - 1}, not {partition}")
    return topic


def topic_info(topic: TopicView, index: int) -> TopicInfo:
    """The topic as this node has it at this log index."""
    return TopicInfo(
        topic=topic.name,
        config=topic.config,
        created_ms=topic.created_ms,
        version=topic.version,
        index=index,
        is_dead_letters=topic.is_dead_letters,
        dead_letter_count=topic.dead_letter_count,
        retained_count=topic.retained_count,
        retained_bytes=topic.retained_bytes,
        quotas=topic.quotas,
    )


def topic_set(result: TopicSet, index: int) -> TopicInfo:
    """The topic as the command left it."""
    return TopicInfo(
        topic=result.topic,
        config=result.config,
        created_ms=result.created_ms,
        version=result.version,
        index=index,
        is_new=result.is_new,
        is_dead_letters=result.is_dead_letters,
        dead_letter_count=result.dead_letter_count,
        retained_count=result.retained_count,
        retained_bytes=result.retained_bytes,
        quotas=result.quotas,
    )


def known_config(views: Views, name: str) -> TopicConfig:
    """The topic's settings. Raises: FalconQError (topic_not_found)."""
    config = views.config(name)
    if config is None:
        raise _no_topic(name)
    return config


def known_topic(views: Views, name: str) -> TopicView:
    """The topic. Raises: FalconQError (topic_not_found)."""
    topic = views.topic(name)
    if topic is None:
        raise _no_topic(name)
    return topic


def _no_topic(name: str) -> FalconQError:
    return FalconQError("topic_not_found", f"there is no topic {name!r}; publish to it first, or see GET /topics")


def _single_partition(topic: TopicView, partition: int | None) -> int | None:
    if partition is not None:
        return partition
    return 0 if topic.config.partitions == 1 else None


def shown_messages(
    messages: Iterable[DeliveredMessage], levels: Sequence[str], *, delivery_count: int
) -> list[Message]:
    """Converts delivered messages to answers; `delivery_count` applies to all of them."""
    return [
        Message(
            id=message.id,
            message=message.message,
            priority=levels[message.level],
            offset=message.offset,
            partition=message.partition,
            timestamp_ms=message.timestamp_ms,
            headers=message.headers,
            partition_key=message.key,
            delivery_count=delivery_count,
            binary_record=message.binary_record,
        )
        for message in messages
    ]


def replayed_page(views: Views, request: ReplayRequest, *, bytes_max: int, index: int) -> ReplayPage:
    """One page of a replay. Raises: FalconQError (topic_not_found, unknown_partition, bad_request, offset_gone)."""
    name = request.topic
    topic = find_partition(views, name, request.partition)
    count = topic.config.partitions
    if request.partition is None and count > 1:
        text = f"topic {name!r} has {count} partitions, each with an order of its own; replay one with 'partitionID'"
        raise FalconQError("bad_request", text, details={"field": "partitionID"})
    partition = request.partition or 0
    status = views.partition(name, partition)
    start = status.first_offset
    if request.offset is not None:
        start = request.offset
    elif request.at_ms is not None:
        start = views.offset_at(name, partition, request.at_ms)
    if start < status.first_offset:
        text = f"offset {start} of partition {partition} is no longer retained; the lowest is {status.first_offset}"
        details: dict[str, object] = {"field": "from", "firstOffset": status.first_offset, "partitionID": partition}
        raise FalconQError("offset_gone", text, details=details)
    found = views.peek(name, partition=partition, offset=start, count=request.limit, bytes_max=bytes_max)
    next_offset = found[-1].offset + 1 if found else start
    has_more = bool(views.peek(name, partition=partition, offset=next_offset, count=1))
    if not has_more:
        # Offsets between the last message and the end are no longer retained.
        next_offset = max(next_offset, status.next_offset)
    return ReplayPage(
        topic=name,
        partition=partition,
        messages=shown_messages(found, topic.config.levels, delivery_count=0),
        next_offset=next_offset,
        has_more=has_more,
        index=index,
    )
