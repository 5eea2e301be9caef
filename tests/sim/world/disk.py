"""A simulated disk with a page cache, which implements `storage.files.FileSystem`.

The disk tracks what has been synced and what has only been written. A process crash loses no write to a file. A power
loss keeps a random subset of the unsynced 512-byte sectors and directory operations. A failed sync loses part of the
data that it should have written.

Clients put unique markers into their messages. The disk records which markers have become durable, so
that durability can be checked without trusting the nodes.
"""

import errno
import re
from dataclasses import dataclass
from random import Random

from tests.sim.world.disk_tree import (
    SECTOR_BYTES,
    DirectoryNode,
    FileNode,
    Node,
    apply_sectors,
    directories_of,
    files_of,
    path_parts,
    put_name,
    shorten,
    used_bytes,
    write_bytes,
)
from tests.sim.world.time import Process

MARKER_DELIMITER = b"~"
_NUMBERS_BEGIN = b"100000000"
_WORD = re.compile(rb"~[a-z]\d+~")
_NUMBER = re.compile(rb"100000000\d{7}")
_MARKER = re.compile(_WORD.pattern + b"|" + _NUMBER.pattern)


def markers_in(data: bytes | bytearray) -> list[bytes]:
    """Returns the markers in `data`."""
    # A pattern with a single fixed prefix is searched about ten times as fast as an alternation.
    if MARKER_DELIMITER not in data:
        return _NUMBER.findall(data)
    return (_MARKER if _NUMBERS_BEGIN in data else _WORD).findall(data)


@dataclass(slots=True)
class _Operation:
    """One atomic directory operation. Either all of its entries survive a power loss, or none does."""

    entries: list[tuple[DirectoryNode, str, Node | None]]
    node: Node


