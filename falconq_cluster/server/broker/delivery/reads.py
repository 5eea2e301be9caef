"""Builds `Deliveries` for the reads that move no consumer, which are peek and replay (P35).

A replay from an offset or a time shows the partition's history, or is refused if a part of that is gone. Without such a
position it shows each stored message once, as a peek does. An export relies on that, because a retry may be all that is
left of an unfinished job.
"""

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.broker.api.deliveries import DeliveredSlice, Deliveries
from falconq_cluster.server.broker.api.reading import ORDER_DELIVERY, PeekRequest, ReplayRequest
from falconq_cluster.server.broker.delivery.results import config_with_partition, single_partition
from falconq_cluster.server.machine.state.levels import PartitionState
from falconq_cluster.server.machine.views.history import Missing, Retries, missing_from_offset, missing_from_time
from falconq_cluster.server.machine.views.reading import Order, Searched, partitions_of
from falconq_cluster.server.machine.views.topics import Views


def peeked(
    views: Views, request: PeekRequest, *, bytes_max: int, index: int, searched: Searched | None = None
) -> Deliveries:
    """Returns the result of a peek. Raises: topic_not_found, unknown_partition."""
    name, start, at_ms = request.topic, request.offset or 0, request.at_ms or 0
    config = config_with_partition(views, name, request.partition)
    partition = single_partition(config, request.partition)
    if at_ms and partition is not None:
        start = views.offset_at(name, partition, at_ms, least=start)
    order: Order = "delivery" if request.order == ORDER_DELIVERY else "offset"
    found = views.peek_slices(
        name,
        partition=request.partition,
        offset=start,
        count=request.batch,
        order=order,
        bytes_max=bytes_max,
        at_ms=at_ms,
        searched=searched,
        retries=Retries.WITHOUT_ORIGINAL,
    )
    asked = partitions_of(views.state.topics[name], -1 if partition is None else partition)
    page = Deliveries(
        topic=name,
        slices=[DeliveredSlice(each, config.levels[each.level]) for each in found],
        index=index,
        missing=_missing(views, asked, request.offset, request.at_ms),
    )
    if partition is None:
        return page
    if order == "delivery":  # In this order, no offset can mark the next page's start.
        return replace(page, partition=partition, start_offset=start)
    next_offset = found[-1].offset + found[-1].count if found else start
    is_full = page.count == request.batch
    has_more = is_full or _has_message(views, name, partition, next_offset, Retries.WITHOUT_ORIGINAL)
    return replace(page, partition=partition, start_offset=start, next_offset=next_offset, has_more=has_more)


def replayed(views: Views, request: ReplayRequest, *, bytes_max: int, index: int) -> Deliveries:
    """Returns one page of a replay. Raises: topic_not_found, unknown_partition, bad_request, offset_gone."""
    name = request.topic
    config = config_with_partition(views, name, request.partition)
    number = single_partition(config, request.partition)
    if number is None:
        text = f"topic {name!r} has {config.partitions} partitions, each with its own order"
        raise bad_field("partitionID", f"{text}; choose one with 'partitionID'")
    partition = views.state.topics[name].partitions[number]
    if request.is_of_history and (missing := _missing(views, [partition], request.offset, request.at_ms)):
        raise _gone(request, missing[0], partition)
    start = max(request.offset or 0, partition.first_offset)
    if request.at_ms is not None:
        start = views.offset_at(name, number, request.at_ms)
    retries = Retries.NONE if request.is_of_history else Retries.WITHOUT_ORIGINAL
    found = views.peek_slices(
        name, partition=number, offset=start, count=request.limit, bytes_max=bytes_max, retries=retries
    )
    next_offset = found[-1].offset + found[-1].count if found else start
    has_more = _has_message(views, name, number, next_offset, retries)
    return Deliveries(
        topic=name,
        slices=[DeliveredSlice(each, config.levels[each.level]) for each in found],
        index=index,
        partition=number,
        # After the last page, skip the offsets whose messages are no longer retained.
        next_offset=next_offset if has_more else max(next_offset, partition.next_offset),
        has_more=has_more,
    )


def _missing(views: Views, partitions: list[PartitionState], offset: int | None, at_ms: int | None) -> list[Missing]:
    """Returns the partitions that lack a message which lies after both this offset and this time."""
    if at_ms is None:
        return [] if offset is None else missing_from_offset(partitions, offset)
    by_time = missing_from_time(partitions, at_ms, views.log_time_ms)
    return [each for each in by_time if (offset or 0) < each.whole_from]


def _gone(request: ReplayRequest, missing: Missing, partition: PartitionState) -> FalconQError:
    first_offset = max(missing.whole_from, partition.first_offset)
    position = "that time" if request.offset is None else f"offset {request.offset}"
    text = (
        f"partition {missing.partition} no longer retains all messages from {position} on; "
        f"start at offset {first_offset}, or leave out the start to get all that is left"
    )
    details: dict[str, object] = {"field": "from", "firstOffset": first_offset, "partitionID": missing.partition}
    return FalconQError("offset_gone", text, details=details)


def _has_message(views: Views, name: str, partition: int, offset: int, retries: Retries) -> bool:
    return bool(views.peek_slices(name, partition=partition, offset=offset, count=1, retries=retries))
