"""Stores a request's W3C trace context among the headers of its messages."""

from __future__ import annotations

import msgspec

from falconq_cluster.broker.api.publish import PublishBatch
from falconq_cluster.machine.format.records import LENGTHS, NO_HEADERS

_BACKSLASH, _QUOTE = b'\\"'
_decode_headers = msgspec.json.Decoder(dict[str, str]).decode


def stored_records(batch: PublishBatch) -> list[bytes]:
    """Returns the batch's records as they are stored. A message with its own `traceparent` keeps its headers."""
    if batch.traceparent is None:
        return batch.records
    parent = b'{"traceparent":"%b"' % batch.traceparent.encode()
    both = (
        parent if batch.tracestate is None else b'%b,"tracestate":%b' % (parent, msgspec.json.encode(batch.tracestate))
    )
    alone = both + b"}"
    pack, unpack, start = LENGTHS.pack, LENGTHS.unpack_from, LENGTHS.size

    def traced(record: bytes) -> bytes:
        message_length, key_length, headers_length = unpack(record)
        if headers_length == NO_HEADERS:
            return pack(message_length, key_length, len(alone)) + record[start:] + alone
        own = record[-headers_length:]
        # Decode the headers only if they may have a trace header, which is if they contain `"trace` or an escape
        # sequence.
        names = _decode_headers(own) if _BACKSLASH in own or own.find(b'"trace') >= 0 else {}
        if "traceparent" in names:
            return record
        headers = b"%b,%b" % (parent if "tracestate" in names else both, own.lstrip()[1:]) if _QUOTE in own else alone
        return pack(message_length, key_length, len(headers)) + record[start:-headers_length] + headers

    return [record and traced(record) for record in batch.records]
