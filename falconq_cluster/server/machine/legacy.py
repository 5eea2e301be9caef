"""Conversion of the rows and log entries that builds before 0.1.0 wrote.

Those builds had no cluster version and a single clock, the log time, from which elapsed time now continues. Messages,
cursors and leases have today's format, so only a few kinds of rows are rewritten. Their entries are translated and
applied by today's machine, whose rules differ in details. The result may therefore differ from what an old node wrote,
and `raft/snapshots/legacy.py` makes all members continue from one node's result.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from itertools import islice

import msgspec
from msgspec.structs import asdict, astuple, replace

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.commands.append import Append, AppendDeduped, AppendMany, key_in_batch
from falconq_cluster.server.machine.commands.capacity import WithinCapacity
from falconq_cluster.server.machine.commands.codec import (
    AnyOperation,
    Command,
    CommandError,
    decode_command,
    encode_command,
    encode_entry,
    split_command,
)
from falconq_cluster.server.machine.commands.consumers import CREATED_CONFIG, Expire, Redrive, SetConsumer
from falconq_cluster.server.machine.commands.topics import ApplyRetention, SetTopic, TopicSet
from falconq_cluster.server.machine.delivery.consumers import new_consumer, start_at_retained
from falconq_cluster.server.machine.events import DeadLettered, TopicChanged
from falconq_cluster.server.machine.format import cluster_rows, consumer_rows, keys, row_codec, rows, topic_rows
from falconq_cluster.server.machine.format.pairs import read_pair
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import NO_OP, Machine
from falconq_cluster.server.machine.operations.dead_letters.redrive import LEGACY_CONSUMER
from falconq_cluster.server.machine.state.dedupe_table import weight_of
from falconq_cluster.server.machine.state.state import State, TopicState, new_topic
from falconq_cluster.server.machine.stored_settings import (
    DEAD_SUFFIX,
    Retry,
    TopicConfig,
    TopicSettings,
    dead_letter_topic,
)
from falconq_cluster.server.machine.transaction import Transaction, index_of, last_numbers
from falconq_cluster.server.machine.versions import KEY_QUEUES_VERSION, LEGACY_DATA_VERSION
from falconq_cluster.server.storage.store import Change, Reader

DEFAULTS = TopicConfig(deliveries_max=0, retry=Retry(0, 60_000))
"""The settings of a new topic in builds before 0.1.0: no retention and no limit of deliveries."""
LIMITS = MachineLimits(trim_seeks_max=1 << 32)
"""The limits for applying entries from before 0.1.0, which could make any number of store seeks to trim messages."""
_META_FIELDS = 4
_STAMP, _COMMAND = slice(2, 10), slice(10, None)
_NEW_COMMAND_AT = len(encode_entry(b"", 0, 0))
_TOPIC_CONFIG_AT = 2
_PRODUCER_FLAG_AT = 9


def is_legacy_meta(value: bytes | None) -> bool:
    """Whether this value of `keys.META` belongs to a store of a build before 0.1.0. Raises: CorruptionError."""
    return value is not None and len(_fields(value)) == _META_FIELDS


def is_legacy_entry(entry: bytes) -> bool:
    """Whether a build before 0.1.0 wrote this entry.

    In the present format, the tested byte is a version and is not zero. In the old format, it is a high byte of the
    session number (epoch), which is zero.
    """
    return entry[_NEW_COMMAND_AT : _NEW_COMMAND_AT + 1] == b"\0"


def converted_rows(reader: Reader) -> list[Change]:
    """Returns the changes that convert a legacy or empty store, to be written in one batch. Raises: CorruptionError."""
    for key, value in islice(_scan(reader, keys.BATCH), 1):
        read_pair(key, value)  # The very first builds stored messages in another format, which is refused.
    record = reader.get(keys.CLUSTER)
    cluster = (
        cluster_rows.unformed(LEGACY_DATA_VERSION) if record is None else decode_row(record, cluster_rows.ClusterRow)
    )
    changes: list[Change] = [(keys.CLUSTER, encode_row(replace(cluster, version=LEGACY_DATA_VERSION)))]
    old_meta = reader.get(keys.META)
    if old_meta is None:
        return changes
    meta = _row([*_fields(old_meta), 0], cluster_rows.MetaRow)
    changes.append((keys.META, encode_row(replace(meta, elapsed_ms=meta.log_time_ms))))
    topics = {key[1:].decode(): _topic(value, meta) for key, value in _scan(reader, keys.TOPIC)}
    named = {topic.config.dead_letter_topic for topic in topics.values()}
    for name, topic in topics.items():
        # Builds before 0.1.0 marked a dead-letter topic at its first dead letter. Today it is marked as soon as another
        # topic's settings name it.
        marked = replace(topic, is_dead_letters=topic.is_dead_letters or name in named)
        changes.append((keys.topic_key(name), encode_row(marked)))
    for key, value in _scan(reader, keys.ATTEMPT):
        # In the old row, `until_ms` holds the time at which the attempt began.
        attempt = decode_row(value, consumer_rows.AttemptRow)
        changes.append((key, encode_row(replace(attempt, until_ms=attempt.until_ms + MachineLimits().attempt_ms))))
    return changes + _converted_dedupe_rows(reader, {topic.number for topic in topics.values()})


def _topic(value: bytes, meta: cluster_rows.MetaRow) -> topic_rows.TopicRow:
    fields = _fields(value)
    config = fields[_TOPIC_CONFIG_AT] if len(fields) > _TOPIC_CONFIG_AT else None
    if isinstance(config, list):
        config += msgspec.to_builtins(astuple(DEFAULTS))[len(config) :]
    topic = _row(fields, topic_rows.TopicRow)
    return replace(topic, redrive=topic_rows.RedriveRow(until_ms=meta.log_time_ms)) if topic.redrive_left else topic


def _converted_dedupe_rows(reader: Reader, topics: set[int]) -> list[Change]:
    """Returns the changes that convert the stored idempotency keys and producers to today's format.

    Today such rows belong to a generation, a group that is erased together. Each topic gets one generation, whose
    number is the topic's.
    """
    deleted: list[Change] = []
    written: list[Change] = []
    generations: dict[int, tuple[int, int]] = {}
    for key, value in _scan(reader, keys.DEDUPE):
        deleted.append((key, None))
        topic, name = keys.read_topic_number(key), key[_PRODUCER_FLAG_AT + 1 :].decode()
        if topic not in topics:
            continue
        row = _row(_fields(value)[1:], topic_rows.DedupeRow)  # The old row begins with a serial number.
        row = replace(row, until_ms=row.until_ms or row.made_ms + DEFAULTS.dedupe_window_ms)
        written.append((keys.dedupe_key(topic, topic, name, is_producer=bool(key[_PRODUCER_FLAG_AT])), encode_row(row)))
        until_ms, weight = generations.get(topic, (0, 0))
        generations[topic] = max(until_ms, row.until_ms), weight + weight_of(name, row)
    for topic, (until_ms, weight) in generations.items():
        written.append(
            (keys.generations_key(topic), encode_row(topic_rows.GenerationsRow(((topic, until_ms, weight),))))
        )
    return deleted + written


def batch_keys(reader: Reader) -> list[Change]:
    """Returns the changes that copy each old idempotency key to the names that today's code derives from it.

    A batch that is retried after the upgrade is then still recognised. Builds before 0.1.0 stored the key of an atomic
    batch unchanged, and gave each message of any other batch the key plus `.<position>`.
    """
    changes: list[Change] = []
    for generations_key, value in _scan(reader, keys.GENERATIONS):
        topic, generations = keys.read_topic_number(generations_key), []
        for number, until_ms, weight in decode_row(value, topic_rows.GenerationsRow).generations:
            start, stop = (keys.dedupe_key(topic, number, "", is_producer=flag) for flag in (False, True))
            added = 0
            for key, row in reader.scan(start, stop):
                for name in _names_today(key[len(start) :].decode()):
                    if reader.get(start + name.encode()) is None:
                        changes.append((start + name.encode(), row))
                        added += weight_of(name, decode_row(row, topic_rows.DedupeRow))
            generations.append((number, until_ms, weight + added))
        changes.append((generations_key, encode_row(topic_rows.GenerationsRow(tuple(generations)))))
    return changes


def _names_today(name: str) -> list[str]:
    if " " in name:  # A name with a space was made by the server, and is no client's key.
        return []
    numbered = re.fullmatch(r"(.+)\.(0|[1-9][0-9]{0,3})", name)
    return [f"{name} all", *([key_in_batch(numbered[1], int(numbered[2]))] if numbered else [])]


def apply_legacy_entry(machine: Machine, reader: Reader, index: int, term: int, entry: bytes) -> list[Change]:
    """Applies an old entry to a converted store's machine, and returns the changes to write. Raises: CommandError."""
    if entry == NO_OP:
        return machine.apply(index, term, entry).changes
    state, stamp_ms = machine.state, int.from_bytes(entry[_STAMP], "little")
    # The old builds had no key queues, so their ordered pulls must choose messages as they did before those.
    state.cluster = replace(state.cluster, version=KEY_QUEUES_VERSION - 1)
    command, numbers = _command(entry[_COMMAND]), last_numbers(index)
    # This second transaction collects corrections, which are written after the machine's own changes.
    tx = Transaction(state, reader, machine.limits, index, stamp_ms, stamp_ms)
    changed = _create_reserved_topics(tx, command.operations, numbers)
    translated = replace(command, operations=[_translated(state, operation) for operation in command.operations])
    with _redrive_by_cursor(tx, command.operations):
        applied = machine.apply(index, term, encode_entry(encode_command(translated), stamp_ms, stamp_ms))
    configured = {
        operation.topic: operation
        for operation, result in zip(command.operations, applied.results, strict=False)
        if isinstance(operation, SetTopic) and isinstance(result, TopicSet)
    }
    for event in applied.events:
        if isinstance(event, TopicChanged) and (topic := state.topics.get(event.topic)):
            if topic.name not in configured and index_of(topic.number) == index:
                topic.configure(replace(DEFAULTS, levels=topic.config.levels), topic.version)
                changed.append(topic)
        elif isinstance(event, DeadLettered) and (topic := state.topics.get(event.topic)):
            _create_redrive_consumer(tx, dead_letter_topic(topic.name, topic.config), numbers)
    for name, operation in configured.items():
        if name in state.topics and operation.given.dead_letter_topic:
            changed += _name_dead_letter_topic(state, state.topics[name], operation.given.dead_letter_topic)
    for topic in changed:
        if state.topics.get(topic.name) is topic:
            tx.put(keys.topic_key(topic.name), topic.row())
    tx.finish()
    return applied.changes + tx.changes


