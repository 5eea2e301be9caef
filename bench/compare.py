"""Processor time per message of two commits, measured in pairs: `make bench-compare REV=COMMIT`.

Rules:
- Both run on the same machine, in turns, with the same load; what else runs there slows both.
- The figure is processor time of all threads of a node for each message, from `/proc`: waiting is not counted.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from bench.peers.falconq import CONSUME, FOLLOWER, ROOT, FalconQ
from bench.peers.servers import BATCHES, PUBLISH, PULL

WARM_UP_S = 1

Figures = dict[tuple[str, str], list[float]]
"""(load, role of the node that was asked or not) -> microseconds per message, by run."""


def measure(tree: Path, seconds: int, figures: Figures) -> None:
    with tempfile.TemporaryDirectory() as folder:
        nodes = FalconQ(Path(folder), tree)
        try:
            nodes.start()
            works = nodes.works()
            for what in (PUBLISH, BATCHES, PULL, CONSUME):
                works[PUBLISH](WARM_UP_S)
                for member, through in ((nodes.leader, ""), (nodes.follower, FOLLOWER)):
                    before = {name: nodes.busy_s(name) for name in nodes.processes}
                    count = works[what + through](seconds).count
                    each_us = {name: 1e6 * (nodes.busy_s(name) - spent) / count for name, spent in before.items()}
                    work = f"{what}{through or ', through the leader'}"
                    figures[work, "that node"].append(each_us[str(member)])
                    figures[work, "all three"].append(sum(each_us.values()))
        finally:
            nodes.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("revision")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=4)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        other = Path(folder) / "tree"
        worktree = ["git", "worktree"]
        subprocess.run([*worktree, "add", "--detach", "-q", str(other), arguments.revision], cwd=ROOT, check=True)
        try:
            figures: dict[str, Figures] = {"then": defaultdict(list), "now": defaultdict(list)}
            for run in range(arguments.runs):
                for name, tree in (("then", other), ("now", ROOT)):
                    print(f"run {run + 1} of {arguments.runs}: {name}", file=sys.stderr, flush=True)
                    measure(tree, arguments.seconds, figures[name])
        finally:
            subprocess.run([*worktree, "remove", "--force", str(other)], cwd=ROOT, check=True)
    print(f"| processor time per message, median of {arguments.runs} | {arguments.revision} | now | ratio |")
    print("|---|---:|---:|---:|")
    for key, now in figures["now"].items():
        before, after = statistics.median(figures["then"][key]), statistics.median(now)
        print(f"| {key[0]}: {key[1]} | {before:.1f} µs | {after:.1f} µs | {before / after:.1f} |")


if __name__ == "__main__":
    main()
