"""Deduplicated appends: an append with an idempotency key or a producer sequence happens once.

Rules:
- Within the window, a repeat returns the first result and changes nothing. The window is fixed at the append, in
  elapsed time; a change of the setting applies to later appends.
- A repeat must have the same digest; its partition may differ.
- A producer's sequences are 1, 2, 3 …, so a gap is refused.
- Rows are dropped only when expired or their topic is deleted: a full table refuses (P15).
- A key that a program has chosen may outlast the window, in a copy of its row (lasting_keys.py).
- Keys are grouped into generations by expiry, and looked up once in each: their number does not matter
  (docs/internals/design.md).
"""

import struct
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from itertools import chain, compress

import msgspec

from falconq_cluster.server.machine.commands.append import (
    DROPPED_MAX,
    Append,
    Appended,
    AppendedMany,
    AppendedUnique,
    AppendMany,
    BatchPosition,
    DedupeId,
    Duplicate,
    Uniqueness,
    is_chosen,
)
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.format.topic_rows import DedupeRow
from falconq_cluster.server.machine.operations.generations import drop_generation, drop_over, room_in
from falconq_cluster.server.machine.operations.lasting_keys import keep_copies, keeps_lasting_keys
from falconq_cluster.server.machine.room.quota_refusals import refusal_of_keys
from falconq_cluster.server.machine.room.rule import count_that_fits
from falconq_cluster.server.machine.state.dedupe_table import GENERATIONS_MAX, Generation, weight_of
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import TopicConfig
from falconq_cluster.server.machine.transaction import Remembered, Transaction

DEDUPE_NAME_LENGTH_MAX = 256

DIGEST_BYTES = 16
KEY_REUSED = "key_reused"
"""Refusal of an append whose key was used for another one."""
_DEFAULTS = TopicConfig()
_places_decoder: msgspec.msgpack.Decoder[list[BatchPosition] | Uniqueness] = msgspec.msgpack.Decoder(
    list[BatchPosition] | Uniqueness
)
_EMPTY_HASH = blake2b(digest_size=DIGEST_BYTES)
_level_bytes = struct.Struct("<q").pack


def first_result(
    tx: Transaction, operation: Append | AppendMany, dedupe_id: DedupeId, topic: TopicState | None
) -> Duplicate | Refused | None:
    """The result of the append if it is a repeat or refused; None if it is new, and there is room to remember it."""
    refusal = refusal_of_name(dedupe_id)
    if refusal is not None:
        return refusal
    if len(dedupe_id.digest) not in (0 if isinstance(operation, Append) else DIGEST_BYTES, DIGEST_BYTES):
        return Refused("bad_request", f"a digest has {DIGEST_BYTES} bytes, not {len(dedupe_id.digest)}")
    known = _remembered(tx, _number(topic), dedupe_id)
    row = None if known is None else known.row
    if row is not None and dedupe_id.sequence <= row.sequence:
        return _repeated(operation, dedupe_id, row)
    if dedupe_id.sequence and dedupe_id.sequence != 1 + (0 if row is None else row.sequence):
        return _gap(dedupe_id, row, _DEFAULTS if topic is None else topic.config)
    return None if row is not None or make_room(tx, topic, 1) else refusal_of_names(tx, operation.topic, topic)


def refusal_of_name(dedupe_id: DedupeId) -> Refused | None:
    """What is wrong with the key, or the producer's id or sequence."""
    if 1 <= len(dedupe_id.name) <= DEDUPE_NAME_LENGTH_MAX and dedupe_id.sequence >= 0:
        return None
    return Refused(
        "bad_request",
        f"a key or producer id has 1 to {DEDUPE_NAME_LENGTH_MAX} characters, and no sequence is below 0",
    )


