"""The declaration of a table, which is the set of stored pairs whose keys begin with the same byte.

`keys.py` declares all tables. Erasure, moves between shards, the room that a topic takes and the checks of a store
follow from those declarations.
"""

import struct
from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from falconq_cluster.server.machine.format.rows import Row
from falconq_cluster.server.machine.times import shift_of

_TIME_TYPES = "ElapsedMs", "LogTimeMs"


class Owner(Enum):
    """The owner of a table's rows, with which they are erased and moved.

    Each value names the fields with which the rows' keys begin.
    """

    SHARD = ""
    TOPIC = "topic:Q"
    CONSUMER = "topic:Q consumer:Q"


class Room(Enum):
    """What bounds the disk space of a topic's table."""

    MESSAGES = "They count as the size of the topic's messages."
    OUTCOMES = "They count as the size of its outcomes, each with its `Table.size`."
    OVERHEAD = "A fixed size for each message, consumer or schedule bounds them, or a limit of their own does."


Size = Callable[[bytes, bytes], int]
"""Returns how many bytes a key and its value count toward limits.

The result must stay the same in a move to another shard, although that rewrites the elapsed times in the value.
"""


def whole_pair(key: bytes, value: bytes) -> int:
    return len(key) + len(value)


class Table(NamedTuple):
    name: str
    """This names one row in the reports of a check."""
    owner: Owner
    row: type[Row] | None
    """It is None if the value is empty, or has a format of its own."""
    since: int
    """The first cluster version that writes to the table."""
    layout: struct.Struct
    """The key's fields of fixed size, after the prefix."""
    elapsed_offsets: tuple[int, ...]
    """The positions of elapsed times in the key."""
    room: Room
    size: Size


def new_table(
    name: str, owner: Owner, key: str, row: type[Row] | None, since: int, room: Room | None, size: Size = whole_pair
) -> Table:
    """Builds a table's declaration.

    `key` lists the key's fields after those of the owner, such as "partition:I ready_ms:ElapsedMs key_hash". A type is
    a code of `struct`, `ElapsedMs` or `LogTimeMs`. A last field without a type takes the remaining bytes. Raises:
    ValueError.
    """
    if key.startswith(("topic:", "consumer:")):
        raise ValueError(f"the keys of {name!r} begin with the number of a topic or consumer, so make that its owner")
    if room is None and owner is not Owner.SHARD:
        raise ValueError(f"the keys of {name!r} belong to a topic, so say what bounds their room")
    if room is Room.OUTCOMES and size is whole_pair and row is not None and shift_of(row):
        raise ValueError(f"the keys of {name!r} have rows whose length a move may change, so give them a size")
    codes, elapsed_offsets = ">", []
    for field in f"{owner.value} {key}".split():
        field_name, _, kind = field.partition(":")
        if field_name.endswith("_ms") and kind not in _TIME_TYPES:
            raise ValueError(f"{field_name} in the keys of {name!r} needs the type {' or '.join(_TIME_TYPES)}")
        if kind == "ElapsedMs":
            elapsed_offsets.append(1 + struct.calcsize(codes))
        codes += "Q" if kind in _TIME_TYPES else kind
    return Table(name, owner, row, since, struct.Struct(codes), tuple(elapsed_offsets), room or Room.OVERHEAD, size)
