"""Recovery of the journal from its segments, after a stop, a crash or a power loss.

Rules:
- A group is written only after the sync of the previous one, and a segment is created only after the previous segment's
  last sync (P3). So damage with a later segment or an intact group header behind it is corruption: recovery refuses.
- Damage in the last group is a torn tail: nothing in it was acknowledged, and it is cut after its last whole record.
- A length that was read is compared with the file's size before it is used.
"""

import re
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import msgspec

from falconq_cluster.common.errors import REPLACE_DATA, ConfigurationError, CorruptionError
from falconq_cluster.server.raft.journal import segments as fmt
from falconq_cluster.server.raft.journal.segments import TEMPORARY_SUFFIX, Segment, Tail, segment_path
from falconq_cluster.server.raft.journal.table import EntryTable, LogWatch
from falconq_cluster.server.storage.files import File, FileSystem

_SEGMENT_NAME = re.compile(r"([0-9a-f]{16})\.seg")
_READ_BYTES = 1024 * 1024
CACHED_BYTES_MAX = 4 * 1024 * 1024
"""The cache's limit during recovery.

Most recovered entries are applied already, and the allocator would never give back the memory of a full cache.
"""


class GroupDamageError(CorruptionError):
    """A group that was synced is damaged at `position`."""

    def __init__(self, path: str, position: int, what: str) -> None:
        super().__init__(str(corruption(path, position, what)))
        self.position = position


class Recovered(msgspec.Struct, frozen=True):
    """The torn tail that recovery cut, for the node's log; a flipped bit in the last group looks the same."""

    file: str | None = None
    position: int | None = None
    """End of the log in `file`; None when nothing was cut."""
    cut_bytes: int = 0
    """Bytes of the torn group after `position`, as far as its header shows."""


@dataclass(slots=True)
class Replay:
    """The log, term and vote after the records read so far."""

    table: EntryTable
    term: int = 0
    vote: str = ""
    required_index: int = 0
    """The log must hold this index; 0 while it is empty."""

    def apply(self, segment: int, record: fmt.JournalRecord, position: int) -> None:
        """Apply the record at this position. Raises: FormatError when it can't follow the earlier ones."""
        kind, number, term, body = record
        if kind == fmt.ENTRY:
            if len(self.table) and number != self.table.last_index + 1:
                raise fmt.FormatError(f"entry {number} follows entry {self.table.last_index}")
            self.table.append(number, term, body)
            self.table.set_place(number, segment, position)
            self.table.evict(number, CACHED_BYTES_MAX)
            self.required_index = self.required_index or number
        elif kind == fmt.TRUNCATE:
            self.table.truncate(number)
            self.required_index = self.required_index if number else 0
        elif kind == fmt.META:
            self.term, self.vote = term, body.decode()
        elif kind == fmt.BASE:
            self.table.truncate(0)
            self.table.append(number, term, body)
            self.table.set_place(number, segment, position)
            self.required_index = number
        elif kind == fmt.CUT:
            self.required_index = number
        else:
            raise fmt.FormatError(f"a record is of unknown kind {kind}")


