"""A node's store on LevelDB.

Rules:
- Writes are not synced. `open` removes LevelDB's own `*.log` files, which may have holes after a power loss: the
  remaining tables are a prefix of the writes, and the Raft journal replays the rest (P1).
- A data block is checked whenever it is read from disk. A table's index and filter are checked only when LevelDB opens
  it, so later damage there gives wrong results until `check` finds it (P26). That includes tables that have been merged
  since, if `watch_merges` is called regularly.
- LevelDB maps its tables into memory. If one shrinks or its disk fails while it is mapped, a read ends the process
  with SIGBUS. `open` finds a table that has lost its end.
- `flush` moves all earlier writes into tables, and raises when it cannot tell that it did.
- LevelDB's `LOG` and `MANIFEST` grow with every flush and compaction, and are renewed only when it is opened.
- LevelDB is closed only when no call into it runs and no iterator is open: it frees memory that they use.
"""

import errno
import os
import re
import threading
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import plyvel_next as plyvel

from falconq_cluster.common.errors import REPLACE_DATA, CorruptionError
from falconq_cluster.server.storage.empty_ranges import EmptyRanges
from falconq_cluster.server.storage.files import DIRECTORY_MODE
from falconq_cluster.server.storage.held import HeldTables
from falconq_cluster.server.storage.manifest import POINTER, check_manifest, current_manifest, refuse_hidden_records
from falconq_cluster.server.storage.store import StoreClosedError, StoreDamageError
from falconq_cluster.server.storage.tables import STEP_BYTES, FileDamageError, check_table

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from falconq_cluster.server.storage.store import Change

    Trouble = CorruptionError | OSError
    """A damaged table, or a failed read or write."""

WRITE_BUFFER_BYTES = 16 << 20
TABLE_BYTES = 2 << 20

_KEY_SPACE_END = b"\xff" * 32
"""No table contains this key, so a compaction of only this key just flushes the write buffer."""

_MARKER = b"\xff" * 31 + b"\xfe"
"""No stored key is as high as the keys with this prefix. `LevelStore.compact` says why they are deleted."""

_LEVEL0_MERGE = 4
"""With this many level-0 tables LevelDB starts to merge them."""
_LEVEL0_SLOWDOWN = 8
"""With this many level-0 tables LevelDB delays each write by 1 ms, and with 12 it blocks them: on the event loop."""
_LEVEL0_MARGIN = 2
"""The store is nearly behind this many level-0 tables before the slowdown."""
_LEVEL0_MIB = re.compile(rb"^ +0 +\d+ +(\d+)", re.MULTILINE)
"""The size of level 0 in the property `leveldb.stats`."""

_SLICE_KEY_BYTES = 32
"""A slice may end at a key that is this much longer than the end of its range, which may be a mere prefix."""

_ERROR_NUMBERS = sorted(errno.errorcode)

TABLE_SUFFIXES = (".ldb", ".sst")
_LISTED_TABLE = re.compile(rb"^ (\d+):(\d+)\[", re.MULTILINE)
"""The number and size of a table in the property `leveldb.sstables`."""
_LOST_TABLE = tuple(
    f"{suffix}: {os.strerror(number)}" for suffix in TABLE_SUFFIXES for number in (errno.EINVAL, errno.ENOENT)
)
"""How LevelDB's errors end for a read beyond the end of a table, and for a table that has vanished."""
_FLUSH_ATTEMPTS = 5
"""How often a flush is tried.

LevelDB may not have unlinked the log of a finished flush yet, and the next attempt waits until it has.
"""


def _ignore(_trouble: Trouble) -> None:
    """The default of `on_trouble`: the raised error is enough for the caller."""


class _Retired:
    """Replaces the library's object after `retire`; any use of it raises."""

    def __init__(self, path: str) -> None:
        self._path = path

    def __getattr__(self, name: str) -> Any:
        raise StoreClosedError(f"{self._path} is retired or closed")


