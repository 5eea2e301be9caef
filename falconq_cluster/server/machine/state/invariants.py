"""Invariants of the machine's whole state.

Rules:
- Everything in memory is checked: tests and the simulation call `broken` after each entry.
- What one entry changed is checked on every node (machine/transaction.py).
"""

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator

from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER
from falconq_cluster.server.machine.format.topic_rows import MoveStatus
from falconq_cluster.server.machine.state.leases_in_flight import InFlight, Phase
from falconq_cluster.server.machine.state.levels import LevelState
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState


def broken(state: State, topics: Iterable[TopicState] | None = None) -> list[str]:
    """Returns one sentence for each broken invariant. If `topics` is given, only those topics are checked in detail."""
    return list(_broken(state, state.topics.values() if topics is None else topics))


def _broken(state: State, topics: Iterable[TopicState]) -> Iterator[str]:
    held = sum(topic.held_count.value for topic in state.topics.values())
    if state.held_count.value != held:
        yield f"{state.held_count.value} messages are counted in flight, and the topics have {held}"
    delayed = sum(topic.delayed_count for topic in state.topics.values())
    if not 0 <= delayed <= state.delays.count:
        yield f"{state.delays.count} messages are counted as delayed, and the topics have {delayed}"
    for topic in topics:
        yield from (f"topic {topic.name}: {text}" for text in _broken_topic(topic))
        if topic.outcomes.next_ms and topic.name not in state.trimmable:
            yield f"topic {topic.name}: it has outcomes to forget, and the leader does not look at it"


def _broken_topic(topic: TopicState) -> Iterator[str]:
    if topic.delayed_count < 0 or topic.delayed_bytes < 0 or (topic.delayed_bytes and not topic.delayed_count):
        yield f"it has {topic.delayed_count} delayed messages of {topic.delayed_bytes} bytes"
    if topic.outcomes.message_count < 0 or topic.outcomes.size_bytes < 0:
        yield f"it keeps the outcomes of {topic.outcomes.message_count} jobs in {topic.outcomes.size_bytes} bytes"
    levels = [level for partition in topic.partitions for level in partition.levels]
    retained = sum(level.retained_count for level in levels), sum(level.retained_bytes for level in levels)
    if (topic.retained_count, topic.retained_bytes) != retained:
        yield f"it counts {topic.retained_count} messages of {topic.retained_bytes} bytes, its levels have {retained}"
    if not 0 <= topic.tombstone_count <= topic.retained_count:
        yield f"it counts {topic.tombstone_count} tombstones among {topic.retained_count} messages"
    held = sum(len(consumer.in_flight) for consumer in topic.consumers.values())
    if topic.held_count.value != held:
        yield f"{topic.held_count.value} messages are counted in flight, and its consumers have {held}"
    for partition in topic.partitions:
        appended = sum(level.appended_count for level in partition.levels)
        if partition.next_offset != appended:
            yield f"partition {partition.number}: {appended} messages have offsets up to {partition.next_offset}"
        for number, level in enumerate(partition.levels):
            yield from (f"partition {partition.number}, level {number}: {text}" for text in _broken_level(level))
    if topic.sqs is not None:
        if SQS_CONSUMER not in topic.consumers or topic.is_dead_letters:
            yield "it is a queue without its consumer, or holds the dead letters of topics"
        running = [task.total_count - task.moved_count for task in topic.sqs.tasks if task.status is MoveStatus.RUNNING]
        if running != ([topic.redrive_left] if topic.redrive_left else []):
            yield f"{topic.redrive_left} messages are left to move, and its running tasks have {running} left"
    for consumer in topic.consumers.values():
        yield from (f"consumer {consumer.name}: {text}" for text in _broken_consumer(topic, consumer))


