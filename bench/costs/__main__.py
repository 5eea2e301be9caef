"""Measures what a node costs, for docs/costs.md (`make costs`).

Rules:
- Each table says its commit, its machine, and what else that machine had to do.
"""

from __future__ import annotations

import argparse
import os
import platform
import time
from pathlib import Path

from bench.costs import calibrated, callbacks, failover, footprint, growth, roles, store
from bench.costs.nodes import say
from bench.growth.__main__ import commit

DOCUMENT = Path(__file__).parents[2] / "docs" / "costs.md"
MEASUREMENTS = {
    "footprint": footprint.measure,
    "failover": failover.measure,
    "roles": roles.measure,
    "growth": growth.measure,
    "callbacks": callbacks.measure,
    "calibrated": calibrated.measure,
    "store": store.measure,
}


def conditions() -> str:
    return (
        f"Commit {commit()}, {time.strftime('%Y-%m-%d', time.gmtime())}, {os.cpu_count()} cores, "
        f"Python {platform.python_version()}, load average {os.getloadavg()[0]:.1f} before, nice {os.nice(0)}.\n"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure what a node costs.")
    parser.add_argument("--write", action="store_true", help=f"put the tables into {DOCUMENT.name}")
    parser.add_argument("--only", nargs="+", choices=MEASUREMENTS, default=list(MEASUREMENTS))
    options = parser.parse_args()
    for name in options.only:
        say(f"{name} …")
        lines = [conditions()]
        print(lines[0])
        for line in MEASUREMENTS[name]():
            print(line, flush=True)
            lines.append(line)
        if options.write:
            begin, end = f"<!-- {name}: made by `make costs` -->", f"<!-- end of {name} -->"
            head, rest = DOCUMENT.read_text().split(begin)
            DOCUMENT.write_text("\n".join([head + begin, *lines, "", end + rest.split(end)[1]]))


if __name__ == "__main__":
    main()
