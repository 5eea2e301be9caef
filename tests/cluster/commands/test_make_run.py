"""The local cluster of `make run`, and how the Makefile finds a Python and creates its environment."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.cluster.support.make_run import DEMO_END, FRESH, LEADER, NODES, ROOT, STOP_SECONDS, curl, ports_in_a_row
from tests.cluster.support.pages import put_program

START_SECONDS = 180


@pytest.mark.needs("curl")
def test_a_local_cluster_serves_and_ends_with_ctrl_c(tmp_path: Path) -> None:
    output = tmp_path / "up.log"
    http_port, raft_port = ports_in_a_row(NODES), ports_in_a_row(NODES)
    command = [sys.executable, "-m", "falconq_cluster", "dev", "up", "--demo", "--data-dir", str(tmp_path / "data")]
    command += ["--http-port", str(http_port), "--raft-port", str(raft_port)]
    with output.open("wb") as file:
        up = subprocess.Popen(command, stdout=file, stderr=subprocess.STDOUT, cwd=tmp_path, env=_environment())
    try:
        _wait_ready(up, output)
        assert len(LEADER.findall(output.read_text())) == 1
        assert "topics" in json.loads(curl(f"curl localhost:{http_port}/topics"))
        up.send_signal(signal.SIGINT)
        assert up.wait(STOP_SECONDS) == 0, output.read_text()
    finally:
        if up.poll() is None:
            up.send_signal(signal.SIGTERM)
            up.wait(STOP_SECONDS)


@pytest.mark.needs("make")
def test_an_environment_that_could_not_be_finished_is_created_again(tmp_path: Path) -> None:
    """Without its venv package, Debian's Python leaves one that has an interpreter and no pip."""
    shutil.copy(ROOT / "Makefile", tmp_path)
    put_program(tmp_path / "python", f'#!/bin/sh\n[ "$1" = -c ] && exit\n{sys.executable} "$@" --without-pip\nexit 1\n')
    for _ in range(2):
        command = ["make", "PYTHON=./python", ".venv/bin/python"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False, env=FRESH)
        assert (done.returncode, "install python3.14-venv" in done.stdout) == (2, True)


def put_python(path: Path, version: tuple[int, int] | None) -> None:
    """Writes a program that claims this version, and prints its path instead of making an environment.

    Without a version it fails, as pyenv's shim does for a version that is not selected.
    """
    pretend = f"import sys; sys.version_info = {version}; exec(sys.argv[1])"
    works = f'[ "$1" = -c ] && exec {sys.executable} -c "{pretend}" "$2"\necho "chosen: $0"\n'
    put_program(path, "#!/bin/sh\n" + (works if version else "echo 'pyenv: command not found' >&2\nexit 127\n"))


def make_environment(folder: Path, pythons: dict, *words: str) -> subprocess.CompletedProcess[str]:
    """Runs make with only these Pythons, in the folders `first` and `other place` of the path."""
    shutil.copy(ROOT / "Makefile", folder)
    for name, version in pythons.items():
        put_python(folder / name, version)
    command = [shutil.which("make"), *words, ".venv/bin/python"]
    environment = {"PATH": f"{folder}/first:{folder}/other place"}
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False, env=environment)


@pytest.mark.needs("make")
@pytest.mark.parametrize(
    ("pythons", "chosen"),
    [
        ({"first/python3": (3, 14), "first/python3.14": (3, 14)}, "first/python3"),
        ({"first/python3": (3, 13), "first/python3.14": (3, 14)}, "first/python3.14"),
        ({"first/python3": (3, 15), "first/python3.14": (3, 14)}, "first/python3.14"),
        ({"first/python3": (3, 11), "first/python3.14": None, "first/python": (3, 14)}, "first/python"),
        ({"first/python3": None, "other place/python3": (3, 14)}, "other place/python3"),
    ],
)
def test_make_picks_a_supported_python_that_runs(tmp_path: Path, pythons: dict, chosen: str) -> None:
    done = make_environment(tmp_path, pythons)
    assert (done.stdout.splitlines()[-1], done.stderr) == (f"chosen: {tmp_path / chosen}", "")


@pytest.mark.needs("make")
@pytest.mark.parametrize("version", [(3, 13), (3, 15), None])
def test_make_says_which_python_it_needs_if_there_is_none(tmp_path: Path, version: tuple[int, int] | None) -> None:
    done = make_environment(tmp_path, {"first/python3": version, "first/python3.14": None})
    assert (done.returncode, done.stdout) == (2, "")
    assert "Python 3.14 is needed" in done.stderr


@pytest.mark.needs("make")
def test_make_prefers_the_python_that_it_is_given(tmp_path: Path) -> None:
    done = make_environment(tmp_path, {"first/python3": (3, 14), "own": (3, 14)}, "PYTHON=./own")
    assert done.stdout.splitlines()[-1] == "chosen: ./own"


@pytest.mark.needs("make")
@pytest.mark.parametrize(("version", "says"), [((3, 13), "3.14 is needed"), ((3, 14), ""), ((3, 15), "3.14 is needed")])
def test_make_refuses_a_named_python_of_another_version(tmp_path: Path, version: tuple[int, int], says: str) -> None:
    done = make_environment(tmp_path, {"python": version}, "PYTHON=./python")
    told = [line for line in done.stderr.splitlines() if not line.startswith("make")]
    assert (len(told), says in "".join(told)) == (bool(says), True), done.stderr


def test_ctrl_c_reaches_the_children_of_tests_that_a_script_runs_in_the_background() -> None:
    child = "import signal; assert signal.getsignal(signal.SIGINT) is signal.default_int_handler"
    tests = f"import subprocess, sys, tests.conftest; subprocess.run([sys.executable, '-c', {child!r}], check=True)"
    subprocess.run(["sh", "-c", '"$0" -c "$1" & wait $!', sys.executable, tests], cwd=ROOT, check=True)


def _environment() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(ROOT)}


def _wait_ready(up: subprocess.Popen[bytes], output: Path) -> None:
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        assert up.poll() is None, output.read_text()
        if DEMO_END in output.read_text():
            return
        time.sleep(0.1)
    raise AssertionError(output.read_text())
