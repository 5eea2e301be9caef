"""Reads the tables of the manual."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
CELLS = re.compile(r"(?<!\\)\|")


def rows_of(document: str) -> dict[str, list[str]]:
    """First cell, without its ticks, -> the other cells of each table row."""
    rows = {}
    for line in (DOCS / document).read_text().splitlines():
        cells = [cell.strip() for cell in CELLS.split(line)[1:-1]]
        if len(cells) > 1 and cells[0].startswith("`"):
            rows[cells[0].strip("`")] = cells[1:]
    return rows
