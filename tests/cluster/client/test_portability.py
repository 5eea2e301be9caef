"""The client, the commands and the task brokers work without what only Linux has, as on macOS and Windows."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.cluster.support.single import single_node

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("python", ["3.14", "3.15"])
@pytest.mark.parametrize(
    ("system", "processor"),
    [("linux", "x86_64"), ("linux", "aarch64"), ("darwin", "x86_64"), ("darwin", "arm64"), ("win32", "AMD64")],
)
def test_leveldb_and_uvloop_are_installed_only_where_they_have_wheels(system, processor, python):
    wanted = map(Requirement, tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
    machine = {"sys_platform": system, "python_version": python, "platform_machine": processor}
    names = {each.name for each in wanted if each.marker is None or each.marker.evaluate(machine)}
    assert ("plyvel-next" in names) == (system != "win32" and python == "3.14")
    assert ("uvloop" in names) == (system != "win32")


def test_applications_and_commands_work_without_posix_and_the_packages_of_a_node(tmp_path):
    with single_node(tmp_path) as node:
        command = [sys.executable, "-m", "tests.cluster.support.without_posix", node.url, str(tmp_path)]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["client", "commands", "celery", "dramatiq", "taskiq"]
