"""`.ci/run` with small stages in a small repository."""

import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.ci import __main__ as program
from tests.ci.stages import SLOTS, Stage
from tests.cluster.support.pages import put_program

pytestmark = pytest.mark.needs("bash", "git", "make")
MAKEFILE = ".venv/.installed:\n\t@test ! -e broken\n\noutside:\n\t@echo $(ARGS) > build/arguments\n"
FOREVER = "trap 'touch build/cleaned; exit 1' INT; touch build/began; while :; do sleep 0.05; done"
UNTIL_BEGAN = "until [ -e build/began ]; do sleep 0.05; done"


def stage(name, command="true", slots=SLOTS, **more):
    return Stage(name=name, about="A stage", command=command, slots=slots, **more)


CORE, OUTSIDE = stage("core"), stage("outside", "make outside")


def git(root, *words):
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", *words]
    return subprocess.run(command, cwd=root, check=True, capture_output=True, text=True).stdout


@pytest.fixture
def root(tmp_path):
    root = tmp_path / "repository"
    put_program(root / ".ci/install", "#!/bin/sh\n")
    (root / "source").mkdir()
    for name, text in (("Makefile", MAKEFILE), (".gitignore", "/build/\n*.pyc\n"), ("source/file", "first")):
        (root / name).write_text(text)
    git(root, "init")
    git(root, "add", ".")
    git(root, "commit", "-m", "Begin")
    return root


@pytest.fixture
def run(root, capfd):
    """Runs the program, and returns its exit code and the results in its table, except for those of the setup.

    Unless a test names the fixed set, all its stages belong to it.
    """
    handlers = {each: signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE)}

    def run(*words, stages=(CORE, OUTSIDE), fixed_set=None):
        by_name = {each.name: each for each in stages}
        code = program.main(words, by_name, fixed_set or tuple(by_name), root)
        run.output = capfd.readouterr().out
        rows = dict(re.findall(r"^(\S+) [ \d]+ (\D.*)$", run.output.partition("== Times")[2], re.MULTILINE))
        return code, {each.name: rows[each.name] for each in stages if each.name in rows}

    yield run
    for number, handler in handlers.items():
        signal.signal(number, handler)


def test_each_plain_run_has_the_fixed_set_whatever_has_passed_or_changed(run, root):
    assert run(fixed_set=["core"]) == (0, {"core": "passed"})
    assert run(fixed_set=["core"]) == (0, {"core": "passed"})
    (root / "Makefile").write_text(f"{MAKEFILE}\ttrue\n")
    assert run(fixed_set=["core"]) == (0, {"core": "passed"})


def test_a_stage_outside_the_fixed_set_runs_by_its_name_or_with_all(run):
    assert run("outside", fixed_set=["core"]) == (0, {"outside": "passed"})
    assert run("--all", fixed_set=["core"]) == (0, {"core": "passed", "outside": "passed"})


def test_a_run_leaves_nothing_to_commit(run, root):
    assert run("--all")[0] == 0
    assert git(root, "status", "--porcelain") == ""


def test_a_long_check_runs_only_on_request_after_all_other_stages_and_its_failure_names_the_seed(run, root):
    stages = [
        stage("seeds", "sleep 0.3; touch build/ended", 0),
        stage("soak", "test -e build/ended && echo $SEED > build/seed; false", is_long=True),
    ]
    assert run(stages=stages, fixed_set=["seeds"]) == (0, {"seeds": "passed"})
    (root / "build/ended").unlink()
    assert run("--all", stages=stages, fixed_set=["seeds"])[0] == 1
    assert f"Repeat it with: .ci/run soak --seed {(root / 'build/seed').read_text()}" in run.output
    run("soak", "--seed", "7", stages=stages)
    assert (root / "build/seed").read_text() == "7\n"


def test_the_list_says_when_each_stage_runs(run):
    run("--list", stages=[CORE, OUTSIDE, stage("soak", is_long=True)], fixed_set=["core"])
    listed = [line.split()[:2] for line in run.output.splitlines()]
    assert listed == [["core", "always"], ["outside", "--all"], ["soak", "--all"]]