def _create_redrive_consumer(tx: Transaction, name: str, numbers: Iterator[int]) -> None:
    topic = tx.state.topics.get(name)
    if topic is not None and LEGACY_CONSUMER not in topic.consumers:
        consumer = new_consumer(tx, topic, LEGACY_CONSUMER, created_ms=tx.log_time_ms)
        consumer.number, consumer.config = next(numbers), CREATED_CONFIG
        topic.consumers[consumer.name] = consumer
        tx.consumer_changed(topic, consumer)
        start_at_retained(tx, topic, consumer)


@contextmanager
def _redrive_by_cursor(tx: Transaction, operations: list[AnyOperation]) -> Iterator[None]:
    """Makes today's redrive act like one from before 0.1.0 while the entry is applied.

    An old redrive kept the dead letters and only moved a consumer's cursor past them, whereas today's trims them. So
    this first pretends that each level is trimmed up to the cursor. Afterwards it moves the cursor to where the redrive
    has trimmed the level, and undoes all the trimming.
    """
    topics = tx.state.topics
    names = {name for operation in operations if isinstance(operation, Expire) for name in operation.redrives}
    redriven = (topics.get(operation.topic) for operation in operations if isinstance(operation, Redrive))
    names |= {dead_letter_topic(topic.name, topic.config) for topic in redriven if topic is not None}
    saved = [
        (topic, consumer, partition, number, copy(level))
        for topic in map(topics.get, sorted(names))
        if topic is not None and (consumer := topic.consumers.get(LEGACY_CONSUMER)) is not None
        for partition in topic.partitions
        for number, level in enumerate(partition.levels)
        if level.retained_count
    ]
    for topic, consumer, partition, number, _ in saved:
        level, cursor = partition.levels[number], consumer.cursors_of(partition)[number]
        topic.retained_count -= cursor.delivered_count - level.trimmed_count
        level.trimmed_count = cursor.delivered_count
        level.trimmed_base, level.trimmed_to = cursor.batch_offset, cursor.next_offset
    yield
    for topic, consumer, partition, number, before in saved:
        level = partition.levels[number]
        consumer.cursors[partition.number][number] = level.start()
        topic.retained_count += level.trimmed_count - before.trimmed_count
        topic.retained_bytes += level.trimmed_bytes - before.trimmed_bytes
        for name in ("trimmed_count", "trimmed_bytes", "trimmed_base", "trimmed_to", "first_offset", "first_ms"):
            setattr(level, name, getattr(before, name))
        tx.partition_changed(topic, partition)
        tx.cursors_changed(topic, consumer, partition.number)


