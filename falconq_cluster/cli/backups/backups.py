"""`falconq cluster backup` downloads a backup, and `falconq backup check` verifies one.

The download is verified while it is written, because a node that stops ends its response early without an error. The
file gets its name only when it is complete and on disk.

In a bucket, each cluster writes to a folder of its own, so `--keep` never deletes the backups of another cluster.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.backups.backup_sets import PART, BackupFile, files_in, outdated
from falconq_cluster.cli.backups.buckets import BucketPath, Upload, bucket_path
from falconq_cluster.cli.node.node_support import on_stored_data
from falconq_cluster.cli.shell.connection import Connection, with_connection
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.input_files import backup_source
from falconq_cluster.cli.shell.options import STANDARD_STREAM, AsJson, ShardName
from falconq_cluster.cli.shell.output import EXIT_UNAVAILABLE, EXIT_USAGE, echo, print_json, show, stop
from falconq_cluster.common.errors import EXIT_DISK, CorruptionError
from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.storage.files import RealFileSystem

if TYPE_CHECKING:
    from falconq_cluster.client import Client
    from falconq_cluster.server.raft.snapshots.backup import Checked

app = App(help="Check a backup file.")

MODE = 0o600
"""A backup holds every message, so its owner alone may read it."""
DIRECTORY_MODE = 0o700
ROUNDS_MAX = 4
"""A shard's backup is attempted at most this many times while families keep moving."""
_MEGABYTE = 1_000_000


class _Arriving:
    """A download that is written to the output while it is read."""

    def __init__(self, parts: Iterator[bytes], output: IO[bytes] | Upload) -> None:
        self._parts = parts
        self._output = output
        self._unread = bytearray()
        self._is_terminal = sys.stderr.isatty()
        self.size = 0

    def read(self, size: int, /) -> bytes:
        """Returns `size` bytes, or fewer at the end."""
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
        """Moves the cursor back, so that the next output replaces the progress."""
        if self._is_terminal:
            typer.echo("\r", nl=False, err=True)


