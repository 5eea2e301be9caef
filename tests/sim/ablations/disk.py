"""Replacements that disable the durability guards of the disk and the journal."""

from typing import Any
from unittest.mock import patch

from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.journal import journal as journal_module
from falconq_cluster.server.raft.journal.recovery import recover
from falconq_cluster.server.raft.journal.segments import _Output
from falconq_cluster.server.raft.library import RaftLibrary
from falconq_cluster.server.raft.replica import Replica
from tests.sim.ablations.patches import Patches
from tests.sim.world.disk import SimFileSystem


def never_syncs() -> Patches:
    return [(_Output, "sync", lambda self: None)]


def acknowledges_before_syncing() -> Patches:
    return [(Core, "promise", lambda core, peer, frame: core.network.send(peer, frame))]


def counts_a_running_sync() -> Patches:
    return [(journal_module.Journal, "synced_index", property(lambda journal: journal.last_index))]


def trusts_the_page_cache() -> Patches:
    def unguarded(files: SimFileSystem, *args: Any, **names: Any) -> Any:
        return recover(_Unsynced(files), *args, **names)

    return [(journal_module, "recover", unguarded)]


class _Unsynced:
    """A file system, or one of its files, whose `sync` does nothing."""

    def __init__(self, real: object) -> None:
        self._real = real

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def open_file(self, path: str, *, create: bool = False) -> _Unsynced:
        assert isinstance(self._real, SimFileSystem)
        return _Unsynced(self._real.open_file(path, create=create))

    def sync(self) -> None:
        """Does nothing."""


def compacts_before_flushing() -> Patches:
    return [(Replica, "flush_job", lambda self: (self.machine.applied_index, lambda: None))]


def commits_the_whole_log_at_start() -> Patches:
    initialize = RaftLibrary.__init__

    def unguarded(self: RaftLibrary, **names: Any) -> None:
        initialize(self, **names)
        if names["journal"].synced_index:
            self.commit_index = names["journal"].synced_index

    return [(RaftLibrary, "__init__", unguarded)]


def leaves_names_unsynced() -> Patches:
    make = SimFileSystem.make_directory

    def unguarded(self: SimFileSystem, path: str) -> None:
        with patch.object(self.disk, "sync_directory", lambda directory: None):
            make(self, path)

    return [(SimFileSystem, "make_directory", unguarded)]