def results_of_repeats(
    tx: Transaction, operation: Append, names: Sequence[str], digests: Sequence[bytes], topic: TopicState
) -> dict[int, Duplicate | Refused]:
    """Returns the results of the messages whose keys the topic remembers, by their numbers in the operation."""
    of_topic, seen, get = topic.number, tx.remembered, tx.reader.get
    # Most keys are new, so a cheap pass first finds the few that have a row in this entry or in the store.
    found = [(of_topic, name, False) in seen for name in names]
    generations = tx.state.dedupe.generations(of_topic)
    if (lasting := tx.state.lasting_keys.generations(of_topic)) and any(map(is_chosen, names)):
        generations = [*generations, *lasting]
    for generation in generations:
        if not _is_over(tx, generation):
            prefix = keys.dedupe_key(of_topic, generation.number, "", is_producer=False)
            found = [was or get(prefix + name.encode()) is not None for was, name in zip(found, names, strict=True)]
    results: dict[int, Duplicate | Refused] = {}
    for number in compress(range(len(names)), found):
        dedupe_id = DedupeId(names[number], 0, digests[number])
        if (known := _remembered(tx, of_topic, dedupe_id)) is not None:
            results[number] = _repeated(operation, dedupe_id, known.row)
    return results


def remember(
    tx: Transaction,
    operation: Append | AppendMany,
    dedupe_id: DedupeId,
    topic: TopicState,
    appended: Appended | AppendedMany,
) -> None:
    """Keep the result of the append for its repeats. The caller has asked for the first result in this entry."""
    positions = appended.places if isinstance(appended, AppendedMany) else []
    first = positions[0] if isinstance(appended, AppendedMany) else appended
    known = tx.remembered.get((topic.number, dedupe_id.name, dedupe_id.sequence > 0))
    until_ms = tx.elapsed_ms + topic.config.dedupe_window_ms
    if known is not None and known.generation is not None:
        # The topic's window may be shorter now than the producer was promised at its last append.
        until_ms = max(until_ms, known.row.until_ms)
    unique = appended if isinstance(appended, AppendedUnique) else None
    places = positions if unique is None else unique.uniqueness
    row = DedupeRow(
        made_ms=appended.timestamp_ms,
        sequence=dedupe_id.sequence,
        log_index=tx.id_index if unique is None else unique.id_index,
        digest=_digest(operation, dedupe_id),
        partition=first.partition,
        level=first.level,
        base_offset=first.base_offset,
        count=first.count,
        first_id=appended.first_id,
        places=msgspec.msgpack.encode(places) if places else b"",
        due_ms=first.due_ms,
        until_ms=until_ms,
    )
    generation = _generation_until(tx, topic, until_ms)
    if known is not None and known.generation is not None:
        tx.state.dedupe.weigh(topic.number, known.generation, -weight_of(dedupe_id.name, known.row))
        if known.generation is not generation:
            tx.delete(_key(topic.number, known.generation, dedupe_id))
    tx.state.dedupe.weigh(topic.number, generation, weight_of(dedupe_id.name, row))
    tx.put(_key(topic.number, generation, dedupe_id), row)
    tx.remembered[topic.number, dedupe_id.name, dedupe_id.sequence > 0] = Remembered(generation, row)
    tx.generations_changed(topic.number)
    if not dedupe_id.sequence and is_chosen(dedupe_id.name) and keeps_lasting_keys(tx, topic):
        keep_copies(tx, topic, [(dedupe_id.name, row)])


def remember_each(
    tx: Transaction, names: Sequence[str], digests: Sequence[bytes], topic: TopicState, appended: Appended
) -> None:
    """Keeps the positions of messages with new keys, which were appended together."""
    until_ms = tx.elapsed_ms + topic.config.dedupe_window_ms
    generation = _generation_until(tx, topic, until_ms)
    prefix = keys.dedupe_key(topic.number, generation.number, "", is_producer=False)
    made_ms, index = tx.log_time_ms, tx.id_index
    partition, level, due_ms = appended.partition, appended.level, appended.due_ms
    offset, first_id, weight = appended.base_offset, appended.first_id, 0
    is_lasting, copied = keeps_lasting_keys(tx, topic), []
    for name, digest in zip(names, digests, strict=True):
        row = DedupeRow(made_ms, 0, index, digest, partition, level, offset, 1, first_id, b"", due_ms, until_ms)
        tx.changes.append((prefix + name.encode(), encode_row(row)))
        tx.remembered[topic.number, name, False] = Remembered(generation, row)
        if is_lasting and is_chosen(name):
            copied.append((name, row))
        weight += weight_of(name, row)
        offset += not due_ms
        first_id += 1
    tx.state.dedupe.weigh(topic.number, generation, weight)
    tx.generations_changed(topic.number)
    if copied:
        keep_copies(tx, topic, copied)


