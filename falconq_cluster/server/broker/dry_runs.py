"""Works out what a change would do, without making it.

A change of settings is applied by the machine's own operation to a copy of the topic's row, so no rule is repeated
here. The counts of messages come from counters and from one lookup in each level, and those for a limit of bytes from
the sizes of record batches. They are upper bounds, because a counter can include messages that were removed out of
order, and a batch counts whole.
"""

from collections.abc import Iterator, Mapping, Sequence
from heapq import merge
from itertools import chain, islice
from math import ceil
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from falconq_cluster.server.broker.api.consumers import SeekRequest
from falconq_cluster.server.broker.api.topics import Removal
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.consumers import known_consumer, offsets_at
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.consumers import Start, StartKind
from falconq_cluster.server.machine.commands.topics import SetTopic, TopicSet
from falconq_cluster.server.machine.format.keys import OFFSET_MAX, batch_key
from falconq_cluster.server.machine.format.records import read_batch_header
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.keeping import keeps_unfinished
from falconq_cluster.server.machine.operations.retention import left_for, settled_by_all
from falconq_cluster.server.machine.operations.topics import set_topic
from falconq_cluster.server.machine.state.levels import LevelState
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState, add_topic
from falconq_cluster.server.machine.stored_settings import DEAD_SUFFIX, DROP_LOWEST
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.storage.store import Reader

_CONSUMERS_READ_MAX = 16
"""The positions of this many consumers are read. With more, any message of the topic may be unfinished."""
_CROWDED = 0.75
"""A topic that drops nothing removes finished messages beyond this share of its limits of size."""
_BATCHES_READ_MAX = 100_000
"""If this many record batches don't cover the excess of bytes, any message of the topic may be removed."""
_BATCHES_PER_STEP, _PAGE_SIZE = 500, 32

_Positions = Sequence[Sequence[int]]
"""For each partition and level, how many messages were ever appended before some offset."""


class _Batch(NamedTuple):
    """The retained part of a record batch. A full topic drops the one with the lowest `rank` first."""

    rank: tuple[int, int]
    message_count: int
    size_bytes: int


class _NoRows:
    """Implements `Reader` for a store that is empty."""

    def get(self, key: bytes) -> bytes | None:  # noqa: ARG002 (it implements a protocol)
        return None

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[Any]:  # noqa: ARG002 (likewise)
        return iter(())

    scan_keys = scan


def scratch_transaction(version: int) -> Transaction:
    """Returns a transaction on an empty state of this cluster version, whose changes are never stored."""
    machine = Machine.load(_NoRows())
    machine.state.cluster = replace(machine.cluster, version=version)
    return Transaction(machine.state, machine.reader, machine.limits, 1, 1, 1)


def try_settings(state: State, operation: SetTopic) -> TopicSet | Refused:
    """Returns what the operation would answer, as far as the settings decide that."""
    tx = scratch_transaction(state.cluster.version)
    for name in (operation.topic, operation.topic.removesuffix(DEAD_SUFFIX), operation.given.dead_letter_topic):
        if name and (topic := state.topics.get(name)) is not None and name not in tx.state.topics:
            add_topic(tx.state, name, topic.row())
    return set_topic(tx, operation)


async def removal_by(engine: BrokerEngine, waits: AsyncEngine, changed: TopicSet) -> Removal:
    """Returns how many stored messages the topic would lose at once if it had these settings."""
    retention, now_ms = changed.config.retention, engine.raft.log_time_ms()
    too_old = Start(StartKind.TIME, now_ms - retention.ms) if retention.ms else Start(StartKind.EARLIEST)
    positions = await _positions(engine, waits, changed.topic, too_old)
    state = engine.views().state
    topic = state.topics.get(changed.topic)
    if topic is None or (topic.config.retention, topic.config.overflow) == (retention, changed.config.overflow):
        return Removal()

    stored_count, old_count = topic.retained_count, _count_before(topic, positions)
    consumers = list(islice(topic.consumers.values(), _CONSUMERS_READ_MAX))
    finished_count = max(stored_count - max((left_for(topic, each) for each in consumers), default=stored_count), 0)
    after = add_topic(scratch_transaction(state.cluster.version).state, topic.name, topic.row())
    after.config = changed.config
    if keeps_unfinished(state, after):
        if retention.acked:
            return Removal(messages=finished_count)
        unwanted_count = max(old_count, await _excess(engine, waits, topic, after, _CROWDED))
        return Removal(messages=min(finished_count, unwanted_count))

    excess_count = await _excess(engine, waits, topic, after, 1)
    is_known = 0 < len(topic.consumers) <= _CONSUMERS_READ_MAX
    old_unfinished = sum(_unfinished_before(topic, each, positions) for each in consumers) if is_known else old_count
    unfinished_count = min(max(min(old_unfinished, old_count), excess_count), stored_count - settled_by_all(topic))
    count = finished_count + unfinished_count if retention.acked else max(old_count, excess_count)
    return Removal(messages=min(count, stored_count), unfinished=unfinished_count)


