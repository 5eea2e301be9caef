"""Chooses the exit code and message when a failed disk operation stops the process.

Rules:
- Exit code 74 blames the disk, and the message says what to do; 70 means a bug in this program, 78 that the node can't
  work as it was started.
- For a full disk the message names the directory.
"""

import errno

from falconq_cluster.common.errors import (
    EXIT_BUG,
    EXIT_CONFIGURATION,
    EXIT_DISK,
    ConfigurationError,
    CorruptionError,
    StopProcess,
)

_FULL = (errno.ENOSPC, errno.EDQUOT)


class InconsistentData(StopProcess):
    """Stored data is not what it must be, which may be the effect of damage that LevelDB has not noticed."""


def is_disk_trouble(error: BaseException) -> bool:
    """Whether the disk is to blame, not this program."""
    return isinstance(error, OSError | CorruptionError)


def stop_for(what: str, error: BaseException) -> StopProcess:
    """The error that ends the process; `what` names the work that failed, as in "the store could not be flushed"."""
    if isinstance(error, StopProcess):
        return error
    if isinstance(error, ConfigurationError):
        return StopProcess(f"{what}: {error}", EXIT_CONFIGURATION)
    if isinstance(error, OSError) and error.errno in _FULL:
        where = error.filename or "the data directory"
        return StopProcess(
            f"{what}: the disk of {where} is full; make room on it, or enlarge it, and start the node again: nothing "
            f"that it acknowledged is lost",
            EXIT_DISK,
        )
    if isinstance(error, CorruptionError):
        return InconsistentData(f"{what}: {error}", EXIT_DISK)
    return StopProcess(f"{what}: {error}", EXIT_DISK if is_disk_trouble(error) else EXIT_BUG)
