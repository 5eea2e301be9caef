"""The lock on a data directory: one process at a time uses it.

Rules:
- The kernel releases the lock when the process ends for any reason, so a stale lock cannot exist.
"""

from __future__ import annotations

import fcntl
from pathlib import Path
from typing import IO

from falconq_cluster.errors import ConfigurationError

FILE_NAME = "lock"


class DirectoryLock:
    """Holds the directory, which must exist, from enter to exit. Raises: ConfigurationError when it is taken."""

    def __init__(self, directory: Path, *, is_for_reading: bool = False) -> None:
        """For reading, nothing is created: a directory without a lock file never had a process."""
        self._directory = directory
        self._is_for_reading = is_for_reading
        self._file: IO[str] | None = None

    def __enter__(self) -> None:
        path = self._directory / FILE_NAME
        if self._is_for_reading and not path.exists():
            return
        file = path.open("r" if self._is_for_reading else "a+")
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            file.close()
            raise ConfigurationError(
                f"{self._directory} is in use by another process: stop it, or name another --data-dir"
            ) from error
        self._file = file

    def __exit__(self, *_: object) -> None:
        if self._file is not None:
            self._file.close()
