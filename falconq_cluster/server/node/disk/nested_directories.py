"""Guards against a data directory inside another one, which usually means that one of the two paths is wrong.

A node that starts empty below the data that it was meant to use looks healthy, and has no topics. A directory that
already holds a node or a restored backup is never refused, so an installation that is nested on purpose keeps working.
"""

import os
from contextlib import suppress
from pathlib import Path

from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.raft.membership.disk_identity import FILE_NAME
from falconq_cluster.server.raft.snapshots.backup import UNFINISHED_FILE
from falconq_cluster.server.raft.snapshots.offline import RESTORE_FILE

SHIPPED_NAME = "data"
"""Our container image, systemd units and Kubernetes manifests keep the data in this folder of their volume."""
_NODE, _BACKUP = "the data of a node", "a restored backup that no node has started from"


def check_start(data_dir: Path) -> str | None:
    """Returns a warning if the directory is inside another data directory. Call this before creating it.

    Raises: ConfigurationError for a new node below a restored backup, or below a node unless `data_dir` exists.
    """
    # The data directory may be a link to another disk, so both its name and its target count.
    named = Path(os.path.normpath(data_dir.absolute()))
    found = {outer: held for outer in (*named.parents, *data_dir.resolve().parents) if (held := _content(outer))}
    is_new = not _has(data_dir, FILE_NAME) and not _has(data_dir, "store")
    warning = None
    for outer, held in found.items():
        text = f"data_dir is {data_dir}, but {outer} holds {held}"
        if is_new and held == _BACKUP:
            raise ConfigurationError(
                f"{text}, so this node would start empty; restore the backup into {data_dir}, "
                f"and remove the file {RESTORE_FILE!r} and the folder 'store' from {outer}"
            )
        if is_new and not _has(data_dir, "."):
            raise ConfigurationError(
                f"{text}, so this node would start empty; name that directory, or create {data_dir} first if it "
                "is meant for another node"
            )
        warning = warning or f"{text}, which this node does not use"
    return warning


def check_restore(data_dir: Path) -> str | None:
    """Returns a warning if a folder in the directory is a data directory.

    Raises: ConfigurationError if that folder is the one which the shipped deployments use.
    """
    shipped = data_dir / SHIPPED_NAME
    if held := _content(shipped):
        raise ConfigurationError(
            f"{shipped} holds {held}, and a node that starts there would ignore a backup in {data_dir}; "
            f"move that data away, and pass --data-dir {shipped}"
        )
    with suppress(OSError):
        for inner in sorted(data_dir.iterdir()):
            if held := _content(inner):
                return f"{inner} holds {held}; only a node whose data_dir is {data_dir} will use this backup"
    return None


def _content(directory: Path) -> str | None:
    """Says what a data directory holds, and returns None for any other directory."""
    if not _has(directory, "store"):
        return None
    if _has(directory, FILE_NAME):
        return _NODE
    return _BACKUP if _has(directory, RESTORE_FILE) or _has(directory, UNFINISHED_FILE) else None


def _has(directory: Path, name: str) -> bool:
    """A directory that this user can't read counts as empty."""
    return os.access(directory / name, os.F_OK)
