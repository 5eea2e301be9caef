"""Type checkers follow a queue's types without a plugin, and TypeScript's queues behave as Python's do."""

import json
import re
import shutil
import subprocess
import sys

import pytest

from tests.clients.tools import HERE, modules_with, run, tool
from tests.clients.typescript import install
from tests.cluster.support.single import single_node
from tests.deploy.tools import ROOT, RUN_SECONDS
from tests.unit.jobs.memory_node import memory_node

PROGRAMS = HERE / "typed_queues"
pytestmark = pytest.mark.slow


def cases_of(program):
    return re.findall(r"^  async (\w+)\(\)", (PROGRAMS / program).read_text(), re.MULTILINE)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    made = install(tmp_path_factory.mktemp("typed"))
    for package in ("zod", "zod-4.1", "valibot", "arktype", "@types"):
        (made / "node_modules" / package).symlink_to(modules_with(package) / package)
    shutil.copytree(PROGRAMS, made, dirs_exist_ok=True)
    return made


def check(folder, command, place, mistakes):
    """The command must report the marked lines of the file `mistakes`, and no other line of any file."""
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False, timeout=RUN_SECONDS)
    lines = enumerate((PROGRAMS / mistakes).read_text().splitlines(), 1)
    marked = {(mistakes, str(number)) for number, line in lines if re.search(r"\S +(#|//) [A-Z].*\.$", line)}
    assert len(marked) >= 10
    assert set(re.findall(place, done.stdout)) == marked, done.stdout + done.stderr


def test_mypy_reports_each_mistake_and_nothing_else(tmp_path):
    shutil.copytree(PROGRAMS, tmp_path, dirs_exist_ok=True)
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nstrict = true\nfollow_imports = silent\nmypy_path = {ROOT}\n")
    command = [sys.executable, "-m", "mypy", "service.py", "mistakes.py"]
    check(tmp_path, command, r"(\w+\.py):(\d+): error", "mistakes.py")


def test_pyright_reports_each_mistake_and_nothing_else(tmp_path):
    shutil.copytree(PROGRAMS, tmp_path, dirs_exist_ok=True)
    (tmp_path / "pyrightconfig.json").write_text(json.dumps({"typeCheckingMode": "strict", "extraPaths": [str(ROOT)]}))
    check(tmp_path, [tool("pyright"), "--pythonpath", sys.executable], r"(\w+\.py):(\d+):\d+ - ", "mistakes.py")


def test_tsc_reports_each_mistake_and_nothing_else(project):
    """These are the options of docs/clients/typescript.md."""
    options = ("--strict", "--target", "es2026", "--module", "nodenext", "--types", "node")
    command = [tool("tsc"), *options, "--skipLibCheck", "--noEmit", "service.ts", "mistakes.ts"]
    check(project, command, r"(\w+\.ts)\((\d+),\d+\): error", "mistakes.ts")


@pytest.mark.parametrize("case", cases_of("behaviour.mjs"))
def test_in_typescript(project, case):
    token = "the-admin-token-of-this-test"
    with memory_node(admin_token=token) as url:
        run(project, "node", "behaviour.mjs", url, token, case)


@pytest.mark.parametrize("case", cases_of("round_trips.mjs"))
def test_round_trips_in_typescript(project, node, case):
    run(project, "node", "round_trips.mjs", node.url, case)


@pytest.mark.parametrize("case", cases_of("defaults.mjs"))
def test_defaults_in_typescript(project, node, case):
    run(project, "node", "defaults.mjs", node.url, case)


@pytest.mark.parametrize("case", cases_of("endings.mjs"))
def test_endings_in_typescript(project, node, case):
    run(project, "node", "endings.mjs", node.url, case)


@pytest.mark.parametrize("library", ["zod", "zod/v3"])
@pytest.mark.parametrize("seed", range(3))
def test_a_generated_value_arrives_equal_in_typescript_or_its_publish_throws(project, node, library, seed):
    run(project, "node", "generated.mjs", node.url, library, str(seed))
