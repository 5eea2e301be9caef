"""Builds the state in memory from the store: all of it at a start, or the topics of a family that has moved here."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import ClockRow, ClusterRow, OriginRow, TokenRow
from falconq_cluster.server.machine.format.consumer_rows import AttemptRow, ConsumerRow, CursorRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.shard_rows import (
    ArrivalRow,
    CopyRow,
    DirectoryRow,
    FenceRow,
    ImportsRow,
    StagedRow,
)
from falconq_cluster.server.machine.format.topic_rows import (
    AdditionRow,
    DeletionRow,
    GenerationsRow,
    PartitionRow,
    ScheduleRow,
    TopicRow,
)
from falconq_cluster.server.machine.state.attempts import Attempt
from falconq_cluster.server.machine.state.directory import Directory
from falconq_cluster.server.machine.state.lease_loading import LEASE_TABLES, read_leases
from falconq_cluster.server.machine.state.levels import read_cursors
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState, add_consumer, add_topic
from falconq_cluster.server.storage.store import Reader

_Scan = Callable[[bytes], Iterator[tuple[bytes, bytes]]]
"""A function that takes the prefix of a table in `keys.OF_TOPICS`, and yields its rows for the topics being loaded."""


def read_state(reader: Reader) -> State:
    """The state as the store holds it. Raises: CorruptionError."""
    state = State()
    cluster = reader.get(keys.CLUSTER)
    if cluster is not None:
        state.cluster = decode_row(cluster, ClusterRow)
    if (clock := reader.get(keys.CLOCK)) is not None:
        state.clock = decode_row(clock, ClockRow)
    for key, value in reader.scan(keys.ORIGIN, keys.prefix_end(keys.ORIGIN)):
        state.origins[key[1:].decode()] = decode_row(value, OriginRow)
    for key, value in reader.scan(keys.TOKEN, keys.prefix_end(keys.TOKEN)):
        state.tokens[key[1:].decode()] = decode_row(value, TokenRow)
    _read_directory(reader, state.directory)
    _read_moves(reader, state)
    topics: dict[int, TopicState] = {}
    for key, value in reader.scan(keys.TOPIC, keys.prefix_end(keys.TOPIC)):
        row = decode_row(value, TopicRow)
        topics[row.number] = add_topic(state, key[1:].decode(), row)
    for key, value in reader.scan(keys.DELETION, keys.prefix_end(keys.DELETION)):
        state.deletions[keys.read_deletion_key(key)] = decode_row(value, DeletionRow)
    deleted = {deletion.topic for deletion in state.deletions.values() if deletion.is_topic}
    _read_topics(state, topics, partial(_scan_known, reader, topics, {*deleted, *state.staged_numbers}))
    for key, value in reader.scan(keys.DUE, keys.prefix_end(keys.DUE)):
        waiting = keys.read_due_key(key)
        state.delays.added(waiting.record_count, key)
        if waiting.topic in topics and not keys.is_purged(waiting, topics[waiting.topic].purged_to):
            topics[waiting.topic].delayed_count += waiting.record_count
            topics[waiting.topic].delayed_bytes += keys.read_due_value(value)[1]
    return state


def read_topics(reader: Reader, state: State, rows: Mapping[str, TopicRow]) -> list[TopicState]:
    """Loads the topics of a family that has moved here into the state. They must have consecutive numbers.

    `rows` has each topic's own row, and all their other rows must be in the store. The caller counts their delayed
    messages.
    """
    topics = {row.number: add_topic(state, name, row) for name, row in rows.items()}
    first, last, preloaded = min(topics), max(topics), state.preloaded
    is_preloaded = preloaded is not None and preloaded.topic == first
    if preloaded is not None and is_preloaded:
        preloaded.read(reader)

    def scan(table: bytes) -> Iterator[tuple[bytes, bytes]]:
        return reader.scan(*keys.topic_range(table, first + (is_preloaded and table in LEASE_TABLES), last))

    _read_topics(state, topics, scan)
    return list(topics.values())


def _read_topics(state: State, topics: dict[int, TopicState], scan: _Scan) -> None:
    _read_partitions(scan, topics)
    for key, value in scan(keys.ADDITION):
        number, partition = keys.read_partition_key(key)
        topics[number].additions[partition] = decode_row(value, AdditionRow).ends
    for key, value in scan(keys.GENERATIONS):
        generations = decode_row(value, GenerationsRow)
        state.dedupe.read(keys.read_topic_number(key), generations.generations)
        state.lasting_keys.read(keys.read_topic_number(key), generations.lasting)
    for key, value in scan(keys.SCHEDULE):
        number, name = keys.read_consumer_key(key)
        state.set_schedule(topics[number], name, decode_row(value, ScheduleRow))
    _read_consumers(scan, topics, state)
    for topic in topics.values():
        state.watch(topic)
        if sum(consumer.key_index is not None for consumer in topic.consumers.values()) > 1:
            state.is_hash_ambiguous = True


def _read_moves(reader: Reader, state: State) -> None:
    for key, value in reader.scan(keys.ARRIVAL, keys.prefix_end(keys.ARRIVAL)):
        state.arrivals[key[1:].decode()] = decode_row(value, ArrivalRow)
    for key, value in reader.scan(keys.FENCE, keys.prefix_end(keys.FENCE)):
        state.fenced[key[1:].decode()] = decode_row(value, FenceRow)
    if (imports := reader.get(keys.IMPORTS)) is not None:
        state.imports = decode_row(imports, ImportsRow)
    for key, value in reader.scan(keys.STAGED, keys.prefix_end(keys.STAGED)):
        state.staged[keys.read_topic_number(key)] = decode_row(value, StagedRow)


def _read_directory(reader: Reader, directory: Directory) -> None:
    for _, value in reader.scan(keys.DIRECTORY, keys.prefix_end(keys.DIRECTORY)):
        directory.put(decode_row(value, DirectoryRow).entry)
    if (copy := reader.get(keys.DIRECTORY_COPY)) is not None:
        directory.copy = decode_row(copy, CopyRow).state


def _scan_known(
    reader: Reader, topics: dict[int, TopicState], deleted: set[int], prefix: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Yields the rows of a table in `keys.OF_TOPICS`, except those of topics that are deleted or being copied here.

    Raises: CorruptionError.
    """
    for key, value in reader.scan(prefix, keys.prefix_end(prefix)):
        number = keys.read_topic_number(key)
        if number in topics:
            yield key, value
        elif number not in deleted:
            raise CorruptionError(f"key {key.hex()} belongs to a topic that is neither there nor deleted")


