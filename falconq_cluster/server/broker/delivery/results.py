"""Builds `Deliveries` from the store for consume and pull, and looks up topics.

Messages, cursors and the log index are read in one loop iteration, so that they belong together (P13).
"""

from collections.abc import Collection, Mapping, Sequence
from itertools import groupby

from msgspec.structs import astuple, replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import (
    EMPTY,
    IN_FLIGHT_FULL,
    PAUSED,
    DeliveredSlice,
    Deliveries,
    lease_id,
)
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.topics import PartitionInfo, TopicInfo
from falconq_cluster.server.broker.delivery.lease_ids import joint_lease_ids
from falconq_cluster.server.broker.publish.partitioner import level_of
from falconq_cluster.server.machine.commands.deliver import Leased, LeasedRange, Pulled
from falconq_cluster.server.machine.commands.topics import TopicSet
from falconq_cluster.server.machine.delivery.crashes import is_last_try
from falconq_cluster.server.machine.delivery.scheduler import ALL_PARTITIONS
from falconq_cluster.server.machine.format.records import skip_records
from falconq_cluster.server.machine.operations.homes import misplaced
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import TopicConfig
from falconq_cluster.server.machine.views.topics import TopicView, Views


def consumed(views: Views, request: PullRequest, pulled: Pulled | None, index: int) -> Deliveries:
    """Returns the result of a consume; `pulled` is None if it took nothing. Raises: unknown_partition."""
    name, consumer = request.topic, request.consumer
    if views.config(name) is None:  # The request waited for a topic that is still to be created.
        zeros = dict.fromkeys(TopicConfig().levels, 0)
        empty = Deliveries(topic=name, consumer=consumer, index=index, cursor=zeros, pending=zeros)
        return replace(empty, partition=request.partition or 0, start_offset=0, next_offset=0)
    # While the request waited, a snapshot may have brought another topic of this name.
    config = config_with_partition(views, name, request.partition)
    levels, partition = config.levels, single_partition(config, request.partition)
    read = [] if pulled is None else views.read_slices(name, pulled.ranges)
    slices = [DeliveredSlice(stored, levels[stored.level], 1) for parts in read for stored in parts]
    start_offset = next_offset = cursor = None
    if partition is not None:
        next_offset = views.next_offset(name, consumer, partition)
        start_offset = next_offset if pulled is None else pulled.start_offsets.get(partition, next_offset)
        cursor = dict(zip(levels, views.cursor(name, consumer, partition), strict=True))
    pending = views.pending(name, consumer, ALL_PARTITIONS if request.partition is None else request.partition)
    return Deliveries(
        topic=name,
        consumer=consumer,
        slices=slices,
        index=index,
        reason=None if slices else _why_empty(views, request),
        partition=partition,
        start_offset=start_offset,
        next_offset=next_offset,
        cursor=cursor,
        pending=dict(zip(levels, pending, strict=True)),
    )


def leased(views: Views, request: PullRequest, result: Leased | None, index: int) -> Deliveries:
    """Returns the result of a pull; `result` is None if it took nothing. Raises: topic_not_found."""
    name = request.topic
    if result is None:
        return Deliveries(topic=name, consumer=request.consumer, index=index, reason=_why_empty(views, request))
    config = known_topic(views, name).config
    levels, ranges = config.levels, [found.messages for found in result.ranges]
    slices = [
        DeliveredSlice(
            stored, levels[stored.level], found.delivery_count, result.nonce, result.expires_ms, found.first_ms
        )
        for found, parts in zip(result.ranges, views.read_slices(name, ranges), strict=True)
        for stored in parts
    ]
    again = [found.messages for found in result.ranges if found.acquired_count > 1]
    kept, progress = views.kept_offsets(name, ranges), views.progress(name, request.consumer, again) if again else {}
    if kept or progress:
        slices = [part for each in slices for part in _marked(each, kept.get(each.stored.partition, ()), progress)]
    if config.deliveries_max and any(found.delivery_count >= config.deliveries_max for found in result.ranges):
        slices = [_with_last_try(each, views.state.topics[name].consumers.get(request.consumer)) for each in slices]
    if again and request.is_isolating:
        slices = [_with_crashes(each, views.state.topics[name].consumers[request.consumer]) for each in slices]
    return Deliveries(
        topic=name,
        consumer=request.consumer,
        slices=slices,
        index=index,
        lease_ids=joint_lease_ids(ranges, result.nonce) if result.expires_ms else (),
        ordering=_ordering(views, name, request.consumer),
        first_number=result.first_number,
    )


def _with_last_try(delivered: DeliveredSlice, consumer: ConsumerState | None) -> DeliveredSlice:
    held = None if consumer is None else consumer.in_flight.get(delivered.stored.partition, delivered.stored.offset)
    return replace(delivered, is_last_try=held is not None and is_last_try(held.row))


def _with_crashes(delivered: DeliveredSlice, consumer: ConsumerState) -> DeliveredSlice:
    """Adds the recorded crashes of a redelivered message, which always has a slice of its own."""
    held = consumer.in_flight.get(delivered.stored.partition, delivered.stored.offset)
    crashes = None if held is None else held.row.crashes
    return replace(delivered, crashes=crashes) if crashes and (crashes.lost_count or crashes.reported_in) else delivered


