"""Reads any stored pair by the declaration of its table, for the check of a whole store."""

import struct

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.format import consumer_rows, keys, row_codec, rows, topic_rows
from falconq_cluster.server.machine.format.records import (
    BatchHeader,
    RecordError,
    batch_records,
    iter_records,
    read_batch_header,
)


def name_of(key: bytes) -> str:
    """Returns the name of the key's table and the key in hex, for reports, as in `record batch 20…`."""
    table = keys.TABLES.get(key[:1])
    return f"{'pair of no known kind' if table is None else table.name} {key.hex()}"


def read_pair(key: bytes, value: bytes) -> rows.Row | BatchHeader | None:
    """Decodes a whole key-value pair to check it. Returns its row, the header of its record batch, or else None.

    Raises: CorruptionError.
    """
    table = keys.TABLES.get(key[:1])
    if table is None:
        raise CorruptionError("its prefix is not known")
    try:
        if table.row is not None:
            row = row_codec.decode_row(value, table.row)
            if isinstance(row, topic_rows.DelayedRow):
                _count(sum(1 for _ in iter_records(row.records)), keys.read_delayed_key(key).record_count)
            return row
        if key.startswith(keys.KEY_PAGE):
            list(consumer_rows.RUN.iter_unpack(value))
        if key.startswith(keys.KEPT):
            keys.read_kept_key(key)
        if key.startswith(keys.DUE):
            keys.read_due_value(value)
        return _read_batch(keys.read_batch_key(key), value) if key.startswith(keys.BATCH) else None
    # A key of the wrong length raises struct.error or TypeError.
    except (RecordError, ValueError, struct.error, TypeError) as error:
        raise CorruptionError(str(error)) from error


def _read_batch(batch: keys.RecordBatch, value: bytes) -> BatchHeader:
    header = read_batch_header(value)
    _count(header.count, batch.record_count)
    count = sum(1 for _ in batch_records(value))
    # A cancelled batch has no records, except that a removed dead letter keeps its record for consumers that have it.
    _count(count, 0 if batch.is_gap or (batch.is_cancelled and not count) else batch.record_count)
    return header


def _count(found: int, expected: int) -> None:
    if found != expected:
        raise RecordError(f"it holds {found} messages, and its key says {expected}")
