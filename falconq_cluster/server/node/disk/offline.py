"""Offline maintenance: reconfigure, recover and restore the data of a stopped node.

Rules:
- Nothing is read before the data directory is locked, so a running node is never disturbed.
"""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Literal, Protocol

from falconq_cluster.common.errors import ConfigurationError, CorruptionError
from falconq_cluster.server.node.disk.damage import finding_of, salvage_journal
from falconq_cluster.server.raft.journal import recovery
from falconq_cluster.server.raft.membership.disk_identity import read_identity
from falconq_cluster.server.raft.repair.notes import DamageNotes
from falconq_cluster.server.raft.replica import read_generations
from falconq_cluster.server.raft.snapshots import backup, offline
from falconq_cluster.server.raft.snapshots.backup import Checked, Source
from falconq_cluster.server.raft.snapshots.legacy import refuse_legacy
from falconq_cluster.server.storage.files import RealFileSystem
from falconq_cluster.server.storage.leveldb import LevelStore
from falconq_cluster.server.storage.lock import DirectoryLock
from falconq_cluster.server.storage.store import StoreDamageError


class StoredBackup(Protocol):
    """A backup at a local path, or in a bucket."""

    def is_file(self) -> bool:
        """Whether it can be read more than once, unlike a pipe."""

    def open(self, mode: Literal["rb"], /) -> IO[bytes]: ...


@dataclass(frozen=True, slots=True)
class StoppedNode:
    """A stopped node whose data directory this process has locked."""

    node_id: str
    data_dir: str

    def reconfigure(self, members: tuple[str, ...]) -> offline.OfflineReport:
        """Adds members. Raises: ConfigurationError, CorruptionError."""
        return offline.reconfigure(RealFileSystem(), self.data_dir, LevelStore.open, members=members)

    def find_damage(self) -> str | None:
        """Returns the damage that the node has noted, or that a check of its store finds.

        Raises: CorruptionError if the store's files are missing; OSError.
        """
        files = RealFileSystem()
        notes, (generation, _) = DamageNotes(files, self.data_dir), read_generations(files, f"{self.data_dir}/store")
        if (note := notes.read()) is not None and (note.generation is None or note.generation >= generation):
            return f"{finding_of(note.finding)} (see {notes.path})"
        try:
            with closing(LevelStore.open(notes.store_path(generation))) as store:
                for _step in store.check():
                    pass
        except StoreDamageError as error:
            return error.finding
        return None

    def recover(self, restore_id: str) -> offline.OfflineReport:
        """Turns the data into the start of a new cluster. Any record of earlier damage is removed.

        Raises: ConfigurationError, CorruptionError.
        """
        files = RealFileSystem()
        identity = read_identity(files, self.data_dir)
        assert identity is not None, "`stopped_node` has read it"
        try:
            journal, disk_id = f"{self.data_dir}/journal", identity.disk_id
            recovery.recover(files, journal, node_id=self.node_id, disk_id=disk_id, cache_bytes=0, is_for_reading=True)
        except CorruptionError:
            if not salvage_journal(files, self.data_dir, LevelStore.open, identity, is_leaving=True):
                raise
        report = offline.recover(files, self.data_dir, LevelStore.open, restore_id=restore_id)
        DamageNotes(files, self.data_dir).remove()
        return report


def restore_backup(source: StoredBackup, data_dir: Path, *, is_standalone: bool = False) -> Checked:
    """Restores a backup as the data of a node that never ran. Raises: ConfigurationError, CorruptionError."""
    if not source.is_file():
        raise ConfigurationError(f"{source} can't be read twice, to check and to restore it: write it to a file first")
    _check_user(data_dir)
    files = RealFileSystem()
    with source.open("rb") as opened:

        def again() -> Source:
            opened.seek(0)
            return opened

        files.make_directory(str(data_dir))
        with DirectoryLock(data_dir):
            return backup.restore(files, str(data_dir), LevelStore.open, again, is_standalone=is_standalone)


def check_backup(source: StoredBackup) -> Checked:
    """Describes a backup that `restore_backup` would accept. Raises: ConfigurationError, CorruptionError."""
    with source.open("rb") as opened:
        return backup.check_restorable(opened)


@contextmanager
def stopped_node(data_dir: Path) -> Iterator[StoppedNode]:
    """Locks and yields the node in `data_dir`. Raises: ConfigurationError (no node, or it runs), CorruptionError."""
    if not data_dir.is_dir():
        raise ConfigurationError(f"{data_dir} is not a directory: name the --data-dir of a stopped node")
    _check_user(data_dir)
    with DirectoryLock(data_dir):
        identity = read_identity(RealFileSystem(), str(data_dir))
        if identity is None:
            raise ConfigurationError(f"{data_dir} holds no node: name the --data-dir of a stopped node")
        refuse_legacy(RealFileSystem(), str(data_dir), LevelStore.open)
        yield StoppedNode(identity.node_id, str(data_dir))


def _check_user(data_dir: Path) -> None:
    """Raises: ConfigurationError if root would leave files that the node's own user can't read."""
    existing = next(path for path in (data_dir, *data_dir.absolute().parents) if path.exists())
    owner = existing.stat().st_uid
    if os.geteuid() == 0 and owner != 0:
        raise ConfigurationError(
            f"{existing} belongs to user {owner}, who could not read what root writes: run this with sudo -u '#{owner}'"
        )
