"""`falconq cluster backup`: everything that a cluster holds, as a file or on stdout.

Rules:
- What arrives is checked while it is written: a node that stops ends its answer early, without an error.
- A file has its name only when it is complete and on the disk.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Annotated

import typer

from falconq_cluster.cli.common import (
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    LOCAL,
    TIMEOUT_S,
    AsJson,
    Timeout,
    Url,
    asking,
    line,
    stop,
)
from falconq_cluster.cli.targets import Target
from falconq_cluster.errors import EXIT_DISK, CorruptionError
from falconq_cluster.storage.files import RealFileSystem

STDOUT = Path("-")
NAMES = "falconq-????????T??????Z.backup"
"""Backups in a directory: their order is that of their times."""
PART = ".part"
MODE = 0o600
"""A backup holds every message, so its owner alone may read it."""
_MEGABYTE = 1_000_000


class _Arriving:
    """What arrives, written on as it is read."""

    def __init__(self, parts: Iterator[bytes], output: IO[bytes]) -> None:
        self._parts = parts
        self._output = output
        self._unread = bytearray()
        self._is_terminal = sys.stderr.isatty()
        self.size = 0

    def read(self, size: int, /) -> bytes:
        """Fewer bytes only at the end."""
        while len(self._unread) < size and (part := next(self._parts, None)) is not None:
            self._output.write(part)
            self._unread += part
            before, self.size = self.size, self.size + len(part)
            if self._is_terminal and before // _MEGABYTE != self.size // _MEGABYTE:
                typer.echo(f"\r{self.size // _MEGABYTE} MB ", nl=False, err=True)
        data = bytes(self._unread[:size])
        del self._unread[:size]
        return data

    def end(self) -> None:
        """Leaves the line to what is printed next."""
        if self._is_terminal:
            typer.echo("\r", nl=False, err=True)


def backup(
    target: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", help="A new file, a directory that gets one named by the time, or - for stdout."
        ),
    ],
    *,
    keep: Annotated[
        int, typer.Option(min=0, help="In a directory, delete older backups until this many are left; 0 keeps all.")
    ] = 0,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Write all that the cluster holds to a file, which appears when it is complete and checked."""
    if keep and not target.is_dir():
        raise stop(f"--keep needs a directory, and {target} is none", EXIT_USAGE)
    file = target / f"falconq-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.backup" if target.is_dir() else target
    if file.exists():
        raise stop(f"{file} exists; name a new file", EXIT_USAGE)
    try:
        if target == STDOUT:
            _write(sys.stdout.buffer, url, timeout)
            return
        if keep:
            _remove(sorted(target.glob(NAMES + PART)))  # of a process that was killed
        with _complete(file) as output:
            index, size = _write(output, url, timeout)
        removed = _remove(sorted(target.glob(NAMES))[:-keep]) if keep else []
    except BrokenPipeError:  # Who reads the output has left.
        raise
    except OSError as error:
        raise stop(f"{file} could not be written: {error}", EXIT_DISK) from error
    if as_json:
        line({"file": str(file), "bytes": size, "index": index, "removed": removed})
        return
    typer.echo(f"{file} has {size} bytes, and is whole up to index {index}")
    for name in removed:
        typer.echo(f"{name} is deleted")


def _write(output: IO[bytes], url: Target, timeout_s: float) -> tuple[int, int]:
    """The backup's index and size. Raises: typer.Exit, OSError."""
    from falconq_cluster.raft.snapshots.backup import check_backup  # noqa: PLC0415 (the other commands start faster)

    with asking(url, timeout_s) as client:
        arriving = _Arriving(client.backup(), output)
        try:
            checked = check_backup(arriving)
            arriving.read(1)  # The answer ends after the backup.
        except CorruptionError as error:
            raise stop(f"{error}; try again, or ask another node", EXIT_UNAVAILABLE) from error
        finally:
            arriving.end()
    output.flush()
    return checked.head.index, arriving.size


@contextmanager
def _complete(file: Path) -> Iterator[IO[bytes]]:
    """A file that gets its name when all is written and durable, and else is removed."""
    part = file.with_name(file.name + PART)
    try:
        with os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, MODE), "wb") as output:
            yield output
            os.fsync(output.fileno())
        part.rename(file)
        RealFileSystem().sync_directory(str(file.parent))
    finally:
        part.unlink(missing_ok=True)


def _remove(files: list[Path]) -> list[str]:
    for file in files:
        file.unlink()
    return [str(file) for file in files]
