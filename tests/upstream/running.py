"""Runs a published suite, unchanged and from its source distribution, against real nodes.

The tests mostly wait, so shares of them run at the same time. Each share has its own node, which also keeps the
results. Only the tests that skip themselves with any other backend get a Redis.
"""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.cluster.support.processes import free_ports
from tests.cluster.support.single import single_node
from tests.deploy.tools import ROOT, run, running, tool

HERE = Path(__file__).parent
BUILD = ROOT / "build/upstream"
PYTHON = BUILD / "venv/bin/python"
SHARE_SECONDS = 1200


@dataclass(frozen=True, slots=True, kw_only=True)
class Suite:
    name: str
    tests: str
    """The path of the tests in the source tree."""
    share_count: int
    passed_min: int
    not_applicable: Mapping[str, str]
    """For each pattern of test ids, the reason why those tests can't pass."""
    has_redis: bool = False
    """Whether Redis keeps the results. Then only the tests that need it run."""

    @property
    def title(self) -> str:
        return f"{self.tree.name}-redis" if self.has_redis else self.tree.name

    @property
    def tree(self) -> Path:
        [found] = (path for path in BUILD.glob(f"{self.name}-*") if path.is_dir())
        return found


def prepare(python: str, pins: Path) -> None:
    """Creates the environment that this folder's files pin, and unpacks the source distributions beside it."""
    shutil.rmtree(BUILD, ignore_errors=True)
    run(tool("uv"), "venv", "--python", python, BUILD / "venv")
    run(tool("uv"), "pip", "install", "--python", PYTHON, "-r", pins / "requirements.txt", "--editable", ROOT)
    sources_only = ("--no-deps", "--no-binary", ":all:", "--no-build-isolation")
    run(PYTHON, "-m", "pip", "download", *sources_only, "-r", pins / "sources.txt", "--dest", BUILD)
    for archive in BUILD.glob("*.tar.gz"):
        run("tar", "-xf", archive, "-C", BUILD)
        shutil.copy(HERE / "share.py", BUILD / archive.name.removesuffix(".tar.gz"))
    for kombu in BUILD.glob("kombu-*/t/integration"):
        shutil.copy(HERE / "kombu_transport.py", kombu / "test_falconq.py")


def compile_once(suite: Suite) -> None:
    """Collects the suite, because its shares start together, and each would compile the same modules."""
    environment = _environment(TEST_BROKER="memory://", TEST_BACKEND="cache+memory://")
    command = [PYTHON, "-m", "pytest", *_own_plugins(suite), "--collect-only", suite.tests]
    subprocess.run(command, cwd=suite.tree, env=environment, capture_output=True, check=False, timeout=SHARE_SECONDS)


def _environment(**more: str) -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"} | more


def _own_plugins(suite: Suite) -> list[str]:
    return ["-p", "celery.contrib.pytest"] if suite.name == "celery" else []


def run_share(suite: Suite, number: int, arguments: Sequence[str]) -> list[tuple[str, str, str]]:
    """Returns the test, outcome and reason of each report, in order. It prints pytest's output after a failure."""
    log = BUILD / f"{suite.title}.{number}.log"
    outcomes = log.with_suffix(".ndjson")
    outcomes.write_text("")
    (port,) = free_ports(1)
    redis = [tool("redis-server"), "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with (
        running(redis) if suite.has_redis else nullcontext(),
        TemporaryDirectory() as folder,
        single_node(Path(folder)) as node,
        log.open("wb") as file,
    ):
        address = node.url.replace("http", "falconq") + "//"
        environment = _environment() | {
            "PATH": f"{PYTHON.parent}:{os.environ['PATH']}",
            "TEST_BROKER": address,
            "TEST_BACKEND": f"redis://127.0.0.1:{port}" if suite.has_redis else address,
            "REDIS_HOST": "127.0.0.1",
            "REDIS_PORT": str(port),
            "WORKER_LOGLEVEL": "INFO",  # Two tests read what the worker logs.
            "SHARE": f"{number}/{suite.share_count}",
            "OUTCOMES": str(outcomes),
            "NOT_APPLICABLE": json.dumps(suite.not_applicable),
        }
        plugins = ["-p", "share", *_own_plugins(suite)]
        command = [str(PYTHON), "-m", "pytest", *plugins, "--tb=short", "--durations=5", suite.tests, *arguments]
        process = subprocess.Popen(
            command, cwd=suite.tree, env=environment, stdout=file, stderr=file, start_new_session=True
        )
        try:
            with suppress(subprocess.TimeoutExpired):
                process.wait(SHARE_SECONDS)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # Also the workers that it started.
            process.wait()
    reports = [tuple(json.loads(line)) for line in outcomes.read_text().splitlines()]
    if process.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        print(log.read_text(errors="replace")[-20_000:])
        reports.append((log.name, "failed", ""))
    return reports
