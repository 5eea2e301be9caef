"""Publish requests as append operations: level, partition, records and record batches.

Rules:
- Everything that depends only on the topic's settings is validated here, before anything is proposed; the machine
  validates it again.
- The `traceparent` of a message is stored, but repeats of a publish may differ in it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from falconq_cluster.broker.api.messages import AtomicRequest, Published, PublishRequest
from falconq_cluster.broker.limits import BrokerLimits
from falconq_cluster.broker.proposals.partitioner import RoundRobin, level_of, partition_of_key
from falconq_cluster.broker.proposals.waiters import Outcome, accepted
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.append import (
    Append,
    AppendDeduped,
    Appended,
    AppendedMany,
    AppendMany,
    DedupeId,
    Duplicate,
    Part,
)
from falconq_cluster.machine.commands.base import NO_DEADLINE, Refused
from falconq_cluster.machine.format.records import RecordError, pack_record
from falconq_cluster.machine.limits import MachineLimits
from falconq_cluster.machine.operations.append import PARTITIONS_CHANGED
from falconq_cluster.machine.operations.dedupe import digest_of
from falconq_cluster.machine.settings import TopicConfig

TRACEPARENT = "traceparent"
"""Header name, as in W3C Trace Context."""

Timing = tuple[int, int, int, int]
"""The last four fields of a `Part`."""

_PARTS_MAX = MachineLimits().append_parts_max
_headers_decoder: msgspec.json.Decoder[dict[str, str]] = msgspec.json.Decoder(dict[str, str])


class Composer:
    """Creates the append operations of one node."""

    def __init__(self, limits: BrokerLimits) -> None:
        self.limits = limits
        self._turns = RoundRobin()

    def append_of(self, request: PublishRequest, config: TopicConfig) -> Append | AppendMany:
        """The append of one message to a topic with these settings.

        Raises: FalconQError (bad_request, unknown_partition, unknown_priority).
        """
        partition, level = self._choose_partition(request, config), level_of(request.priority, config.levels)
        records = _record(request, _traced(request))
        dedupe_id = _dedupe_id(request, level)
        if request.expected_last_offset is not None or any(_timing(request)):
            if dedupe_id is not None and not dedupe_id.digest:
                dedupe_id = msgspec.structs.replace(dedupe_id, digest=digest_of((level, records)))
            return AppendMany(
                not_after_ms=NO_DEADLINE,
                topic=request.topic,
                parts=[Part(partition, level, 1, records, *_timing(request))],
                may_create=self.limits.auto_create,
                expected=_expected([request]),
                dedupe_id=dedupe_id,
                routed_by=0 if request.partition is not None else config.partitions,
            )
        operation = Append(
            not_after_ms=NO_DEADLINE,
            topic=request.topic,
            partition=partition,
            level=level,
            count=1,
            records=records,
            may_create=self.limits.auto_create,
            routed_by=0 if request.partition is not None else config.partitions,
        )
        return operation if dedupe_id is None else AppendDeduped.of(operation, dedupe_id)

    def keyed_append(
        self,
        topic: str,
        record: bytes,
        priority: str | int | None,
        partition_key: str | None,
        config: TopicConfig,
        *,
        key: str,
    ) -> Append:
        """The append of one packed record, with an idempotency key. Raises: unknown_priority."""
        partition, level = self.place_of(topic, priority, partition_key, config)
        fields = NO_DEADLINE, topic, partition, level, 1, record, self.limits.auto_create, config.partitions
        return AppendDeduped(*fields, dedupe_id=DedupeId(key))

    def place_of(
        self, topic: str, priority: str | int | None, partition_key: str | None, config: TopicConfig
    ) -> tuple[int, int]:
        """(partition, level) of a message that names no partition. Raises: unknown_priority."""
        level = level_of(priority, config.levels)
        if config.partitions == 1:
            return 0, level
        if partition_key is None:
            return self._turns.take(topic, config.partitions), level
        return partition_of_key(partition_key, config.partitions), level

    def append_of_all(self, request: AtomicRequest, config: TopicConfig) -> tuple[AppendMany, list[int]]:
        """The append of all messages, and by message its number in the append.

        Messages of one partition and level stay in order. Their record batches are no larger than those of merged
        appends, since reading one message reads its whole batch. Raises: FalconQError (as `append_of`, body_too_large).
        """
        groups: dict[tuple[int, int, Timing], list[tuple[int, bytes]]] = {}
        compared: list[tuple[int, bytes]] = []
        for number, message in enumerate(request.messages):
            try:
                partition, level = self._choose_partition(message, config), level_of(message.priority, config.levels)
                record = _record(message, message.headers)
            except FalconQError as error:
                raise error.at_place(number) from error
            compared.append((level, record))
            if message.traceparent is not None:
                record = _record(message, _traced(message))
            groups.setdefault((partition, level, _timing(message)), []).append((number, record))
        parts: list[Part] = []
        numbers = [0] * len(request.messages)
        following = 0
        for (partition, level, timing), records in groups.items():
            parts += [Part(partition, level, len(some), b"".join(some), *timing) for some in self._batches(records)]
            for number, _ in records:
                numbers[number] = following
                following += 1
        check_parts(parts)
        operation = AppendMany(
            not_after_ms=NO_DEADLINE,
            topic=request.topic,
            parts=parts,
            may_create=self.limits.auto_create,
            expected=_expected(request.messages),
            dedupe_id=None
            if request.idempotency_key is None
            else DedupeId(request.idempotency_key, digest=digest_of(*compared)),
            routed_by=0 if all(message.partition is not None for message in request.messages) else config.partitions,
        )
        return operation, numbers

    def _batches(self, records: Sequence[tuple[int, bytes]]) -> list[list[bytes]]:
        batches: list[list[bytes]] = []
        size = 0
        for _, record in records:
            is_full = not batches or len(batches[-1]) >= self.limits.merge_count_max
            if is_full or size + len(record) > self.limits.merge_bytes_max:
                batches.append([])
                size = 0
            batches[-1].append(record)
            size += len(record)
        return batches

    def _choose_partition(self, request: PublishRequest, config: TopicConfig) -> int:
        count = config.partitions
        if request.partition is not None:
            if request.partition >= count:
                message = f"topic {request.topic!r} has partitions 0 to {count - 1}, not {request.partition}"
                raise FalconQError("unknown_partition", message)
            return request.partition
        if request.partition_key is not None:
            return partition_of_key(request.partition_key, count)
        return self._turns.take(request.topic, count)


def check_parts(parts: Sequence[Part]) -> None:
    """Raises: body_too_large if they are more than one operation appends."""
    if len(parts) > _PARTS_MAX:
        level_count = len({(part.partition, part.level) for part in parts})
        text = (
            f"the batch would become {len(parts)} record batches, in {level_count} levels of partitions; an atomic "
            f"one becomes at most {_PARTS_MAX}: give it fewer partitions, or several requests"
        )
        raise FalconQError("body_too_large", text)


def _timing(request: PublishRequest) -> Timing:
    return request.delay_ms, request.ttl_ms, request.due_ms, request.expires_ms


def _record(request: PublishRequest, headers: bytes | None) -> bytes:
    try:
        return pack_record(request.message, request.partition_key, headers)
    except RecordError as error:
        raise FalconQError("bad_request", str(error)) from error


def _traced(request: PublishRequest) -> bytes | None:
    """The message's headers, with the request's `traceparent` added unless they have their own."""
    headers, trace = request.headers, request.traceparent
    if trace is None:
        return headers
    pair = f'"{TRACEPARENT}":"{trace}"'.encode()
    own = {} if headers is None else _headers_decoder.decode(headers)
    if headers is None or not own:
        return b"{" + pair + b"}"
    return headers if TRACEPARENT in own else b"{" + pair + b"," + headers.lstrip()[1:]


def _dedupe_id(request: PublishRequest, level: int) -> DedupeId | None:
    producer = request.producer
    if producer is None and request.idempotency_key is None:
        return None
    # Without a traceparent the digest covers the record as stored, so each node computes it.
    digest = b"" if request.traceparent is None else digest_of((level, _record(request, request.headers)))
    if producer is not None:
        return DedupeId(producer.id, producer.sequence, digest)
    return DedupeId(request.idempotency_key or "", digest=digest)


def _expected(messages: Sequence[PublishRequest]) -> tuple[tuple[int, int], ...]:
    """The distinct (partition, expected last offset) pairs of the messages."""
    pairs = {
        (message.partition or 0, message.expected_last_offset)
        for message in messages
        if message.expected_last_offset is not None
    }
    return tuple(sorted(pairs))


def is_misrouted(outcome: Outcome) -> bool:
    """Whether the append was refused because its topic has got partitions: it is to be composed again."""
    return isinstance(outcome.result, Refused) and outcome.result.code == PARTITIONS_CHANGED


def published(outcome: Outcome, levels: Sequence[str]) -> Published:
    """The position of an append's only message. Raises: FalconQError."""
    result = outcome.result
    if type(result) is Appended and result.count == 1 and not result.due_ms:  # Nearly all there are.
        return published_each(result, outcome.index, levels)[0]
    if isinstance(result, Duplicate) and result.first is None:
        return Published(
            topic=result.topic,
            partition=None,
            offset=None,
            priority=None,
            id=None,
            index=outcome.index,
            timestamp_ms=None,
            duplicate=True,
        )
    return published_all(outcome, levels, [0])[0]