@with_connection
def backup(
    name: Annotated[
        str,
        typer.Argument(
            metavar="FILE",
            help="A new file, a directory (such as backups/) for a file named after the time, or - for stdout. "
            "The file or directory may be an s3:// address.",
        ),
    ],
    *,
    keep: Annotated[
        int, typer.Option(min=0, help="In a directory, keep this many whole sets of backups, and delete older ones.")
    ] = 0,
    shard: ShardName = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Write a verified backup of the whole cluster.

    With several shards, FILE is a directory, which gets one file for each shard. If a family moves meanwhile, the files
    of both its shards are written again. Until the set is whole, its names end in .incomplete.backup, and --keep
    deletes nothing.

    An s3:// address that ends with / gets a folder for each cluster, named after its id. AWS_ENDPOINT_URL, AWS_REGION,
    AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY say how to reach the storage.

    Examples:
        falconq cluster backup cluster.backup
        falconq cluster backup /var/backups/falconq --keep 7
        falconq cluster backup s3://acme-backups/falconq/ --keep 7
    """
    target = bucket_path(name) or Path(name)
    if isinstance(target, Path) and name.endswith(("/", os.sep)):
        with _disk_errors(target):
            target.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
    if keep and not target.is_dir():
        raise stop(f"--keep needs a directory, and {target} is not one; end its name with / to create it", EXIT_USAGE)
    with connection.client() as client:
        names = [] if shard else _shard_names(client)
        if target == STANDARD_STREAM and len(names) <= 1:
            with _disk_errors(target):
                _write(sys.stdout.buffer, client, shard)
                sys.stdout.buffer.flush()
            return
        if len(names) > 1 and not target.is_dir():
            text = f"the cluster has {len(names)} shards; name a directory, such as backups/"
            raise stop(f"{text}, or one shard with --shard", EXIT_USAGE)
        if isinstance(target, BucketPath) and target.is_dir():
            target /= f"{_cluster_id(client)}/"
        files = _Files(target, f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}", keep, shard)
        try:
            if len(names) > 1:
                _back_up_shards(connection, client, files, names)
            else:
                files.write(client, shard)
            files.finish()
        finally:
            files.report(as_json=as_json)


def _back_up_shards(connection: Connection, client: Client, files: _Files, names: list[str]) -> None:
    """Writes one backup per shard, so that every family is in its home's backup, or exits with an error."""
    from falconq_cluster.server.shards.directory.changes import stale_backups

    for _ in range(ROUNDS_MAX):
        failed = []
        for name in names:
            try:
                with connection.explained():
                    files.write(client, name)
            except typer.Exit as end:  # One shard's outage must not leave the others without a backup.
                failed.append((name, end.exit_code))
        if failed:
            raise stop(f"there is no new backup of {', '.join(name for name, _ in failed)}", failed[0][1])
        names = stale_backups({name: each.directory for name, (_, _, each) in files.written.items() if name})
        if not names:
            return
    text = f"families keep moving, so some may be missing from the files of {', '.join(names)}"
    raise stop(f"{text}; run the command again once 'falconq shard list' shows no moves", EXIT_UNAVAILABLE)


def _shard_names(client: Client) -> list[str]:
    """Returns the shards that hold topics.

    The first shard comes last. It records each family's home, so its backup then covers all families in the others.
    """
    names = [shard.name for shard in client.shards().shards if shard.state in ("active", "lost")]
    return sorted(names, key=lambda name: (name == FIRST_SHARD, name))


def _cluster_id(client: Client) -> str:
    """Returns the id of the first shard. Every node knows it, also while that shard is down."""
    shards = client.shards()
    if shards.unavailable:  # A restored shard still has the id of its original, whose backups it must not delete.
        raise stop(f"the cluster's own folder is not known yet, because {shards.unavailable}", EXIT_UNAVAILABLE)
    first = shards.named(FIRST_SHARD)
    if cluster_id := (first and first.cluster_id) or client.cluster().cluster_id:
        return cluster_id
    raise stop("the cluster has not formed yet, so it has no data to back up", EXIT_UNAVAILABLE)


class _Files:
    """The files of one run of the command, and the earlier ones in the same directory."""

    def __init__(self, target: Path | BucketPath, stamp: str, keep: int, only_shard: str | None) -> None:
        self._target, self._stamp, self._keep, self._only_shard = target, stamp, keep, only_shard
        self.written: dict[str | None, tuple[Path | BucketPath, int, Checked]] = {}
        """The file of each shard, its size and its contents."""
        self._removed: dict[str | None, list[str]] = {}
        """The paths of the deleted old backups, by the shard under whose new backup they are reported."""

    def _path(self, shard: str | None, *, is_marked: bool = False) -> Path | BucketPath:
        is_named = not self._target.is_dir()
        return self._target if is_named else self._target / BackupFile(self._stamp, shard or "", is_marked).name

    def write(self, client: Client, shard: str | None) -> None:
        with _disk_errors(final := self._path(shard)):
            if shard not in self.written and final.exists():
                raise stop(f"{final} already exists; choose another name", EXIT_USAGE)
        # In a run over several shards, each file is named as incomplete until `finish` renames it, because the process
        # may be killed before all shards are written. A bucket can't rename, so there only the contents tell.
        file = self._path(shard, is_marked=shard != self._only_shard and isinstance(final, Path))
        with _disk_errors(file):
            for part in files_in(self._target, PART) if self._keep else ():  # A killed process leaves such files.
                if part.holds(shard or ""):
                    (self._target / (part.name + PART)).unlink()
            self.written[shard] = file, *save(file, client, shard)

    def finish(self) -> None:
        """Once all shards are written, gives their files the final names, and then deletes the outdated backups."""
        with _disk_errors(self._target):
            for shard, (file, size, checked) in self.written.items():
                if isinstance(file, Path) and file != (final := Path(str(self._path(shard)))):
                    _rename(file, final)
                    self.written[shard] = final, size, checked
            for old in sorted(outdated(self._target, self._stamp, self._keep, self._only_shard)) if self._keep else ():
                (path := self._target / old.name).unlink()
                shard = next((each for each in self.written if old.holds(each or "")), next(reversed(self.written)))
                self._removed.setdefault(shard, []).append(str(path))

    def report(self, *, as_json: bool) -> None:
        for shard, (file, size, checked) in self.written.items():
            removed = self._removed.get(shard, [])
            if as_json:
                written = {"file": str(file), "bytes": size, "index": checked.head.index, "removed": removed}
                print_json(written | {"shard": shard} if shard else written)
            else:
                text = f"wrote and verified {file}: {size} bytes, up to index {checked.head.index}"
                echo(text, *(f"deleted {name}" for name in removed))


def save(file: Path | BucketPath, client: Client, shard: str | None) -> tuple[int, Checked]:
    """Writes a verified backup to the file, and returns its size and contents. A failure ends the command."""
    with _disk_errors(file), _complete(file) if isinstance(file, Path) else file.upload() as output:
        return _write(output, client, shard)


@contextmanager
def _disk_errors(file: Path | BucketPath) -> Iterator[None]:
    try:
        yield
    except BrokenPipeError:  # The reader of stdout has exited.
        raise
    except OSError as error:
        raise stop(f"{file} could not be written: {error}", EXIT_DISK) from error


@app.command()
def check(
    name: Annotated[
        str,
        typer.Argument(metavar="FILE", help="A file or s3:// address from 'falconq cluster backup', or - for stdin."),
    ],
    *,
    as_json: AsJson = False,
) -> None:
    """Read a whole backup, and report what it contains or where it is damaged.

    Examples:
        falconq cluster backup - | falconq backup check -
    """
    file = STANDARD_STREAM if name == "-" else backup_source(name)
    with on_stored_data():
        from falconq_cluster.server.node.disk import offline

        checked = offline.check_backup(Path("/dev/stdin") if file == STANDARD_STREAM else file)
    head, shard = checked.head, checked.shard or FIRST_SHARD
    found = {"clusterID": head.cluster_id, "index": head.index, "node": head.node, "keys": checked.pairs_count}
    show(
        found | {"version": checked.version, "digest": checked.digest.hex(), "shard": shard},
        as_json=as_json,
        text=f"{'the backup' if file == STANDARD_STREAM else file} is intact: cluster {head.cluster_id} up to index "
        f"{head.index}, written by {head.node}, {checked.pairs_count} keys, cluster version {checked.version}, "
        f"digest {checked.digest.hex()}. It holds {shard}.",
    )


def _write(output: IO[bytes] | Upload, client: Client, shard: str | None) -> tuple[int, Checked]:
    """Downloads a backup, and returns its size and contents. Raises OSError."""
    from falconq_cluster.server.raft.snapshots.backup import check_backup

    arriving = _Arriving(client.backup(shard=shard), output)
    try:
        checked = check_backup(arriving)
        arriving.read(1)  # Read on to the end of the response.
    except (CorruptionError, ConnectionError) as error:
        if isinstance(error, BrokenPipeError):
            raise
        raise stop(f"{error}; try again, or choose another node with --url", EXIT_UNAVAILABLE) from error
    finally:
        arriving.end()
    return arriving.size, checked


@contextmanager
def _complete(file: Path) -> Iterator[IO[bytes]]:
    """Yields a temporary file, which is renamed once it is complete and durable, and removed otherwise."""
    part = file.with_name(file.name + PART)
    try:
        with open(part, "wb", opener=lambda path, flags: os.open(path, flags, MODE)) as output:
            yield output
            output.flush()
            os.fsync(output.fileno())
        _rename(part, file)
    finally:
        part.unlink(missing_ok=True)


def _rename(file: Path, final: Path) -> None:
    """Renames a file durably. Raises OSError."""
    file.replace(final)
    if hasattr(os, "O_DIRECTORY"):  # Windows can't sync a directory.
        RealFileSystem().sync_directory(str(final.parent))
