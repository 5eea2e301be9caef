"""The client, the commands and the task brokers work without what only Linux has, as on macOS and Windows."""

import runpy
import subprocess
import sys
import tomllib
from pathlib import Path
from unittest.mock import patch

import pytest
from packaging.requirements import Requirement

from tests.cluster.support.single import single_node

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("python", ["3.11", "3.12", "3.13", "3.14", "3.15"])
@pytest.mark.parametrize(
    ("system", "processor"),
    [("linux", "x86_64"), ("linux", "aarch64"), ("darwin", "x86_64"), ("darwin", "arm64"), ("win32", "AMD64")],
)
def test_one_leveldb_and_uvloop_are_installed_where_a_node_runs_and_it_imports_that_leveldb(system, processor, python):
    wanted = map(Requirement, tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
    machine = {"sys_platform": system, "python_version": python, "platform_machine": processor}
    names = {each.name for each in wanted if each.marker is None or each.marker.evaluate(machine)}
    with (
        patch("sys.version_info", tuple(map(int, python.split(".")))),
        patch.multiple("platform", machine=lambda: processor, system=system.title),
    ):
        chosen = runpy.run_path(str(ROOT / "falconq_cluster/common/node_requirements.py"))
    has_node = system == "linux" or (system == "darwin" and python != "3.15")
    for_node = {name for name in names if name.startswith(("plyvel", "uvloop"))}
    assert for_node == ({chosen["_LEVELDB_PACKAGE"], "uvloop"} if has_node else set())
    assert (chosen["LEVELDB"] == "plyvel_next") == (chosen["_LEVELDB_PACKAGE"] == "plyvel-next")


def test_applications_and_commands_work_without_posix_and_the_packages_of_a_node(tmp_path):
    with single_node(tmp_path) as node:
        command = [sys.executable, "-m", "tests.cluster.support.without_posix", node.url, str(tmp_path)]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["client", "commands", "celery", "dramatiq", "taskiq"]
