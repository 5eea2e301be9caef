"""Real Celery workers with the tasks of celery_tasks.py."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).parents[3]


@contextmanager
def worker(name: str, environment: dict[str, str], log: Path, *options: str) -> Iterator[Callable[[], None]]:
    """Runs a worker with two processes, and yields a function that kills them. They are also killed on exit."""
    command = [sys.executable, "-m", "celery", "-A", "tests.cluster.support.celery_tasks", "worker"]
    command += ["-c", "2", "-l", "info", "-n", f"{name}@test", *options]
    with log.open("ab") as file:
        process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=file, stderr=file, start_new_session=True)

    def kill() -> None:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    try:
        yield kill
    finally:
        kill()
