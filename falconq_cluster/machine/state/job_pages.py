"""The pages of jobs as one log entry sees them. Each is decoded once, and encoded at the entry's end if it changed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeVar

from falconq_cluster.machine.events import JobsChanged
from falconq_cluster.machine.format.job_rows import EndsRow, FactsRow, JobsRow, PositionsRow, TriesRow
from falconq_cluster.machine.format.keys import counted_bytes
from falconq_cluster.machine.format.rows import decode_row, encode_row
from falconq_cluster.machine.state.state import TopicState
from falconq_cluster.storage.store import Change, Reader

Page = TypeVar("Page", JobsRow, PositionsRow, EndsRow, FactsRow, TriesRow)
_AnyPage = JobsRow | PositionsRow | EndsRow | FactsRow | TriesRow


class JobPages:
    __slots__ = ("_changed", "_pages", "_reader", "_values", "announced")

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._pages: dict[bytes, _AnyPage] = {}
        self._values: dict[bytes, bytes | None] = {}
        """The pages as the store has them."""
        self._changed: dict[bytes, TopicState | None] = {}
        self.announced: dict[JobsChanged, None] = {}
        """The entry ends with these events, so it has only one for each page."""

    def __len__(self) -> int:
        """The number of pages that the entry has read, by which it measures its work (P12)."""
        return len(self._pages)

    def read(self, key: bytes, kind: type[Page]) -> Page:
        """Returns the page, which is empty if the store has none."""
        page = self._pages.get(key)
        if page is None:
            value = self._values[key] = self._reader.get(key)
            page = self._pages[key] = kind() if value is None else decode_row(value, kind)
        assert isinstance(page, kind)
        return page

    def change(self, key: bytes, kind: type[Page], counted_in: TopicState | None = None) -> Page:
        """Returns the page to be changed in place. If it ends up empty, it is deleted.

        The change of its size is added to the outcomes of the topic `counted_in` at the end of the entry.
        """
        self._changed[key] = counted_in
        return self.read(key, kind)

    def changes(self) -> Iterator[tuple[Change, TopicState | None, int]]:
        """Yields each change, with the topic in which it counts and the bytes that it adds there."""
        for key, topic in self._changed.items():
            page = self._pages[key]
            value = None if _is_empty(page) else encode_row(page)
            size = 0 if topic is None else counted_bytes(key, value) - counted_bytes(key, self._values[key])
            yield (key, value), topic, size


def _is_empty(page: _AnyPage) -> bool:
    match page:
        case EndsRow():
            return not page.ends
        case FactsRow():
            return not page.published_ms
        case TriesRow():
            return not page.tries
        case _:
            return not page.runs