class SegmentReader:
    """Reads the groups of one segment in order."""

    def __init__(self, file: File, path: str, seed: int) -> None:
        self._file = file
        self._path = path
        self._seed = seed
        self._size = file.size()
        self._window = b""
        self._window_start = 0

    def read(
        self,
        start: int,
        sequence: int,
        end: int | None,
        visit: Callable[[fmt.JournalRecord, int], None],
        *,
        bytes_max: int = sys.maxsize,
    ) -> Tail:
        """Visit each whole record with its position, from the group `sequence` at `start` up to `end`.

        `end` is None for the last segment, whose end is unknown. No group is begun after `bytes_max`.
        Raises: CorruptionError.
        """
        position = start
        last_group: int | None = None
        while position != end and position - start < bytes_max:
            header = fmt.decode_group_header(self._bytes(position, fmt.GROUP_HEADER_BYTES), position, self._seed)
            if header is None or header.sequence != sequence:
                return self._damaged(Tail(position, sequence, last_group), position, end)
            last_group = position
            sequence += 1
            payload_end = position + fmt.GROUP_HEADER_BYTES + header.payload_bytes
            stop = self._read_records(position + fmt.GROUP_HEADER_BYTES, payload_end, end, visit)
            if stop == end:
                position = stop
            elif stop != payload_end:
                torn = Tail(stop, sequence, last_group, min(payload_end, self._size) - stop)
                return self._damaged(torn, stop, end)
            else:
                position = fmt.align(payload_end)
        return Tail(position, sequence, last_group)

    def _read_records(
        self, position: int, payload_end: int, end: int | None, visit: Callable[[fmt.JournalRecord, int], None]
    ) -> int:
        """The position after the group's last whole record; `payload_end` when all are whole."""
        limit = min(payload_end, self._size)
        while position not in (payload_end, end):
            body_at = position + fmt.RECORD_HEADER_BYTES
            if body_at > limit:
                break
            header = fmt.decode_record_header(self._bytes(position, fmt.RECORD_HEADER_BYTES))
            if body_at + header.body_bytes > limit:
                break
            body = self._bytes(body_at, header.body_bytes)
            if not fmt.is_record_whole(header, body, position, self._seed):
                break
            try:
                visit(fmt.JournalRecord(header.kind, header.number, header.term, body), position)
            except (fmt.FormatError, UnicodeDecodeError) as error:
                raise corruption(self._path, position, str(error)) from error
            position = body_at + header.body_bytes
        return position

    def _damaged(self, tail: Tail, position: int, end: int | None) -> Tail:
        """The torn tail; raises CorruptionError when later data shows that the damaged group had been synced."""
        if end is not None:
            raise GroupDamageError(self._path, position, "a group that was synced is damaged")
        later = self.find_group(position)
        if later is not None:
            raise GroupDamageError(
                self._path, position, f"a group is damaged and a later one is whole, at byte {later[0]}"
            )
        if tail.torn_bytes is None and any(self._bytes(position, fmt.GROUP_HEADER_BYTES)):
            # A whole group is followed by zeros, so these bytes are of a group whose header is torn.
            return Tail(tail.position, tail.next_sequence, tail.last_group, fmt.GROUP_HEADER_BYTES)
        return tail

    def find_group(self, position: int) -> tuple[int, int] | None:
        """The first sector at or after `position` where a group begins, and that group's sequence number."""
        position = fmt.align(position)
        while position + fmt.GROUP_HEADER_BYTES <= self._size:
            data = self._bytes(position, fmt.GROUP_HEADER_BYTES)
            if (header := fmt.decode_group_header(data, position, self._seed)) is not None:
                return position, header.sequence
            # In a reused segment, most bytes lie after the last group. To scan them quickly, skip the sectors that
            # don't begin with the first byte of `GROUP_MAGIC`.
            firsts = self._window[position - self._window_start :: fmt.SECTOR_BYTES]
            found = firsts.find(fmt.GROUP_MAGIC[0], 1)
            position += fmt.SECTOR_BYTES * (found if found > 0 else max(1, len(firsts)))
        return None

    def _bytes(self, position: int, size: int) -> bytes:
        start = position - self._window_start
        if start < 0 or start + size > len(self._window):
            self._window = self._file.read_at(position, max(size, _READ_BYTES))
            self._window_start = position
            start = 0
        return self._window[start : start + size]


def corruption(path: str, position: int, what: str) -> CorruptionError:
    return CorruptionError(f"{path} at byte {position}: {what}; {REPLACE_DATA}")


class Recovery(msgspec.Struct, frozen=True):
    """The journal as recovery found it."""

    replay: Replay
    segments: list[Segment]
    """Ascending and contiguous; the last one ends at `tail`."""
    tail: Tail
    leftovers: list[str]
    """Paths of files that can be removed."""

    @property
    def recovered(self) -> Recovered:
        if self.tail.torn_bytes is None:
            return Recovered()
        return Recovered(self.segments[-1].path, self.tail.position, self.tail.torn_bytes)


def recover(
    files: FileSystem,
    directory: str,
    *,
    node_id: str,
    disk_id: str,
    cache_bytes: int,
    watch: LogWatch | None = None,
    is_for_reading: bool = False,
) -> Recovery:
    """Read the journal and make its last group durable, unless it is only read; `watch` sees its entries.

    Raises: CorruptionError; ConfigurationError when it is another node's or disk's; OSError.
    """
    numbers, leftovers = segments_of_the_log(files, directory)
    headers = [read_header(files, directory, number, node_id=node_id, disk_id=disk_id) for number in numbers]
    replay = Replay(EntryTable(cache_bytes, watch))
    segments: list[Segment] = []
    tail = Tail(0, 1, None)
    if headers:
        first = headers[0][0]
        replay.term, replay.vote, replay.required_index = first.term, first.vote, first.first_index
        tail = Tail(0, first.first_sequence, None)
    for at, (header, start) in enumerate(headers):
        path = segment_path(directory, header.number)
        end = headers[at + 1][0].previous_end if at + 1 < len(headers) else None
        if header.first_sequence != tail.next_sequence:
            raise corruption(path, 0, f"its groups begin with {header.first_sequence}, not {tail.next_sequence}")
        if end is not None and end < start:
            raise corruption(path, end, "the next segment says that this one ends within its header")
        file = files.open_file(path)
        try:
            reader = SegmentReader(file, path, fmt.segment_seed(header.number, node_id, disk_id))
            tail = reader.read(start, header.first_sequence, end, partial(replay.apply, header.number))
            if end is None and not is_for_reading:
                _make_durable(file, tail)
            segments.append(Segment(header.number, path, file.size()))
        finally:
            file.close()
    _check_whole(replay, segments)
    replay.table.cut(replay.required_index)
    return Recovery(replay, segments, tail, leftovers)