def _backward(raw: Any, start: bytes, stop: bytes, *, include_value: bool) -> Iterator[Any]:
    """Yields a range in reverse, and steps only when it is asked for the next item.

    plyvel's own reversed iterator steps ahead at once. Most callers want only the last key, and that step would take
    them over all deleted keys before it.
    """
    raw.seek(stop)
    if raw.valid():
        raw.prev()
    else:
        raw.seek_to_last()
    while raw.valid() and (key := raw.key()) >= start:
        yield (key, raw.value()) if include_value else key
        raw.prev()


class _LevelReader:
    """The reading half of a store or snapshot. Each read may raise CorruptionError or OSError."""

    def __init__(self, path: str, source: Any, on_trouble: Callable[[Trouble], None]) -> None:
        self._path = path
        self._source = source
        self._on_trouble = on_trouble
        self._iterators: WeakSet[Any] = WeakSet()
        self._empty = EmptyRanges()

    def _translated(self, error: Exception) -> Exception:
        """The error to raise for one of the library's; damage and failed reads also go to `on_trouble`."""
        if isinstance(error, RuntimeError):  # The store was closed in the middle of a scan.
            return StoreClosedError(f"{self._path} is retired or closed")
        trouble = trouble_of(self._path, error)
        self._on_trouble(trouble)
        return trouble

    def get(self, key: bytes) -> bytes | None:
        try:
            value: bytes | None = self._source.get(key, verify_checksums=True)
        except plyvel.Error as error:
            raise self._translated(error) from error
        return value

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return self._scan(start, stop, reverse=reverse, include_value=True)

    def scan_keys(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        return self._scan(start, stop, reverse=reverse, include_value=False)

    def _scan(self, start: bytes, stop: bytes, *, reverse: bool, include_value: bool) -> Iterator[Any]:
        if start >= stop or self._empty.cover(start, stop):
            return iter(())
        iterator = self._iterator(start, stop, reverse=reverse, include_value=include_value)
        wanted = _backward(iterator, start, stop, include_value=include_value) if reverse else iterator
        return self._to_the_end(iterator, start, wanted)

    def _iterator(self, start: bytes, stop: bytes, *, reverse: bool, include_value: bool) -> Any:
        """The library's iterator, which sees the store as it is now. For a reversed scan, it is a raw one."""
        if reverse:
            iterator = self._source.raw_iterator(verify_checksums=True)
        else:
            iterator = self._source.iterator(start=start, stop=stop, include_value=include_value, verify_checksums=True)
        self._iterators.add(iterator)
        return iterator

    def _to_the_end(self, scanned: Any, start: bytes, wanted: Iterator[Any]) -> Iterator[Any]:
        """Yield the wanted items, and raise when the scan stopped early at a damaged block.

        plyvel reports such a block only at a later step: a seek to an existing key reports all damage met so far, and
        when the scan found nothing, only a raw iterator does.
        """
        try:
            first = next(wanted, None)
            if first is None:
                raw = self._source.raw_iterator(verify_checksums=True)
                raw.seek(start)
                self._empty.add(start, raw.key() if raw.valid() else None)
                raw.close()
                return
            yield first
            yield from wanted
            scanned.seek(start)
        except (plyvel.Error, RuntimeError) as error:
            raise self._translated(error) from error

    def retire(self) -> None:
        """End all reads and close their iterators: LevelDB must have none left when it is closed."""
        self._source = _Retired(self._path)
        self._empty.clear()
        for iterator in list(self._iterators):
            iterator.close()
        self._iterators.clear()


class LevelSnapshot(_LevelReader):
    """Implements `StoreSnapshot`."""

    def __init__(
        self,
        path: str,
        snapshot: Any,
        on_trouble: Callable[[Trouble], None],
        check_indexes: Callable[[], Iterator[int]],
    ) -> None:
        super().__init__(path, snapshot, on_trouble)
        self._snapshot = snapshot
        self._check_indexes = check_indexes
        self.is_open = True

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        pairs = super().scan(start, stop, reverse=reverse)
        return pairs if start or reverse else self._with_checked_indexes(pairs)

    def _with_checked_indexes(self, pairs: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        """Yields the pairs, and checks the tables' indexes along the way.

        A damaged index can hide rows, and a copy of the whole store must then fail instead of appearing complete.
        """
        steps, size = self._check_indexes(), 0
        for pair in pairs:
            yield pair
            size += len(pair[0]) + len(pair[1])
            if size >= STEP_BYTES:
                size = 0
                next(steps, None)
        for _step in steps:
            pass

    def close(self) -> None:
        self.retire()
        self._snapshot.close()
        self.is_open = False


class LevelStore(_LevelReader):
    """Implements `Store` on a directory that no other process has open."""

    def __init__(
        self,
        path: str,
        open_database: Callable[[], Any],
        on_trouble: Callable[[Trouble], None],
        write_buffer_bytes: int,
    ) -> None:
        self._write_buffer_bytes = write_buffer_bytes
        self._open_database = open_database
        self._database = open_database()
        super().__init__(path, self._database, on_trouble)
        self._history_bytes = _history_bytes(path)
        """The size of `LOG` and `MANIFEST` when LevelDB was last opened."""
        self._snapshots: WeakSet[LevelSnapshot] = WeakSet()
        self._working = threading.Lock()
        """Held by the blocking calls, so that a close waits for them."""
        self._watching = threading.Lock()
        """Held by `watch_merges` instead, which must not wait for those calls. A close waits for both."""
        self._is_compacting = False
        self._marker_numbers = count(2**64 - 1, -1)
        self._held = HeldTables(path)
        self._watched_ns = (0, 0)
        """The directory's modification time at the last two rounds of `watch_merges`.

        The timestamp is coarse, so comparing it with only one round could miss a change.
        """

    @classmethod
    def open(
        cls,
        path: str,
        *,
        write_buffer_bytes: int = WRITE_BUFFER_BYTES,
        cache_bytes: int = 64 * 1024 * 1024,
        table_bytes: int = TABLE_BYTES,
        block_bytes: int = 4096,
        open_tables_max: int = 990,
        is_compressed: bool = False,
        on_trouble: Callable[[Trouble], None] = _ignore,
    ) -> LevelStore:
        """Open or create the store at its last durable prefix; docs/internals/design.md explains the defaults.

        `on_trouble` gets damage and failed reads of the open store, on the thread that met them, before they are
        raised. Other errors of writes, flushes and compactions are only raised.
        Raises: OSError (also when another process has it open), CorruptionError when tables are damaged.
        """
        Path(path).mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        refuse_unnamed_tables(path)
        for log in _log_files(path):
            log.unlink()
        open_database = partial(
            _open_database,
            path,
            write_buffer_size=write_buffer_bytes,
            lru_cache_size=cache_bytes,
            max_file_size=table_bytes,
            max_open_files=open_tables_max + 10,  # LevelDB keeps ten for its other files.
            block_size=block_bytes,
            compression="snappy" if is_compressed else None,
        )
        store = cls(path, open_database, on_trouble, write_buffer_bytes)
        try:
            store._release_all(store._tables())  # A crash may have come between a merge and its check.
        except CorruptionError, OSError:
            store._database.close()
            raise
        return store

    def watch_merges(self) -> None:
        """Checks and frees the tables that LevelDB has merged, and hard-links the new ones (see held.py).

        It blocks, but does not wait for a flush or a compaction, during which LevelDB goes on merging.
        Raises: StoreDamageError, which `on_trouble` gets too; OSError, for example without hard links.
        """
        with self._watching:
            if isinstance(self._source, _Retired):
                return
            changed_ns = Path(self._path).stat().st_mtime_ns
            if self._watched_ns == (changed_ns, changed_ns):
                return
            self._release_merged()
            self._held.add(self._tables())
            self._watched_ns = (self._watched_ns[1], changed_ns)

    def _release_merged(self) -> None:
        for link, size in self._held.merged().items():
            with self._reporting_trouble():
                sum(_check_tables(self._path, {link: size}, reads_data=False))
            link.unlink()

    def _release_all(self, in_use: dict[Path, int]) -> None:
        sum(self._check_merged(in_use))
        self._held.clear()

    def _check_merged(self, in_use: dict[Path, int]) -> Iterator[int]:
        yield from _check_tables(self._path, self._held.merged(in_use), reads_data=False)

    def drop_history(self, bytes_min: int) -> None:
        """Opens LevelDB again if `LOG` and `MANIFEST` have grown by this much, and nothing uses it at this moment.

        This blocks while LevelDB writes its buffer to a table, so call it after a compaction, which has emptied that.
        Raises: OSError, CorruptionError. The store is closed then.
        """
        if self._iterators or self.has_snapshots:
            return
        with ExitStack() as acquired:
            for lock in (self._working, self._watching):
                if not lock.acquire(blocking=False):
                    return
                acquired.callback(lock.release)
            if isinstance(self._source, _Retired) or _history_bytes(self._path) - self._history_bytes < bytes_min:
                return
            self.retire()
            self._database.close()
            self._source = self._database = self._open_database()
            Path(self._path, "LOG.old").unlink(missing_ok=True)
            self._history_bytes = _history_bytes(self._path)

    def write(self, changes: Sequence[Change]) -> None:
        if self._is_compacting:
            changes = [*changes, (_MARKER + next(self._marker_numbers).to_bytes(8, "big"), None)]
        self._empty.note_writes(changes)
        self._write(self._source, changes)

    def _write(self, database: Any, changes: Sequence[Change]) -> None:
        try:
            with database.write_batch(transaction=True) as batch:
                for key, value in changes:
                    if value is None:
                        batch.delete(key)
                    else:
                        batch.put(key, value)
        except plyvel.Error as error:
            trouble = trouble_of(self._path, error)
            if isinstance(trouble, CorruptionError):  # A compaction found the damage, and LevelDB now refuses writes.
                self._on_trouble(trouble)
            raise trouble from error

    def flush(self) -> None:
        """Block until every batch written before the call is in a synced table that the manifest names.

        LevelDB drops this flush's status (a log that can't be created, a full disk), but unlinks a log only when its
        writes are in a table: the flush is done when all logs from before it are gone.
        Raises: OSError, StoreClosedError.
        """
        with self._working:
            self._check_open()
            self._flush()

    def _flush(self) -> None:
        before = _log_files(self._path)
        for _attempt in range(_FLUSH_ATTEMPTS):
            self._database.compact_range(start=_KEY_SPACE_END, stop=_KEY_SPACE_END)
            # An empty batch changes nothing, but LevelDB refuses it after a failed background write.
            self._write(self._database, ())
            if before and not before & _log_files(self._path):
                return
        raise OSError(errno.EIO, "LevelDB did not finish a flush; see its LOG file", self._path)

    def _check_open(self) -> None:
        if self._database.closed:
            raise StoreClosedError(f"{self._path} is closed")

    def snapshot(self) -> LevelSnapshot:
        snapshot = LevelSnapshot(self._path, self._source.snapshot(), self._on_trouble, self.check_indexes)
        self._snapshots.add(snapshot)
        return snapshot

    @property
    def has_snapshots(self) -> bool:
        return any(snapshot.is_open for snapshot in self._snapshots)

    def check(self) -> Iterator[int]:
        with self._working:
            self._check_open()
            tables = self._tables()
            name, manifest = _read_manifest(self._path)
        with _reporting_damage(self._path, name):
            yield from check_manifest(manifest, [int(table.stem) for table in tables])
        yield from _check_tables(self._path, tables, reads_data=True)
        yield from self._check_merged(tables)
        missing = {table for table in tables if not table.exists()}
        with self._working:
            self._check_open()
            # A merge takes a table off the list before it deletes the file.
            if lost := missing.intersection(self._tables()):
                raise StoreDamageError(self._path, f"{min(lost).name} is missing")

    def check_indexes(self) -> Iterator[int]:
        with self._reporting_trouble():
            tables = self._tables()
            yield from _check_tables(self._path, tables, reads_data=False)
            yield from self._check_merged(tables)

    @contextmanager
    def _reporting_trouble(self) -> Iterator[None]:
        try:
            yield
        except StoreDamageError as damage:
            self._on_trouble(damage)
            raise

    def _tables(self) -> dict[Path, int]:
        return _listed_tables(self._path, self._database)

    def approximate_bytes(self, start: bytes, stop: bytes) -> int:
        if start >= stop:
            return 0
        size: int = self._source.approximate_size(start, stop)
        return size

    def compact(self, start: bytes, stop: bytes, bytes_max: int | None = None) -> bytes | None:
        """Merges the tables of the range, so that deleted data leaves the disk now; LevelDB alone may take long.

        LevelDB merges level 0 again as long as it has a table that reaches the highest key of the last round. Under
        heavy writes that never ends, and each round rewrites all of level 1, which nothing drains meanwhile. So each
        write deletes a marker that is lower than the last one: no later table reaches an earlier table's marker.
        """
        with self._working:
            self._check_open()
            rest = None if bytes_max is None else _slice_end(self._database, start, stop, bytes_max)
            self._is_compacting = True
            try:
                self._database.compact_range(start=start, stop=rest or stop)
            finally:
                self._is_compacting = False
            with self._watching, suppress(OSError):  # `watch_merges` tries again, and reports it.
                self._release_merged()
            return rest

    @property
    def level0_file_count(self) -> int:
        """Number of tables not merged yet; 0 once the store is closed."""
        return 0 if self._database.closed else int(self._database.get_property(b"leveldb.num-files-at-level0"))

    @property
    def _level0_load(self) -> int:
        """The number of unmerged tables, or of the write buffers that they would fill if that is more.

        A write that exceeds the buffer becomes one large table, and the merge of eight such tables would not fit on a
        small disk. Their size counts only while LevelDB is merging, because nothing else would end the pause.
        """
        table_count = self.level0_file_count
        if table_count < _LEVEL0_MERGE:
            return table_count
        size_mib = sum(map(int, _LEVEL0_MIB.findall(self._database.get_property(b"leveldb.stats"))))
        return max(table_count, (size_mib << 20) // self._write_buffer_bytes)

    @property
    def is_behind(self) -> bool:
        return self._level0_load >= _LEVEL0_SLOWDOWN

    @property
    def is_nearly_behind(self) -> bool:
        return self._level0_load >= _LEVEL0_SLOWDOWN - _LEVEL0_MARGIN

    @property
    def disk_bytes(self) -> int:
        """Bytes of all files of the store."""
        total = 0
        with os.scandir(self._path) as entries:
            for entry in entries:
                try:
                    total += entry.stat().st_size
                except FileNotFoundError:  # a compaction removed it meanwhile
                    continue
        return total

    def retire(self) -> None:
        for snapshot in list(self._snapshots):
            snapshot.close()
        super().retire()

    def close(self) -> None:
        in_use: dict[Path, int] = {}

        def flush() -> None:
            self._flush()
            in_use.update(self._tables())

        self._shut(flush)
        if in_use:  # LevelDB is closed, so no merge can end after this check.
            with suppress(StoreDamageError, OSError):  # The links stay, so the next `open` checks them again.
                self._release_all(in_use)

    def discard(self) -> None:
        # Flush first. Otherwise the close would wait for a table that is being written, while plyvel holds the GIL.
        self._shut(lambda: self._database.compact_range(start=_KEY_SPACE_END, stop=_KEY_SPACE_END))

    def _shut(self, finish: Callable[[], None]) -> None:
        with self._working, self._watching:
            if self._database.closed:
                return
            self.retire()
            try:
                finish()
            finally:
                self._database.close()


def _open_database(path: str, **options: Any) -> Any:
    if Path(path, POINTER).exists():
        name, manifest = _read_manifest(path)
        with _reporting_damage(path, name):
            refuse_hidden_records(manifest)
    try:
        # With `paranoid_checks`, a merge of tables does not copy damaged data.
        database = plyvel.DB(path, create_if_missing=True, bloom_filter_bits=10, paranoid_checks=True, **options)
    except plyvel.Error as error:
        raise trouble_of(path, error) from error
    try:
        _refuse_truncated_tables(path, database)
    except CorruptionError, OSError:
        database.close()
        raise
    return database


def _slice_end(database: Any, start: bytes, stop: bytes, bytes_max: int) -> bytes | None:
    """Returns a key that ends a first slice of the range, or None if the whole range has at most `bytes_max`.

    The key is found by bisection, with keys taken as numbers. A slice exceeds `bytes_max` only if it can't be divided.
    """
    if start >= stop or database.approximate_size(start, stop) <= bytes_max:
        return None
    length = max(len(start), len(stop) + _SLICE_KEY_BYTES)
    low, high = (int.from_bytes(key.ljust(length, b"\0"), "big") for key in (start, stop))
    while high - low > 1:
        middle = (low + high) // 2
        size = database.approximate_size(start, middle.to_bytes(length, "big"))
        if size > bytes_max:
            high = middle
        elif size < bytes_max // 2:
            low = middle
        else:
            return middle.to_bytes(length, "big")
    end = high.to_bytes(length, "big")
    return end if end < stop else None


def _read_manifest(path: str) -> tuple[str, bytes]:
    """Returns the name and the content of the store's manifest. Raises: StoreDamageError, OSError."""
    with _reporting_damage(path, POINTER):
        manifest = current_manifest(path)
    with _reporting_damage(path, manifest.name):
        return manifest.name, manifest.read_bytes()


def _history_bytes(path: str) -> int:
    return sum(file.stat().st_size for pattern in ("LOG", "MANIFEST-*") for file in Path(path).glob(pattern))


def refuse_unnamed_tables(path: str) -> None:
    """Raises: CorruptionError if LevelDB would take the directory for a new store, and remove its tables."""
    if not Path(path, POINTER).exists() and any(file.suffix in TABLE_SUFFIXES for file in Path(path).glob("*")):
        raise CorruptionError(f"{path}/CURRENT is missing, and there are tables; {REPLACE_DATA}")


def _refuse_truncated_tables(path: str, database: Any) -> None:
    """Raises: CorruptionError if a table is shorter than the manifest says. LevelDB would notice only at a read."""
    for table, size in _listed_tables(path, database).items():
        try:
            found = table.stat().st_size
        except FileNotFoundError:  # A compaction has replaced it; LevelDB itself has looked for missing tables.
            continue
        if found < size:
            raise StoreDamageError(path, f"{table.name} has {found} of its {size} bytes")


def _listed_tables(path: str, database: Any) -> dict[Path, int]:
    """The tables in use, with their sizes."""
    listed = _LISTED_TABLE.findall(database.get_property(b"leveldb.sstables"))
    return {Path(path, f"{int(number):06d}.ldb"): int(size) for number, size in listed}


def _check_tables(path: str, tables: dict[Path, int], *, reads_data: bool) -> Iterator[int]:
    """Yields the bytes of each step, and skips tables that are gone. Raises: StoreDamageError, OSError."""
    for table, size in tables.items():
        with suppress(FileNotFoundError), _reporting_damage(path, str(table.relative_to(path))):
            yield from check_table(table, size, reads_data=reads_data)


@contextmanager
def _reporting_damage(path: str, name: str) -> Iterator[None]:
    """Raises: StoreDamageError if the file with this name is damaged, or if the disk can't read it."""
    try:
        yield
    except FileDamageError as error:
        raise StoreDamageError(path, f"{name}: {error}") from error
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise StoreDamageError(path, f"{name}: {error.strerror}") from error


def trouble_of(path: str, error: Exception) -> Trouble:
    """The project's error for one of the library's."""
    reason = error.args[0] if error.args else b""
    text = reason.decode(errors="replace") if isinstance(reason, bytes) else str(reason)
    if isinstance(error, plyvel.CorruptionError) or text.endswith(_LOST_TABLE):
        return StoreDamageError(path, text)
    # LevelDB gives no errno, only the C library's text for it.
    number = next((number for number in _ERROR_NUMBERS if text.endswith(os.strerror(number))), errno.EIO)
    return OSError(number, f"{os.strerror(number)} ({text})", path)


def _log_files(path: str) -> set[Path]:
    return set(Path(path).glob("*.log"))
