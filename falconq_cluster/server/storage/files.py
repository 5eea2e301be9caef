"""The file operations that durable code needs, each with its durability stated.

Rules:
- Written bytes are durable only after `File.sync`, and names only after `sync_directory`.
- `replace_file` is atomic, and durable when it returns.
"""

import os
import shutil
from typing import Protocol

from falconq_cluster.server.config.platform import sync_data

DIRECTORY_MODE = 0o700
"""Only the owner may enter a new directory, because LevelDB lets everybody read the tables that it writes there."""


class File(Protocol):
    """One open file, addressed by position."""

    def read_at(self, position: int, size: int) -> bytes:
        """Up to `size` bytes from `position`; fewer at the end of the file."""

    def write_at(self, position: int, data: bytes) -> None:
        """Write all of `data`, in the page cache only. Raises: OSError (ENOSPC, EIO)."""

    def sync(self) -> None:
        """Make the written bytes and the size durable (fdatasync). Raises: OSError."""

    def truncate(self, size: int) -> None:
        """Cut or extend to `size`, not durable before `sync`."""

    def size(self) -> int:
        """Bytes in the file."""

    def close(self) -> None:
        """Release it, without a sync; idempotent."""


class FileSystem(Protocol):
    """Files by path; every method may raise OSError."""

    def list_directory(self, path: str) -> list[str]:
        """Names in the directory, sorted; empty when it does not exist."""

    def make_directory(self, path: str) -> None:
        """Create it and its missing parents, with durable names; harmless when it exists."""

    def exists(self, path: str) -> bool:
        """Whether a file or directory has this path."""

    def open_file(self, path: str, *, create: bool = False) -> File:
        """Open for reading and writing; `create` creates a missing file, empty."""

    def read_file(self, path: str) -> bytes | None:
        """All bytes, or None when there is no such file."""

    def replace_file(self, path: str, data: bytes) -> None:
        """Atomically and durably replace the content of the path (temporary file, fsync, rename, fsync directory)."""

    def rename(self, source: str, target: str) -> None:
        """Rename; durable after `sync_directory`."""

    def remove_file(self, path: str) -> None:
        """Remove; durable after `sync_directory`; harmless when absent."""

    def remove_tree(self, path: str) -> None:
        """Remove a directory and its content; harmless when absent."""

    def sync_directory(self, path: str) -> None:
        """Make created, renamed and removed names in this directory durable."""


class _Named:
    """Adds the path to an OSError: errors of a descriptor do not name the file."""

    def __init__(self, path: str) -> None:
        self._path = path

    def __enter__(self) -> None:
        return

    def __exit__(self, _kind: object, error: object, _traceback: object) -> None:
        if isinstance(error, OSError):
            error.filename = self._path


class RealFile:
    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self._named = _Named(path)

    def read_at(self, position: int, size: int) -> bytes:
        with self._named:
            return os.pread(self._descriptor, size, position)

    def write_at(self, position: int, data: bytes) -> None:
        view = memoryview(data)
        with self._named:
            while view:
                written = os.pwrite(self._descriptor, view, position)
                view = view[written:]
                position += written

    def sync(self) -> None:
        with self._named:
            sync_data(self._descriptor)

    def truncate(self, size: int) -> None:
        with self._named:
            os.ftruncate(self._descriptor, size)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class RealFileSystem:
    """The machine's file system."""

    def list_directory(self, path: str) -> list[str]:
        try:
            return sorted(os.listdir(path))
        except FileNotFoundError:
            return []

    def make_directory(self, path: str) -> None:
        """Each created level is synced into its parent: a power loss could remove the whole branch otherwise."""
        missing: list[str] = []
        while not os.path.isdir(path):
            missing.append(path)
            path = os.path.dirname(path) or "."
        for directory in reversed(missing):
            os.makedirs(directory, DIRECTORY_MODE if directory == missing[0] else 0o777, exist_ok=True)
            self.sync_directory(os.path.dirname(directory) or ".")

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def open_file(self, path: str, *, create: bool = False) -> File:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        return RealFile(os.open(path, flags, 0o600), path)

    def read_file(self, path: str) -> bytes | None:
        """A missing file is None; every other error is raised."""
        try:
            with open(path, "rb") as file:
                return file.read()
        except FileNotFoundError:
            return None

    def replace_file(self, path: str, data: bytes) -> None:
        """The content is synced before the rename, so the path never names a partial file."""
        temporary = f"{path}.tmp"
        file = self.open_file(temporary, create=True)
        try:
            file.truncate(0)
            file.write_at(0, data)
            file.sync()
        finally:
            file.close()
        os.rename(temporary, path)
        self.sync_directory(os.path.dirname(path) or ".")

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def remove_file(self, path: str) -> None:
        try:
            os.unlink(path)
        except FileNotFoundError:
            return

    def remove_tree(self, path: str) -> None:
        if os.path.exists(path):
            shutil.rmtree(path)

    def sync_directory(self, path: str) -> None:
        """Opens the directory for each call, since fsync needs a descriptor."""
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
