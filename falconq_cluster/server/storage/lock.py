"""The lock on a data directory: one process at a time uses it.

Rules:
- The kernel releases the lock when the process ends for any reason, so a stale lock cannot exist.
"""

import fcntl
import time
from pathlib import Path
from typing import IO

from falconq_cluster.common.errors import ConfigurationError

FILE_NAME = "lock"
RETRY_MS = 100


class DirectoryLock:
    """Holds the directory, which must exist, from enter to exit. Raises: ConfigurationError when it is taken."""

    def __init__(self, directory: Path, *, is_for_reading: bool = False, wait_ms: int = 0) -> None:
        """With `is_for_reading`, no lock file is created. If there is none, no process has ever used the directory.

        Entering blocks for up to `wait_ms`, because an orchestrator may start a node before its predecessor has exited.
        """
        self._wait_ms = wait_ms
        self._directory = directory
        self._is_for_reading = is_for_reading
        self._file: IO[str] | None = None

    def __enter__(self) -> None:
        path = self._directory / FILE_NAME
        if self._is_for_reading and not path.exists():
            return
        file = path.open("r" if self._is_for_reading else "a+")
        waited_ms = 0
        while not _try_lock(file):
            if waited_ms >= self._wait_ms:
                file.close()
                text = f"{self._directory} is in use by another process: stop it, or name another --data-dir"
                raise ConfigurationError(text)
            time.sleep(RETRY_MS / 1000)
            waited_ms += RETRY_MS
        self._file = file

    def __exit__(self, *_: object) -> None:
        if self._file is not None:
            self._file.close()


def _try_lock(file: IO[str]) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
