"""Checks LevelDB's manifest, the list of its tables, for damage that LevelDB would take for an unfinished write (P26).

LevelDB drops a record that reaches beyond the end of the file, without an error. It then deletes the tables that only
this record and the later ones name.

    manifest:  pages of 32 KiB, with records of checksum u32 | length u16 | type u8 | data
    edit:      the data of one record, or of several if it crosses pages; its fields each begin with a tag

LevelDB syncs each edit before it writes the next one, and uses a table only after that.
"""

import re
from collections.abc import Collection, Iterator
from pathlib import Path

from falconq_cluster.server.storage.checksums import are_intact
from falconq_cluster.server.storage.tables import FileDamageError, read_varint

POINTER = "CURRENT"
_NAME = re.compile(rb"MANIFEST-\d+\n")
_PAGE_BYTES = 32 * 1024
_HEADER_BYTES = 7
_WHOLE, _FIRST, _MIDDLE, _LAST = _TYPES = range(1, 5)
_NEW_TABLE = 7
_FIELDS = {1: (0, 1), 2: (1, 0), 3: (1, 0), 4: (1, 0), 5: (1, 1), 6: (2, 0), _NEW_TABLE: (3, 2), 9: (1, 0)}
"""For each tag, how many numbers and then how many strings follow it."""


def current_manifest(store: str) -> Path:
    """Returns the manifest that LevelDB would open. Raises: FileDamageError, OSError."""
    pointer = Path(store, POINTER)
    name = pointer.read_bytes() if pointer.exists() else b""
    if not _NAME.fullmatch(name) or not (manifest := Path(store, name.decode().strip())).exists():
        raise FileDamageError(f"it names no manifest that exists ({name[:20]!r})")
    return manifest


def check_manifest(data: bytes, tables: Collection[int]) -> Iterator[int]:
    """Verifies a manifest that LevelDB may be appending to, and yields the bytes of each step.

    `tables` has the numbers of the tables that were in use before it was read. Raises: FileDamageError.
    """
    unnamed, edit = set(tables), b""
    for start in range(0, len(data), _PAGE_BYTES):
        page = data[start : start + _PAGE_BYTES]
        records, end = _records(page)
        is_cut_short = start + _PAGE_BYTES < len(data) and end + _HEADER_BYTES <= _PAGE_BYTES
        if is_cut_short or not _are_whole(records):
            raise FileDamageError(f"a record has a wrong checksum, after byte {start}")
        _refuse_false_end(page, end, start)
        for record in records:
            kind = record[_HEADER_BYTES - 1]
            edit = (edit if kind in (_MIDDLE, _LAST) else b"") + record[_HEADER_BYTES:]
            if kind in (_WHOLE, _LAST):
                unnamed.difference_update(_new_tables(edit))
        yield len(page)
    if unnamed:
        raise FileDamageError(f"it has lost the record of table {min(unnamed)}")


def refuse_hidden_records(data: bytes) -> None:
    """Raises: FileDamageError if LevelDB would skip finished records. What a crash leaves at the end is no damage."""
    for start in range(0, len(data), _PAGE_BYTES):
        page = data[start : start + _PAGE_BYTES]
        _refuse_false_end(page, _records(page)[1], start)


def _records(page: bytes) -> tuple[list[bytes], int]:
    """Returns the records, with their headers, up to one that is incomplete or zeroed, and the position after them."""
    records, at = [], 0
    while (end := _end_of(page, at)) <= len(page) and any(page[at + 4 : at + _HEADER_BYTES]):
        records.append(page[at:end])
        at = end
    return records, at


def _end_of(page: bytes, at: int) -> int:
    return at + _HEADER_BYTES + int.from_bytes(page[at + 4 : at + 6], "little")


def _are_whole(records: Collection[bytes]) -> bool:
    return are_intact((record[_HEADER_BYTES - 1 :], record[:4]) for record in records)


def _refuse_false_end(page: bytes, end: int, start: int) -> None:
    """Raises FileDamageError if the bytes from `end` on can't be an unfinished write.

    An unfinished write has no matching checksum, and no complete record follows it.
    """
    starts = range(end + 1, len(page) - _HEADER_BYTES + 1)
    later = (page[at : _end_of(page, at)] for at in starts if page[at + 6] in _TYPES and _end_of(page, at) <= len(page))
    if starts and (_are_whole([page[end:]]) or any(_are_whole([record]) for record in later)):
        raise FileDamageError(f"the record at byte {start + end} has a wrong length")


def _new_tables(edit: bytes) -> Iterator[int]:
    at = 0
    while at < len(edit):
        tag, at = read_varint(edit, at)
        number_count, string_count = _FIELDS[tag]
        for place in range(number_count):
            number, at = read_varint(edit, at)
            if (tag, place) == (_NEW_TABLE, 1):
                yield number
        for _ in range(string_count):
            size, at = read_varint(edit, at)
            at += size
