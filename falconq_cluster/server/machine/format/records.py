"""Record format: messages are packed at the gateway and stored unchanged on every node.

    record        message length (u32), key length (u16, ffff for no key), headers length (u32, ffffffff for none),
                  message, key, headers
    record batch  version (u8), record count (u32), log index (u64), first id (u32), timestamp in ms (u64),
                  message count of the level before this batch (u64), records

Rules:
- All numbers are little-endian.
- A message is JSON, or from cluster version 4 on a zero byte and then any bytes.
- A new format has a new version byte and is written only once all nodes can read it (P18).
- Version 1 stays readable.
"""

import struct
from base64 import b64encode
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from falconq_cluster.server.machine.commands.base import ON_FAILURE_BYTES

BATCH_VERSION = 1
RECORD_BYTES_MIN = 10

LENGTHS = struct.Struct("<IHI")
"""The beginning of a record."""
NO_KEY = 0xFFFF
NO_HEADERS = 0xFFFFFFFF
BINARY = b"\0"
"""Precedes the bytes of a binary message; no JSON begins with it."""
UNIQUE_KEY = "falconq-unique-key"
"""This header has the `uniqueKey` of the message's publish. Only the gateway sets it."""
ANSWER = "falconq-answer"
"""This header has the JSON with which somebody has answered a question. No publisher can set it."""
JOB_ID = "falconq-job-id"
"""In this header, a dead letter or a redriven message has the id of its publish. No publisher can set it."""
ON_FAILURE = ON_FAILURE_BYTES.decode()
"""This header has the `onFailure` of the message's publish. Only the gateway sets it."""
CAUSE = "falconq-cause"
"""In this header, the notice of a failure has its cause as JSON. No publisher can set it."""

_BATCH = struct.Struct("<BIQIQQ")
BATCH_HEADER_BYTES = _BATCH.size
_headers_decoder: msgspec.json.Decoder[dict[str, str]] = msgspec.json.Decoder(dict[str, str])
_headers_encoder = msgspec.json.Encoder()


class RecordError(ValueError):
    """The bytes are not valid records; the message names the position."""


class Record(msgspec.Struct, frozen=True, gc=False):
    """One message as it was published."""

    message: bytes
    """JSON, or `BINARY` and any bytes."""
    key: str | None
    headers: bytes | None
    """A JSON object, or None."""


class BatchHeader(msgspec.Struct, frozen=True, gc=False):
    """The fields that all records of a batch share."""

    count: int
    log_index: int
    first_id: int
    """Record i has the id "<log index>.<first_id + i>"."""
    timestamp_ms: int
    before_count: int
    """Number of messages appended to the level before this batch."""


def pack_record(message: bytes, key: str | None = None, headers: bytes | None = None) -> bytes:
    """One packed record. Raises: RecordError when the key is longer than the format allows."""
    if key is None and headers is None:
        return LENGTHS.pack(len(message), NO_KEY, NO_HEADERS) + message
    packed_key = b"" if key is None else key.encode()
    key_length = NO_KEY if key is None else len(packed_key)
    headers_length = NO_HEADERS if headers is None else len(headers)
    if len(packed_key) >= NO_KEY:
        error = f"a partition key of {len(packed_key)} bytes is longer than {NO_KEY - 1}"
        raise RecordError(error)
    return LENGTHS.pack(len(message), key_length, headers_length) + message + packed_key + (headers or b"")


def pack_bare(messages: Iterable[bytes]) -> list[bytes]:
    """One packed record for each message, without key and headers."""
    pack = LENGTHS.pack
    return [pack(len(message), NO_KEY, NO_HEADERS) + message for message in messages]


def as_json(record: Record) -> Record:
    """Returns the record for a JSON response. A binary message becomes a base64 string, and its headers say so."""
    if record.message[:1] != BINARY:
        return record
    own = msgspec.json.decode(record.headers or b"{}", type=dict[str, str])
    headers = {"contentType": "application/octet-stream", **own, "encoding": "base64"}
    return Record(b'"%b"' % b64encode(record.message[1:]), record.key, msgspec.json.encode(headers))


def pack_batch(header: BatchHeader, records: bytes) -> bytes:
    """A record batch, as it is stored."""
    fields = header.count, header.log_index, header.first_id, header.timestamp_ms, header.before_count
    return _BATCH.pack(BATCH_VERSION, *fields) + records


def read_batch_header(value: bytes) -> BatchHeader:
    """The header alone; the records are not read. Raises: RecordError."""
    if len(value) < _BATCH.size or value[0] != BATCH_VERSION:
        error = f"a record batch starts with {value[:1].hex() or 'nothing'}, expected version {BATCH_VERSION}"
        raise RecordError(error)
    return BatchHeader(*_BATCH.unpack_from(value)[1:])


