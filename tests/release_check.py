"""`make release-check` runs every stage of CI, and then all long checks with a fresh seed.

It goes on after a failure, and ends with a summary.
"""

from __future__ import annotations

import argparse
import secrets
import shlex
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).parents[1]
FRESH_SEEDS = range(10_000_000, 2**31)
"""These lie above all seeds that other targets use by default."""
ALL_STAGES = [".ci/run", "--all", "--keep-going"]
"""This leaves out no stage, whatever its record says."""


def checks(seed: int) -> dict[str, list[str]]:
    """Returns each target with its variables."""
    seeded = f"ARGS=--seed {seed}"
    return {
        # The kept seeds take about five minutes. The rarest features then need about a hundred fresh seeds to occur.
        "prove": [f"FROM={seed}", "SECONDS=1200"],
        # The rarest operations take effect only in some of a few hundred seeds.
        "model": [f"FROM={seed}", "SECONDS=600"],
        "fuzz": [f"SEED={seed}", "CASES=30000", "SECONDS=60"],
        "soak": ["SECONDS=240", seeded],
        "stress": ["SECONDS=90"],
        "chaos": ["SECONDS=20", seeded],
        "partitions": [],
        "controls": [],
        "pipeline": [seeded],
        "power-loss": ["TIMES=15", seeded],
        "rolling-update": [],
        "celery-kills": [],
        "task-outage": [],
        "shard-faults": [],
        "full-load": [],
    }


def run_all(commands: list[list[str]]) -> bool:
    """Runs every command, prints the summary, and returns whether all passed."""
    lines, failed_count = [], 0
    for command in commands:
        print(f"\n== {shlex.join(command)}", flush=True)
        began = time.monotonic()
        has_failed = subprocess.run(command, cwd=ROOT, check=False).returncode != 0
        failed_count += has_failed
        lines.append(f"{'FAILED' if has_failed else 'passed'} {time.monotonic() - began:5.0f} s  {shlex.join(command)}")
    print("\n== Summary", *lines, f"{failed_count} of {len(commands)} checks failed.", sep="\n")
    return not failed_count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=secrets.choice(FRESH_SEEDS), help="repeat a run with its seed")
    parser.add_argument("--only", nargs="+", choices=["ci", *checks(0)], help="run only these checks")
    parser.add_argument("--dry-run", action="store_true", help="show what each target would run")
    options = parser.parse_args()
    print(f"The seed is {options.seed}.")
    # An empty ARGS keeps this program's own arguments from reaching the targets through MAKEFLAGS.
    make = ["make", "--no-print-directory", *(["--dry-run"] if options.dry_run else []), "ARGS="]
    commands = {"ci": ["echo", *ALL_STAGES] if options.dry_run else ALL_STAGES}
    commands |= {name: [*make, name, *words] for name, words in checks(options.seed).items()}
    sys.exit(not run_all([command for name, command in commands.items() if name in (options.only or [name])]))


if __name__ == "__main__":
    main()
