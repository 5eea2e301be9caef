"""Stores the W3C trace context of a request or a message among the message's headers."""

import msgspec

from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.machine.format.records import LENGTHS, NO_HEADERS

_BACKSLASH, _QUOTE = b'\\"'
_decode_headers = msgspec.json.Decoder(dict[str, str]).decode


def stored_records(batch: PublishBatch) -> list[bytes]:
    """Returns the batch's records as they are stored. A message with a `traceparent` among its headers keeps those."""
    if batch.traceparent is None and batch.traces is None:
        return batch.records
    records = batch.records
    stored = records.copy() if batch.traceparent is None else _traced(records, batch.traceparent, batch.tracestate)
    if batch.traces is not None:
        for index, trace in batch.traces.items():
            [stored[index]] = _traced([records[index]], *trace)
    return stored


def _traced(records: list[bytes], traceparent: str, tracestate: str | None) -> list[bytes]:
    parent = b'{"traceparent":"%b"' % traceparent.encode()
    both = parent if tracestate is None else b'%b,"tracestate":%b' % (parent, msgspec.json.encode(tracestate))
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

    return [record and traced(record) for record in records]
