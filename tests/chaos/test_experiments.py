"""Runs each experiment of `make chaos` briefly on a real cluster, which needs root. A void run fails too."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.clients.tools import tool
from tests.cluster.support.waiting import until
from tests.deploy.tools import need, need_root

ROOT = Path(__file__).parents[2]
FILES = sorted((ROOT / "chaos" / "mesh").glob("*.yaml"))
DISK = ROOT / "chaos" / "disk"
GRAY = ROOT / "chaos" / "gray"
SECONDS = 6
RUN_SECONDS = 900


@pytest.fixture(autouse=True)
def needed() -> None:
    need_root()
    need("ip", "iptables", "gcc", "setpriv", "mkfs.ext4", "mount")


def chaos(*words: object, **environment: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "chaos", *map(str, words)]
    full = os.environ | environment
    return subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=full)


def perform(*words: object, **environment: str) -> tuple[str, int]:
    """Returns a run's output and exit code."""
    started = chaos("run", *words, **environment)
    try:
        shown, _ = started.communicate(timeout=RUN_SECONDS)
    finally:
        started.kill()
    return shown, started.returncode


@pytest.mark.parametrize("group", ["disk", "other"])
def test_every_experiment_of_a_short_pass_is_valid(group: str, tmp_path: Path) -> None:
    # Logging a node's file operations slows it down, so the disk experiments have a run of their own.
    files = sorted(DISK.glob("*.yaml")) if group == "disk" else FILES
    shown, code = perform(*files, "--seconds", SECONDS, "--target", tmp_path)
    print(shown)
    assert code == 0, shown


def test_both_client_libraries_are_measured_and_judged_with_five_members(tmp_path: Path) -> None:
    tool("tsc")
    file = ROOT / "chaos/mesh/partition-leader.yaml"
    shown, code = perform(file, "--seconds", 3, "--members", 5, "--clients", "--target", tmp_path)
    assert code == 0, shown
    assert re.search(r"longest pause in partition-leader: Python client .* TypeScript client .* n5 ", shown), shown


def test_a_pause_beyond_the_limit_convicts_a_run_in_which_every_user_was_measured(tmp_path: Path) -> None:
    tool("tsc")
    # No election is as quick as this limit.
    words = ("--role", "leader", "--failover", "--pause-max", 0.01, "--target", tmp_path)
    shown, code = perform(GRAY / "pause-2s.yaml", *words)
    assert code == 1, shown
    assert "direct users paused for over 0.01 s" in shown
    assert not re.search("void because (?!before the fault)", shown), shown  # An overloaded machine moves users too.
    for route in ("direct", "balanced"):
        assert re.search(rf"\| {route} +(\| [0-9.]+ / [0-9.]+ +){{4}}\|", (tmp_path / "pauses.md").read_text()), shown


def test_a_control_is_measured_on_both_trees(tmp_path: Path) -> None:
    need("git", "tar")
    words = ("--against", "HEAD", "--seconds", 3, "--times", 1, "--target", tmp_path)
    shown, _ = perform(ROOT / "chaos/controls/all-syncs-300ms.yaml", *words)  # So short a rate decides nothing.
    assert "void" not in shown
    for tree in ("HEAD", "this tree"):
        assert re.search(rf"\| {tree} +\| [0-9.]+ +\| [0-9]+ ", (tmp_path / "controls.md").read_text()), shown


def test_a_pipeline_that_was_filled_to_its_limit_gets_all_its_jobs_done(tmp_path: Path) -> None:
    # One run shares its clusters among the cases. `.ci/run pipeline` has the other cases, and adds faults.
    cases = ("token-bytes", "token-in-flight", "kills", "poison", "dedupe-max", "disk-full")
    tool("tsc")
    shown, code = perform(*(f"--pipeline={case}" for case in cases), "--target", tmp_path)
    print(shown)
    assert {case: (tmp_path / case / "verdict").read_text() for case in cases} == dict.fromkeys(cases, "valid"), shown
    assert code == 0, shown


def test_losing_the_power_of_all_nodes_with_what_was_not_synced_loses_nothing_acknowledged(tmp_path: Path) -> None:
    shown, code = perform(DISK / "power-loss.yaml", "--times", 3, "--target", tmp_path)
    assert code == 0, shown
    assert "the power losses found" in shown


@pytest.mark.parametrize(
    ("reopened", "arguments", "anomaly"),
    [
        ("dedupe", ("chaos/mesh/container-kill.yaml", "--seconds", SECONDS), "duplicate"),
        # A leader that is cut off acknowledges; when it returns it stops itself, since it wrote something else.
        ("majority", ("chaos/mesh/partition-leader.yaml", "--seconds", 4, "--seed", 1, "--patience", 5), "lost"),
        # With this seed nothing is left of what was not synced. With a part of it the nodes refuse to start.
        ("sync", ("chaos/disk/power-loss.yaml", "--times", 1, "--seed", 2), "lost"),
    ],
)
def test_a_build_with_a_guard_taken_out_is_convicted(
    reopened: str, arguments: tuple[object, ...], anomaly: str, tmp_path: Path
) -> None:
    changed = str(ROOT / "tests" / "chaos" / "reopened" / reopened)
    shown, code = perform(*arguments, "--target", tmp_path, CHAOS_NODE_PATH=changed)
    assert code == 1, shown
    assert f"  {anomaly}" in (tmp_path / "verdict.txt").read_text(), shown


async def test_nothing_is_left_of_a_run_that_was_killed(tmp_path: Path) -> None:
    def spaces() -> set[str]:
        listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
        return {name for name in listed.split() if name.startswith("fqc-")}

    def mounted() -> str:
        return subprocess.run(["mount"], capture_output=True, text=True, check=True).stdout

    others = spaces()
    started = chaos("run", DISK / "disk-full.yaml", "--seconds", 60, "--target", tmp_path)

    async def is_on() -> bool:
        assert started.poll() is None
        runs = {name.split("-")[1] for name in spaces() - others}
        has_disk = any(f"falconq-chaos-{run}/n1" in mounted() for run in runs)
        return (tmp_path / "history.jsonl").exists() and len(spaces() - others) >= 5 and has_disk

    await until("the run has its namespaces and disks", is_on)
    own = spaces() - others
    run = next(iter(own)).split("-")[1]
    started.send_signal(signal.SIGKILL)
    started.communicate(timeout=120)

    async def is_gone() -> bool:
        return not own & spaces() and run not in mounted()

    await until("its namespaces and file systems are gone", is_gone)
