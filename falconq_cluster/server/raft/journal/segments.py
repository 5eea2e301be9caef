"""Segments, the journal's files: their bytes, and how groups of records are written.

Rules:
- Numbers are little-endian, checksums are CRC-32, and a layout never changes under one `FORMAT_VERSION`.
- Groups begin on a sector, so no sync rewrites a sector that an earlier one made durable.
- The checksum of a group header or record covers its position, the segment number and the disk's identity: bytes from
  a recycled file or from a client never pass for a record.
- The event loop decides what to write. A worker thread runs the resulting steps, which only do file I/O.
- A segment gets its final file name after its header is durable, and is removed after the sync that made it unneeded.
- Segments before a gap in the numbers are not part of the log. So one rename can replace all of them.

    segment:  SegmentHeader, padded to a sector | group | group | ...
    group:    GroupHeader | record | record | ... | zeros up to the next sector
    record:   kind u8, body length u32, checksum u32, number u64, term u64, body
"""

import struct
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from falconq_cluster.server.storage.files import File, FileSystem

FORMAT_VERSION = 1
"""To change the layout: add a version, keep reading the old one, and write only the new one once the cluster's version
says that every member reads it; until then a downgrade works (P18). Segments are read once, at start, and vanish as the
journal is cut, so none needs rewriting."""
SECTOR_BYTES = 512
"""A disk writes a sector whole or not at all."""
SEGMENT_HEADER_BYTES_MAX = 4096

ENTRY = 1
"""A log entry. The record's `number` is its index, and `body` is its command."""
TRUNCATE = 2
"""Removes the entries from index `number` on; 0 removes all, and the next entry may have any index."""
META = 3
"""The current term and vote. The record's `body` is the vote in UTF-8, and is empty without a vote."""
BASE = 4
"""Replaces the log with this one entry; fields as in ENTRY, body = BASE_COMMAND."""
CUT = 5
"""Entries before index `number` are no longer needed."""

BASE_COMMAND = b"\x01"
"""PySyncObj's no-op."""

_SEGMENT_MAGIC = b"FALCONQJ"
_SEGMENT = struct.Struct("<8sHHHHQQQQQ")
GROUP_MAGIC = b"\xf0GRP"
_GROUP = struct.Struct("<4sQQI")
_GROUP_CHECKED = struct.Struct("<QQQ")
_RECORD = struct.Struct("<BIIQQ")
_RECORD_CHECKED = struct.Struct("<QBIQQ")
_CHECKSUM = struct.Struct("<I")
GROUP_HEADER_BYTES = _GROUP.size
RECORD_HEADER_BYTES = _RECORD.size


SPARE_NAME = "spare"
"""A segment that is no longer needed; the next new one reuses its space."""
TEMPORARY_SUFFIX = ".tmp"
Action = Callable[[], None]
"""A blocking operation on files, which the disk worker runs."""

_PREFILLS_PER_SEGMENT = 16
# No space is prefilled with zeros after a group of this size or more: that would double the bytes written and save no
# time (docs/internals/design.md).
_LARGE_GROUP_BYTES = 64 * 1024


class JournalRecord(NamedTuple):
    """One change of the log; the kind decides which fields are used."""

    kind: int
    number: int
    term: int
    body: bytes


class GroupHeader(NamedTuple):
    """Precedes the records of one sync."""

    sequence: int
    """Counts the groups of a journal, over all segments."""
    payload_bytes: int


class RecordHeader(NamedTuple):
    """The header of a record, unchecked: the checksum also covers the body."""

    kind: int
    body_bytes: int
    checksum: int
    number: int
    term: int


class FormatError(ValueError):
    """The bytes do not follow the format; the message says why."""


class SegmentHeader(msgspec.Struct, frozen=True):
    """The start of a segment: all state that would be lost when earlier segments are removed."""

    number: int
    node_id: str
    disk_id: str
    term: int
    vote: str
    """Empty for none."""
    first_index: int
    """The log's first index when the segment was created, 0 for an empty log."""
    previous_end: int
    """End of the log in the previous segment, 0 for the first segment; later bytes there are not part of the log."""
    first_sequence: int


