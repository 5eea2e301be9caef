"""Measures how cost grows and what overload does, before and after (`make growth`).

What lives here: the order of the measurements, and where their table goes.
Rules: each measurement has a cluster of its own and a bound in time; one that fails says so in its row and fails all.
The table says the commit, the machine and what else it had to do.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import platform
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from bench.growth import clients, work
from bench.growth.figures import Row, Scale, table
from bench.growth.rig import cluster_of_three

DOCUMENT = Path(__file__).parents[2] / "docs" / "performance.md"
BEGIN, END = "<!-- growth: made by `make growth` -->", "<!-- end of growth -->"
MEASUREMENTS: dict[str, Callable[[Scale], Awaitable[list[Row]]]] = {
    "idle": clients.idle,
    "full": clients.full,
    "unread": clients.unread,
    "accepting": clients.accepting,
    "batches": work.batches,
    "reads": work.reads,
    "delayed": work.delayed,
    "leases": work.leases,
    "mixed": work.mixed,
}
WHOLE = Scale(is_quick=False)
SECONDS_MAX = 400
"""Of one measurement: the longest takes half of it."""


async def quickly(names: list[str]) -> tuple[list[Row], bool]:
    """The same on one cluster for all, as small as can be."""
    async with cluster_of_three(WHOLE, flush_entries=20, connections_max=200) as rig:
        return await measured(names, Scale(is_quick=True, shared=rig))


async def measured(names: list[str], scale: Scale = WHOLE) -> tuple[list[Row], bool]:
    """The rows, and whether all measurements came to an end."""
    rows, is_whole = [], True
    for name in names:
        began = time.monotonic()
        print(f"{name} …", flush=True)
        try:
            async with asyncio.timeout(SECONDS_MAX):
                found = await MEASUREMENTS[name](scale)
        except (Exception, SystemExit) as error:  # noqa: BLE001 (what fails is shown, and the others go on)
            found, is_whole = [Row(name, "", f"**failed**: {type(error).__name__}: {error}")], False
        for row in found:
            print(f"  {row.what}: {row.after} (before: {row.before})", flush=True)
        print(f"  {time.monotonic() - began:.0f} s", flush=True)
        rows += found
    return rows, is_whole


def commit() -> str:
    """What is measured, with a mark when the tree has changes beside it."""
    answer = subprocess.run(["git", "describe", "--always", "--dirty"], capture_output=True, text=True, check=False)
    return answer.stdout.strip() or "unknown"


def main() -> int:
    parser = argparse.ArgumentParser(description="Measure how cost grows and what overload does.")
    parser.add_argument("--quick", action="store_true", help="all of it, as small as can be: no figure means anything")
    parser.add_argument("--write", action="store_true", help=f"put the table into {DOCUMENT.name}")
    parser.add_argument("--only", nargs="+", choices=MEASUREMENTS, default=list(MEASUREMENTS))
    options = parser.parse_args()
    load, began = os.getloadavg()[0], time.monotonic()
    rows, is_whole = asyncio.run((quickly if options.quick else measured)(options.only))
    machine = f"Python {platform.python_version()}, {os.cpu_count()} cores, {time.strftime('%Y-%m-%d', time.gmtime())}"
    spent = f"load average {load:.1f} before; {time.monotonic() - began:.0f} s"
    text = f"{machine}, {spent}.\n\n{table(rows, after=commit())}"
    sys.stdout.write(f"\n{text}\n")
    if options.write:
        head, _, rest = DOCUMENT.read_text().partition(BEGIN)
        DOCUMENT.write_text(f"{head}{BEGIN}\n{text}\n{END}{rest.partition(END)[2]}")
    return 0 if is_whole else 1


if __name__ == "__main__":
    sys.exit(main())
