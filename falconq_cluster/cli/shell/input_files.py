"""Checks the arguments that name an input file, or `-` for stdin."""

from pathlib import Path

import typer

from falconq_cluster.cli.backups.buckets import BucketPath, bucket_path


def existing_or_stdin(given: Path | list[Path] | None) -> Path | list[Path] | None:
    """Refuses a missing file. Typer's own check can't be used, because typer 0.29 refuses `-` with it."""
    for path in given if isinstance(given, list) else [given]:
        if path is not None and str(path) != "-" and not Path(path).exists():
            raise typer.BadParameter(f"File {str(path)!r} does not exist.")
    return given


def backup_source(name: str) -> Path | BucketPath:
    """Returns the backup that a path or an `s3://` address names. Refuses a path at which there is no file."""
    if (remote := bucket_path(name)) is not None:
        return remote
    path = Path(name)
    if path.is_dir() or not path.exists():
        problem = "is a directory" if path.is_dir() else "does not exist"
        raise typer.BadParameter(f"File {name!r} {problem}.", param_hint="'FILE'")
    return path
