"""Computes digests of the nodes' stores. Nodes that have applied the same index must have the same keys and values.

All nodes are frozen for a few milliseconds while their stores are copied. LevelDB never changes a table that it has
written, so tables are hard-linked. Opening the copy replays LevelDB's own log, so the digest covers that too.
"""

import hashlib
import os
import shutil
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import plyvel_next as plyvel

from chaos.cluster.pods import Pod

TABLE = ".ldb"
COPY = "copy-of-store"
POINTER = "CURRENT"
"""This file names the store that is in use."""
META = b"\x01"
"""The key of the row whose first field, after a version byte, is the applied index."""


def digests(pods: Sequence[Pod]) -> dict[str, str] | None:
    """Returns each node's digest, or None if their applied indexes differ. All nodes must be running."""
    processes = [pod.process for pod in pods if pod.process is not None]
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    try:
        for process in processes:
            _wait_stopped(process)
        copies = {pod.name: _copied(pod) for pod in pods}
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)
    databases = {}
    try:
        databases = {name: plyvel.DB(str(path)) for name, path in copies.items()}
        if len({_applied_index(database) for database in databases.values()}) > 1:
            return None
        return {name: _digest(database) for name, database in databases.items()}
    finally:
        for database in databases.values():
            database.close()
        for path in copies.values():
            shutil.rmtree(path)


def _wait_stopped(process: subprocess.Popen[bytes]) -> None:
    """Waits until the process has stopped or exited, because a signal takes effect only after it is sent."""
    if process.poll() is None:
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


def _copied(pod: Pod) -> Path:
    target = pod.disk / COPY
    target.mkdir()
    stores = pod.data / "store"
    pointer = stores / POINTER
    # The other directories are incomplete or outdated snapshots.
    store = stores / (pointer.read_text() if pointer.exists() else "0")
    for path in store.iterdir():
        if path.suffix == TABLE:
            os.link(path, target / path.name)
        elif path.name not in ("LOCK", "held"):
            shutil.copy(path, target)
    return target


def _applied_index(database: Any) -> int:
    row = database.get(META)
    return int(msgspec.msgpack.decode(row[1:])[0])


def _digest(database: Any) -> str:
    state = hashlib.blake2b(digest_size=16)
    for key, value in database.iterator(verify_checksums=True):
        state.update(b"%d %d " % (len(key), len(value)) + key + value)
    return state.hexdigest()
