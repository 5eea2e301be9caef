"""Calls about messages: publish, consume, look at them.

Rules:
- Every publish has an idempotency key and every consume an attempt, so both can be repeated.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, TypedDict

import msgspec

from falconq_cluster.client.answers import Consumed, Page, Published
from falconq_cluster.client.calls.building import JSON, body, index_header, new_key, nothing, path, reads
from falconq_cluster.client.connections.exchange import Call, Reply
from falconq_cluster.client.errors import ProblemError, problem_of

MINIMAL = {"Prefer": "return=minimal"}
LINES = {"Content-Type": "application/x-ndjson"}
COMPACT = {"Content-Type": "application/vnd.falconq.records"}
_BINARY_RECORD = struct.Struct("<IHIx")
"""Lengths of message, key and headers, and the zero byte that begins a binary message (docs/compact.md)."""
_NO_KEY, _NO_HEADERS = 0xFFFF, 0xFFFFFFFF


class NewMessage(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A message to publish, with what may stand beside it."""

    message: Any
    priority: str | int | None = None
    """A level's name or number; None is the least urgent."""
    partition_key: str | None = None
    headers: dict[str, str] | None = None
    delay_ms: int | None = None
    ttl_ms: int | None = None
    partition: int | None = msgspec.field(name="partitionID", default=None)
    expected_last_offset: int | None = None


class Beside(TypedDict, total=False):
    """What may stand beside a message, for `**`."""

    priority: str | int | None
    partition_key: str | None
    headers: dict[str, str] | None
    delay_ms: int | None
    ttl_ms: int | None
    partition: int | None


def publish(
    topic: str,
    message: Any,
    *,
    priority: str | int | None = None,
    partition_key: str | None = None,
    headers: dict[str, str] | None = None,
    delay_ms: int | None = None,
    ttl_ms: int | None = None,
    partition: int | None = None,
    expected_last_offset: int | None = None,
    idempotency_key: str | None = None,
) -> Call[Published]:
    """Appends one message, once; it is on the disks of a majority when this returns."""
    new = NewMessage(
        message, priority, partition_key, headers, delay_ms, ttl_ms, partition, expected_last_offset
    )  # fmt: skip
    return Call(
        "POST",
        path("v1", "topics", topic, "messages"),
        _published,
        msgspec.json.encode(new),
        {**JSON, "Idempotency-Key": idempotency_key or new_key()},
    )


def publish_batch(
    topic: str, messages: Sequence[Any], *, atomic: bool = False, idempotency_key: str | None = None
) -> Call[list[Published | ProblemError]]:
    """Appends JSON values or `NewMessage`s, each once; the results are in their order.

    Up to 10,000, each with a result of its own; with `atomic` up to 1,000, all or none.
    """
    new = [each if isinstance(each, NewMessage) else NewMessage(each) for each in messages]
    return Call(
        "POST",
        path("v1", "topics", topic, "messages:batch", atomic=atomic or None),
        _results,
        msgspec.json.encode(new),
        {**JSON, "Idempotency-Key": idempotency_key or new_key()},
    )


def publish_bytes(
    topic: str,
    payloads: Sequence[bytes],
    *,
    priority: str | int | None = None,
    atomic: bool = False,
    idempotency_key: str | None = None,
) -> Call[list[Published | ProblemError]]:
    """Like `publish_batch`, for bytes: they are sent and stored without base64. `Message.data` returns them."""
    return Call(
        "POST",
        path("v1", "topics", topic, "messages:batch", priority=priority, atomic=atomic or None),
        _results,
        b"".join(_BINARY_RECORD.pack(1 + len(each), _NO_KEY, _NO_HEADERS) + each for each in payloads),
        {**COMPACT, "Idempotency-Key": idempotency_key or new_key()},
    )


def forward(
    topic: str, consumer: str, leases: Iterable[str], to: str, messages: Sequence[Any]
) -> Call[list[Published | ProblemError]]:
    """Acknowledges messages and appends what came of them to the topic `to`: both, once, or nothing.

    `leases` are their lease ids, and `messages` JSON values or `NewMessage`s, up to 400 of each. Raises: LeaseLost.
    """
    new = [each if isinstance(each, NewMessage) else NewMessage(each) for each in messages]
    return Call(
        "POST",
        path("v1", "topics", topic, "consumers", consumer, "forward"),
        _results,
        msgspec.json.encode({"ack": list(leases), "topic": to, "messages": new}),
        JSON,
    )