def _read_partitions(scan: _Scan, topics: dict[int, TopicState]) -> None:
    for key, value in scan(keys.PARTITION):
        number, partition_number = keys.read_partition_key(key)
        row = decode_row(value, PartitionRow)
        partition = topics[number].partitions[partition_number]
        partition.next_offset = row.next_offset
        partition.history = row.history
        for level, gap_count in zip(partition.levels, row.gap_counts, strict=False):
            level.gap_count = gap_count
        for level, head_bytes in zip(partition.levels, row.head_bytes, strict=False):
            level.head_bytes = head_bytes
        for level, counts in zip(partition.levels, row.levels, strict=False):
            level.appended_count, level.appended_bytes = counts.appended_count, counts.appended_bytes
            level.trimmed_count, level.trimmed_bytes = counts.trimmed_count, counts.trimmed_bytes
            level.trimmed_to, level.trimmed_base = counts.trimmed_to, counts.trimmed_base
            level.first_offset, level.first_ms = counts.first_offset, counts.first_ms
            level.erased_to = counts.erased_to
            level.tail_from = row.next_offset
            topics[number].retained_count += level.retained_count
            topics[number].retained_bytes += level.retained_bytes


def _read_consumers(scan: _Scan, topics: dict[int, TopicState], state: State) -> None:
    consumers: dict[tuple[int, int], ConsumerState] = {}
    unlinked = {(each.topic, each.consumer) for each in dict.values(state.deletions) if each.consumer}
    for key, value in scan(keys.CONSUMER):
        topic_number, name = keys.read_consumer_key(key)
        row = decode_row(value, ConsumerRow)
        consumers[topic_number, row.number] = add_consumer(state, topics[topic_number], name, row)
    for key, value in scan(keys.CURSOR):
        topic_number, consumer_number, partition = keys.read_cursor_key(key)
        if (topic_number, consumer_number) in unlinked:
            continue
        consumers[topic_number, consumer_number].cursors[partition] = read_cursors(decode_row(value, CursorRow))
    for key, value in scan(keys.ATTEMPT):
        topic_number, consumer_number, number = keys.read_attempt_key(key)
        if (topic_number, consumer_number) in unlinked:
            continue
        consumers[topic_number, consumer_number].attempts.add(Attempt(number, decode_row(value, AttemptRow)))
    if (preloaded := state.preloaded) is not None and preloaded.topic == min(topics):
        for number, in_flight in preloaded.by_consumer.items():
            if (preloaded.topic, number) not in unlinked:
                consumers[preloaded.topic, number].in_flight = in_flight
                in_flight.count_in(topics[preloaded.topic].held_count)
        state.preloaded = None
    for table in LEASE_TABLES:
        read_leases(scan(table), lambda *owner: None if owner in unlinked else consumers[owner].in_flight)
