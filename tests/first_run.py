"""`make first-run`: `make run` takes a newcomer from nothing to a cluster, on free ports.

It installs the project from the package index, which `make test` does not need.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.cluster.make_run import DEMO_END, FRESH, LEADER, NODES, ROOT, STOP_SECONDS, curl, ports_in_a_row
from tests.cluster.waiting import until
from tests.deploy.tools import leave_out, run

NOBODY = "65534"
INSTALL_SECONDS = 600


@pytest.fixture
def home() -> Iterator[Path]:
    """A fresh copy that anybody may use; pytest's own folders are closed to other users."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for file in ("Makefile", "pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / file, folder)
        shutil.copytree(
            ROOT / "falconq_cluster", folder / "falconq_cluster", ignore=shutil.ignore_patterns("__pycache__")
        )
        if os.geteuid() == 0:
            run("chown", "-R", NOBODY, folder)
        yield folder


def as_newcomer(home: Path, *command: str) -> list[str]:
    """Without root, without caches, and with the programs of the system alone."""
    user = ["setpriv", "--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"] if os.geteuid() == 0 else []
    return [*user, "env", f"--chdir={home}", f"HOME={home}", "PATH=/usr/bin:/bin", *command]


def test_a_newcomer_gets_from_nothing_to_a_message_that_survives_the_leader_and_installs_no_tools(home: Path) -> None:
    usable = "import ensurepip, sys; sys.exit(sys.version_info < (3, 11))"
    if subprocess.run(as_newcomer(home, "python3", "-c", usable), check=False).returncode:
        leave_out("the system's own Python is too old, or lacks venv")
    began, output, port = time.monotonic(), home / "up.log", ports_in_a_row(2 * NODES)
    command = as_newcomer(home, "make", "run", f"ARGS=--http-port {port} --raft-port {port + NODES}")
    publish, *_ = re.findall(r"^curl .*", (ROOT / "README.md").read_text(), re.MULTILINE)
    replay = "curl 'localhost:8081/v1/topics/jobs/messages?consistency=linearizable'"
    with output.open("wb") as file:
        up = subprocess.Popen(command, stdout=file, stderr=file, env=FRESH, start_new_session=True)

    async def leaders_row() -> re.Match[str] | None:
        assert up.poll() is None, output.read_text()
        return LEADER.search(output.read_text()) if DEMO_END in output.read_text() else None

    try:
        leader = asyncio.run(until("the table of nodes and the demo", leaders_row, timeout=INSTALL_SECONDS))
        curl(publish.replace("8081", str(port)))
        run(*as_newcomer(home, "kill", "-9", leader["pid"]))
        other = str(port + (leader["port"] == str(port)))
        curl(publish.replace("8081", other).replace("17}", "18}") + " --retry 9")
        assert {17, 18} == {
            each["message"]["build"] for each in json.loads(curl(replay.replace("8081", other)))["messages"]
        }
        print(f"from nothing to the message that survived: {time.monotonic() - began:.0f} s")
    finally:
        with suppress(ProcessLookupError):
            os.killpg(up.pid, signal.SIGINT)
        up.wait(STOP_SECONDS)

    def output_of(*words: str) -> str:
        return subprocess.check_output(as_newcomer(home, *words), text=True, timeout=INSTALL_SECONDS, env=FRESH)

    assert "  aiohttp" in output.read_text().splitlines(), "the installation shows no progress"
    installed = {package["name"] for package in json.loads(output_of(".venv/bin/pip", "list", "--format", "json"))}
    assert {"falconq-cluster", "pysyncobj"} <= installed
    assert not installed & {"pytest", "mypy", "ruff", "hypothesis", "schemathesis", "playwright"}
    assert output_of("make", "--dry-run", "run").split() == [".venv/bin/falconq", "dev", "up", "--demo"]
    measured = json.loads(output_of(".venv/bin/falconq", "bench", "publish", "--dev", "--duration", "1", "--json"))
    assert (measured["operations"][0]["requests"] > 0, measured["errors"]) == (True, {})