class SimDisk:
    """The disk of one host. It outlives the processes that use it."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.root = DirectoryNode()
        self.operations: list[_Operation] = []
        self.durable_markers: set[bytes] = set()
        """Every marker that has ever been durable here, in a file or a store. A wipe does not clear this set."""
        self.bytes_max = 1 << 40
        self.used_bytes = 0
        self.failing_syncs = 0
        """The number of upcoming syncs that will fail with EIO."""
        self.sync_count = 0
        self.former: tuple[DirectoryNode, list[_Operation]] | None = None
        """The previous disk, if it was kept when it was replaced: its tree and its unsynced directory operations."""

    # Faults.

    def lose_power(self) -> None:
        """Discards a random part of everything that was not synced."""
        keep = self.random.choice((0.0, 0.5, 0.9, 1.0))
        broken: set[int] = set()
        for operation in self.operations:
            # An operation on a file or directory survives only if all earlier operations on it did.
            if id(operation.node) in broken or self.random.random() >= keep:
                broken.add(id(operation.node))
                continue
            self._make_durable(operation)
        self.operations.clear()
        self._settle(self.root)
        self.used_bytes = used_bytes(self.root)
        for _, node in files_of(self.root, ""):
            self.durable_markers.update(markers_in(node.durable))

    def lose_stores(self) -> None:
        """Rolls each store back to a random prefix of its unflushed batches, as any crash may (protocol rule P1)."""
        for directory in directories_of(self.root):
            if directory.store is not None:
                self.durable_markers |= shorten(directory.store, self.random)

    def wipe(self, *, keeps: bool = False) -> None:
        """Replaces the disk with an empty one. With `keeps`, `bring_back` can restore the old one."""
        self.former = (self.root, self.operations) if keeps else None
        self.root = DirectoryNode()
        self.operations = []
        self.used_bytes = 0

    def bring_back(self) -> None:
        """Swaps the current disk with the one that `wipe` kept."""
        assert self.former is not None, "no disk was replaced"
        (self.root, self.operations), self.former = self.former, (self.root, self.operations)
        self.used_bytes = used_bytes(self.root)

    def flip_bit(self) -> str | None:
        """Flips a bit in a random synced byte, and returns its location, or None if nothing was changed.

        Bytes that the file's last sync wrote are spared, because damage there looks like a torn write (P3).
        """
        paths = [(path, node) for path, node in files_of(self.root, "") if len(node.durable) > SECTOR_BYTES]
        if not paths:
            return None
        path, node = paths[self.random.randrange(len(paths))]
        position = self.random.randrange(len(node.durable))
        if any(start <= position < stop for start, stop in node.last_synced):
            return None
        mask = 1 << self.random.randrange(8)
        node.durable[position] ^= mask
        node.content[position : position + 1] = bytes([node.durable[position]])
        return f"{path} byte {position}"

    # Operations that the file system uses.

    def grow(self, size: int) -> None:
        """Accounts for `size` more bytes. Raises OSError (ENOSPC) if they do not fit."""
        if size > 0 and self.used_bytes + size > self.bytes_max:
            raise OSError(errno.ENOSPC, "no space left on the simulated disk")
        self.used_bytes += size

    def sync(self, node: FileNode) -> None:
        """Makes a file's content durable. An injected failure loses part of it and raises OSError (EIO)."""
        self.sync_count += 1
        if self.failing_syncs:
            self.failing_syncs -= 1
            node.pending = [write for write in node.pending if self.random.random() < 0.5]
            apply_sectors(node, self.random, 0.5)
            raise OSError(errno.EIO, "simulated input/output error")
        if not node.pending:
            return
        node.last_synced = []
        for position, data in node.pending:
            write_bytes(node.durable, position, data)
            if data is not None:
                node.last_synced.append((position, position + len(data)))
                (self.durable_markers if node.is_named else node.markers).update(markers_in(data))
        node.pending.clear()

    def sync_directory(self, directory: DirectoryNode) -> None:
        """Makes the pending operations that involve this directory durable."""
        due = {id(op) for op in self.operations if any(entry[0] is directory for entry in op.entries)}
        for operation in self.operations:
            if id(operation) in due:
                self._make_durable(operation)
        self.operations = [operation for operation in self.operations if id(operation) not in due]

    def operate(self, node: Node, *entries: tuple[DirectoryNode, str, Node | None]) -> None:
        """Changes directory entries. The change is visible at once, and durable after a sync of the directory."""
        for directory, name, value in entries:
            put_name(directory.names, name, value)
        self.operations.append(_Operation(list(entries), node))

    def _make_durable(self, operation: _Operation) -> None:
        for directory, name, node in operation.entries:
            put_name(directory.durable, name, node)
            if isinstance(node, FileNode):
                node.is_named = True
                self.durable_markers |= node.markers
                node.markers.clear()

    def _settle(self, directory: DirectoryNode) -> None:
        directory.names = dict(directory.durable)
        for node in directory.names.values():
            if isinstance(node, DirectoryNode):
                self._settle(node)
                continue
            apply_sectors(node, self.random, self.random.choice((0.0, 0.5, 1.0)))
            node.pending.clear()
            node.content = bytearray(node.durable)


