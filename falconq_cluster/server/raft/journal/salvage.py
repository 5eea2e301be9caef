"""Rewrites the journal of a stopped node whose damaged part is no longer needed (P27).

Everything up to the last damage is given up. What follows it is a suffix of the log. That suffices if it holds the
store's last entry, and if it also says what the term and the vote are, since a damaged group may have changed them.
"""

from contextlib import closing

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.raft.journal import segments as fmt
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.journal.recovery import (
    GroupDamageError,
    Recovery,
    Replay,
    SegmentReader,
    read_header,
    segments_of_the_log,
)
from falconq_cluster.server.raft.journal.segments import Segment, Tail, segment_path
from falconq_cluster.server.raft.journal.table import EntryTable
from falconq_cluster.server.storage.files import FileSystem


def salvage(
    files: FileSystem, directory: str, *, node_id: str, disk_id: str, stored: tuple[int, int], needs_vote: bool
) -> bool:
    """Returns whether the journal has been rewritten. Otherwise, no file has changed.

    `stored` is the index and term of the last entry that the store has durably. `needs_vote` is false if no other
    member can rely on this node's vote. Raises: CorruptionError, ConfigurationError, OSError.
    """
    suffix = _Suffix(files, directory, node_id, disk_id)
    recovery = suffix.read()
    replay, (index, term) = recovery.replay, stored
    if replay.table.term_if_held(index) != term or (needs_vote and not suffix.knows_vote):
        return False
    if not suffix.knows_vote:
        replay.term, replay.vote = max(replay.term, replay.table.term(replay.table.last_index)), node_id
    journal = Journal.of(files, directory, recovery, node_id=node_id, disk_id=disk_id, segment_bytes=1024 * 1024)
    try:
        journal.rewrite(index)
        while journal.is_dirty:
            job = journal.begin_sync()
            for step in job.steps + job.cleanup:
                step()
            journal.end_sync(job)
    finally:
        journal._destroy()  # This is PySyncObj's name for closing.
    return True


class _Suffix:
    """Replays the records after the last damage."""

    def __init__(self, files: FileSystem, directory: str, node_id: str, disk_id: str) -> None:
        self._files = files
        self._directory = directory
        self._names = {"node_id": node_id, "disk_id": disk_id}
        self._replay = Replay(EntryTable(0))
        self._number = 0
        self.knows_vote = False
        """Whether the replay's term and vote were written after the last damage."""

    def read(self) -> Recovery:
        numbers, leftovers = segments_of_the_log(self._files, self._directory)
        headers: list[tuple[fmt.SegmentHeader, int]] = []
        for number in numbers:
            try:
                headers.append(read_header(self._files, self._directory, number, **self._names))
            except CorruptionError:
                headers.clear()
        tail = Tail(0, 1, None)
        for at, (header, start) in enumerate(headers, 1):
            tail = self._read_segment(header, start, headers[at][0].previous_end if at < len(headers) else None)
        segments = [Segment(number, segment_path(self._directory, number), 0) for number in numbers]
        return Recovery(self._replay, segments, tail, leftovers)

    def _read_segment(self, header: fmt.SegmentHeader, start: int, end: int | None) -> Tail:
        self._replay.term, self._replay.vote, self.knows_vote = header.term, header.vote, True
        self._number, path = header.number, segment_path(self._directory, header.number)
        with closing(self._files.open_file(path)) as file:
            reader = SegmentReader(file, path, fmt.segment_seed(header.number, **self._names))
            group: tuple[int, int] | None = (start, header.first_sequence)
            while group is not None and (end is None or group[0] <= end):
                try:
                    return reader.read(*group, end, self._apply)
                except GroupDamageError as damage:
                    self._replay.table.truncate(0)
                    self.knows_vote = False
                    group = reader.find_group(damage.position)
        assert end is not None, "damage in the last segment is reported only if a group follows it"
        return Tail(end, header.first_sequence, None)

    def _apply(self, record: fmt.JournalRecord, position: int) -> None:
        self._replay.apply(self._number, record, position)
        self.knows_vote |= record.kind == fmt.META
