"""What the tasks of all three applications do, and how tests start their workers.

A worker finds the cluster in `$NODES` and shares files with the test in the folder `$WORK`.
"""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

ROOT = Path(__file__).parents[4]
FAILS_IN_OUTAGE = 10
"""This task waits for the outage before it fails, so that its retry can't be sent."""


def record(line):
    with Path(os.environ["WORK"], "log").open("a") as file:
        file.write(f"{line}\n")


def recorded(folder):
    path = folder / "log"
    return path.read_text().split("\n")[:-1] if path.exists() else []


def wait_for_file(name, sleep=time.sleep):
    while not Path(os.environ["WORK"], name).exists():
        sleep(0.02)


def work(library, number):
    """Records success, but every tenth task fails the first time."""
    has_failed = Path(os.environ["WORK"], f"{library}-{number}")
    if number % 10 == 0 and not has_failed.exists():
        has_failed.touch()
        if number == FAILS_IN_OUTAGE:
            wait_for_file("outage")
        raise RuntimeError("the first attempt fails")
    record(f"{library} {number}")


@contextmanager
def worker(command, nodes, folder, **environment):
    """Runs `python -m <command>`, and kills it with its children at the end."""
    environment = os.environ | {"NODES": nodes, "WORK": str(folder)} | environment
    with (folder / f"{command.split()[0]}.out").open("ab") as file:
        process = subprocess.Popen(
            [sys.executable, "-m", *command.split()],
            cwd=ROOT,
            env=environment,
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