def digest_of(*messages: tuple[int, bytes]) -> bytes:
    """Digest of (level, records) pairs, by which a repeat is told from another append with the same key."""
    hashed = _EMPTY_HASH.copy()
    for level, records in messages:
        hashed.update(_level_bytes(level) + records)
    return hashed.digest()


def digest_of_batch(levels: Iterable[int], records: Iterable[bytes]) -> bytes:
    """Returns `digest_of` their pairs, without a step in Python for each."""
    parts = chain.from_iterable(zip(map(_level_bytes, levels), records, strict=True))
    return blake2b(b"".join(parts), digest_size=DIGEST_BYTES).digest()


def forget_keys(tx: Transaction, topic: TopicState) -> None:
    """Drops all keys and producers that the topic remembers. Their rows are erased later."""
    for table in (tx.state.dedupe, tx.state.lasting_keys):
        for generation in list(table.generations(topic.number)):
            drop_generation(tx, table, topic.number, generation)
    tx.remembered = {name: known for name, known in tx.remembered.items() if name[0] != topic.number}


def _remembered(tx: Transaction, topic: int, dedupe_id: DedupeId) -> Remembered | None:
    """The row of the key or producer, unless it is over. The store is read once for each name in an entry."""
    name = topic, dedupe_id.name, dedupe_id.sequence > 0
    if name in tx.remembered:
        return tx.remembered[name]
    found = _stored(tx, topic, dedupe_id, tx.state.dedupe.generations(topic))
    lasting = tx.state.lasting_keys.generations(topic)
    if found is None and lasting and not dedupe_id.sequence and is_chosen(dedupe_id.name):
        copy = _stored(tx, topic, dedupe_id, lasting)
        found = None if copy is None else Remembered(None, copy.row)
    tx.remembered[name] = found
    return found


def _stored(tx: Transaction, topic: int, dedupe_id: DedupeId, generations: Sequence[Generation]) -> Remembered | None:
    for generation in reversed(generations):
        if _is_over(tx, generation):
            continue
        value = tx.reader.get(_key(topic, generation, dedupe_id))
        if value is not None and not _is_over(tx, row := decode_row(value, DedupeRow)):
            return Remembered(generation, row)
    return None


def _generation_until(tx: Transaction, topic: TopicState, until_ms: int) -> Generation:
    """The generation for a row that is over at that time.

    It ends at most one window later than the row. Only a topic with too many generations, after many changes of its
    window, puts the row into the next that ends later, or lets its last one end later.
    """
    table, window_ms = tx.state.dedupe, topic.config.dedupe_window_ms
    generations = table.generations(topic.number)
    for generation in reversed(generations):
        if until_ms <= generation.until_ms <= until_ms + window_ms:
            return generation
    if len(generations) < GENERATIONS_MAX:
        generation = Generation(tx.next_number(), until_ms + window_ms)
        table.open(topic.number, generation)
        return generation
    by_end = sorted(generations, key=lambda generation: (generation.until_ms, generation.number))
    for generation in by_end:
        if generation.until_ms >= until_ms:
            return generation
    table.extend(topic.number, by_end[-1], until_ms)
    return by_end[-1]


def _digest(operation: Append | AppendMany, dedupe_id: DedupeId) -> bytes:
    if dedupe_id.digest or isinstance(operation, AppendMany):
        return dedupe_id.digest
    return digest_of((operation.level, operation.records))


def _key(topic: int, generation: Generation, dedupe_id: DedupeId) -> bytes:
    return keys.dedupe_key(topic, generation.number, dedupe_id.name, is_producer=dedupe_id.sequence > 0)


def _is_over(tx: Transaction, known: DedupeRow | Generation) -> bool:
    return tx.elapsed_ms >= known.until_ms


