"""Checkpoints are copies of the membership record that let a member vote and lead without its store (P27).

The file has the last two. A snapshot's checkpoint is written before the journal restarts at it, so after a crash the
journal may hold only the entry of the earlier one.
"""

import threading
import zlib
from collections.abc import Callable

import msgspec

from falconq_cluster.server.machine.format.cluster_rows import ClusterRow
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.storage.files import FileSystem

FILE_NAME = "checkpoint"


class Checkpoint(msgspec.Struct, frozen=True):
    """The record of the members after one applied entry."""

    index: int
    term: int
    cluster: ClusterRow


def checkpoint_of(machine: Machine) -> Checkpoint:
    return Checkpoint(machine.applied_index, machine.applied_term, machine.cluster)


class Checkpoints:
    """The checkpoints of one data directory. A damaged file counts as empty. All methods may raise OSError."""

    def __init__(self, files: FileSystem, data_dir: str) -> None:
        self._files = files
        self._data_dir = data_dir
        self._path = f"{data_dir}/{FILE_NAME}"
        self._lock = threading.Lock()
        """The lock is needed because a flush and the switch to a snapshot call `advance` from different threads."""
        body, _, checksum = (files.read_file(self._path) or b"").rpartition(b"\n")
        is_whole = checksum == b"%08x" % zlib.crc32(body)
        self._kept = msgspec.json.decode(body, type=list[Checkpoint]) if is_whole and body else []

    def held_by(self, term_at: Callable[[int], int | None]) -> Checkpoint | None:
        """The latest checkpoint whose entry is in the journal, which therefore has all later changes of the members."""
        return next((each for each in reversed(self._kept) if term_at(each.index) == each.term), None)

    def reset(self, checkpoint: Checkpoint) -> None:
        """Records the state of a store that has just been opened, whatever was recorded before."""
        if not checkpoint.cluster.cluster_id:
            self.remove()
        elif self._kept[-1:] != [checkpoint]:
            self._write(checkpoint)

    def advance(self, checkpoint: Checkpoint) -> None:
        """Records a later state of a formed cluster, and ignores any other."""
        with self._lock:
            if checkpoint.cluster.cluster_id and (not self._kept or self._kept[-1].index < checkpoint.index):
                self._write(checkpoint)

    def remove(self) -> None:
        if self._files.exists(self._path):
            self._kept = []
            self._files.remove_file(self._path)
            self._files.sync_directory(self._data_dir)

    def _write(self, checkpoint: Checkpoint) -> None:
        self._kept = [*self._kept[-1:], checkpoint]
        body = msgspec.json.encode(self._kept)
        self._files.replace_file(self._path, body + b"\n%08x" % zlib.crc32(body))
