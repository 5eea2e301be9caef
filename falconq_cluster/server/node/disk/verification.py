"""Verification of a stopped node's data: all of it is read, and nothing is written to its directory.

Rules:
- Anything that would make a node refuse to start is a problem, and so is damage that it would only find later.
- A torn end of the journal is not a problem: a kill or a power loss leaves one, and nothing in it was acknowledged.
- References between stored rows are checked only if every key-value pair is readable. Otherwise one damaged table would
  look like many mistakes.
"""

import itertools
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from falconq_cluster.common.errors import REPAIR_STORE, REPLACE_DATA, ConfigurationError, CorruptionError
from falconq_cluster.server.machine.commands.codec import CommandError, decode_entry, split_command
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.keys import TABLES
from falconq_cluster.server.machine.format.pairs import name_of, read_pair
from falconq_cluster.server.machine.legacy import is_legacy_entry, is_legacy_meta
from falconq_cluster.server.machine.machine import NO_OP, Machine, read_version
from falconq_cluster.server.machine.state.invariants import broken
from falconq_cluster.server.machine.state.references import References
from falconq_cluster.server.machine.versions import require_readable
from falconq_cluster.server.node.node import refuse_lost_journal
from falconq_cluster.server.raft.journal.recovery import recover
from falconq_cluster.server.raft.membership.disk_identity import FILE_NAME, read_identity
from falconq_cluster.server.raft.repair.notes import DamageNotes
from falconq_cluster.server.raft.replica import read_generations, refuse_gap
from falconq_cluster.server.raft.snapshots.backup import refuse_unfinished
from falconq_cluster.server.raft.snapshots.legacy import UNCONVERTED, UNFINISHED_FILE
from falconq_cluster.server.raft.snapshots.offline import RESTORE_FILE
from falconq_cluster.server.raft.snapshots.transfer import KEY_SPACE_END
from falconq_cluster.server.storage.lock import DirectoryLock
from falconq_cluster.server.storage.reading import ReadingFileSystem, open_for_reading
from falconq_cluster.server.storage.store import Store, StoreDamageError

PROBLEMS_SHOWN_MAX = 1000
PROGRESS_BYTES = 1024 * 1024
"""Progress is reported after every this many bytes of reading."""

Progress = Callable[[str, int, int], None]
"""The callback gets the part ("journal" or "store"), the bytes read so far, and the part's size on disk."""


class Verified(msgspec.Struct, rename="camel"):
    """What a data directory holds, and what is wrong with it."""

    node: str = ""
    """Empty for a restored backup that no node has started with."""
    first_index: int = 0
    """The journal has the entries from `first_index` to `last_index`. Both are 0 if it is empty."""
    last_index: int = 0
    applied_index: int = 0
    """Last entry in the store."""
    pairs_count: int = 0
    torn_end: str = ""
    """The file and position of an incomplete last write in the journal, which the next start cuts off.

    It is empty if there is none.
    """
    problems_count: int = 0
    problems: list[str] = []
    """The first `PROBLEMS_SHOWN_MAX` problems. Each begins with its file, or its key in the store."""

    def add(self, problem: object) -> None:
        """Note a problem."""
        self.problems_count += 1
        if self.problems_count <= PROBLEMS_SHOWN_MAX:
            self.problems.append(str(problem))


def verify(data_dir: Path, progress: Progress) -> Verified:
    """Reads the data of a stopped node, or of a restored backup.

    Raises: ConfigurationError (no node, or it runs, or only a later release reads its data), PermissionError.
    """
    if not data_dir.is_dir():
        raise ConfigurationError(f"{data_dir} is not a directory: name the data directory of a stopped node")
    with DirectoryLock(data_dir, is_for_reading=True):
        return _Verification(str(data_dir), progress).run()


