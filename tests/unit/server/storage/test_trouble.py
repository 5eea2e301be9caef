"""What ends a process whose disk does not do its work: exit code and sentence."""

import errno

import plyvel_next as plyvel
import pytest

from falconq_cluster.common.errors import (
    EXIT_BUG,
    EXIT_CONFIGURATION,
    EXIT_DISK,
    ConfigurationError,
    CorruptionError,
    StopProcess,
)
from falconq_cluster.server.storage.disk_errors import stop_for
from falconq_cluster.server.storage.leveldb import trouble_of

WHAT = "the store could not be flushed"
FULL = OSError(errno.ENOSPC, "No space left on device", "/data/store/0")


@pytest.mark.parametrize(
    ("error", "code", "sentence"),
    [
        (FULL, EXIT_DISK, "the disk of /data/store/0 is full; make room on it"),
        (
            OSError(errno.EIO, "Input/output error", "/data/journal/1"),
            EXIT_DISK,
            "Input/output error: '/data/journal/1'",
        ),
        (CorruptionError("/data/store/0: a table is damaged"), EXIT_DISK, "a table is damaged"),
        (ConfigurationError("install a later release"), EXIT_CONFIGURATION, "install a later release"),
        (RuntimeError("a bug"), EXIT_BUG, "a bug"),
    ],
)
def test_a_failure_of_the_disk_is_told_from_a_bug_and_a_wrong_release(
    error: Exception, code: int, sentence: str
) -> None:
    stop = stop_for(WHAT, error)
    assert stop.exit_code == code
    assert stop.reason.startswith(f"{WHAT}: ")
    assert sentence in stop.reason


def test_a_reason_to_stop_stays_what_it_is() -> None:
    stop = StopProcess("diverged")
    assert stop_for(WHAT, stop) is stop


@pytest.mark.parametrize(
    ("said", "number"),
    [
        (b"IO error: /data/store/0/000005.ldb: No space left on device", errno.ENOSPC),
        (b"IO error: /data/store/0/000007.log: Input/output error", errno.EIO),
        (b"IO error: /data/store/0/000007.log: Read-only file system", errno.EROFS),
        (b"IO error: something that no number stands for", errno.EIO),
    ],
)
def test_leveldbs_words_become_the_systems_number(said: bytes, number: int) -> None:
    trouble = trouble_of("/data/store/0", plyvel.IOError(said))
    assert isinstance(trouble, OSError)
    assert (trouble.errno, trouble.filename) == (number, "/data/store/0")
    assert said.decode() in str(trouble)
