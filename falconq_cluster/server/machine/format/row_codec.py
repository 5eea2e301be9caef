"""Encodes rows into their stored bytes, and decodes them. rows.py has the rules for all rows."""

from functools import cache
from operator import ne

import msgspec
from msgspec.structs import astuple

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.format.consumer_rows import KeyRow, LeaseRunRow
from falconq_cluster.server.machine.format.rows import Row

ROW_VERSION = 1
_VERSION_BYTE = bytes((ROW_VERSION,))
_encoder = msgspec.msgpack.Encoder(order="deterministic")


def encode_row(row: Row) -> bytes:
    # Fast path: when partition keys take turns, each turn writes a `KeyRow`.
    if type(row) is KeyRow and not (row.retries or row.retried_levels or row.is_throttled):
        return _VERSION_BYTE + _encoder.encode((row.queues,))
    if type(row) is LeaseRunRow:
        return _VERSION_BYTE + _encoder.encode((_without_defaults(row.lease), row.members))
    return _VERSION_BYTE + _encoder.encode(_without_defaults(row) if row.written_count else row)


def _without_defaults(row: Row) -> tuple[object, ...]:
    """Returns the fields as an array, without the optional ones at the end that have their defaults."""
    values, least = astuple(row), row.written_count
    first, rest = _optional_defaults(type(row))
    if values[least + 1 :] == rest:  # Fast path: a lease sets only the first optional field.
        return values[: least + (values[least] != first)]
    # Find the last field that differs from its default. A Python loop would slow down every retry for each new field.
    return values[: least + bytes(map(ne, values[least + 1 :], rest)).rfind(1) + 2]


@cache
def _optional_defaults(kind: type[Row]) -> tuple[object, tuple[object, ...]]:
    """Returns the default of the first optional field, and those of the others."""
    first, *rest = kind.__struct_defaults__[kind.written_count - len(kind.__struct_fields__) :]
    return first, tuple(rest)


_key_row_decoder = msgspec.msgpack.Decoder(KeyRow)


def decode_key_row(data: bytes) -> KeyRow:
    """A faster `decode_row` for a `KeyRow`, which is read at each turn of a partition key. Raises: CorruptionError."""
    try:
        return _key_row_decoder.decode(data.removeprefix(_VERSION_BYTE))
    except msgspec.MsgspecError:
        return decode_row(data, KeyRow)


def decode_row[RowT: Row](data: bytes, kind: type[RowT]) -> RowT:
    """Raises: CorruptionError, for another version or unreadable bytes."""
    if data[:1] != _VERSION_BYTE:
        message = f"a stored {kind.__name__} has version {data[:1].hex() or 'nothing'}, this node reads {ROW_VERSION}"
        raise CorruptionError(message)
    try:
        return msgspec.msgpack.decode(memoryview(data)[1:], type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        message = f"a stored {kind.__name__} is not readable: {error}"
        raise CorruptionError(message) from error
