"""The backups in a directory, and which of them `--keep` deletes.

The files of one run of the backup command have the same time in their names. They are a whole set if together they hold
every family. A failed run may have left files that are not marked as incomplete. So whether a set is whole is
decided from the directory of shards, which each file has at its beginning.
"""

import re
from collections.abc import Iterable
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from falconq_cluster.cli.backups.buckets import BucketPath
from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.config.shards import FIRST_SHARD

PART = ".part"
"""A file has this suffix until it is complete."""
_INCOMPLETE = ".incomplete"
_NAME = re.compile(rf"falconq-(\d{{8}}T\d{{6}}Z)(?:\.(.+?))??({re.escape(_INCOMPLETE)})?\.backup", re.ASCII)


class BackupFile(NamedTuple):
    """The parts of a backup file's name. These tuples sort by time."""

    stamp: str
    shard: str
    """The shard's name, which is empty for a cluster without shards."""
    is_marked: bool = False
    """Whether the name has `.incomplete`, because the command that wrote the file has failed or is still running."""

    @property
    def name(self) -> str:
        return f"falconq-{self.stamp}{self.shard and '.' + self.shard}{_INCOMPLETE * self.is_marked}.backup"

    def holds(self, shard: str) -> bool:
        """Whether this is a backup of that shard. An empty shard name, as before sharding, means the first shard."""
        return (self.shard or FIRST_SHARD) == (shard or FIRST_SHARD)


def files_in(folder: Path | BucketPath, suffix: str = "") -> list[BackupFile]:
    """Returns the backups whose names have this additional suffix, the newest first."""
    found = (_NAME.fullmatch(path.name.removesuffix(suffix)) for path in folder.glob(f"*.backup{suffix}"))
    return sorted((BackupFile(each[1], each[2] or "", bool(each[3])) for each in found if each), reverse=True)


def outdated(folder: Path | BucketPath, stamp: str, keep: int, shard: str | None) -> list[BackupFile]:
    """Returns the backups that `--keep` deletes after a successful run, whose files have the time `stamp`.

    That run has backed up `shard`, or all shards if it is None.
    """
    files = files_in(folder)
    others = [file for file in files if file.stamp != stamp]
    if shard is not None:
        kept = _whole_sets(folder, files, keep)
        own = [file for file in others if file.holds(shard) and not file.is_marked]
        return [file for file in own[keep - 1 :] if file.stamp not in kept]
    kept = [stamp, *_whole_sets(folder, others, keep - 1)]
    # A file outside any whole set may have been written on purpose, with --shard. So it is deleted only once it is
    # older than all the sets that are kept.
    oldest = min(kept) if len(kept) == keep else ""
    return [file for file in others if file.stamp < (stamp if file.is_marked else oldest)]


def _whole_sets(folder: Path | BucketPath, files: Iterable[BackupFile], count: int) -> list[str]:
    """Returns the timestamps of the first `count` backup runs among `files` that hold every family."""
    runs: dict[str, list[BackupFile]] = {}
    for file in files:
        if not file.is_marked:
            runs.setdefault(file.stamp, []).append(file)
    return list(islice((stamp for stamp, run in runs.items() if _is_whole(folder, run)), count))


def _is_whole(folder: Path | BucketPath, run: list[BackupFile]) -> bool:
    from falconq_cluster.server.raft.snapshots.backup import read_directory
    from falconq_cluster.server.shards.directory.changes import stale_backups

    if any(not file.shard for file in run):
        return True
    directories = {}
    for file in run:
        try:
            with (folder / file.name).open("rb") as opened:
                directories[file.shard] = read_directory(opened)
        except CorruptionError, OSError:
            return False
    return not stale_backups(directories)
