"""`make test` and the other stages of CI share no test and miss none, and `make test` needs only Python."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests import suites
from tests.clients import tools as npm
from tests.clients import typescript
from tests.cluster.support.pages import put_program
from tests.cluster.support.processes import free_ports
from tests.deploy import tools
from tests.history import export

TESTS = """
import shutil, pytest

def test_fast(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.needs("sh")
def test_with_program(): pass

@pytest.mark.needs("no-such-program")
def test_without_program(): pass

@pytest.mark.root
def test_with_root(): pass

def test_skips(): pytest.skip("It lacks something.")

def test_unmarked_program(): assert shutil.which("sh")
"""


def outcomes(folder, *words):
    """Runs pytest in a small project that has this project's plugin."""
    (folder / "tests/unit/common").mkdir(parents=True)
    shutil.copy(suites.__file__, folder / "tests/copied_suites.py")
    (folder / "tests/unit/common/test_a.py").write_text(TESTS)
    for file, name in (("test_b", "elsewhere"), ("e2e/test_c", "page"), ("e2e/test_site", "site")):
        (folder / f"tests/{file}.py").parent.mkdir(exist_ok=True)
        (folder / f"tests/{file}.py").write_text(f"def test_{name}(): pass")
    (folder / "pytest.ini").write_text("[pytest]\ntestpaths = tests\nmarkers =\n  slow\n  needs\n  root")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "copied_suites", "-v", *words]
    environment = {"PATH": os.defpath, "PYTHONPATH": f"{folder}/tests:{tools.ROOT}"}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    return dict(re.findall(r"::test_(\w+) ([A-Z]+)", done.stdout))


def test_the_short_suite_fails_a_test_that_skips_or_runs_a_program(tmp_path):
    assert outcomes(tmp_path, "--suite=short") == {"fast": "PASSED", "skips": "FAILED", "unmarked_program": "FAILED"}


def test_a_later_stage_has_the_unit_tests_that_the_short_suite_leaves_out(tmp_path):
    passed = dict.fromkeys(("slow", "with_program"), "PASSED")
    with_root = "SKIPPED" if os.geteuid() else "PASSED"
    assert outcomes(tmp_path, "--suite=unit") == passed | {"without_program": "SKIPPED", "with_root": with_root}


@pytest.mark.parametrize(("stage", "test"), [("browser", "page"), ("site", "site")])
def test_a_file_that_one_stage_names_is_left_out_by_the_stage_of_its_folder(tmp_path, stage, test):
    assert outcomes(tmp_path, f"--suite={stage}") == {test: "PASSED"}


def test_a_test_that_is_named_by_its_path_always_runs(tmp_path):
    assert outcomes(tmp_path, "--suite=short", "tests/unit", "-k", "slow") == {"slow": "PASSED"}


def test_each_path_of_the_short_suite_exists():
    assert [path for path in suites.SHORT if not path.exists()] == []


@pytest.fixture
def programs(tmp_path, monkeypatch):
    """The only folder on the PATH."""
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.delenv("FALCONQ_REQUIRE_ALL", raising=False)
    monkeypatch.setattr(tools, "_succeeds", tools._succeeds.__wrapped__)
    return tmp_path / "bin"


@pytest.mark.parametrize("name", tools.PROBES)
def test_a_program_that_does_not_work_counts_as_missing(programs, monkeypatch, name):
    put_program(programs / name, "#!/bin/sh\nexit 1\n")
    with pytest.raises(pytest.skip.Exception, match=f"{name} is needed"):
        tools.need(name)
    monkeypatch.setenv("FALCONQ_REQUIRE_ALL", "1")
    with pytest.raises(pytest.fail.Exception, match=f"{name} is needed"):
        tools.need(name)


@pytest.mark.parametrize("missing", ["node", "npm", "@typescript/native", "@types/node"])
def test_the_typescript_client_is_not_half_installed_if_a_tool_is_missing(programs, tmp_path, monkeypatch, missing):
    monkeypatch.setattr(npm, "MODULES", tmp_path / "modules")
    for name in {"node", "npm"} - {missing}:
        put_program(programs / name, "#!/bin/sh\n")
    for name in {"@typescript/native", "@types/node"} - {missing}:
        (npm.MODULES / name).mkdir(parents=True)
    with pytest.raises(pytest.skip.Exception, match=f"^{missing} is not installed"):
        typescript.install(tmp_path / "new")
    assert not (tmp_path / "new").exists()


def test_an_earlier_release_is_skipped_in_a_clone_without_history(programs, tmp_path):
    for name in ("git", "tar"):
        put_program(programs / name, "#!/bin/sh\nexit 128\n")
    with pytest.raises(pytest.skip.Exception, match="history"):
        export("0000000", tmp_path / "release")


def test_another_test_run_does_not_take_the_port_of_a_node_that_is_down():
    (port,) = free_ports(1)
    other = (
        "import itertools; from tests.cluster.support import processes;"
        f"processes._ports = itertools.chain([{port}], processes._ports); print(*processes.free_ports(1))"
    )
    assert int(tools.run(sys.executable, "-c", other)) != port
