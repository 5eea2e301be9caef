"""Every test belongs to exactly one stage, and each stage gets what it needs."""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.ci.plan import environment_of, steps_for
from tests.ci.stages import CORE, FIXED_SET, STAGES, covers, stage_of

ROOT = Path(__file__).parents[3]
MODULES = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "tests").rglob("*.py"))
COLLECTED = [name for name in MODULES if Path(name).name.startswith("test_") and not name.startswith("tests/kube/")]
"""These are the files that pytest finds by itself."""


def targets_of(stage):
    return re.findall(r"\bmake ([a-z-]+)", stage.command)


def rule(target):
    return "".join(re.findall(rf"^{target}:.*\n(?:\t.*\n)*", (ROOT / "Makefile").read_text(), re.MULTILINE))


def named_by_rules(stage):
    """Returns the files and folders that the stage's command and its targets name, also as a module."""
    text = " ".join([stage.command, *map(rule, targets_of(stage))])
    return [name if "/" in name else name.replace(".", "/") for name in re.findall(r"\btests[./][\w./]+", text)]


def other_test_files():
    has_tests = re.compile(r"^(async )?def test_|^class [Tt]est", re.MULTILINE)
    return [name for name in MODULES if name not in COLLECTED and has_tests.search((ROOT / name).read_text())]


def test_each_file_that_pytest_finds_is_named_by_exactly_one_stage():
    for file in COLLECTED:
        naming = [(len(each), stage.name) for stage in STAGES.values() for each in stage.tests if covers(each, file)]
        assert naming, f"give {file} to a stage in tests/ci/stages.py"
        assert [name for length, name in naming if length == max(naming)[0]] == [stage_of(file)], file


def test_each_other_file_with_tests_is_run_by_exactly_one_stage():
    files = other_test_files()
    running = Counter(
        file for stage in STAGES.values() for file in files if any(covers(each, file) for each in named_by_rules(stage))
    )
    assert "tests/first_run.py" in files
    assert running == Counter(files)


@pytest.mark.slow
def test_the_tests_of_a_stage_outside_the_fixed_set_can_still_be_imported():
    """They use the product and the support of other tests, so any change can break them."""
    files = [file for file in COLLECTED if stage_of(file) not in FIXED_SET]
    files += [file for file in other_test_files() if not file.startswith("tests/upstream/")]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", *files]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("stage", STAGES.values(), ids=STAGES)
def test_each_path_and_target_of_a_stage_exists(stage):
    for name in named_by_rules(stage):
        assert (ROOT / name).exists() or (ROOT / f"{name}.py").exists(), name
    for pattern in stage.tests:
        assert any(ROOT.glob(pattern)), pattern
    for target in targets_of(stage):
        assert rule(target), target


def test_the_fixed_set_names_only_stages_that_exist_and_no_long_check():
    assert set(FIXED_SET) <= {name for name, stage in STAGES.items() if not stage.is_long}


def test_the_fixed_set_has_the_core_which_comes_first():
    assert [stage for name, stage in STAGES.items() if name in FIXED_SET][: len(CORE)] == list(CORE)


@pytest.mark.parametrize("names", [FIXED_SET, STAGES], ids=["the fixed set", "all"])
def test_make_test_runs_before_any_optional_tool_is_installed_and_all_later_stages_require_their_tools(
    monkeypatch, names
):
    monkeypatch.setenv("FALCONQ_REQUIRE_ALL", "1")
    steps = {step.name: step for step in steps_for([stage for name, stage in STAGES.items() if name in names])}
    assert steps["test"].shell_command == ".ci/as-newcomer make test"
    assert all("test" in steps[name].after for name in ("packages", "lowest-versions", "tools"))
    lenient = {name for name in names if "FALCONQ_REQUIRE_ALL" not in environment_of(steps[name], ROOT)}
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
