"""Lays out tables as plain text, with one line per row.

Output to a pipe or a file is never cut. On a terminal, only the columns that the caller marks are shortened to fit, so
numbers, times and ids stay complete.
"""

import shutil
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence

import typer
from rich.cells import cell_len, set_cell_size

from falconq_cluster.cli.shell.output import as_text, echo
from falconq_cluster.common.text import printable

GAP = "  "
KEPT_CHARS = 5
"""A shortened value keeps this many of its last characters, which often tell names apart, as in `orders.dead`."""
WIDTH_MIN = 14
"""A column is not shortened below this width. If the row still doesn't fit, the terminal wraps it."""


def terminal_width() -> int | None:
    """Returns the width of the terminal, or None if stdout is not a terminal."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def layout(
    columns: Sequence[str], rows: Iterable[Sequence[object]], *, width: int | None, shorten: Collection[str] = ()
) -> list[str]:
    """Returns the header and the rows. The columns in `shorten` are cut, widest first, until lines fit `width`."""
    cells = [[printable("" if cell is None else str(cell)) for cell in row] for row in (columns, *rows)]
    widths = [max(map(cell_len, column)) for column in zip(*cells, strict=True)]
    if width is not None and shorten:
        flexible = [index for index, name in enumerate(columns) if name in shorten]
        for index in flexible:
            widths[index] = min(widths[index], width)
        for _ in range(sum(widths) + len(GAP) * (len(widths) - 1) - width):
            widest = max(flexible, key=widths.__getitem__)
            if widths[widest] > WIDTH_MIN:
                widths[widest] -= 1
    return [GAP.join(map(_fit, row, widths)).rstrip() for row in cells]


def _fit(cell: str, width: int) -> str:
    if cell_len(cell) <= width:
        return set_cell_size(cell, width)
    end = "…" + cell[-KEPT_CHARS:]
    return set_cell_size(cell, width - cell_len(end)) + end


def table(columns: Sequence[str], rows: Iterable[Sequence[object]], *, shorten: Collection[str] = ()) -> None:
    """Prints a table."""
    header, *lines = layout(columns, rows, width=terminal_width(), shorten=shorten)
    typer.secho(header, bold=True)
    if lines:
        echo(*lines)


def table_with_notes(
    columns: Sequence[str],
    rows: Iterable[Sequence[object]],
    notes: Iterable[str],
    *,
    width: int,
    shorten: Collection[str],
) -> None:
    """Prints a table for a terminal, with an indented note below each row, which may use the whole width."""
    header, *lines = layout(columns, rows, width=width, shorten=shorten)
    typer.secho(header, bold=True)
    for line, note in zip(lines, notes, strict=True):
        echo(line, _fit(2 * GAP + printable(note), max(width, WIDTH_MIN)).rstrip())


def fields(values: Mapping[str, object]) -> None:
    """Prints one name and its complete value per line."""
    width = max(map(len, values), default=0)
    for name, value in values.items():
        echo(f"{name:<{width}}{GAP}{value if isinstance(value, str) else as_text(value)}")


def fill_text(fill: float | None) -> str | None:
    """Returns a topic's fill in percent. It is rounded down, so that only a full topic shows 100%."""
    return None if fill is None else f"{int(round(fill * 100, 6))}%"