def batch_records(value: bytes, *, skip: int = 0) -> Iterator[Record]:
    """The records of a stored batch, from its `skip`-th on. Raises: RecordError, at the record that is damaged."""
    return _records(value, _BATCH.size, skip)


def cut_records(records: bytes, cuts: Sequence[int]) -> list[bytes]:
    """Cuts packed records before each of these record numbers: n numbers give n + 1 pieces. Raises: RecordError."""
    pieces: list[bytes] = []
    start = position = number = 0
    for cut in cuts:
        position = skip_records(records, position, cut - number)
        number = max(number, cut)
        pieces.append(records[start:position])
        start = position
    return [*pieces, records[start:]]


def skip_records(data: bytes, position: int, count: int) -> int:
    """Returns the byte position after `count` records from `position` on. Raises: RecordError if any is missing."""
    unpack = LENGTHS.unpack_from
    try:
        for _ in range(count):
            message_length, key_length, headers_length = unpack(data, position)
            position += RECORD_BYTES_MIN + message_length
            if key_length != NO_KEY:
                position += key_length
            if headers_length != NO_HEADERS:
                position += headers_length
    except struct.error as cause:
        raise RecordError(f"there is no record at byte {position} of {len(data)}") from cause
    if position > len(data):
        raise RecordError(f"a record ends at {position}, after the last byte {len(data)}")
    return position


def record_ends(value: bytes) -> list[int]:
    """Returns where each record of a stored batch ends, in bytes from the end of the header. Raises: RecordError."""
    ends, position = [], _BATCH.size
    while position < len(value):
        position = skip_records(value, position, 1)
        ends.append(position - _BATCH.size)
    return ends


def read_batch(value: bytes) -> tuple[BatchHeader, bytes]:
    """A stored batch as its header and its packed records. Raises: RecordError."""
    return read_batch_header(value), value[_BATCH.size :]


def record_keys(value: bytes, position: int = _BATCH.size) -> list[bytes | None]:
    """The keys of a stored batch's records, or of those that begin at `position`. Raises: RecordError."""
    found: list[bytes | None] = []
    unpack, end = LENGTHS.unpack_from, len(value)
    try:
        while position < end:
            message_length, key_length, headers_length = unpack(value, position)
            position += RECORD_BYTES_MIN + message_length
            if key_length == NO_KEY:
                found.append(None)
            else:
                found.append(value[position : (position := position + key_length)])
            if headers_length != NO_HEADERS:
                position += headers_length
    except struct.error as cause:
        raise RecordError(f"record {len(found)} at byte {position} is cut off in its lengths") from cause
    return found


def iter_records(records: bytes) -> Iterator[Record]:
    """Packed records one by one. Raises: RecordError, at the record that is damaged."""
    return _records(records, 0, 0)


def _records(data: bytes, position: int, skip: int) -> Iterator[Record]:
    """Yields the records. This is the hot loop of every read, so it looks up its constants only once."""
    unpack, size, end_of_data, number = LENGTHS.unpack_from, LENGTHS.size, len(data), 0
    while position < end_of_data:
        start = position + size
        if start > end_of_data:
            error = f"record {number} at byte {position} is cut off in its lengths"
            raise RecordError(error)
        message_length, key_length, headers_length = unpack(data, position)
        end = message_end = start + message_length
        key: str | None = None
        headers: bytes | None = None
        if key_length != NO_KEY:
            end += key_length
        if headers_length != NO_HEADERS:
            headers_from, end = end, end + headers_length
            headers = data[headers_from:end]
        if end > end_of_data:
            error = f"record {number} at byte {position} ends at {end}, after the last byte {end_of_data}"
            raise RecordError(error)
        if number >= skip:
            if key_length != NO_KEY:
                key = _key(data[message_end : message_end + key_length], number)
            yield Record(data[start:message_end], key, headers)
        number += 1
        position = end


def _key(data: bytes, number: int) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError as cause:
        error = f"the key of record {number} is not UTF-8"
        raise RecordError(error) from cause


def read_headers(headers: bytes | None) -> dict[str, str]:
    """A record's headers, as validated by the gateway; empty for none."""
    if headers is None:
        return {}
    try:
        return _headers_decoder.decode(headers)
    except msgspec.DecodeError:
        # No gateway of this version writes such headers. Ignore them, or moving the message would stop the node.
        return {}


def write_headers(headers: dict[str, str]) -> bytes | None:
    """Headers as stored in a record; None if there are none."""
    return _headers_encoder.encode(headers) if headers else None