def _repeated(operation: Append | AppendMany, dedupe_id: DedupeId, row: DedupeRow) -> Duplicate | Refused:
    if dedupe_id.sequence < row.sequence:
        return Duplicate(operation.topic, None, 0)
    if row.digest != _digest(operation, dedupe_id):
        what = f"sequence {dedupe_id.sequence} of producer" if dedupe_id.sequence else "idempotency key"
        return Refused(
            KEY_REUSED,
            f"{what} {dedupe_id.name!r} was used for another message, with the id {row.log_index}.{row.first_id}, in "
            f"partition {row.partition}; give each message a unique one",
        )
    places = _places_decoder.decode(row.places) if row.places else None
    if isinstance(places, list):
        many = AppendedMany(operation.topic, places, row.first_id, row.made_ms)
        return Duplicate(operation.topic, many, row.log_index)
    first = Appended(
        topic=operation.topic,
        partition=row.partition,
        level=row.level,
        base_offset=row.base_offset,
        count=row.count,
        first_id=row.first_id,
        timestamp_ms=row.made_ms,
        due_ms=row.due_ms,
    )
    if places is not None:
        first = AppendedUnique(*msgspec.structs.astuple(first), uniqueness=places, id_index=row.log_index)
    return Duplicate(operation.topic, first, row.log_index)


def _gap(dedupe_id: DedupeId, row: DedupeRow | None, config: TopicConfig) -> Refused:
    if row is None:
        known = f"producer {dedupe_id.name!r} is new, or has appended nothing for {config.dedupe_window_ms} ms"
    else:
        known = f"the last sequence of producer {dedupe_id.name!r} is {row.sequence}"
    expected = 1 if row is None else row.sequence + 1
    return Refused("sequence_gap", f"{known}: its next sequence is {expected}, not {dedupe_id.sequence}")


def make_room(tx: Transaction, topic: TopicState | None, count: int) -> int:
    """How many of `count` new names the topic can remember; drops some that are over if it can't remember all."""
    drops_left = 1 if count == 1 else DROPPED_MAX
    while (room := room_in(tx.state.dedupe, tx, topic)) < count and drops_left and _drop_one(tx, _number(topic)):
        drops_left -= 1
    if room < count:
        own = tx.state.dedupe.count(_number(topic))
        room = count_that_fits(own + room, own, tx.claim)
    return max(min(count, room), 0)


def _drop_one(tx: Transaction, topic: int) -> bool:
    """Drop the topic's first generation if it is over, or else that of any topic; returns whether one was."""
    first = tx.state.dedupe.first_of(topic)
    if first is not None and _is_over(tx, first):
        drop_generation(tx, tx.state.dedupe, topic, first)
        return True
    known_count = len(tx.state.dedupe)
    drop_over(tx, tx.state.dedupe, 1)
    return len(tx.state.dedupe) < known_count


def refusal_of_names(tx: Transaction, name: str, topic: TopicState | None) -> Refused:
    """Why the topic can't remember one more name."""
    table, limits, quota = tx.state.dedupe, tx.limits, _quota(topic)
    own, most = table.count(_number(topic)), limits.dedupe_per_topic_max
    left = limits.dedupe_max - len(table)
    first = table.first_of(_number(topic))
    if quota and own >= quota:
        return refusal_of_keys(name, quota, _retry(tx, first))
    text = f"{own} keys of topic {name!r} are remembered, and "
    text += (
        f"dedupe_per_topic_max is {most}" if own >= most else f"dedupe_max, {limits.dedupe_max}, leaves room for {left}"
    )
    if own < most and (of_all := table.first()) is not None:
        first = of_all[1]
    return Refused(
        "dedupe_full",
        f"{text}. Use producers with sequences, a shorter window, or raise that setting on the nodes",
        _retry(tx, first),
    )


def _number(topic: TopicState | None) -> int:
    return -1 if topic is None else topic.number


def _quota(topic: TopicState | None) -> int:
    return 0 if topic is None else topic.quotas.remembered_keys


def _retry(tx: Transaction, first: Generation | None) -> dict[str, int]:
    return {"retryAfterMs": 0 if first is None else max(0, first.until_ms - tx.elapsed_ms)}
