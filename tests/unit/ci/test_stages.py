"""Every test belongs to exactly one stage, and a stage's paths are neither stale nor too wide."""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.ci.plan import environment_of, steps_for
from tests.ci.records import Records, targets_of
from tests.ci.stages import CORE, HEAVY, LONG, OUTSIDE, OWN, STAGES, covers, stage_of

ROOT = Path(__file__).parents[3]
RECORDS = Records(ROOT)
MODULES = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "tests").rglob("*.py"))
COLLECTED = [name for name in MODULES if Path(name).name.startswith("test_") and not name.startswith("tests/kube/")]
"""These are the files that pytest finds by itself."""
CHEAP = {"site", "manual"}


def rule(target):
    return b"".join(RECORDS.content(f"Makefile:{target}", [])).decode()


def named_by_rules(stage):
    """Returns the files and folders that the stage's command and its targets name, also as a module."""
    text = " ".join([stage.command, *map(rule, targets_of(stage))])
    return [name if "/" in name else name.replace(".", "/") for name in re.findall(r"\btests[./][\w./]+", text)]


def other_test_files():
    has_tests = re.compile(r"^(async )?def test_|^class [Tt]est", re.MULTILINE)
    return [name for name in MODULES if name not in COLLECTED and has_tests.search((ROOT / name).read_text())]


def triggered_by(path, stages=(*OUTSIDE, *HEAVY)):
    by_paths = {stage.name for stage in stages if any(covers(each, path) for each in stage.paths)}
    return by_paths | ({stage_of(path)} & {stage.name for stage in stages})


def test_each_file_that_pytest_finds_is_named_by_exactly_one_stage():
    for file in COLLECTED:
        naming = [(len(each), stage.name) for stage in STAGES.values() for each in stage.tests if covers(each, file)]
        assert naming, f"give {file} to a stage in tests/ci/stages.py"
        assert [name for length, name in naming if length == max(naming)[0]] == [stage_of(file)], file


def test_each_other_file_with_tests_is_run_by_exactly_one_stage():
    files = other_test_files()
    running = Counter(
        file
        for stage in STAGES.values()
        for file in files
        if any(covers(each, file) for each in named_by_rules(stage))
        and (stage.is_long or any(covers(path, file) for path in stage.paths))
    )
    assert "tests/first_run.py" in files
    assert running == Counter(files)


@pytest.mark.slow
def test_the_tests_of_a_stage_that_may_be_left_out_can_still_be_imported():
    """They use the product and the support of other tests, which are not among their paths."""
    files = [file for file in COLLECTED if STAGES[stage_of(file)].paths]
    files += [file for file in other_test_files() if not file.startswith("tests/upstream/")]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", *files]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("stage", STAGES.values(), ids=STAGES)
def test_each_path_and_target_of_a_stage_exists(stage):
    for name in named_by_rules(stage):
        assert (ROOT / name).exists() or (ROOT / f"{name}.py").exists(), name
    for path in (*stage.paths, *stage.tests, *(f"Makefile:{name}" for name in targets_of(stage))):
        assert rule(path.partition(":")[2]) if ":" in path else any(ROOT.glob(path.replace("/*", "/**/*", 1))), path


@pytest.mark.parametrize("folder", ["deploy", "e2e"])
def test_a_stage_watches_the_modules_of_its_own_folder_that_its_tests_import(folder):
    for file in (name for name in MODULES if name.startswith(f"tests/{folder}/") and not name.endswith("conftest.py")):
        text = (ROOT / file).read_text()
        names = re.findall(rf"^from tests\.{folder}(?:\.| import )(\w+)", text, re.MULTILINE)
        for name in names:
            assert triggered_by(file) <= triggered_by(f"tests/{folder}/{name}.py"), (file, name)


