"""Stored rows as one log entry sees them: the store, with the entry's own changes on top."""

from bisect import bisect_left, insort
from collections.abc import Iterator

from falconq_cluster.server.storage.store import Change, Reader


class BufferedRows:
    """Reads rows by key or in key order, and collects their changes."""

    __slots__ = ("_added", "_changed", "_new", "_reader", "_scans")

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._changed: dict[bytes, bytes | None] = {}
        self._added: list[bytes] = []
        """The keys that have a value in `_changed`, in order."""
        self._new: set[bytes] = set()
        """The keys that the store does not have, so that deleting them writes nothing."""
        self._scans: dict[bytes, tuple[bytes, bytes | None, Iterator[bytes]]] = {}
        """The open scans by their stop key.

        Each has its start, the key that it has reached, and the remaining keys. An entry asks for hundreds of
        successive keys, and a new scan costs far more than a step of an open one.
        """

    def get(self, key: bytes) -> bytes | None:
        return self._changed[key] if key in self._changed else self._reader.get(key)

    def add(self, key: bytes, value: bytes) -> None:
        """Writes a row that does not exist."""
        if key not in self._changed:
            self._new.add(key)
        self.put(key, value)

    def put(self, key: bytes, value: bytes) -> None:
        if self._changed.get(key) is None:
            insort(self._added, key)
        self._changed[key] = value

    def delete(self, key: bytes) -> None:
        if self._changed.get(key) is not None:
            del self._added[bisect_left(self._added, key)]
        self._changed[key] = None
        if key in self._new:
            del self._changed[key]

    def first_key(self, start: bytes, stop: bytes) -> bytes | None:
        """Returns the first key with start <= key < stop, or None.

        Pass a `start` close to the expected key, because the store has to step over every deleted key in between.
        """
        position = bisect_left(self._added, start)
        added = self._added[position] if position < len(self._added) and self._added[position] < stop else None
        stored = self._first_stored(start, stop)
        return stored if added is None or (stored is not None and stored < added) else added

    def _first_stored(self, start: bytes, stop: bytes) -> bytes | None:
        """Returns the first key of the store in this range that the entry has not changed."""
        begun, key, rest = self._scans.get(stop) or (stop, None, iter(()))
        while key in self._changed:
            key = next(rest, None)
        if start < begun or (key is not None and key < start):
            begun, rest = start, self._reader.scan_keys(start, stop)
            key = next((each for each in rest if each not in self._changed), None)
        self._scans[stop] = begun, key, rest
        return key

    def changes(self) -> Iterator[Change]:
        self._scans.clear()
        return iter(self._changed.items())