class _Verification:
    def __init__(self, data_dir: str, progress: Progress) -> None:
        self._data_dir = data_dir
        self._files = ReadingFileSystem()
        self._progress = progress
        self._found = Verified()
        self._disk_id = ""
        """The disk id of the journal. It is empty until the journal has been read."""

    def run(self) -> Verified:
        steps = (self._check_notes, self._check_journal, self._check_store)
        for step in steps:
            try:
                step()
            except PermissionError:
                raise
            except (CorruptionError, OSError) as error:
                self._found.add(error)
        self._found.problems = [
            each.replace(REPLACE_DATA, REPAIR_STORE) if each.startswith(f"{self._data_dir}/store/") else each
            for each in self._found.problems
        ]
        return self._found

    def _check_notes(self) -> None:
        """Reports the marker files that would prevent a start, or make the node begin a repair."""
        notes = DamageNotes(self._files, self._data_dir)
        if (note := notes.read()) is not None:
            self._found.add(f"{notes.path}: {note.finding}")
        try:
            refuse_unfinished(self._files, self._data_dir)
        except ConfigurationError as error:
            self._found.add(error)

    def _check_journal(self) -> None:
        identity = read_identity(self._files, self._data_dir)
        if identity is None:
            if self._files.exists(f"{self._data_dir}/{RESTORE_FILE}"):
                return
            message = f"{self._data_dir} holds no node (there is no {FILE_NAME} in it): name that of a stopped node"
            raise ConfigurationError(message)
        self._found.node = identity.node_id
        directory = f"{self._data_dir}/journal"
        recovery = recover(
            self._files,
            directory,
            node_id=identity.node_id,
            disk_id=identity.disk_id,
            cache_bytes=0,
            watch=_Entries(directory, self._found, self._progress),
            is_for_reading=True,
        )
        table, torn = recovery.replay.table, recovery.recovered
        terms = [table.term(index) for index in range(table.first_index, table.last_index + 1)] if len(table) else []
        for number, (before, after) in enumerate(itertools.pairwise([*terms, recovery.replay.term])):
            if after < before:
                self._found.add(
                    f"{directory}: term {after} follows entry {table.first_index + number} of term {before}"
                )
        self._found.first_index, self._found.last_index = table.first_index, table.last_index
        self._disk_id = identity.disk_id
        if torn.file is not None:
            self._found.torn_end = f"{torn.file} at byte {torn.position}"

    def _check_store(self) -> None:
        directory = f"{self._data_dir}/store"
        generation, _ = read_generations(self._files, directory)
        path = f"{directory}/{generation}"
        with open_for_reading(path) as store:
            with suppress(CorruptionError):  # The scan of all pairs below reports where the damage is.
                require_readable(read_version(store))
                if is_legacy_meta(store.get(keys.META)) or self._files.exists(f"{self._data_dir}/{UNFINISHED_FILE}"):
                    raise ConfigurationError(f"{self._data_dir} {UNCONVERTED}")
            pairs = _Pairs(store, path, self._found, self._progress)
            if not pairs.check():
                return
            try:
                # The scan above misses a damaged Bloom filter, because LevelDB ignores that.
                for _step in store.check():
                    pass
            except StoreDamageError as error:
                self._found.add(str(error).replace(error.path, path))
            try:
                machine = Machine.load(store)
            except LookupError as error:
                raise CorruptionError(f"{path}: what the pairs refer to is missing: {error!r}") from error
        self._found.applied_index = machine.applied_index
        for problem in broken(machine.state):
            self._found.add(f"{path}: {problem}")
        if self._disk_id:
            refuse_lost_journal(self._found.last_index, machine, self._disk_id)
        if self._found.first_index:
            refuse_gap(self._found.first_index, machine.applied_index)


class _Entries:
    """Checks that each entry can be decoded, as the journal is read."""

    def __init__(self, directory: str, found: Verified, progress: Progress) -> None:
        self._directory = directory
        self._found = found
        self._progress = progress
        self._bytes = sum(path.stat().st_size for path in Path(directory).glob("*.seg"))
        self._read_bytes = self._shown_bytes = 0

    def appended(self, index: int, entry: bytes) -> None:
        self._read_bytes += len(entry)
        if self._read_bytes - self._shown_bytes >= PROGRESS_BYTES:
            self._shown_bytes = self._read_bytes
            self._progress("journal", self._read_bytes, self._bytes)
        try:
            # Legacy entries stay in the journal until their segment is removed.
            if entry != NO_OP and not is_legacy_entry(entry):
                split_command(decode_entry(entry)[2])
        except CommandError as error:
            self._found.add(f"{self._directory}: entry {index}: {error}")

    def truncated(self, index: int) -> None:
        """Does nothing, because `appended` has already checked the entries that were cut off."""


class _Pairs:
    """Reads each pair of a store."""

    def __init__(self, store: Store, path: str, found: Verified, progress: Progress) -> None:
        self._store = store
        self._path = path
        self._found = found
        self._progress = progress
        self._bytes = store.approximate_bytes(b"", KEY_SPACE_END)
        self._unseen_bytes = 0
        self._references: References | None = None
        """Checks the references between rows. It becomes None once any key-value pair is unreadable."""

    def check(self) -> bool:
        """Whether every pair is readable."""
        with suppress(CorruptionError):  # The scan of all pairs below reports where the damage is.
            self._references = References(self._store)
        # Each kind of key is scanned separately, because a scan can't continue after a damaged table.
        bounds = [b"", *sorted(TABLES)[1:], KEY_SPACE_END]
        for start, stop in itertools.pairwise(bounds):
            self._check_range(start, stop)
        if self._references is None:
            return False
        for problem in self._references.end():
            self._found.add(f"{self._path}: {problem}")
        return True

    def _check_range(self, start: bytes, stop: bytes) -> None:
        key = start
        try:
            for key, value in self._store.scan(start, stop):
                self._found.pairs_count += 1
                self._count(key, len(value))
                for problem in self._problems(key, value):
                    self._found.add(f"{self._path}: {name_of(key)}: {problem}")
        except CorruptionError:
            self._references = None
            self._found.add(f"{self._path}: a table is damaged after {name_of(key)}")

    def _problems(self, key: bytes, value: bytes) -> Iterator[str]:
        try:
            row = read_pair(key, value)
        except CorruptionError as error:
            self._references = None
            yield str(error)
            return
        if self._references is not None:
            yield from self._references.see(key, row)

    def _count(self, key: bytes, size: int) -> None:
        self._unseen_bytes += size
        if self._unseen_bytes >= PROGRESS_BYTES:
            self._unseen_bytes = 0
            self._progress("store", self._store.approximate_bytes(b"", key), self._bytes)
