"""The rows of a topic that share a key form a *chain*, and are published in the order of their ids."""

from collections import defaultdict
from collections.abc import Hashable, Sequence
from typing import Any

import msgspec

from falconq_cluster.outbox.table import Row


class _Keys(msgspec.Struct, rename="camel"):
    """The fields that make the order of publishes matter. A publish with a unique key may replace an earlier one."""

    partition_key: Any = None
    partition: Any = msgspec.field(name="partitionID", default=None)
    unique_key: Any = None


def keys_of(row: Row) -> list[Hashable]:
    """Returns what the row may have in common with others, or else its own key."""
    try:
        values = msgspec.structs.astuple(msgspec.json.decode(row.body or "", type=_Keys))
        return [(row.topic, kind, str(value)) for kind, value in enumerate(values) if value is not None] or [row.key]
    except ValueError, RecursionError:  # Its publish will say what is wrong with it.
        return [row.key]


def unique_key_of(row: Row) -> str | None:
    """Returns the row's unique key, or None if it has none or is unreadable."""
    try:
        key = msgspec.json.decode(row.body or "", type=_Keys).unique_key
    except ValueError, RecursionError:
        return None
    return None if key is None else str(key)


def chains(rows: Sequence[Row]) -> list[list[Row]]:
    """Groups the rows that must be published one after the other. A row with several keys joins their chains."""
    joined_to: dict[Hashable, Hashable] = {}

    def chain_of(key: Hashable) -> Hashable:
        while key in joined_to:
            key = joined_to[key]
        return key

    keys = [keys_of(row) for row in rows]
    for first, *others in keys:
        for other in others:
            if (joining := chain_of(other)) != (chain := chain_of(first)):
                joined_to[joining] = chain
    grouped: defaultdict[Hashable, list[Row]] = defaultdict(list)
    for row, (first, *_) in zip(rows, keys, strict=True):
        grouped[chain_of(first)].append(row)
    return list(grouped.values())