def _broken_level(level: LevelState) -> Iterator[str]:
    if not 0 <= level.trimmed_count <= level.appended_count:
        yield f"{level.trimmed_count} of {level.appended_count} messages are trimmed"
    if level.gap_count < 0 or level.retained_count < (1 if level.gap_count else 0):
        yield f"it has gaps of {level.gap_count} messages, and retains {level.retained_count}"
    if not level.erased_to <= level.trimmed_base <= level.trimmed_to:
        yield f"it is erased to {level.erased_to}, trimmed to {level.trimmed_to} in a batch at {level.trimmed_base}"
    if any(before.base + before.record_count > batch.base for before, batch in itertools.pairwise(level.tail)):
        yield "batches in memory overlap"


def _broken_consumer(topic: TopicState, consumer: ConsumerState) -> Iterator[str]:
    for number, cursors in consumer.cursors.items():
        partition = topic.partitions[number]
        for position, (cursor, level) in enumerate(zip(cursors, partition.levels, strict=False)):
            where = f"partition {number}, level {position}"
            if not 0 <= cursor.delivered_count <= level.appended_count:
                yield f"{where}: {cursor.delivered_count} of {level.appended_count} messages are delivered"
            if not 0 <= cursor.taken_count <= level.appended_count - cursor.delivered_count:
                yield f"{where}: {cursor.taken_count} messages are taken beyond the first {cursor.delivered_count}"
            if not 0 <= cursor.batch_offset <= cursor.next_offset <= partition.next_offset:
                yield f"{where}: the cursor is at {cursor.next_offset} in a batch at {cursor.batch_offset}"
    by_level = sum(cursor.retry_count for cursors in consumer.cursors.values() for cursor in cursors)
    if by_level != consumer.retry_count:
        yield f"{consumer.retry_count} retries are counted by priority, and {by_level} by level"
    yield from _broken_in_flight(consumer.in_flight)


def _broken_in_flight(in_flight: InFlight) -> Iterator[str]:
    leased = sum(held.phase is Phase.LEASED for held in in_flight)
    if in_flight.leased_count != leased:
        yield f"{in_flight.leased_count} leases are counted, and there are {leased}"
    if sum(in_flight.counts.values()) != len(in_flight) or min(in_flight.counts.values(), default=0) < 0:
        yield f"by priority {in_flight.counts} are counted in flight, and there are {len(in_flight)}"
    for run in in_flight.runs:
        first = in_flight.lowest(run.partition, run.lease.level)
        if first is None or first.offset > run.first_offset:
            yield f"the first message of the lease run at {run.partition}/{run.base} is in no heap"
    for nonce, count in Counter(held.row.nonce for held in in_flight if held.row.nonce).items():
        if [held.row.nonce for held in in_flight.with_nonce(nonce)] != [nonce] * count:
            yield f"{count} messages have the nonce {nonce.hex()}, and its table has others"
    for key, usage in in_flight.holders.usages():
        messages = [in_flight.get(partition, offset) for _, partition, offset in in_flight.holders.of(key)]
        nonces = [held.row.nonce for held in messages if held is not None]
        running = [held.row.nonce for held in messages if held is not None and held.phase is Phase.LEASED]
        counted = [usage.running_count(in_flight.now_ms, counts_batches=each) for each in (False, True)]
        if [usage.batch_count, *counted] != [len(set(nonces)), len(running), len(set(running))]:
            yield f"the key {key.hex()} counts other batches or running messages than it has"
    ready: dict[int, int] = {}
    for held in in_flight:
        if held.phase is Phase.READY:
            ready[held.row.priority] = ready.get(held.row.priority, 0) + 1
        indexed = in_flight.get(held.partition, held.offset)
        if indexed is None or indexed.row is not held.row or indexed.entry != held.entry:
            yield f"what is in flight at {held.partition}/{held.offset} is indexed elsewhere"
    for priority, count in in_flight.ready_counts().items():
        # What is ready is counted by time, so there is no count before the first `advance`.
        if in_flight.now_ms and ready.get(priority, 0) != count:
            yield f"{count} messages of level {priority} are counted as ready, and there are {ready.get(priority, 0)}"