async def skipped_by(engine: BrokerEngine, waits: AsyncEngine, request: SeekRequest) -> int:
    """Returns how many unfinished messages the seek would pass. Raises: topic_not_found, consumer_not_found."""
    positions = await _positions(engine, waits, request.topic, request.to)
    return _unfinished_before(*known_consumer(engine.views(), request.topic, request.consumer), positions)


async def _excess(engine: BrokerEngine, waits: AsyncEngine, topic: TopicState, after: TopicState, share: float) -> int:
    """Returns how many messages lie beyond this share of the new limits of size."""
    retention, count = after.config.retention, topic.retained_count
    by_count = ceil(count - share * retention.messages) if retention.messages else 0
    over_bytes = topic.retained_bytes + topic.outcomes.size_bytes - share * retention.bytes if retention.bytes else 0
    if over_bytes <= 0:
        return max(by_count, 0)
    levels: list[Iterator[_Batch]] = []
    for partition in topic.partitions:
        for number, level in enumerate(partition.levels):
            batches = _batches(engine, level, number, drops_lowest=after.config.overflow == DROP_LOWEST)
            levels.append(chain(list(islice(batches, 1)), batches))  # The first read takes a seek, so do it here.
        await waits.rest(0)
    by_size = 0
    for read_count, batch in enumerate(islice(merge(*levels, key=attrgetter("rank")), _BATCHES_READ_MAX), 1):
        by_size, over_bytes = by_size + batch.message_count, over_bytes - batch.size_bytes
        if over_bytes <= 0:
            return min(max(by_count, by_size), count)
        if read_count % _BATCHES_PER_STEP == 0:
            await waits.rest(0)
    return count


def _batches(engine: BrokerEngine, level: LevelState, number: int, *, drops_lowest: bool) -> Iterator[_Batch]:
    """Yields what the level retains, the oldest first. No scan of the store stays open between two batches."""
    base = level.trimmed_base
    while level.retained_count and (page := list(islice(level.batches(engine.machine.reader, base), _PAGE_SIZE))):
        base = page[-1].end
        for batch in page:
            if not batch.is_gap and batch.end > level.trimmed_to:
                rank = (number, batch.stamp_ms) if drops_lowest else (batch.stamp_ms, number)
                message_count = batch.end - max(batch.base, level.trimmed_to)
                yield _Batch(rank, message_count, batch.size - level.trimmed_size(batch))


async def _positions(
    engine: BrokerEngine, waits: AsyncEngine, name: str, start: Start | Mapping[int, int]
) -> _Positions:
    """Finds the start in each level of the topic. Each partition is read in its own loop iteration."""
    if isinstance(start, Start):
        offsets = dict(enumerate(await offsets_at(engine.views, name, start)))
        everywhere = {StartKind.LATEST: OFFSET_MAX, StartKind.OFFSET: start.value}.get(start.kind, 0)
    else:
        offsets = dict(start)
        everywhere = 0  # Nothing is skipped in a partition that the seek does not name.
    found: list[list[int]] = []
    while (topic := engine.views().state.topics.get(name)) is not None and len(found) < len(topic.partitions):
        partition = topic.partitions[len(found)]
        offset = offsets.get(partition.number, everywhere)
        is_at_end = offset >= partition.next_offset
        reader = engine.machine.reader
        found.append(
            [each.appended_count if is_at_end else _position(reader, each, offset) for each in partition.levels]
        )
        await waits.rest(0)
    return found


def _position(reader: Reader, level: LevelState, offset: int) -> int:
    batch = level.last_batch(reader, offset) if offset > level.trimmed_to else None
    if batch is None or batch.end <= level.trimmed_to:  # A trimmed batch may be erased already.
        return level.trimmed_count
    header = read_batch_header(reader.get(batch_key(level.prefix, batch)) or b"")
    return header.before_count + min(offset, batch.end) - batch.base


def _count_before(topic: TopicState, positions: _Positions) -> int:
    return sum(
        min(max(position - level.trimmed_count, 0), level.retained_count)
        for partition, by_level in zip(topic.partitions, positions, strict=False)
        for level, position in zip(partition.levels, by_level, strict=False)
    )


def _unfinished_before(topic: TopicState, consumer: ConsumerState, positions: _Positions) -> int:
    """Counts the consumer's undelivered messages before the positions, and the unsettled ones that can lie there."""
    undelivered_count = 0
    for partition, by_level in zip(topic.partitions, positions, strict=False):
        for level, cursor, position in zip(partition.levels, consumer.cursors_of(partition), by_level, strict=False):
            undelivered_count += min(max(position - cursor.delivered_count, 0), cursor.left_count(level))
    return min(undelivered_count + consumer.unsettled_count, _count_before(topic, positions))
