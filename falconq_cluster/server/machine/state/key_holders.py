"""The messages in flight of each key, for consumers that are ordered or have a limit for each key (P16).

Such a message's `order_key` is the hash of its key, followed by its rank. Ranks of an ordered key rise in the order of
first delivery, and only the message with the lowest one may be redelivered. Unordered messages have no rank: they only
count toward their key's limit.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence

from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.format.keys import KEY_HASH_BYTES
from falconq_cluster.server.machine.state.key_usage import KeyUsage

UNRANKED = bytes(8)

Holder = tuple[bytes, int, int]
"""(rank, partition, offset)."""


def is_held_by_key(order_key: bytes) -> bool:
    """Whether the ordering key has a rank or `UNRANKED` after its hash, so that `KeyHolders` tracks its message.

    Ordering keys from before cluster version 8 are only a hash.
    """
    return len(order_key) > KEY_HASH_BYTES


def is_ranked(order_key: bytes) -> bool:
    """Whether the ordering key has a real rank after its hash, which means that its key's messages go in order.

    That is never so for ordering keys from before cluster version 8.
    """
    return len(order_key) > KEY_HASH_BYTES and order_key[KEY_HASH_BYTES:] != UNRANKED


class KeyHolders:
    """The messages in flight of one consumer, by key."""

    __slots__ = ("_holders", "_usages")

    def __init__(self) -> None:
        self._holders: dict[bytes, list[Holder]] = {}
        self._usages: dict[bytes, KeyUsage] = {}
        """The counts of those keys for which `usage` was called. Most keys never need them."""

    def __iter__(self) -> Iterator[bytes]:
        """Yields the keys that have messages in flight."""
        return iter(self._holders)

    def of(self, key: bytes) -> Sequence[Holder]:
        """Returns the key's messages in flight, in order."""
        return self._holders.get(key, ())

    def usage(self, key: bytes, row_at: Callable[[int, int], InFlightRow | None]) -> KeyUsage:
        """Returns the key's counts. The first call builds them, and they are kept up until the key has no message."""
        usage = self._usages.get(key)
        if usage is None:
            usage = KeyUsage()
            for _, partition, offset in self.of(key):
                usage.add(row_at(partition, offset))
            if key in self._holders:
                self._usages[key] = usage
        return usage

    def usages(self) -> Iterable[tuple[bytes, KeyUsage]]:
        """Returns the counts that are being kept up, with their keys."""
        return self._usages.items()

    def change_row(self, order_key: bytes, old: InFlightRow | None, new: InFlightRow | None) -> None:
        """Notes that a known message has gained or lost its row. It has none between `add` and its lease."""
        usage = self._usages.get(order_key[:KEY_HASH_BYTES])
        if usage is not None:
            usage.remove(old)
            usage.add(new)

    def add(self, order_key: bytes, partition: int, offset: int) -> int:
        """Adds the message unless it is known; returns the number of messages that must be settled before it."""
        key = order_key[:KEY_HASH_BYTES]
        holders = self._holders.setdefault(key, [])
        holder = order_key[KEY_HASH_BYTES:], partition, offset
        position = bisect_left(holders, holder)
        if position == len(holders) or holders[position] != holder:
            holders.insert(position, holder)
            if key in self._usages:
                self._usages[key].add(None)
        return 0 if holder[0] == UNRANKED else position

    def remove(self, order_key: bytes, partition: int, offset: int) -> None:
        """Removes a known message, which has no row any more."""
        key = order_key[:KEY_HASH_BYTES]
        holders = self._holders[key]
        del holders[bisect_left(holders, (order_key[KEY_HASH_BYTES:], partition, offset))]
        if not holders:
            del self._holders[key]
            self._usages.pop(key, None)
        elif key in self._usages:
            self._usages[key].remove(None)

    def clear(self) -> None:
        self._holders.clear()
        self._usages.clear()
