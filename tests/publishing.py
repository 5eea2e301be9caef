"""Converts between a `PublishBatch` and messages that tests can write and compare one by one."""

from collections.abc import Sequence

import msgspec
from msgspec.structs import asdict

from falconq_cluster.server.broker.api.publish import NO_OPTIONS, Options, Producer, PublishBatch, Unique
from falconq_cluster.server.machine.format.records import iter_records

LENIENT = {"Prefer": "handling=lenient"}
"""The header with which a batch's sender says that it reads the result of each message."""


class SentMessage(msgspec.Struct, frozen=True, kw_only=True):
    """One message with all its options."""

    topic: str
    message: bytes
    priority: str | int | None = None
    partition_key: str | None = None
    headers: bytes | None = None
    traceparent: str | None = None
    partition: int | None = None
    delay_ms: int = 0
    ttl_ms: int = 0
    due_ms: int = 0
    expires_ms: int = 0
    keep_outcome_ms: int = 0
    keeps_outcome: bool = False
    idempotency_key: str | None = None
    producer: Producer | None = None
    expected_last_offset: int | None = None
    unique: Unique | None = None
    on_failure: str | None = None
    ignores_content: bool = False


def batch_of(messages: Sequence[SentMessage], *, key: str | None = None, is_atomic: bool = False) -> PublishBatch:
    """Returns a batch with the topic and the trace of the first message."""
    first = messages[0]
    batch = PublishBatch(first.topic, idempotency_key=key, traceparent=first.traceparent, is_atomic=is_atomic)
    for each in messages:
        options = Options(**{name: getattr(each, name) for name in Options.__struct_fields__})
        given = None if options == NO_OPTIONS else options
        batch.add(each.message, each.priority, each.partition_key, each.headers, given)
    return batch


def messages_of(batch: PublishBatch) -> list[SentMessage]:
    """Returns the valid messages of a batch, each with the idempotency key that applies to it alone."""
    return [
        SentMessage(
            topic=batch.topic,
            message=record.message,
            priority=batch.priorities[index],
            partition_key=record.key,
            headers=record.headers,
            traceparent=batch.traceparent,
            **asdict(batch.options.get(index, NO_OPTIONS))
            | {"idempotency_key": None if batch.is_atomic else batch.key_of(index)},
        )
        for index, packed in enumerate(batch.records)
        for record in iter_records(packed)
    ]
