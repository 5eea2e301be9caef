"""Starts `make run`, and runs the README's job on it: python3 -m tests.readme_job [FIRST_PORT].

It needs only the standard library, so it also runs on macOS, where the other tests don't.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[1]
PORTS = 9
"""Three nodes have one port each for HTTP, Raft and SQS."""
START_SECONDS = 600
WAIT_SECONDS = 120


@contextmanager
def until_ctrl_c(command: list, folder: Path, output=None, env=None) -> Iterator[subprocess.Popen]:
    process = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output, env=env, start_new_session=True)
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGINT)
        process.wait(WAIT_SECONDS)


def port_options(port: int) -> list[str]:
    return ["--http-port", str(port), "--raft-port", str(port + 3), "--sqs-port", str(port + 6)]


@contextmanager
def local_cluster(command: list, folder: Path, log: Path) -> Iterator[None]:
    """Runs a command that ends in `falconq dev up --demo`, and waits until its nodes are ready."""
    with log.open("wb") as output, until_ctrl_c(command, folder, output) as up:
        deadline = time.monotonic() + START_SECONDS
        while "Ctrl-C stops all nodes." not in log.read_text():
            assert up.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.1)
        yield


def run_job(falconq: Path, port: int, folder: Path, worker: Path | None = None) -> str:
    """Runs the README's job and returns its checked result. `worker` is another `falconq` for the worker alone."""
    readme = (ROOT / "README.md").read_text()
    readme = re.sub(r"localhost:808(\d)", lambda found: f"localhost:{port + int(found[1]) - 1}", readme)
    (folder / "builder.py").write_text(re.findall(r"^```python\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)[0])
    (url, work), (_, publish) = re.findall(r"^ {4}(FALCONQ_URL=\S+ )?\.venv/bin/falconq (.*)", readme, re.MULTILINE)
    with until_ctrl_c(["env", url.strip(), worker or falconq, *shlex.split(work)], folder):
        command = [falconq, *shlex.split(publish), "--url", f"http://localhost:{port}"]
        result = subprocess.check_output(command, cwd=folder, text=True, timeout=WAIT_SECONDS).strip()
    assert f"prints the job's result, `{result}`" in readme, result
    return result


def main(port: int) -> None:
    with TemporaryDirectory() as directory:
        folder = Path(directory)
        options = shlex.join([*port_options(port), "--data-dir", str(folder / "data")])
        with local_cluster(["make", "run", f"ARGS={options}"], ROOT, folder / "run.log"):
            print(run_job(ROOT / ".venv/bin/falconq", port, folder))


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 8081)
