"""Encodes delivered messages from their stored bytes, as JSON or in the compact form (docs/reference/formats.md).

This is the only JSON encoder of consume, pull, event streams, peek and replay. It fills one template for each slice (a
run of consecutive stored messages), so no struct is built for a message. `MessageAnswer` and its subclasses describe
the output, and a test keeps the two equal.
"""

import struct
from binascii import hexlify
from collections.abc import Iterable
from functools import lru_cache
from itertools import count, repeat
from typing import Any

import msgspec
from msgspec.structs import astuple

from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.broker.api.deliveries import DeliveredSlice, Deliveries
from falconq_cluster.server.machine.format.records import LENGTHS, NO_HEADERS, NO_KEY, Record, RecordError, as_json

_MESSAGE = (
    b'{"id":"%d.%%d","message":%%b,"priority":%b,"level":%d,"offset":%%d,"partitionID":%d,"timestamp":"%b",'
    b'"headers":%%b,"deliveryCount":%d%b}'
)
"""The JSON of one message. It is filled twice: with what consecutive messages share, then with each one's values."""
_LEASE = b',"lease":{"id":"%d.%%d.%%b","expiresAt":"%b"}'
_KEPT = b',"keepsOutcome":true'
_LAST_TRY = b',"isLastTry":true'
_PROGRESS = b',"progress":'
_CRASHES = b',"crashes":{"lostCount":%d,"count":%d,"mustRunAlone":%b}'
_KEY = b',"partitionKey":'
_BARE = b"null" + _KEY + b"null"
_GROUP = struct.Struct("<IIIQQIQIQ16sB")

_encoder = msgspec.json.Encoder()


def json_messages(deliveries: Deliveries, *, shows_leases: bool, shows_consumer: bool = False) -> list[bytes]:
    """Returns one JSON object for each message. Raises: RecordError."""
    names = b"" if deliveries.ordering is None else b',"ordering":"%b"' % deliveries.ordering.encode()
    if shows_consumer:
        names += b"," + _encoder.encode({"topic": deliveries.topic, "consumer": deliveries.consumer})[1:-1]
    texts: list[bytes] = []
    for each in deliveries.slices:
        own = _PROGRESS + each.progress + names if each.progress else names
        if (crashes := each.crashes) is not None:
            own += _CRASHES % (crashes.lost_count, crashes.count, b"true" if crashes.is_suspect else b"false")
        if each.is_last_try:
            own += _LAST_TRY
        texts += _json_objects(each, _KEPT + own if each.keeps_outcome else own, shows_leases=shows_leases)
    return texts


def json_array(messages: list[bytes]) -> list[Any]:
    """Returns a value that msgspec encodes as the array of these JSON texts, without looking at each of them."""
    return [msgspec.Raw(b",".join(messages))] if messages else []


def _json_objects(delivered: DeliveredSlice, names: bytes, *, shows_leases: bool) -> Iterable[bytes]:
    stored, expires_ms = delivered.stored, delivered.expires_ms
    common = stored.log_index, delivered.priority, stored.level, stored.partition, stored.timestamp_ms
    template = _template(*common, delivered.delivery_count, expires_ms, names, shows_leases)
    messages, metadata = _json_parts(stored.records)
    if stored.count == 1:  # Fast path: when keys or priorities take turns, most slices have one message.
        own = (stored.offset, hexlify(delivered.nonce)) if expires_ms else ()
        return (template % (stored.first_id, messages[0], stored.offset, metadata[0], *own),)
    offsets = range(stored.offset, stored.offset + stored.count)
    lease = (offsets, repeat(hexlify(delivered.nonce))) if expires_ms else ()
    return map(template.__mod__, zip(count(stored.first_id), messages, offsets, metadata, *lease))


@lru_cache(maxsize=64)
def _template(
    log_index: int,
    priority: str,
    level: int,
    partition: int,
    timestamp_ms: int,
    delivery_count: int,
    expires_ms: int,
    names: bytes,
    shows_leases: bool,  # noqa: FBT001
) -> bytes:
    """Returns the template with the fields that all messages of a slice share.

    It is cached, because pulls that were merged into one operation mostly need the same template.
    """
    lease = b',"lease":null' if shows_leases else b""
    if expires_ms:
        lease = _LEASE % (partition, rfc3339(expires_ms).encode())
    name, time = _encoder.encode(priority).replace(b"%", b"%%"), rfc3339(timestamp_ms).encode()
    return _MESSAGE % (log_index, name, level, partition, time, delivery_count, lease + names.replace(b"%", b"%%"))


def _json_parts(records: bytes) -> tuple[list[bytes], list[bytes]]:
    """Returns two lists with one item for each record: its body, and the JSON of its headers followed by its key."""
    messages: list[bytes] = []
    metadata: list[bytes] = []
    unpack, size, position, end = LENGTHS.unpack_from, LENGTHS.size, 0, len(records)
    try:
        while position < end:
            length, key_length, headers_length = unpack(records, position)
            start = position + size
            position = start + length
            if key_length == NO_KEY and headers_length == NO_HEADERS and records[start]:
                messages.append(records[start:position])
                metadata.append(_BARE)
                continue
            message, key, headers = records[start:position], None, None
            if key_length != NO_KEY:
                key, position = records[position : position + key_length].decode(), position + key_length
            if headers_length != NO_HEADERS:
                headers, position = records[position : position + headers_length], position + headers_length
            if not message[0]:
                message, key, headers = astuple(as_json(Record(message, key, headers)))
            messages.append(message)
            metadata.append((headers or b"null") + _KEY + _encoder.encode(key))
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise RecordError(f"record {len(messages)} is damaged: {error}") from error
    if position > end:
        raise RecordError(f"a record ends at {position}, after the last byte {end}")
    return messages, metadata


def encode_compact(slices: Iterable[DeliveredSlice]) -> bytes:
    """Encodes the compact form. Each slice becomes a binary header, its priority's name, and its records as stored."""
    parts: list[bytes] = []
    for each in slices:
        stored, priority = each.stored, each.priority.encode()
        position = stored.partition, stored.offset, stored.log_index, stored.first_id, stored.timestamp_ms
        lease = each.expires_ms, each.nonce if each.expires_ms else b""
        header = _GROUP.pack(len(stored.records), stored.count, *position, each.delivery_count, *lease, len(priority))
        parts += (header, priority, stored.records)
    return b"".join(parts)
