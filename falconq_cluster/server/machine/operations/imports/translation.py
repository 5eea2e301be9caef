"""Adapts rows that were copied from another shard, by replacing their topic number and shifting their elapsed times.

Those are valid only in the shard that wrote them. All other numbers need only be unique within their topic, so they
stay. The fields that hold elapsed times are recognised by their types (machine/times.py).
"""

import struct

from msgspec.structs import replace

from falconq_cluster.server.machine.format import consumer_rows, keys, row_codec, topic_rows
from falconq_cluster.server.machine.state.key_store import RETRY_LEVELS
from falconq_cluster.server.machine.times import shift_of

_TIME = struct.Struct(">Q")
_PAGE_LEVEL = -9
"""In the key of a page of a key queue, the byte at this index from the end has the level's number."""


def translated_pair(key: bytes, value: bytes | None, topic: int, shift_ms: int) -> tuple[bytes, bytes | None]:
    """Translates a row of a table in `keys.OF_TOPICS`, or its deletion. Raises: CorruptionError."""
    key, table = keys.with_topic_number(key, topic), keys.TABLES.get(key[:1])
    if table is None:
        return key, value
    for offset in table.elapsed_offsets:
        key = key[:offset] + _TIME.pack(_TIME.unpack_from(key, offset)[0] + shift_ms) + key[offset + _TIME.size :]
    if value is not None and table.row is not None and (shift := shift_of(table.row)):
        value = row_codec.encode_row(shift(row_codec.decode_row(value, table.row), shift_ms))
    elif value is not None and key[:1] == keys.KEY_PAGE and key[_PAGE_LEVEL] >= RETRY_LEVELS:
        value = consumer_rows.shifted_retry_runs(value, shift_ms)
    return key, value


def translated_topic(row: topic_rows.TopicRow, number: int, shift_ms: int) -> topic_rows.TopicRow:
    shift = shift_of(topic_rows.TopicRow)
    return replace(
        row if shift is None else shift(row, shift_ms),
        number=number,
        first_number=row.first_number or row.number,
        version=row.version or row.number,
        purged_to=keys.with_topic_number(row.purged_to, number),
    )
