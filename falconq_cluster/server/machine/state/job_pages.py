"""One log entry's cache of pages, which are rows that each describe up to 64 jobs whose outcomes are kept.

Each page is decoded once, and encoded at the entry's end if it has changed.
"""

from collections.abc import Iterator

from falconq_cluster.server.machine.events import JobsChanged
from falconq_cluster.server.machine.format.job_rows import EndsRow, FactsRow, JobsRow, PositionsRow, TriesRow
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.storage.store import Change, Reader

_AnyPage = JobsRow | PositionsRow | EndsRow | FactsRow | TriesRow


class JobPages:
    __slots__ = ("_changed", "_pages", "_reader", "announced")

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._pages: dict[bytes, _AnyPage] = {}
        self._changed: dict[bytes, None] = {}
        self.announced: dict[JobsChanged, None] = {}
        """The events to emit at the end of the entry. They are collected here so that each page gets only one."""

    def __len__(self) -> int:
        """The number of pages that the entry has read, by which it measures its work (P12)."""
        return len(self._pages)

    def read[Page: (JobsRow, PositionsRow, EndsRow, FactsRow, TriesRow)](self, key: bytes, kind: type[Page]) -> Page:
        """Returns the page, which is empty if the store has none."""
        page = self._pages.get(key)
        if page is None:
            value = self._reader.get(key)
            page = self._pages[key] = kind() if value is None else decode_row(value, kind)
        assert isinstance(page, kind)
        return page

    def change[Page: (JobsRow, PositionsRow, EndsRow, FactsRow, TriesRow)](self, key: bytes, kind: type[Page]) -> Page:
        """Returns the page to be changed in place. If it ends up empty, it is deleted."""
        self._changed[key] = None
        return self.read(key, kind)

    def changes(self) -> Iterator[Change]:
        for key in self._changed:
            page = self._pages[key]
            yield key, None if _is_empty(page) else encode_row(page)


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
