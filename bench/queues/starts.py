"""Measures the time from the start of a program until its one new node is ready, with all imports."""

import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from bench.compare import Results, in_turns, table
from bench.servers import Figures
from tests.cluster.support.processes import free_ports

READY = "Data and logs"
"""`falconq dev up` prints this once its nodes are ready. Both programs give up by themselves if none gets ready."""
FIXTURE = f"""
import signal
from falconq_cluster.testing.node import running_node
with running_node():
    print({READY!r}, flush=True)
    signal.pause()  # A signal in the middle of the cleanup would leave the node running.
"""


def dev_up() -> list[str]:
    http, raft = map(str, free_ports(2))
    return ["-m", "falconq_cluster", "dev", "up", "--nodes", "1", "--http-port", http, "--raft-port", raft]


STARTS = {"start of `falconq dev up --nodes 1`": dev_up, "start of the pytest plugin's node": lambda: ["-c", FIXTURE]}


def turn(title: str, tree: Path) -> Figures:
    command, environment = [sys.executable, *STARTS[title]()], os.environ | {"PYTHONPATH": str(tree)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # Every start would compile all modules again.
    with tempfile.TemporaryDirectory() as directory:
        began = time.monotonic()
        with subprocess.Popen(command, cwd=directory, env=environment, stdout=subprocess.PIPE, text=True) as process:
            try:
                if not any(READY in line for line in process.stdout):
                    raise ChildProcessError(f"The {title} has failed.")
                return {"pause": 1000 * (time.monotonic() - began)}
            finally:
                process.terminate()
                process.communicate()


def measure(trees: Mapping[str, Path], rounds: int, only: str) -> Iterator[str]:
    """Yields a table, if the title of any start matches `only`."""
    titles = [title for title in STARTS if re.search(only, title)]
    results: Results = {name: {} for name in trees}
    for title in titles:
        print(title, file=sys.stderr, flush=True)
        turns = in_turns({name: partial(turn, title, tree) for name, tree in trees.items()}, 1 + rounds)
        for name in trees:
            results[name][title] = turns[name][1:]  # The first turn compiles the modules.
    if titles:
        yield table("milliseconds until it is ready", results, [(title, title, "pause") for title in titles])