def _command(data: bytes) -> Command:
    """Decodes an old command.

    Deduplicated appends have since gained the field `routed_by` before their id, so it is inserted as 0.
    """
    _, position = split_command(data)
    try:
        operations = msgspec.msgpack.decode(data[position:], type=list[list[object]])
    except (msgspec.MsgspecError, ValueError) as error:
        raise CommandError(str(error)) from error
    for fields in operations:
        if fields[:1] == [AppendDeduped.__struct_config__.tag]:
            fields.insert(-1, 0)
    return decode_command(data[:position] + msgspec.msgpack.encode(operations))


def _translated(state: State, operation: AnyOperation) -> AnyOperation:
    """Rewrites an operation from before 0.1.0 so that today's machine accepts it and gives it the same effect."""
    match operation:
        case SetTopic():
            given = {name: value for name, value in asdict(operation.given).items() if value is not None}
            if not operation.is_change:  # A PUT reset every setting that it did not name.
                given = {name: getattr(DEFAULTS, name) for name in TopicSettings.__struct_fields__} | given
            if given.get("dead_letter_topic"):  # `_name_dead_letter_topic` sets it afterwards.
                del given["dead_letter_topic"]
            return replace(operation, given=TopicSettings(**given))
        case SetConsumer() if operation.topic in state.topics:
            exists = operation.consumer in state.topics[operation.topic].consumers
            return replace(operation, given=replace(operation.given, start=None)) if exists else operation
        case ApplyRetention():  # Erase nothing: today's rules may have trimmed less. The leader erases later.
            return replace(operation, scans=tuple(replace(scan, erasable=[]) for scan in operation.scans))
        # Idempotency keys count for longer today, so the old limits could refuse an acknowledged append.
        case WithinCapacity():
            return replace(operation, capacity=replace(operation.capacity, dedupe_per_topic_max=0, dedupe_max=0))
        case _:
            return operation