def test_a_newcomer_has_no_root_a_fresh_home_and_only_the_files_that_git_does_not_ignore(root):
    shutil.copy(program.ROOT / ".ci/as-newcomer", root / ".ci")
    (root / "source/file").rename(root / "source/uncommitted")
    (root / "source/ignored.pyc").touch()
    command = [root / ".ci/as-newcomer", "sh", "-c", "touch made ~/made; id -u; echo ~; ls source; exit 3"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    user, home, *files = done.stdout.split()
    assert (done.returncode, done.stderr, files) == (3, "", ["uncommitted"])
    assert user != "0"
    assert not Path(home).exists()
    assert not (root / "made").exists()


def test_the_callers_arguments_do_not_narrow_a_stage(run, root, monkeypatch):
    monkeypatch.setenv("ARGS", "-k one")
    monkeypatch.setenv("MAKEFLAGS", " -- ARGS=-k")
    run("outside")
    assert (root / "build/arguments").read_text() == "\n"


@pytest.mark.parametrize("words", [[], ["outside"], ["--all"]])
def test_a_stage_that_the_machine_cannot_run_fails(run, words):
    stages = [replace(OUTSIDE, precondition="echo It needs root. >&2; false")]
    assert run(*words, stages=stages) == (1, {"outside": "FAILED: this machine can't run it: It needs root."})


def test_a_failure_interrupts_what_runs_leaves_out_the_rest_and_is_shown_before_the_table(run, root):
    stages = [stage("fails", f"{UNTIL_BEGAN}; echo the $((1+1))nd cause; exit 3"), CORE]
    assert run(stages=[*stages, stage("seeds", FOREVER, 0)]) == (
        1,
        {
            "fails": "FAILED: exit code 3; see build/ci/fails.log",
            "core": "left out: fails has failed",
            "seeds": "stopped: fails has failed",
        },
    )
    assert (root / "build/cleaned").exists()
    assert "== The last lines of fails\nthe 2nd cause\nRepeat it with: .ci/run fails\n\n== Times" in run.output


def test_a_failure_in_the_background_fails_the_run(run):
    stages = [stage("core", FOREVER), stage("seeds", f"{UNTIL_BEGAN}; false", 0)]
    code, results = run(stages=stages)
    assert (code, results["core"]) == (1, "stopped: seeds has failed")


def test_a_step_that_ignores_the_interrupt_is_killed(run, monkeypatch):
    monkeypatch.setattr("tests.ci.runner.STOP_SECONDS", 0.1)
    deaf = stage("deaf", "trap '' INT; touch build/began; sleep 600", 0)
    assert run(stages=[stage("fails", f"{UNTIL_BEGAN}; false"), deaf])[1]["deaf"] == "stopped: fails has failed"


def test_a_run_can_keep_going_but_not_without_what_a_stage_needs(run, root):
    stages = [stage("fails", "false"), replace(CORE, after=("fails",))]
    code, results = run("--keep-going", stages=stages)
    assert (code, results["core"]) == (1, "passed")
    (root / "broken").touch()
    assert run("--keep-going", stages=[CORE]) == (1, {"core": "left out: it needs environment"})


def test_an_interrupted_run_fails_and_still_prints_its_table(run):
    stages = [stage("core", f"kill -TERM {os.getpid()}; {FOREVER}"), OUTSIDE]
    reason = "the run was interrupted"
    assert run(stages=stages) == (1, {"core": f"stopped: {reason}", "outside": f"left out: {reason}"})


def test_stages_run_side_by_side_only_while_their_slots_fit_and_their_lines_do_not_mix(run):
    stages = [
        stage("first", f"echo a; {UNTIL_BEGAN}; echo b; touch build/first", SLOTS - 1),
        stage("second", "echo c; touch build/began", 1),
        stage("third", "test -e build/first && echo d", 2),
    ]
    assert run(stages=stages)[0] == 0
    assert re.findall(r"^\w$", run.output, re.MULTILINE) == ["a", "b", "c", "d"]


def test_the_program_needs_only_the_standard_library_and_refuses_an_unknown_stage():
    def output(word):
        command = [sys.executable, "-S", "-m", "tests.ci", word, "model"]
        done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
        return done.returncode, (done.stdout + done.stderr).splitlines()[-1]

    code, listed = output("--list")
    assert (code, listed.endswith("1-50")) == (0, True)
    code, refusal = output("tests")
    assert (code, "there is no stage tests; the stages are test, seeds" in refusal) == (2, True)