def publish_lines(topic: str, lines: bytes, *, key: str | None) -> Call[dict[int, ProblemError]]:
    """Appends one message a line and returns what failed, by place.

    With a key all or none are appended, which is remembered as one; without it, each for itself, and a repeat after an
    unknown outcome appends twice.
    """
    return Call(
        "POST",
        path("v1", "topics", topic, "messages:batch", atomic=True if key else None),
        _nothing_failed if key else _failures,
        lines,
        {**LINES, **MINIMAL, **({"Idempotency-Key": key} if key else {})},
        is_traced=False,  # It carries messages of many spans.
    )


def consume(
    topic: str, consumer: str, *, count: int = 1, wait_ms: int = 0, attempt: str | None = None
) -> Call[Consumed]:
    """Takes the next messages for good: what the caller does not finish is not delivered again."""
    target = path(
        "topic",
        topic,
        "consume",
        consumerID=consumer,
        max=count,
        waitMs=wait_ms or None,
        attempt=attempt or new_key(),
    )
    return Call("POST", target, reads(Consumed), wait_s=wait_ms / 1000)


def peek(
    topic: str,
    *,
    count: int = 100,
    offset: int | None = None,
    partition: int | None = None,
    order: str | None = None,
    min_index: str | None = None,
) -> Call[Page]:
    """Looks at messages; no consumer notices. `order`: `offset` or `delivery`."""
    target = path("topic", topic, "peek", max=count, offset=offset, partitionID=partition, order=order)
    return Call("GET", target, reads(Page), headers=index_header(min_index))


def replay(
    topic: str,
    *,
    start: str | None = None,
    count: int = 100,
    partition: int | None = None,
    min_index: str | None = None,
) -> Call[Page]:
    """Reads a page of one partition, by offset.

    `start`: `offset:17`, `time:2026-01-31T12:00:00Z`, or `following` of the page before.
    """
    target = path("v1", "topics", topic, "messages", **{"from": start}, max=count, partitionID=partition)
    return Call("GET", target, reads(Page), headers=index_header(min_index))


def message(topic: str, message_id: str, *, min_index: str | None = None) -> Call[dict[str, Any]]:
    """Shows one message and where each consumer stands with it."""
    target = path("v1", "topics", topic, "messages", message_id)
    return Call("GET", target, reads(dict[str, Any]), headers=index_header(min_index))


def change_message(
    topic: str, message_id: str, *, priority: str | int | None = None, delay_ms: int | None = None
) -> Call[dict[str, Any]]:
    """Changes when a message is delivered, as long as no consumer was given it."""
    target = path("v1", "topics", topic, "messages", message_id)
    return Call("PATCH", target, reads(dict[str, Any]), body(priority=priority, delayMs=delay_ms), JSON)


def cancel_message(topic: str, message_id: str) -> Call[None]:
    """Makes sure that nobody is ever given the message."""
    target = path("v1", "topics", topic, "messages", message_id)
    return Call("DELETE", target, nothing, done_codes=frozenset({"message_not_found"}))


_decode_published: Callable[[Any], Published] = partial(msgspec.convert, type=Published)


def _published(reply: Reply) -> Published:
    published = msgspec.json.decode(reply.body, type=Published)
    return msgspec.structs.replace(published, index=reply.headers.get("falconq-index", ""))


def _results(reply: Reply) -> list[Published | ProblemError]:
    results = msgspec.json.decode(reply.body)["results"]
    index = {"FalconQ-Index": reply.headers.get("falconq-index", "")}
    return [
        problem_of(each, status=each["status"]) if "code" in each else _decode_published(each | index)
        for each in results
    ]


def _failures(reply: Reply) -> dict[int, ProblemError]:
    """Nothing to read if the node answered with positions only."""
    if "preference-applied" in reply.headers:
        return {}
    return {place: each for place, each in enumerate(_results(reply)) if isinstance(each, ProblemError)}


def _nothing_failed(_: Reply) -> dict[int, ProblemError]:
    return {}