def _create_reserved_topics(
    tx: Transaction, operations: list[AnyOperation], numbers: Iterator[int]
) -> list[TopicState]:
    """Creates the `.dead` topics that these old operations would have created, and returns them.

    Today's machine would refuse to, because such names are now reserved for dead letters.
    """
    created, state = [], tx.state
    for operation in operations:
        if isinstance(operation, Append | AppendMany | SetTopic) and operation.topic.endswith(DEAD_SUFFIX):
            may_create = not operation.is_change if isinstance(operation, SetTopic) else operation.may_create
            if may_create and operation.topic not in state.topics:
                topic = new_topic(
                    operation.topic, topic_rows.TopicRow(next(numbers), tx.log_time_ms, DEFAULTS), state.held_count
                )
                state.topics[topic.name] = topic
                created.append(topic)
    return created


def _name_dead_letter_topic(state: State, topic: TopicState, name: str) -> list[TopicState]:
    """Sets the topic's dead-letter topic, and returns the topics that changed.

    Old builds accepted any topic for dead letters, even one that had messages of its own.
    """
    topic.configure(replace(topic.config, dead_letter_topic=name), topic.version)
    if name not in state.topics:
        return [topic]
    state.topics[name].is_dead_letters = True
    return [topic, state.topics[name]]


def _scan(reader: Reader, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    return reader.scan(prefix, keys.prefix_end(prefix))


def _fields(value: bytes) -> list[object]:
    try:
        return msgspec.msgpack.decode(value[1:], type=list[object])
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise CorruptionError(f"a stored row is not readable: {error}") from error


def _row[RowT: rows.Row](fields: list[object], kind: type[RowT]) -> RowT:
    return decode_row(bytes((row_codec.ROW_VERSION,)) + msgspec.msgpack.encode(fields), kind)