@pytest.mark.parametrize(
    "path",
    [
        "falconq_cluster/machine/machine.py",
        "falconq_cluster/machine/versions.py",
        "falconq_cluster/broker/broker.py",
        "falconq_cluster/client/workers/engine.py",
        "clients/typescript/src/client.ts",
        "tests/cluster/support/harness.py",
        "docs/guides/retention.md",
        "CHANGELOG.md",
    ],
)
def test_an_ordinary_change_starts_no_expensive_stage(path):
    assert triggered_by(path) <= (CHEAP if re.match("docs|falconq_cluster/client", path) else set())


@pytest.mark.parametrize("folder", ["k8s", "deploy", "chaos", "tools/site", "falconq_cluster/celery"])
def test_each_file_for_outside_software_starts_some_stage(folder):
    files = [path for path in (ROOT / folder).rglob("*") if path.is_file() and "__pycache__" not in path.parts]
    assert [path for path in files if not triggered_by(path.relative_to(ROOT).as_posix())] == []


@pytest.mark.parametrize(
    ("path", "stages"),
    [
        ("machine/machine.py", "kept-seeds whole-model sim jobs shards"),
        ("raft/driver.py", "kept-seeds sim chaos"),
        ("client/workers/engine.py", "workers client clients tasks"),
        ("tasks/accepted.py", "tasks celery applications"),
        ("gateway/routes/operating/overview.py", "browser requests"),
    ],
)
def test_a_change_starts_the_stages_that_depend_on_it(path, stages):
    assert (ROOT / "falconq_cluster" / path).exists()
    assert triggered_by(f"falconq_cluster/{path}", STAGES.values()) >= set(stages.split())


def test_each_package_and_module_starts_a_stage_with_real_nodes():
    with_nodes = [stage for stage in OWN if any(each.startswith("tests/cl") for each in stage.tests)]
    files = [*ROOT.glob("falconq_cluster/*/__init__.py"), *ROOT.glob("falconq_cluster/*.py")]
    assert [file for file in files if not triggered_by(file.relative_to(ROOT).as_posix(), with_nodes)] == []


@pytest.mark.parametrize(
    ("path", "stages"),
    [
        ("pyproject.toml", "tasks celery django outbox applications"),
        ("falconq_cluster/errors.py", "client workers commands requests"),
        ("tests/conftest.py", "unit client commands requests messages"),
        ("tests/cluster/support/processes.py", "client commands requests messages"),
    ],
)
def test_a_shared_file_starts_the_stages_that_it_can_break(path, stages):
    assert triggered_by(path, STAGES.values()) >= set(stages.split())


def test_only_the_core_always_runs_and_it_comes_first():
    assert list(STAGES.values()) == [*CORE, *OUTSIDE, *OWN, *HEAVY, *LONG]
    assert [stage for stage in STAGES.values() if not (stage.paths or stage.is_long)] == list(CORE)


def test_make_test_runs_before_any_optional_tool_is_installed_and_all_later_stages_require_their_tools(monkeypatch):
    monkeypatch.setenv("FALCONQ_REQUIRE_ALL", "1")
    steps = {step.name: step for step in steps_for(list(STAGES.values()))}
    assert steps["test"].shell_command == ".ci/as-newcomer make test"
    assert all("test" in steps[name].after for name in ("packages", "lowest-versions", "tools"))
    lenient = {name for name in STAGES if "FALCONQ_REQUIRE_ALL" not in environment_of(steps[name], ROOT)}
    assert lenient == {"test"}


def test_a_step_waits_only_for_earlier_ones():
    steps = steps_for(list(STAGES.values()))
    for number, step in enumerate(steps):
        assert set(step.after) <= {each.name for each in steps[:number]}, step.name


def test_a_stage_alone_installs_only_what_it_needs():
    assert [step.name for step in steps_for([STAGES["model"]])] == ["prerequisites", "environment", "model"]
    commands = {step.name: step.command for step in steps_for([STAGES["cost"]])}
    assert commands["packages"] == ".ci/install packages git valgrind"
    assert not commands.keys() & {"tools", "lowest-versions", "test"}
