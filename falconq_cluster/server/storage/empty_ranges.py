"""Remembers ranges of a store that have no keys, so that scans of them need not ask LevelDB.

LevelDB steps over deleted keys up to the next live one, even far beyond the end of a scan. After a large deletion, each
of many small scans would step over the same deleted keys, until a compaction has removed them.
"""

from collections.abc import Iterable

from falconq_cluster.server.storage.store import Change

RANGES_MAX = 4
"""At most this many ranges are kept for each first byte of a key, since every write is compared with them."""
_BEYOND_TABLES = b"\xff"


class EmptyRanges:
    """A cache for one store or snapshot. Each range includes its start, and lies within the keys of one first byte."""

    def __init__(self) -> None:
        self._ranges: dict[int, list[tuple[bytes, bytes]]] = {}

    def cover(self, start: bytes, stop: bytes) -> bool:
        return any(low <= start and stop <= high for low, high in self._ranges.get(start[0], ())) if start else False

    def add(self, start: bytes, next_key: bytes | None) -> None:
        """Records that there is no key from `start` up to `next_key`. None means that no key follows at all."""
        stop = _BEYOND_TABLES if next_key is None else next_key
        for first in range(start[0], stop[0] + 1) if start else ():
            low, high = max(start, bytes([first])), stop if first == stop[0] else bytes([first + 1])
            others = (each for each in self._ranges.get(first, ()) if not low <= each[0] <= each[1] <= high)
            self._ranges[first] = [*others, (low, high)][-RANGES_MAX:]

    def note_writes(self, changes: Iterable[Change]) -> None:
        known = self._ranges
        for key, value in changes:
            if value is not None and key and (ranges := known.get(key[0])):
                for low, high in ranges:
                    if low <= key < high:
                        self._forget(key)
                        break

    def _forget(self, key: bytes) -> None:
        self._ranges[key[0]] = [each for each in self._ranges[key[0]] if not each[0] <= key < each[1]]

    def clear(self) -> None:
        self._ranges.clear()
