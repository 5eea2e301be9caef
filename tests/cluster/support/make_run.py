"""The expected output of the README's first run, and helpers for the tests that follow its steps."""

import os
import re
import socket
import subprocess
from pathlib import Path

from tests.cluster.support.processes import free_ports

ROOT = Path(__file__).parents[3]
NODES = 3
LEADER = re.compile(r"leader\W+http://127.0.0.1:(?P<port>\d+)\W+\S+\W+(?P<pid>\d+)")
DEMO_END = "Ctrl-C stops all nodes."
STOP_SECONDS = 60
FRESH = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFLAGS", "ARGS", "JOBS"))}
"""The environment without the variables that `make test ARGS=... JOBS=...` would pass to a nested `make`."""


def curl(line: str) -> str:
    command = ["bash", "-c", f"{line} --silent --show-error --fail"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def ports_in_a_row(count: int) -> int:
    """Returns the first of this many consecutive free ports."""
    while True:
        (first,) = free_ports(1)
        following = range(first + 1, first + count)
        if all(_is_free(port) for port in following):
            return first


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