def check_segment(
    files: FileSystem, directory: str, number: int, end: int | None, *, node_id: str, disk_id: str
) -> Iterator[int]:
    """Verify a segment of a running node up to `end`, or up to where the next segment says that it ends (P26).

    Each step blocks, and yields the bytes that it has read. Raises: CorruptionError, ConfigurationError, OSError.
    """
    header, position = read_header(files, directory, number, node_id=node_id, disk_id=disk_id)
    if end is None:
        end = read_header(files, directory, number + 1, node_id=node_id, disk_id=disk_id)[0].previous_end
    path, sequence = segment_path(directory, number), header.first_sequence
    while position != end:
        file = files.open_file(path)
        try:
            reader = SegmentReader(file, path, fmt.segment_seed(number, node_id, disk_id))
            tail = reader.read(position, sequence, end, lambda _record, _at: None, bytes_max=_READ_BYTES // 2)
        finally:
            file.close()
        yield tail.position - position
        position, sequence = tail.position, tail.next_sequence


def segments_of_the_log(files: FileSystem, directory: str) -> tuple[list[int], list[str]]:
    """The numbers of the log's segments, and the paths of files left by a crash.

    Segments are removed from the front, and a power loss may undo some removals. So segments before a gap are
    leftovers; `required_index` shows after the replay whether one is missing.
    """
    numbers: list[int] = []
    leftovers: list[str] = []
    for name in files.list_directory(directory):
        match = _SEGMENT_NAME.fullmatch(name)
        if match:
            numbers.append(int(match[1], 16))
        elif name.endswith(TEMPORARY_SUFFIX):
            leftovers.append(f"{directory}/{name}")
    connected = [number for at, number in enumerate(numbers) if numbers[-1] - number == len(numbers) - 1 - at]
    leftovers += [segment_path(directory, number) for number in numbers if number not in connected]
    return connected, leftovers


def read_header(
    files: FileSystem, directory: str, number: int, *, node_id: str, disk_id: str
) -> tuple[fmt.SegmentHeader, int]:
    """Returns the header and its length.

    A segment gets its final file name only after its header is durable, so an incomplete header is corruption.
    """
    path = segment_path(directory, number)
    file = files.open_file(path)
    try:
        header, length = fmt.decode_segment_header(file.read_at(0, fmt.SEGMENT_HEADER_BYTES_MAX))
    except (fmt.FormatError, UnicodeDecodeError) as error:
        raise corruption(path, 0, str(error)) from error
    finally:
        file.close()
    if (header.node_id, header.disk_id) != (node_id, disk_id):
        raise ConfigurationError(
            f"{path} belongs to node {header.node_id!r} with disk {header.disk_id!r}, this is {node_id!r} with"
            f" {disk_id!r}; mount the data directory of this node"
        )
    if header.number != number:
        raise corruption(path, 0, f"the file holds segment {header.number}")
    return header, length


def _make_durable(file: File, tail: Tail) -> None:
    """Make the last group durable.

    Its process may have died before the sync, or because the sync failed. After a failed sync the page cache can hold
    pages that are marked as written but are not on disk, so the group is written again.
    """
    if tail.last_group is not None:
        file.write_at(tail.last_group, file.read_at(tail.last_group, tail.position - tail.last_group))
    if tail.torn_bytes is None:
        file.truncate(tail.position)
    file.sync()


def _check_whole(replay: Replay, segments: list[Segment]) -> None:
    table = replay.table
    required = replay.required_index
    if required and not (len(table) and table.first_index <= required <= table.last_index):
        held = f"{table.first_index} to {table.last_index}" if len(table) else "nothing"
        raise corruption(segments[0].path, 0, f"entry {required} is missing, the segments hold {held}: a file is gone")
