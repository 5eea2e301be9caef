"""The journal stores the Raft log, term and vote, which back this node's acknowledgements and votes.

Rules:
- A change is in memory at once, and durable after the sync that took it (P2).
- At most one sync runs at a time; later changes wait for the next (P3).
- `synced_index` never covers an entry that could be lost.
- After a failed step the object is unusable, and the process must stop.
- Only `SyncJob.steps`, `SyncJob.cleanup` and the steps of `checks` run off the loop.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import overload

from pysyncobj.journal import Journal as JournalInterface

from falconq_cluster.server.raft.aliases import alias
from falconq_cluster.server.raft.journal import segments as fmt
from falconq_cluster.server.raft.journal.recovery import Recovered, Recovery, check_segment, corruption, recover
from falconq_cluster.server.raft.journal.segments import Action, JournalWriter, segment_path
from falconq_cluster.server.raft.journal.table import EntryTable, LogWatch
from falconq_cluster.server.storage.files import File, FileSystem

Entry = tuple[bytes, int, int]
"""(command, index, term), as PySyncObj has it."""

_OPEN_READERS_MAX = 32


@dataclass(slots=True)
class SyncJob:
    """The disk work of one sync, which writes all pending records as one group."""

    steps: list[Action]
    """Run in order, in a worker thread; after an OSError the process must stop."""
    last_index: int
    """The last index that the sync makes durable; lowered when the log is truncated meanwhile."""
    cleanup: list[Action]
    """Removes old segments. It runs after `steps` have succeeded, and later syncs need not wait for it."""
    is_rewrite: bool = False


class Journal(JournalInterface):
    """The log from `first_index` to `last_index`; positions in PySyncObj's methods count from its first entry."""

    first_index: int = alias("_table.first_index")
    last_index: int = alias("_table.last_index")
    """Both are 0 while the log is empty."""
    synced_index: int = alias("_synced_index")
    """The last index that is durable on this disk."""
    group_bytes: int = alias("_writer.group_bytes")
    """How many bytes the latest sync has appended."""

    def __init__(self, files: FileSystem, directory: str, writer: JournalWriter, recovery: Recovery) -> None:
        self.recovered: Recovered = recovery.recovered
        self._files = files
        self._directory = directory
        self._writer = writer
        self._table: EntryTable = recovery.replay.table
        self._term = recovery.replay.term
        self._vote = recovery.replay.vote
        self._synced_index = self._table.last_index
        self._pending: list[fmt.JournalRecord] = []
        self._job: SyncJob | None = None
        self._is_rewrite_pending = False
        """Whether the pending records are the whole log."""
        self._is_held = False
        """Whether all commands stay in memory, because a rewrite has not been synced yet."""
        self._written = (self._term, self._vote, self._table.first_index)
        """Term, vote and first index after all groups written so far."""
        self._synced_end = writer.end
        self._first: Entry | None = None
        self._readers: dict[int, File] = {}
        """Segment number -> file, least recently used first; the worker has its own, so no file is shared."""

    @classmethod
    def open(
        cls,
        files: FileSystem,
        directory: str,
        *,
        node_id: str,
        disk_id: str,
        segment_bytes: int = 16 * 1024 * 1024,
        cache_bytes: int = 64 * 1024 * 1024,
        watch: LogWatch | None = None,
    ) -> Journal:
        """Recover the log, all of it durable when this returns; `recovered` describes a removed torn tail.

        `watch` sees the recovered entries, then every append and truncation.

        Raises: CorruptionError, ConfigurationError (another node's journal), OSError.
        """
        files.make_directory(directory)
        files.sync_directory(directory.rpartition("/")[0] or ".")
        recovery = recover(files, directory, node_id=node_id, disk_id=disk_id, cache_bytes=cache_bytes, watch=watch)
        for path in recovery.leftovers:
            files.remove_file(path)
        files.sync_directory(directory)
        return cls.of(files, directory, recovery, node_id=node_id, disk_id=disk_id, segment_bytes=segment_bytes)

    @classmethod
    def of(
        cls, files: FileSystem, directory: str, recovery: Recovery, *, node_id: str, disk_id: str, segment_bytes: int
    ) -> Journal:
        """The journal that goes on from this recovery."""
        writer = JournalWriter(
            files,
            directory,
            node_id=node_id,
            disk_id=disk_id,
            segment_bytes=segment_bytes,
            segments=recovery.segments,
            tail=recovery.tail,
        )
        return cls(files, directory, writer, recovery)

    @property
    def last_term(self) -> int:
        return self._table.term_if_held(self._table.last_index) or 0

    @property
    def is_dirty(self) -> bool:
        """Whether there are changes that no sync has taken yet."""
        return bool(self._pending)

    @property
    def is_syncing(self) -> bool:
        return self._job is not None

    @property
    def bytes_on_disk(self) -> int:
        return self._writer.bytes_on_disk

    def term_at(self, index: int) -> int | None:
        """The entry's term, None when the log does not hold the entry."""
        return self._table.term_if_held(index)

    def entries(self, first: int, last: int, *, bytes_max: int | None = None) -> list[Entry]:
        """The entries that the log holds with first <= index <= last, up to the one that reaches `bytes_max`.

        Raises: CorruptionError, OSError.
        """
        table = self._table
        if first == last:
            return [] if table.term_if_held(first) is None else [self._entry(first)]
        wanted = range(max(first, table.first_index), min(last + 1, table.first_index + len(table)))
        if bytes_max is None:
            return [self._entry(index) for index in wanted]
        found, size = [], 0
        for index in wanted:
            found.append(self._entry(index))
            size += len(found[-1][0])
            if size >= bytes_max:
                break
        return found

    def restart_at(self, index: int, term: int) -> None:
        """Replace the log with the last entry of a snapshot up to `index`; term and vote stay."""
        self._table.truncate(0)
        self._table.append(index, term, fmt.BASE_COMMAND)
        self._pending.append(fmt.JournalRecord(fmt.BASE, index, term, fmt.BASE_COMMAND))
        self._limit_synced(0)
        # The snapshot covers the earlier entries, so a commit index clamped to this one stays in range.
        self._synced_index = index - 1

    def cut_front(self, index: int) -> None:
        """Drop the entries before `index`; segments without entries are removed after the next sync."""
        assert index <= self.last_index, f"cut at {index} after the last entry {self.last_index}"
        if index > self.first_index:
            self._table.cut(index)
            self._pending.append(fmt.JournalRecord(fmt.CUT, index, 0, b""))

    def rewrite(self, flushed_index: int) -> None:
        """Let the next sync replace all segments by one, without the entries that the store has durably (P27).

        A crash leaves either all old segments or the whole new one.
        Raises: CorruptionError or OSError if a later entry can't be read. Nothing has changed then.
        """
        base = min(flushed_index, self.last_index)
        later = self.entries(base + 1, self.last_index)
        records = [fmt.JournalRecord(fmt.ENTRY, index, term, command) for command, index, term in later]
        if (term := self.term_at(base)) is not None:
            records.insert(0, fmt.JournalRecord(fmt.BASE, base, term, fmt.BASE_COMMAND))
            self._table.cut(base)
        self._table.hold([record.body for record in records])
        self._pending, self._first = records, None
        self._written = (self._term, self._vote, self.first_index)
        self._is_rewrite_pending = self._is_held = True
        self.touch()

    def release(self, index: int) -> None:
        """Let the commands before `index` leave memory. They can still be read, from the disk."""
        self._table.released_before = index

    def touch(self) -> None:
        """Write term and vote again with the next sync, to test the disk although nothing changed."""
        self._pending.append(fmt.JournalRecord(fmt.META, 0, self._term, self._vote.encode()))

    def begin_sync(self) -> SyncJob:
        """Take all pending changes; the caller runs the steps and then calls `end_sync`."""
        assert self._job is None, "one sync at a time"
        assert self._pending, "nothing to sync"
        records, self._pending = self._pending, []
        term, vote, first_index = self._written
        is_rewrite, self._is_rewrite_pending = self._is_rewrite_pending, False
        write = self._writer.replace if is_rewrite else self._writer.append
        steps, segment, positions = write(records, term=term, vote=vote, first_index=first_index)
        for record, position in zip(records, positions, strict=True):
            if record.kind in (fmt.ENTRY, fmt.BASE):
                self._table.set_place(record.number, segment, position)
        self._written = (self._term, self._vote, self.first_index)
        oldest = self._table.place(self.first_index).segment if len(self._table) else None
        recycling, cleanup, removed = self._writer.remove_before(oldest, may_reuse=not is_rewrite)
        for number in removed:
            self._close_reader(number)
        self._job = SyncJob(steps + recycling, self.last_index, cleanup, is_rewrite)
        return self._job

    def end_sync(self, job: SyncJob) -> None:
        """Mark the job's entries as durable, once all its steps have succeeded."""
        assert job is self._job, "not the sync that is running"
        self._job = None
        self._synced_end = self._writer.end
        self._synced_index = max(self._synced_index, job.last_index)
        if job.is_rewrite:
            self._is_held = self._is_rewrite_pending
            # Recovery takes damage in the last group for a torn write, and drops it. This group holds the whole log, so
            # another group is written after it.
            self.touch()
        if not self._is_held:
            self._table.evict(self._synced_index)

    def checks(self) -> dict[int, Iterator[int]]:
        """For each segment, the blocking steps that verify what is synced now. They may run in another thread.

        A step's error indicates damage only if `has_segment` is still true afterwards.
        """
        (last, end), writer = self._synced_end, self._writer
        names = {"node_id": writer.node_id, "disk_id": writer.disk_id}
        return {
            number: check_segment(self._files, self._directory, number, end if number == last else None, **names)
            for number in range(writer.numbers.start, last + 1)
        }

    def has_segment(self, number: int) -> bool:
        """Whether the segment belongs to the log. Others are deleted or overwritten."""
        return number in self._writer.numbers

    # The interface that PySyncObj calls.

    def add(self, command: bytes, idx: int, term: int) -> None:
        self._table.append(idx, term, command)
        self._pending.append(fmt.JournalRecord(fmt.ENTRY, idx, term, command))
        if not self._is_held:
            self._table.evict(self._synced_index)

    def clear(self) -> None:
        self._drop_from(0)

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803 - PySyncObj's name
        if entryFrom < len(self):
            self._drop_from(entryFrom)

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803 - PySyncObj's name
        if entryTo < len(self):
            self.cut_front(self.first_index + entryTo)
        else:
            self._drop_from(0)

    @overload
    def __getitem__(self, item: int) -> Entry: ...

    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...

    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        if item == 0 and self._table.first_index:
            # The first entry is kept separately: PySyncObj reads it before each message to a follower, and it is the
            # first that the cache evicts.
            if self._first is None or self._first[1] != self._table.first_index:
                self._first = self._entry(self._table.first_index)
            return self._first
        held = self._indexes()[item]
        if isinstance(held, int):
            return self._entry(held)
        return [self._entry(index) for index in held]

    def __iter__(self) -> Iterator[Entry]:
        return (self._entry(index) for index in self._indexes())

    def __len__(self) -> int:
        return len(self._table)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803 - PySyncObj's name
        """Ignored: a stored commit index may exceed the log (S8); the driver derives it from the store."""

    def getRaftCommitIndex(self) -> int:  # noqa: N802 - PySyncObj's name
        return 1

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803 - PySyncObj's name
        vote = votedForNodeId or ""
        if (term, vote) != (self._term, self._vote):
            self._term, self._vote = term, vote
            self._pending.append(fmt.JournalRecord(fmt.META, 0, term, vote.encode()))

    def getCurrentTerm(self) -> int:  # noqa: N802 - PySyncObj's name
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802 - PySyncObj's name
        return self._vote or None

    def _destroy(self) -> None:
        """Release the files; pending changes are lost."""
        self._writer.close()
        for number in list(self._readers):
            self._close_reader(number)

    def _indexes(self) -> range:
        first = self._table.first_index
        return range(first, first + len(self._table))

    def _drop_from(self, position: int) -> None:
        """Drop the entries from this position on; after position 0 the next entry may have any index."""
        if len(self._table) == 0:
            return
        index = self.first_index + position
        self._table.truncate(index)
        self._pending.append(fmt.JournalRecord(fmt.TRUNCATE, index if position else 0, 0, b""))
        self._limit_synced(index - 1 if position else 0)

    def _limit_synced(self, index: int) -> None:
        """Lower the synced index to `index`, because later entries were dropped and unsynced ones may replace them."""
        self._first = None
        self._synced_index = min(self._synced_index, index)
        if self._job is not None:
            self._job.last_index = min(self._job.last_index, index)

    def _entry(self, index: int) -> Entry:
        command = self._table.cached(index)
        if command is None:
            command = self._read_command(index)
        return command, index, self._table.term(index)

    def _read_command(self, index: int) -> bytes:
        segment, position, command_bytes = self._table.place(index)
        data = self._reader(segment).read_at(position, fmt.RECORD_HEADER_BYTES + command_bytes)
        body = data[fmt.RECORD_HEADER_BYTES :]
        if len(body) == command_bytes:
            header = fmt.decode_record_header(data[: fmt.RECORD_HEADER_BYTES])
            if header.number == index and fmt.is_record_whole(header, body, position, self._writer.seed(segment)):
                return body
        path = segment_path(self._directory, segment)
        raise corruption(path, position, f"entry {index} was written here and is damaged")

    def _reader(self, number: int) -> File:
        file = self._readers.pop(number, None)
        if file is None:
            if len(self._readers) == _OPEN_READERS_MAX:
                self._close_reader(next(iter(self._readers)))
            file = self._files.open_file(segment_path(self._directory, number))
        self._readers[number] = file
        return file

    def _close_reader(self, number: int) -> None:
        file = self._readers.pop(number, None)
        if file is not None:
            file.close()