def align(position: int) -> int:
    """The next position at which a group may begin."""
    return -(-position // SECTOR_BYTES) * SECTOR_BYTES


def encode_segment_header(header: SegmentHeader) -> bytes:
    """The header, padded to whole sectors. Raises: FormatError when the names are too long."""
    names = [name.encode() for name in (header.node_id, header.disk_id, header.vote)]
    if sum(map(len, names)) + _SEGMENT.size + _CHECKSUM.size > SEGMENT_HEADER_BYTES_MAX:
        raise FormatError("node id, disk id and vote do not fit into a segment header")
    fixed = _SEGMENT.pack(
        _SEGMENT_MAGIC,
        FORMAT_VERSION,
        *map(len, names),
        header.number,
        header.term,
        header.first_index,
        header.previous_end,
        header.first_sequence,
    )
    checked = fixed + b"".join(names)
    data = checked + _CHECKSUM.pack(zlib.crc32(checked))
    return data.ljust(align(len(data)), b"\0")


def decode_segment_header(data: bytes) -> tuple[SegmentHeader, int]:
    """The header at the start of `data` (at most SEGMENT_HEADER_BYTES_MAX) and its length. Raises: FormatError."""
    if len(data) < _SEGMENT.size:
        raise FormatError("the segment header is cut off")
    magic, version, *lengths, number, term, first_index, previous_end, first_sequence = _SEGMENT.unpack_from(data)
    if magic != _SEGMENT_MAGIC:
        raise FormatError("the segment header does not begin with the journal's mark")
    if version != FORMAT_VERSION:
        raise FormatError(f"the segment has format version {version}, this release reads {FORMAT_VERSION}")
    end = _SEGMENT.size + sum(lengths)
    if len(data) < end + _CHECKSUM.size:
        raise FormatError("the segment header is cut off")
    if _CHECKSUM.unpack_from(data, end)[0] != zlib.crc32(data[:end]):
        raise FormatError("the segment header's checksum is wrong")
    names = []
    at = _SEGMENT.size
    for length in lengths:
        names.append(data[at : at + length].decode())
        at += length
    node_id, disk_id, vote = names
    header = SegmentHeader(number, node_id, disk_id, term, vote, first_index, previous_end, first_sequence)
    return header, align(end + _CHECKSUM.size)


def segment_seed(number: int, node_id: str, disk_id: str) -> int:
    """The start value of all checksums in this segment."""
    return zlib.crc32(f"{number}\0{node_id}\0{disk_id}".encode())


def encode_group(sequence: int, records: Sequence[JournalRecord], position: int, seed: int) -> tuple[bytes, list[int]]:
    """The bytes of a group at `position`, in whole sectors, and the position of each record."""
    parts = [b""]
    positions = []
    at = position + GROUP_HEADER_BYTES
    for kind, number, term, body in records:
        length = len(body)
        checked = zlib.crc32(body, zlib.crc32(_RECORD_CHECKED.pack(at, kind, length, number, term), seed))
        parts.append(_RECORD.pack(kind, length, checked, number, term))
        parts.append(body)
        positions.append(at)
        at += RECORD_HEADER_BYTES + length
    payload_bytes = at - position - GROUP_HEADER_BYTES
    parts[0] = _GROUP.pack(
        GROUP_MAGIC, sequence, payload_bytes, _group_checksum(sequence, payload_bytes, position, seed)
    )
    parts.append(bytes(align(at) - at))
    return b"".join(parts), positions


def decode_group_header(data: bytes, position: int, seed: int) -> GroupHeader | None:
    """The group header at the start of `data`, which was read at `position`; None when there is none."""
    if len(data) < GROUP_HEADER_BYTES:
        return None
    magic, sequence, payload_bytes, checksum = _GROUP.unpack_from(data)
    if magic != GROUP_MAGIC or checksum != _group_checksum(sequence, payload_bytes, position, seed):
        return None
    return GroupHeader(sequence, payload_bytes)


def decode_record_header(data: bytes) -> RecordHeader:
    """The record header in `data`, of RECORD_HEADER_BYTES."""
    kind, body_bytes, checksum, number, term = _RECORD.unpack(data)
    return RecordHeader(kind, body_bytes, checksum, number, term)


def is_record_whole(header: RecordHeader, body: bytes, position: int, seed: int) -> bool:
    """Whether the checksum confirms header and body at this position."""
    checked = _RECORD_CHECKED.pack(position, header.kind, len(body), header.number, header.term)
    return zlib.crc32(body, zlib.crc32(checked, seed)) == header.checksum


def _group_checksum(sequence: int, payload_bytes: int, position: int, seed: int) -> int:
    return zlib.crc32(_GROUP_CHECKED.pack(position, sequence, payload_bytes), seed)


class Segment(msgspec.Struct, frozen=True):
    """A segment file that belongs to the log."""

    number: int
    path: str
    bytes: int


class Tail(msgspec.Struct, frozen=True):
    """The end of the log in a segment."""

    position: int
    next_sequence: int
    last_group: int | None
    """Start of the last group, None when the segment has none."""
    torn_bytes: int | None = None
    """None when the end is clean."""


def segment_path(directory: str, number: int) -> str:
    return f"{directory}/{number:016x}.seg"


class _Output:
    """The newest segment's file; opened and used by the worker only."""

    def __init__(self) -> None:
        self.file: File | None = None

    def write(self, position: int, data: bytes) -> None:
        assert self.file is not None
        self.file.write_at(position, data)

    def sync(self) -> None:
        assert self.file is not None
        self.file.sync()

    def close(self) -> None:
        if self.file is not None:
            self.file.close()
            self.file = None


class JournalWriter:
    """Appends groups to the newest segment and creates new ones; never writes to a segment of an earlier process.

    New space is filled with zeros ahead of small groups, and old segments are reused, so their syncs change no file
    system metadata. A sector of zeros follows the last group, to tell a clean end from a torn one.
    """

    def __init__(
        self,
        files: FileSystem,
        directory: str,
        *,
        node_id: str,
        disk_id: str,
        segment_bytes: int,
        segments: list[Segment],
        tail: Tail,
    ) -> None:
        self._files = files
        self._directory = directory
        self.node_id = node_id
        self.disk_id = disk_id
        self._segment_bytes = segment_bytes
        self._segments = segments
        self._position = tail.position
        self._next_sequence = tail.next_sequence
        self._output: _Output | None = None
        self.group_bytes = 0
        """The size of the group that was appended last."""
        self._spare_bytes = _file_bytes(files, f"{directory}/{SPARE_NAME}")

    @property
    def bytes_on_disk(self) -> int:
        return sum(segment.bytes for segment in self._segments) + self._spare_bytes

    @property
    def numbers(self) -> range:
        """The segments of the log, including one that a running sync creates."""
        return range(self._segments[0].number, self._segments[-1].number + 1) if self._segments else range(0)

    @property
    def end(self) -> tuple[int, int]:
        """The segment and the position after the last group."""
        return self.numbers.stop - 1, self._position

    def seed(self, number: int) -> int:
        """The start value of all checksums in the segment."""
        return segment_seed(number, self.node_id, self.disk_id)

    def append(
        self, records: Sequence[JournalRecord], *, term: int, vote: str, first_index: int
    ) -> tuple[list[Action], int, list[int]]:
        """The steps that make the records durable, and the records' segment and positions.

        Term, vote and first index are those after all earlier groups.
        """
        steps: list[Action] = []
        size = GROUP_HEADER_BYTES + sum(RECORD_HEADER_BYTES + len(record.body) for record in records)
        if self._output is None or self._position + size > self._segment_bytes:
            steps += self._begin_segment(term=term, vote=vote, first_index=first_index)
        output = self._output
        assert output is not None
        current = self._segments[-1]
        data, positions = encode_group(self._next_sequence, records, self._position, self.seed(current.number))
        end = self._position + len(data)
        zeros = SECTOR_BYTES
        if end + zeros > current.bytes:
            prefilled = min(current.bytes + self._segment_bytes // _PREFILLS_PER_SEGMENT, self._segment_bytes)
            zeros = max(align(prefilled) - end, zeros) if size < _LARGE_GROUP_BYTES else zeros
            self._segments[-1] = Segment(current.number, current.path, end + zeros)
        steps += [partial(output.write, self._position, data + bytes(zeros)), output.sync]
        self._position, self.group_bytes = end, size
        self._next_sequence += 1
        return steps, current.number, positions

    def replace(
        self, records: Sequence[JournalRecord], *, term: int, vote: str, first_index: int
    ) -> tuple[list[Action], int, list[int]]:
        """Like `append`, but the records are the whole log. Their segment is renamed into place once it is durable."""
        number = self.numbers.stop + 1
        header = SegmentHeader(number, self.node_id, self.disk_id, term, vote, first_index, 0, self._next_sequence)
        start = encode_segment_header(header)
        group, positions = encode_group(self._next_sequence, records, len(start), self.seed(number))
        path, data = segment_path(self._directory, number), start + group
        former, self._output = self._output, _Output()
        steps: list[Action] = [] if former is None else [former.close]
        steps.append(partial(_create, self._files, self._directory, path, data, self._output, use_spare=False))
        self._segments.append(Segment(number, path, len(data) + SECTOR_BYTES))
        self._position = len(data)
        self._next_sequence += 1
        return steps, number, positions

    def remove_before(
        self, number: int | None, *, may_reuse: bool = True
    ) -> tuple[list[Action], list[Action], list[int]]:
        """Give up the segments below `number` (None: all but the newest); return (recycling, cleanup, their numbers).

        Recycling makes one of them the spare, and must precede the next group. Cleanup deletes the others at any later
        time: that takes half a second for each GiB, which no commit should wait for.
        """
        limit = self._segments[-1].number if number is None else number
        if self._segments[0].number >= limit:
            return [], [], []
        removed = [segment for segment in self._segments if segment.number < limit]
        self._segments = [segment for segment in self._segments if segment.number >= limit]
        recycling: list[Action] = []
        cleanup: list[Action] = []
        sync_names = partial(self._files.sync_directory, self._directory)
        for segment in removed:
            is_usual_size = self._segment_bytes // 2 <= segment.bytes <= self._segment_bytes * 2
            if may_reuse and is_usual_size and not self._spare_bytes:
                self._spare_bytes = segment.bytes
                recycling = [partial(self._files.rename, segment.path, f"{self._directory}/{SPARE_NAME}"), sync_names]
            else:
                cleanup.append(partial(self._files.remove_file, segment.path))
        return recycling, [*cleanup, sync_names] if cleanup else [], [segment.number for segment in removed]

    def close(self) -> None:
        """Release the file, without a sync."""
        if self._output is not None:
            self._output.close()

    def _begin_segment(self, *, term: int, vote: str, first_index: int) -> list[Action]:
        header = SegmentHeader(
            number=self._segments[-1].number + 1 if self._segments else 1,
            node_id=self.node_id,
            disk_id=self.disk_id,
            term=term,
            vote=vote,
            first_index=first_index,
            previous_end=self._position,
            first_sequence=self._next_sequence,
        )
        data = encode_segment_header(header)
        path = segment_path(self._directory, header.number)
        former, self._output = self._output, _Output()
        steps: list[Action] = [] if former is None else [former.close]
        use_spare = self._spare_bytes > 0
        steps.append(partial(_create, self._files, self._directory, path, data, self._output, use_spare=use_spare))
        self._segments.append(Segment(header.number, path, max(len(data) + SECTOR_BYTES, self._spare_bytes)))
        self._spare_bytes = 0
        self._position = len(data)
        return steps


def _create(files: FileSystem, directory: str, path: str, data: bytes, output: _Output, *, use_spare: bool) -> None:
    source = f"{directory}/{SPARE_NAME}" if use_spare else path + TEMPORARY_SUFFIX
    output.file = files.open_file(source, create=True)
    if not use_spare:
        output.file.truncate(0)
    output.write(0, data + bytes(SECTOR_BYTES))
    output.sync()
    files.rename(source, path)
    files.sync_directory(directory)


def _file_bytes(files: FileSystem, path: str) -> int:
    if not files.exists(path):
        return 0
    file = files.open_file(path)
    try:
        return file.size()
    finally:
        file.close()