def _marked(
    delivered: DeliveredSlice, kept: Collection[int], progress: Mapping[tuple[int, int], bytes]
) -> list[DeliveredSlice]:
    """Sets `keeps_outcome` for the messages at the `kept` offsets, and adds each message's progress.

    The slice is split wherever neighbouring messages differ in either.
    """
    stored, first, start, parts = delivered.stored, 0, 0, []
    if stored.count == 1:
        own = progress.get((stored.partition, stored.offset), b"")
        return [replace(delivered, keeps_outcome=stored.offset in kept, progress=own)]
    offsets = range(stored.offset, stored.offset + stored.count)
    for (is_kept, own), same in groupby(offsets, lambda at: (at in kept, progress.get((stored.partition, at), b""))):
        count = len(list(same))
        end = len(stored.records) if first + count == stored.count else skip_records(stored.records, start, count)
        offset, first_id, records = stored.offset + first, stored.first_id + first, stored.records[start:end]
        part = replace(stored, offset=offset, count=count, first_id=first_id, records=records)
        parts.append(replace(delivered, stored=part, keeps_outcome=is_kept, progress=own))
        first, start = first + count, end
    return parts


def joined(results: Sequence[Leased]) -> Leased:
    """Merges the results of pulls that shared an operation into one result, with as few ranges as possible."""
    ranges: list[LeasedRange] = []
    following = None
    for result in results:
        [found] = result.ranges
        partition, level, batch_offset, offset, _ = astuple(found.messages)
        common = partition, level, batch_offset, found.delivery_count, found.acquired_count, found.first_ms
        # Redeliveries are not merged, because each has its own history, such as progress and crashes.
        if following == (common, offset) and found.acquired_count == 1:
            last = ranges[-1].messages
            ranges[-1] = replace(found, messages=replace(last, count=last.count + 1))
        else:
            ranges.append(found)
        following = common, offset + 1
    return replace(results[0], ranges=ranges, expired_count=sum([each.expired_count for each in results]))


def dealt_out(whole: Deliveries, nonces: Sequence[bytes]) -> list[Deliveries]:
    """Splits the merged result of a shared pull into one result per nonce, with one message each, in order.

    The records need no check here, because they were validated when they were read.
    """
    parts: list[Deliveries] = []
    for delivered in whole.slices:
        stored, end = delivered.stored, 0
        for number in range(stored.count):
            start, end = end, skip_records(stored.records, end, 1)
            offset, nonce, record = stored.offset + number, nonces[len(parts)], stored.records[start:end]
            own = replace(stored, offset=offset, count=1, first_id=stored.first_id + number, records=record)
            slices, lease_ids = [replace(delivered, stored=own, nonce=nonce)], [lease_id(own.partition, offset, nonce)]
            parts.append(replace(whole, slices=slices, lease_ids=lease_ids))
    return parts


def _ordering(views: Views, topic: str, name: str) -> str | None:
    """Names the consumer's ordering, which can't change while its messages are in flight."""
    consumer = views.state.topics[topic].consumers.get(name)
    return consumer.config.ordering.name.lower() if consumer is not None and consumer.config.ordering else None


def _why_empty(views: Views, request: PullRequest) -> str:
    """Says why the consumer got nothing, as far as this node knows."""
    if views.consumers.is_paused(request.topic, request.consumer):
        return PAUSED
    is_leasing = not request.is_consume and not request.auto_commit
    return (
        IN_FLIGHT_FULL if is_leasing and views.consumers.is_in_flight_full(request.topic, request.consumer) else EMPTY
    )


def partition_statuses(views: Views, name: str, leader: str | None) -> Sequence[PartitionInfo]:
    """Returns all partitions of a topic. Raises: topic_not_found."""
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


def config_with_partition(views: Views, name: str, partition: int | None) -> TopicConfig:
    """Returns the settings of a topic that has this partition. Raises: topic_not_found, unknown_partition."""
    config = known_topic(views, name).config
    if partition is not None and not 0 <= partition < config.partitions:
        text = f"topic {name!r} has partitions 0 to {config.partitions - 1}, not {partition}"
        raise FalconQError("unknown_partition", text)
    return config


def topic_info(topic: TopicView | TopicSet, index: int) -> TopicInfo:
    """Describes the topic as this node has it at this log index, or as a `SetTopic` operation left it."""
    name, is_new = (topic.topic, topic.is_new) if isinstance(topic, TopicSet) else (topic.name, False)
    return TopicInfo(
        topic=name,
        config=topic.config,
        created_ms=topic.created_ms,
        version=topic.version,
        index=index,
        is_new=is_new,
        is_dead_letters=topic.is_dead_letters,
        dead_letter_count=topic.dead_letter_count,
        retained_count=topic.retained_count,
        retained_bytes=topic.retained_bytes,
        delayed_count=topic.delayed_count,
        later=topic.later,
    )


def known_topic(views: Views, name: str) -> TopicState:
    """Returns the topic. Raises: topic_not_found."""
    topic = views.state.topics.get(name)
    if topic is None:
        raise FalconQError("topic_not_found", f"there is no topic {name!r}; create it first, or see GET /topics")
    return topic


def check_home(views: Views, name: str) -> None:
    """Raises: wrong_shard, family_moving or shard_unavailable, unless this shard serves the topic."""
    if (refused := misplaced(views.state, name)) is not None:
        raise FalconQError(refused.code, refused.detail)


def least_level(views: Views, name: str, priority: str | int | None) -> int:
    """Returns the least urgent level that a pull takes from. Raises: topic_not_found, unknown_priority."""
    topic = known_topic(views, name)
    return 0 if priority is None else level_of(priority, topic.config.levels, topic.default_priority)


def single_partition(config: TopicConfig, partition: int | None) -> int | None:
    return 0 if partition is None and config.partitions == 1 else partition
