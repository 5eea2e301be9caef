"""Writes the benchmarks' results as Markdown."""

from collections.abc import Iterable, Sequence

from tabulate import tabulate

Row = Sequence[object]


def markdown(heading: Sequence[str], rows: Iterable[Row], *, texts: int = 1) -> str:
    """Returns a table whose first `texts` columns are aligned left, and the others right."""
    aligned = ["left" if number < texts else "right" for number in range(len(heading))]
    rows = list(rows)
    return tabulate(rows, heading, tablefmt="pipe", disable_numparse=True, colalign=aligned if rows else None)
