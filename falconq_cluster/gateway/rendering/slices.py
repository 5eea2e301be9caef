"""Answers that are joined from stored bytes: JSON by a template for each slice, and the compact form.

Rules:
- The JSON is byte for byte that of `MessageAnswer` and `DeliveryAnswer`; a test holds that.
- The compact form is specified in docs/compact.md.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import count, groupby

import msgspec

from falconq_cluster.broker.api.messages import Message
from falconq_cluster.broker.api.slices import DeliveredSlice
from falconq_cluster.gateway.rendering.times import rfc3339
from falconq_cluster.machine.format.records import LENGTHS, NO_HEADERS, NO_KEY, as_json, iter_records, pack_record
from falconq_cluster.machine.views.reading import RecordSlice

_MESSAGE = (
    b'{"id":"%d.%%d","message":%%b,"priority":%b,"offset":%%d,"partitionID":%d,"timestamp":"%b",'
    b'"headers":%%b,"deliveryCount":%d%b}'
)
"""Filled twice: with what a slice has in common, then for each message."""
_LEASE = b',"lease":{"id":"%d.%%d.%b","expiresAt":"%b"}'
_KEY = b',"partitionKey":'
_BARE = b"null" + _KEY + b"null"
_GROUP = struct.Struct("<IIIQQIQIQ16sB")

_encoder = msgspec.json.Encoder()


def json_items(slices: Iterable[DeliveredSlice], *, shows_leases: bool) -> list[msgspec.Raw]:
    """What encodes as the JSON array of all messages: one item, with the commas inside. Raises: RecordError."""
    shown = [text for each in slices for text in _json_objects(each, shows_leases=shows_leases)]
    return [msgspec.Raw(b",".join(shown))] if shown else []


def _json_objects(delivered: DeliveredSlice, *, shows_leases: bool) -> list[bytes]:
    stored = delivered.stored
    lease = b',"lease":null' if shows_leases else b""
    if delivered.expires_ms:
        lease = _LEASE % (stored.partition, delivered.nonce.hex().encode(), rfc3339(delivered.expires_ms).encode())
    priority, time = _encoder.encode(delivered.priority).replace(b"%", b"%%"), rfc3339(stored.timestamp_ms).encode()
    template = _MESSAGE % (stored.log_index, priority, stored.partition, time, delivered.delivery_count, lease)
    messages, beside = _json_parts(stored.records)
    offsets = range(stored.offset, stored.offset + stored.count)
    columns = [count(stored.first_id), messages, offsets, beside, *([offsets] if delivered.expires_ms else [])]
    return [template % values for values in zip(*columns, strict=False)]


def _json_parts(records: bytes) -> tuple[list[bytes], list[bytes]]:
    """Of each record its message, and its headers followed by its key."""
    messages: list[bytes] = []
    unpack, size, position, end = LENGTHS.unpack_from, LENGTHS.size, 0, len(records)
    while position < end:  # As far as they are nothing but JSON messages, which takes a third of the time.
        length, key_length, headers_length = unpack(records, position)
        start = position + size
        if key_length != NO_KEY or headers_length != NO_HEADERS or not records[start]:
            break
        position = start + length
        messages.append(records[start:position])
    beside = [_BARE] * len(messages)
    for record in map(as_json, iter_records(records[position:])):
        messages.append(record.message)
        beside.append((record.headers or b"null") + _KEY + _encoder.encode(record.key))
    return messages, beside


def encode_compact(slices: Iterable[DeliveredSlice]) -> bytes:
    """One group for each slice: a header, the name of the level, and the records as they are stored."""
    parts: list[bytes] = []
    for each in slices:
        stored, priority = each.stored, each.priority.encode()
        place = stored.partition, stored.offset, stored.log_index, stored.first_id, stored.timestamp_ms
        lease = each.expires_ms, each.nonce if each.expires_ms else b""
        header = _GROUP.pack(len(stored.records), stored.count, *place, each.delivery_count, *lease, len(priority))
        parts += (header, priority, stored.records)
    return b"".join(parts)


def slices_of(messages: Sequence[Message]) -> Iterator[DeliveredSlice]:
    """Messages that were read one by one, as few slices without leases."""

    def common(numbered: tuple[int, Message]) -> tuple[object, ...]:
        place, each = numbered
        log_index, number = _id_of(each)
        return each.partition, each.priority, each.timestamp_ms, log_index, number - place, each.offset - place

    for _, numbered in groupby(enumerate(messages), common):
        group = [message for _, message in numbered]
        first = group[0]
        records = b"".join(m.binary_record or pack_record(m.message, m.partition_key, m.headers) for m in group)
        stored = RecordSlice(first.partition, 0, first.offset, len(group), *_id_of(first), first.timestamp_ms, records)
        yield DeliveredSlice(stored, first.priority, first.delivery_count)


def _id_of(message: Message) -> tuple[int, int]:
    log_index, _, number = message.id.partition(".")
    return int(log_index), int(number)