class SimFile:
    """A file that one process has open. Implements `storage.files.File`."""

    def __init__(self, process: Process, disk: SimDisk, node: FileNode) -> None:
        self._process = process
        self.disk = disk
        self._node = node

    def read_at(self, position: int, size: int) -> bytes:
        self._process.touch("read")
        return bytes(self._node.content[position : position + size])

    def write_at(self, position: int, data: bytes) -> None:
        self._process.touch("write")
        self.disk.grow(position + len(data) - len(self._node.content))
        if self._process.crash_after_touches == 1 and len(data) > SECTOR_BYTES:
            # The process dies at its next I/O call, so a large write may be cut short as well.
            data = data[: SECTOR_BYTES * self.disk.random.randrange(1 + len(data) // SECTOR_BYTES)]
        write_bytes(self._node.content, position, data)
        self._node.pending.append((position, bytes(data)))
        if self._process.crash_after_touches == 1:
            self._process.touch("written")

    def sync(self) -> None:
        self._process.touch("sync")
        self.disk.sync(self._node)
        self._process.world.note(self._process.name, "synced", self.disk.sync_count)
        self._process.touch("synced")

    def truncate(self, size: int) -> None:
        self._process.touch("truncate")
        self.disk.grow(size - len(self._node.content))
        write_bytes(self._node.content, size, None)
        self._node.pending.append((size, None))

    def size(self) -> int:
        self._process.touch("size")
        return len(self._node.content)

    def close(self) -> None:
        """Does nothing, because closing a file does not make it durable."""


class SimFileSystem:
    """One process's access to its host's disk. Every call fails once the process is dead."""

    def __init__(self, process: Process, disk: SimDisk) -> None:
        self._process = process
        self.disk = disk

    def list_directory(self, path: str) -> list[str]:
        self._process.touch("list")
        node = self._find(path)
        return sorted(node.names) if isinstance(node, DirectoryNode) else []

    def make_directory(self, path: str) -> None:
        self._process.touch("make directory")
        directory = self.disk.root
        for name in path_parts(path):
            node = directory.names.get(name)
            if node is None:
                node = DirectoryNode()
                self.disk.operate(node, (directory, name, node))
                self.disk.sync_directory(directory)
            if not isinstance(node, DirectoryNode):
                raise NotADirectoryError(errno.ENOTDIR, "a file is in the way", path)
            directory = node

    def exists(self, path: str) -> bool:
        self._process.touch("exists")
        return self._find(path) is not None

    def open_file(self, path: str, *, create: bool = False) -> SimFile:
        self._process.touch("open")
        directory, name = self._parent(path)
        node = directory.names.get(name)
        if node is None:
            if not create:
                raise FileNotFoundError(errno.ENOENT, "no such file", path)
            node = FileNode()
            self.disk.operate(node, (directory, name, node))
        if not isinstance(node, FileNode):
            raise IsADirectoryError(errno.EISDIR, "is a directory", path)
        return SimFile(self._process, self.disk, node)

    def read_file(self, path: str) -> bytes | None:
        self._process.touch("read file")
        node = self._find(path)
        return bytes(node.content) if isinstance(node, FileNode) else None

    def replace_file(self, path: str, data: bytes) -> None:
        self._process.touch("replace file")
        self.disk.grow(len(data))
        directory, name = self._parent(path)
        node = FileNode()
        node.content, node.durable = bytearray(data), bytearray(data)
        node.last_synced = [(0, len(data))]
        self.disk.operate(node, (directory, name, node))
        self._process.touch("replaced, not synced")
        if self.disk.failing_syncs:
            self.disk.failing_syncs -= 1
            raise OSError(errno.EIO, "simulated input/output error")
        self.disk.sync_directory(directory)
        self._process.touch("replaced")

    def rename(self, source: str, target: str) -> None:
        self._process.touch("rename")
        old_directory, old_name = self._parent(source)
        new_directory, new_name = self._parent(target)
        node = old_directory.names.get(old_name)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", source)
        taken = new_directory.names.get(new_name)
        if isinstance(taken, DirectoryNode) and (taken.names or taken.store is not None):
            raise OSError(errno.ENOTEMPTY, "directory not empty", target)
        self.disk.operate(node, (old_directory, old_name, None), (new_directory, new_name, node))

    def remove_file(self, path: str) -> None:
        self._process.touch("remove")
        directory, name = self._parent(path)
        node = directory.names.get(name)
        if node is None:
            return
        if not isinstance(node, FileNode):
            raise IsADirectoryError(errno.EISDIR, "is a directory", path)
        self.disk.used_bytes -= len(node.content)
        self.disk.operate(node, (directory, name, None))

    def remove_tree(self, path: str) -> None:
        self._process.touch("remove tree")
        node = self._find(path)
        if node is None:
            return
        directory, name = self._parent(path)
        self.disk.used_bytes -= used_bytes(node)
        self.disk.operate(node, (directory, name, None))

    def sync_directory(self, path: str) -> None:
        self._process.touch("sync directory")
        node = self._find(path)
        if not isinstance(node, DirectoryNode):
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)
        if self.disk.failing_syncs:
            self.disk.failing_syncs -= 1
            raise OSError(errno.EIO, "simulated input/output error")
        self.disk.sync_directory(node)
        self._process.touch("synced directory")

    def directory(self, path: str) -> DirectoryNode:
        """Returns the directory that holds a store, and creates it if it is missing."""
        self.make_directory(path)
        node = self._find(path)
        assert isinstance(node, DirectoryNode)
        return node

    def _find(self, path: str) -> Node | None:
        node: Node | None = self.disk.root
        for name in path_parts(path):
            node = node.names.get(name) if isinstance(node, DirectoryNode) else None
        return node

    def _parent(self, path: str) -> tuple[DirectoryNode, str]:
        *parents, name = path_parts(path)
        node = self._find("/".join(parents))
        if not isinstance(node, DirectoryNode):
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)
        return node, name