def published_each(appended: Appended, index: int, levels: Sequence[str]) -> list[Published]:
    """The positions of all messages of an append that was not delayed."""
    topic, partition, priority, time_ms = (
        appended.topic,
        appended.partition,
        levels[appended.level],
        appended.timestamp_ms,
    )
    return [
        Published(topic, partition, offset, priority, f"{index}.{number}", index, time_ms)
        for offset, number in enumerate(
            range(appended.first_id, appended.first_id + appended.count), appended.base_offset
        )
    ]


def published_all(outcome: Outcome, levels: Sequence[str], numbers: Sequence[int]) -> list[Published]:
    """The positions of the messages with these numbers in the append. Raises: FalconQError."""
    result, index = outcome.result, outcome.index
    is_duplicate = isinstance(result, Duplicate)
    appended: Appended | AppendedMany
    if isinstance(result, Duplicate) and result.first is not None:
        appended, index = result.first, result.first_index
    else:
        appended = result if isinstance(result, AppendedMany) else accepted(outcome, Appended)
    places = list(_places(appended))
    return [
        Published(
            topic=appended.topic,
            partition=places[number][0],
            offset=places[number][2],
            due_ms=places[number][3],
            priority=levels[places[number][1]],
            id=f"{index}.{appended.first_id + number}",
            index=index,
            timestamp_ms=appended.timestamp_ms,
            duplicate=is_duplicate,
        )
        for number in numbers
    ]


def _places(appended: Appended | AppendedMany) -> Iterator[tuple[int, int, int | None, int | None]]:
    """Yields (partition, level, offset, due time) of each message; either offset or due time is None."""
    for place in appended.places if isinstance(appended, AppendedMany) else (appended,):
        for position in range(place.count):
            if place.due_ms:
                yield place.partition, place.level, None, place.due_ms
            else:
                yield place.partition, place.level, place.base_offset + position, None
