"""Computes what a power loss leaves of a directory, from the log of its file operations (`chaos/shims/io_log.c`).

Bytes are durable only after their file is synced, and names only after their directory is synced. This is harsher than
most file systems. Of the rest, either nothing survives, or random 512-byte sectors and a prefix of the directory
operations do, as on a journaling file system.
"""

import random
import shutil
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

SECTOR = 512
HEAD = struct.Struct("<IIqII")
START, OPEN, WRITE, TRUNCATE, SYNC, RENAME, UNLINK, MKDIR = range(1, 9)
CREATES, EMPTIES = 1, 2
Record = tuple[int, int, int, bytes, bytes]
"""The operation, the serial number of an open file, a position, and two operands."""


def read_log(path: Path) -> Iterator[Record]:
    """Yields the records. A record that the kill cut short belongs to a call that never returned, and is left out."""
    data = path.read_bytes() if path.exists() else b""
    at = 0
    while at + HEAD.size <= len(data):
        op, serial, position, first, second = HEAD.unpack_from(data, at)
        at += HEAD.size
        if at + first + second > len(data):
            return
        yield op, serial, position, data[at : at + first], data[at + first : at + first + second]
        at += first + second


@dataclass(slots=True, eq=False)
class _File:
    kept: bytearray
    changes: list[tuple[int, bytes | None]] = field(default_factory=list)
    """The unsynced changes in order: bytes written at a position, or None for a truncation to that size."""

    def sync(self) -> None:
        for at, data in self.changes:
            _change(self.kept, at, data)
        self.changes.clear()

    def keep_some(self, rng: random.Random) -> None:
        share = rng.random()
        for at, data in self.changes:
            if data is None:
                if rng.random() < share:
                    _change(self.kept, at, None)
                continue
            begin = at
            while begin < at + len(data):
                end = min((begin // SECTOR + 1) * SECTOR, at + len(data))
                if rng.random() < share:
                    _change(self.kept, begin, data[begin - at : end - at])
                begin = end
        self.changes.clear()

    def seen(self) -> bytes:
        """Returns the contents including unsynced changes."""
        whole = bytearray(self.kept)
        for at, data in self.changes:
            _change(whole, at, data)
        return bytes(whole)


@dataclass(slots=True, eq=False)
class _Directory:
    names: dict[str, _Node] = field(default_factory=dict)
    kept: dict[str, _Node] = field(default_factory=dict)
    """The names that are durable."""


_Node = _File | _Directory


def _change(kept: bytearray, at: int, data: bytes | None) -> None:
    end = at + len(data or b"")
    if len(kept) < end:
        kept.extend(bytes(end - len(kept)))
    if data is None:
        del kept[at:]
    else:
        kept[at:end] = data


class Disk:
    """The durable initial state of a directory, and all operations on it since then."""

    def __init__(self, root: Path, durable: Path) -> None:
        self._root = root
        self._tree = _load(durable) if durable.exists() else _Directory()
        self._pending: list[tuple[_Directory, dict[str, _Node | None]]] = []
        """The directory operations that are not durable yet, each with its directory and the names that it changed."""
        self._open: dict[int, _Node] = {}

    def replay(self, records: Iterator[Record]) -> None:
        """Applies the records. Raises: AssertionError or ValueError for an operation that is not modelled."""
        for op, serial, at, first, second in records:
            node = self._open.get(serial)
            if op == START:
                self._open.clear()
            elif op == OPEN:
                self._opened(serial, at, first.decode())
            elif op == SYNC and isinstance(node, _Directory):
                self._sync_names(node)
            elif op == SYNC and isinstance(node, _File):
                node.sync()
            elif op in (WRITE, TRUNCATE) and isinstance(node, _File):
                node.changes.append((at, first if op == WRITE else None))
            elif op in (UNLINK, MKDIR):
                self._put(first.decode(), _Directory() if op == MKDIR else None)
            elif op == RENAME:
                self._rename(first.decode(), second.decode())

    def lose_power(self, rng: random.Random | None) -> int:
        """Drops what is not durable, or with `rng` a random part of it. Returns the number of unsynced bytes."""
        unsynced = 0
        kept_count = rng.randint(0, len(self._pending)) if rng is not None else 0
        for directory, changed in self._pending[:kept_count]:
            _apply(directory.kept, changed)
        self._pending.clear()
        self._open.clear()
        for node in list(_walk(self._tree)):
            if isinstance(node, _File):
                unsynced += sum(len(data or b"") for _, data in node.changes)
                if rng is not None:
                    node.keep_some(rng)
                node.changes.clear()
            else:
                node.names = dict(node.kept)
        return unsynced

    def write_to(self, target: Path) -> None:
        """Replaces the contents of `target` with this state."""
        target.mkdir(exist_ok=True)
        for child in target.iterdir():
            if child.is_dir():
                shutil.rmtree(child)
            else:
                child.unlink()
        _store(self._tree, target)

    def seen(self) -> dict[str, bytes]:
        """Returns the contents that a reader saw at the end of the log, by path below the root."""
        return dict(_contents(self._tree, ""))

    def _find(self, path: str) -> tuple[_Directory, str]:
        *parents, name = Path(path).relative_to(self._root).parts
        directory = self._tree
        for parent in parents:
            found = directory.names.get(parent)
            assert isinstance(found, _Directory), f"{path}: {parent} is not a directory that the shim has recorded"
            directory = found
        return directory, name

    def _opened(self, serial: int, how: int, path: str) -> None:
        if Path(path) == self._root:
            self._open[serial] = self._tree
            return
        directory, name = self._find(path)
        if name not in directory.names and how & CREATES:
            self._put(path, _File(bytearray()))
        node = directory.names.get(name)
        if node is None:  # The shim did not see this file being created. LevelDB's text log is such a file.
            return
        if isinstance(node, _File) and how & EMPTIES:
            node.changes.append((0, None))
        self._open[serial] = node

    def _put(self, path: str, node: _Node | None) -> None:
        directory, name = self._find(path)
        changed = {name: node}
        _apply(directory.names, changed)
        self._pending.append((directory, changed))

    def _rename(self, source: str, target: str) -> None:
        directory, old = self._find(source)
        other, new = self._find(target)
        if directory is not other:
            raise ValueError(f"{source} is renamed into another directory, {target}")
        if old not in directory.names:
            return
        changed = {old: None, new: directory.names[old]}
        _apply(directory.names, changed)
        self._pending.append((directory, changed))

    def _sync_names(self, directory: _Directory) -> None:
        rest = []
        for pending in self._pending:
            if pending[0] is directory:
                _apply(directory.kept, pending[1])
            else:
                rest.append(pending)
        self._pending = rest


def _apply(names: dict[str, _Node], changed: dict[str, _Node | None]) -> None:
    for name, node in changed.items():
        if node is None:
            names.pop(name, None)
        else:
            names[name] = node


def _walk(directory: _Directory) -> Iterator[_Node]:
    yield directory
    for node in directory.kept.values():
        if isinstance(node, _Directory):
            yield from _walk(node)
        else:
            yield node


def _load(path: Path) -> _Directory:
    found: dict[str, _Node] = {
        child.name: _load(child) if child.is_dir() else _File(bytearray(child.read_bytes())) for child in path.iterdir()
    }
    return _Directory(found, dict(found))


def _store(directory: _Directory, target: Path) -> None:
    for name, node in directory.names.items():
        if isinstance(node, _Directory):
            (target / name).mkdir()
            _store(node, target / name)
        else:
            (target / name).write_bytes(node.seen())


def _contents(directory: _Directory, prefix: str) -> Iterator[tuple[str, bytes]]:
    for name, node in directory.names.items():
        if isinstance(node, _Directory):
            yield from _contents(node, f"{prefix}{name}/")
        else:
            yield f"{prefix}{name}", node.seen()


def lose_power(root: Path, durable: Path, log: Path, rng: random.Random | None) -> int:
    """Resets `root` to what was durable when its processes were killed. `durable` and `log` restart from there."""
    disk = Disk(root, durable)
    disk.replay(read_log(log))
    unsynced = disk.lose_power(rng)
    disk.write_to(durable)
    disk.write_to(root)
    log.unlink(missing_ok=True)
    return unsynced
