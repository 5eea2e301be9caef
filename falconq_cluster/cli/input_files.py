"""Checks the arguments that name an input file, or `-` for stdin."""

from pathlib import Path

import typer


def existing_or_stdin(given: Path | list[Path] | None) -> Path | list[Path] | None:
    """Refuses a missing file. Typer's own check can't be used, because typer 0.29 refuses `-` with it."""
    for path in given if isinstance(given, list) else [given]:
        if path is not None and str(path) != "-" and not Path(path).exists():
            raise typer.BadParameter(f"File {str(path)!r} does not exist.")
    return given
