"""`falconq node verify`: reads the data of a stopped node, and lists what is wrong with it."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.common import AsJson, line, stop
from falconq_cluster.errors import EXIT_CONFIGURATION, EXIT_DISK, ConfigurationError

if TYPE_CHECKING:
    from falconq_cluster.node.verification import Verified

STEP_PERCENT = 10
"""A log gets a line for each of these steps; a terminal shows each percent."""


class Progress:
    """Shows on stderr how much is read."""

    def __init__(self) -> None:
        self._shown: tuple[str, int] = ("", 0)
        self._is_terminal = sys.stderr.isatty()

    def __call__(self, what: str, read_bytes: int, all_bytes: int) -> None:
        percent = min(100, 100 * read_bytes // max(all_bytes, 1))
        step = what, percent if self._is_terminal else percent - percent % STEP_PERCENT
        if step != self._shown:
            self._shown = step
            text = f"reading the {what}: {step[1]} %"
            typer.echo(f"\r{text} " if self._is_terminal else text, nl=not self._is_terminal, err=True)

    def end(self) -> None:
        """Leaves the line to what is printed next."""
        if self._is_terminal:
            typer.echo("\r\x1b[K", nl=False, err=True)


def verify(
    data_dir: Annotated[Path, typer.Argument(metavar="DIR", help="Data directory of the stopped node.")] = Path(
        "falconq-data"
    ),
    *,
    as_json: AsJson = False,
) -> None:
    """Read all data of a stopped node, change nothing, and say what is damaged: exit code 0, or 74 if anything is."""
    from falconq_cluster.node import verification  # noqa: PLC0415 (the other commands start faster without the node)

    progress = Progress()
    try:
        found = verification.verify(data_dir, progress)
    except (ConfigurationError, PermissionError) as error:
        raise stop(str(error), EXIT_CONFIGURATION) from error
    finally:
        progress.end()
    if as_json:
        line(found)
    else:
        typer.echo("\n".join(_sentences(data_dir, found)))
    raise typer.Exit(EXIT_DISK if found.problems_count else 0)


def _sentences(data_dir: Path, found: Verified) -> list[str]:
    """The result for people: one problem a line, and the whole last."""
    sentences = list(found.problems)
    if found.torn_end:
        sentences.append(f"{found.torn_end}: the journal ends in a torn group, as after a kill; the next start cuts it")
    journal = f"entries {found.first_index} to {found.last_index}" if found.last_index else "no entries"
    store = f"a store of {found.pairs_count} pairs up to entry {found.applied_index}"
    held = f"node {found.node or 'that never ran'}, a journal with {journal}, {store}"
    problems = f"{found.problems_count} problems" if found.problems_count else "no problems"
    return [*sentences, f"{data_dir}: {problems}; {held}"]
