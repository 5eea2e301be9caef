"""Reads a consumer's position, turns a seek into an operation, and finds what a new position lacks (P35)."""

from collections.abc import Mapping

from msgspec.structs import replace

from falconq_cluster.server.broker.api.consumers import ConsumerInfo, Positions, SeekRequest
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.consumers import known_consumer, offsets_at
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.consumers import STAYS, Seek, SeekPartitions, Start, StartKind
from falconq_cluster.server.machine.views.history import missing_from_offset, missing_from_offsets, missing_from_time
from falconq_cluster.server.machine.views.positions import Position, position_in


async def positions_of(engine: BrokerEngine, waits: AsyncEngine, name: str, consumer: str) -> Positions:
    """Reads each partition in its own loop iteration. Raises: topic_not_found, consumer_not_found."""
    found: list[Position] = []
    while True:
        topic, state = known_consumer(engine.views(), name, consumer)
        if len(found) >= len(topic.partitions):
            return Positions(levels=topic.config.levels, partitions=found, index=engine.raft.applied_index)
        found.append(position_in(engine.machine.reader, topic, state, topic.partitions[len(found)]))
        await waits.rest(0)


async def seek_operation(engine: BrokerEngine, request: SeekRequest) -> Seek:
    to = request.to
    if isinstance(to, Start):
        return Seek(NO_DEADLINE, request.topic, request.consumer, to, await offsets_at(engine.views, request.topic, to))
    offsets = tuple(to.get(partition, STAYS) for partition in range(max(to) + 1))
    return SeekPartitions(NO_DEADLINE, request.topic, request.consumer, Start(), offsets)


def with_moves(info: ConsumerInfo, before: Positions, after: Positions, *, was_idle: bool) -> ConsumerInfo:
    """Adds what a seek has changed. Unless the consumer `was_idle`, it has at least ended leases or retries."""
    pairs = zip(before.partitions, after.partitions, strict=False)
    moves = [(new.partition, min(old.offsets), min(new.offsets)) for old, new in pairs]
    is_same = was_idle and before.partitions == after.partitions
    return replace(info, moves=moves, unchanged="the consumer was already at this position" if is_same else None)


def with_missing(engine: BrokerEngine, info: ConsumerInfo, start: Start | Mapping[int, int] | None) -> ConsumerInfo:
    """Adds the partitions that have lost messages after this start. Only an offset or a time can miss any."""
    topic = engine.views().state.topics.get(info.topic)
    if topic is None or start is None:
        return info
    if not isinstance(start, Start):
        return replace(info, missing=missing_from_offsets(topic.partitions, start))
    if start.kind is StartKind.OFFSET:
        return replace(info, missing=missing_from_offset(topic.partitions, start.value))
    if start.kind is StartKind.TIME:
        return replace(info, missing=missing_from_time(topic.partitions, start.value, info.log_time_ms))
    return info
