"""What is shown of a measurement.

What lives here: a row of the table, and how large a measurement is.
Rules: before and after stand beside each other; what was before is of commit 4286e8b on the same kind of machine.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bench.growth.rig import Rig

BASE = "4286e8b"
"""The commit that the figures of before are of."""


@dataclass(frozen=True, slots=True)
class Row:
    """One measurement."""

    what: str
    before: str
    after: str


@dataclass(frozen=True, slots=True)
class Scale:
    """Whole, or so small that a test can run it."""

    is_quick: bool
    shared: Rig | None = None
    """The cluster of all measurements; None when each has its own."""

    def of(self, whole: int, quick: int) -> int:
        return quick if self.is_quick else whole


def table(rows: list[Row], *, after: str) -> str:
    """The rows in Markdown."""
    lines = [f"| what | before ({BASE}) | after ({after}) |", "|---|---|---|"]
    lines += [f"| {row.what} | {row.before} | {row.after} |" for row in rows]
    return "\n".join(lines)
