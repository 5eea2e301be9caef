"""The journal's in-memory table: the position of each entry, and the newest commands.

Rules:
- Indexes are contiguous.
- A command that is not durable is always in memory. Durable commands are cached from index `_cached_from` on, until
  they are released or the cache exceeds `cache_bytes`.
- An entry that has not been written has segment 0.
- The commands of released and cut entries leave memory in small steps: a flush cuts tens of thousands at once.
"""

import sys
from array import array
from collections.abc import Sequence
from typing import NamedTuple, Protocol

FORGET_MAX = 10
"""Commands of released or cut entries that leave memory with each entry that is added."""


class EntryLocation(NamedTuple):
    """The position of an entry's record on disk."""

    segment: int
    position: int
    command_bytes: int


class LogWatch(Protocol):
    """Gets the log's appends and truncations."""

    def appended(self, index: int, entry: bytes) -> None:
        """The entry is now the log's last one."""

    def truncated(self, index: int) -> None:
        """The log no longer holds entries from `index` on."""


class EntryTable:
    """The entries from `first_index` to `last_index`; about 28 bytes of memory each, and the cached commands."""

    first_index: int
    """0 when the log is empty."""
    last_index: int
    """0 when the log is empty."""
    _terms: array[int]
    _sizes: array[int]
    _segments: array[int]
    _positions: array[int]
    released_before: int
    """Commands before this index are probably not needed again."""
    _cache: dict[int, bytes]
    _cached_from: int
    _cached_bytes: int

    def __init__(self, cache_bytes: int, watch: LogWatch | None = None) -> None:
        self._cache_bytes_max = cache_bytes
        self._watch = watch
        self._clear()

    def __len__(self) -> int:
        return len(self._terms)

    def term(self, index: int) -> int:
        return self._terms[index - self.first_index]

    def term_if_held(self, index: int) -> int | None:
        at = index - self.first_index
        return self._terms[at] if 0 <= at < len(self._terms) else None

    def place(self, index: int) -> EntryLocation:
        at = index - self.first_index
        return EntryLocation(self._segments[at], self._positions[at], self._sizes[at])

    def cached(self, index: int) -> bytes | None:
        """The command, or None when it must be read from disk."""
        return self._cache.get(index)

    def append(self, index: int, term: int, command: bytes) -> None:
        """Add the next entry; the first one may have any index."""
        if not self._terms:
            self.first_index = self._cached_from = index
        assert index == self.first_index + len(self._terms), f"entry {index} does not follow {self.last_index}"
        self.last_index = index
        self._terms.append(term)
        self._sizes.append(len(command))
        self._segments.append(0)
        self._positions.append(0)
        self._cache[index] = command
        self._cached_bytes += len(command)
        if self._watch is not None:
            self._watch.appended(index, command)

    def set_place(self, index: int, segment: int, position: int) -> None:
        """Note the entry's position on disk; harmless when the log no longer holds the entry."""
        at = index - self.first_index
        if 0 <= at < len(self._terms):
            self._segments[at] = segment
            self._positions[at] = position

    def truncate(self, index: int) -> None:
        """Drop the entries from `index` on."""
        if self._watch is not None:
            self._watch.truncated(index)
        if index <= self.first_index:
            self._clear()
            return
        for gone in range(max(index, self._cached_from), self.last_index + 1):
            self._forget(gone)
        self._cached_from = min(self._cached_from, index)
        self.last_index = min(self.last_index, index - 1)
        at = index - self.first_index
        for column in (self._terms, self._sizes, self._segments, self._positions):
            del column[at:]

    def cut(self, index: int) -> None:
        """Drop the entries before `index`; entry `index` itself stays."""
        if index <= self.first_index or not self._terms:
            return
        if index > self.last_index:
            self._clear()
            return
        at = index - self.first_index
        for column in (self._terms, self._sizes, self._segments, self._positions):
            del column[:at]
        self.first_index = index

    def hold(self, commands: Sequence[bytes]) -> None:
        """Cache these commands for all entries, from the first one on, because they are about to be written again."""
        assert len(commands) == len(self._terms), "each entry needs its command"
        self._cache = dict(enumerate(commands, self.first_index))
        self._sizes = array("I", map(len, commands))
        self._cached_from, self._cached_bytes = self.first_index, sum(self._sizes)

    def evict(self, durable_index: int, bytes_max: int = sys.maxsize) -> None:
        """Drop some released and cut commands, and the oldest up to `durable_index` while the cache is full."""
        unneeded_until = max(self.first_index, min(self.released_before, durable_index))
        for _ in range(min(FORGET_MAX, unneeded_until - self._cached_from)):
            self._forget(self._cached_from)
            self._cached_from += 1
        bytes_max = min(bytes_max, self._cache_bytes_max)
        while self._cached_bytes > bytes_max and self._cached_from <= durable_index:
            self._forget(self._cached_from)
            self._cached_from += 1

    def _forget(self, index: int) -> None:
        self._cached_bytes -= len(self._cache.pop(index))

    def _clear(self) -> None:
        self.first_index = self.last_index = self.released_before = 0
        self._terms = array("Q")
        self._sizes = array("I")
        self._segments = array("Q")
        self._positions = array("Q")
        self._cache = {}
        self._cached_from = 0
        self._cached_bytes = 0
