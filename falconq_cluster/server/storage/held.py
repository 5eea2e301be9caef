"""Keeps the tables that LevelDB has merged and deleted, until their indexes have been checked (P26).

A merge that reads through a damaged index can skip rows without an error, and then deletes the only evidence. So each
table in use gets a hard link in the store's directory `held`, which takes no space until LevelDB deletes the table.

Rules:
- Only a table that the manifest names is linked, so each link is of a complete and synced file, also after a crash.
- The link of a merged table is removed only when its check has passed. So a crash or a restart hides no damage.
- LevelDB checks an index when it opens a table. So a table that was just written or opened needs no link yet.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

HELD = "held"
_SUFFIX = ".ldb"


class HeldTables:
    """The links of one store. A link has its table's name without the suffix, so that no tool counts it as a table."""

    def __init__(self, store: str) -> None:
        self._store = Path(store)
        self._folder = Path(store, HELD)

    def add(self, tables: Collection[Path]) -> None:
        """Links those of the tables that have no link. Raises: OSError, also on a file system without hard links."""
        for name in {table.stem for table in tables} - self._names():
            self._folder.mkdir(exist_ok=True)
            with suppress(FileNotFoundError):  # It has just been merged.
                os.link(self._store / f"{name}{_SUFFIX}", self._folder / name)

    def merged(self, in_use: Collection[Path] | None = None) -> dict[Path, int]:
        """Returns the links, with their sizes, whose tables are deleted or not among those `in_use`."""
        kept = {name.removesuffix(_SUFFIX) for name in os.listdir(self._store)}  # noqa: PTH208 (paths are slow to make)
        if in_use is not None:
            kept &= {table.stem for table in in_use}
        sizes = {}
        for link in (self._folder / name for name in sorted(self._names() - kept)):
            with suppress(FileNotFoundError):  # Another thread has checked and removed it.
                sizes[link] = link.stat().st_size
        return sizes

    def clear(self) -> None:
        """Removes all links, so that a closed store takes no more space than its tables."""
        for name in self._names():
            (self._folder / name).unlink()
        with suppress(OSError):  # It is missing, or has other files.
            self._folder.rmdir()

    def _names(self) -> set[str]:
        """Returns the names of the links, which are numbers. Other files, such as a file manager's, are ignored."""
        try:
            return set(filter(str.isdigit, os.listdir(self._folder)))  # noqa: PTH208 (paths are slow to make)
        except FileNotFoundError:
            return set()
