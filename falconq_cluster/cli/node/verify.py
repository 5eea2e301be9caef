"""`falconq node verify` reads the data of a stopped node, and lists what is wrong with it."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.node.node_support import require_node
from falconq_cluster.cli.shell.options import AsJson
from falconq_cluster.cli.shell.output import counted, echo, print_json, stop
from falconq_cluster.common.errors import EXIT_CONFIGURATION, EXIT_DISK, ConfigurationError

if TYPE_CHECKING:
    from falconq_cluster.server.node.disk.verification import Verified

STEP_PERCENT = 10
"""If stderr is not a terminal, progress is printed in steps of this many percent. A terminal shows every percent."""


class Progress:
    """Shows on stderr how much has been read."""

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
        """Clears the progress line."""
        if self._is_terminal:
            typer.echo("\r\x1b[K", nl=False, err=True)


def verify(
    data_dir: Annotated[Path, typer.Argument(metavar="DIR", help="Data directory of the stopped node.")] = Path(
        "falconq-data"
    ),
    *,
    as_json: AsJson = False,
) -> None:
    """Check all data of a stopped node, without changing it.

    The exit code is 74 if anything is damaged.

    Examples:
        falconq node verify /var/lib/falconq/data
    """
    require_node()
    from falconq_cluster.server.node.disk import verification

    progress = Progress()
    try:
        found = verification.verify(data_dir, progress)
    except (ConfigurationError, PermissionError) as error:
        raise stop(str(error), EXIT_CONFIGURATION) from error
    finally:
        progress.end()
    if as_json:
        print_json(found)
    else:
        echo(*_sentences(data_dir, found))
    raise typer.Exit(EXIT_DISK if found.problems_count else 0)


def _sentences(data_dir: Path, found: Verified) -> list[str]:
    """Returns one line per problem, followed by a summary."""
    sentences = list(found.problems)
    if found.torn_end:
        sentences.append(
            f"{found.torn_end}: the journal ends in a torn write, as after a kill; the next start removes it"
        )
    journal = f"entries {found.first_index} to {found.last_index}" if found.last_index else "no entries"
    store = f"a store of {found.pairs_count} keys up to entry {found.applied_index}"
    held = f"node {found.node or 'that never ran'}, a journal with {journal}, {store}"
    problems = counted(found.problems_count, "problem") if found.problems_count else "no problems"
    return [*sentences, f"{data_dir}: {problems}; {held}"]
