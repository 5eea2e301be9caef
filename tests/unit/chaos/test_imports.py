"""The judge runs on the nodes' image, and `chaos.kube` on a bare Python, so neither may need the tools for tests."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
NOT_IN_IMAGE = ("durationpy", "matplotlib", "psutil", "tabulate")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["watch", "judge", "label"])
def test_the_judge_starts_without_the_libraries_that_the_image_lacks(command):
    hiding = f"import runpy, sys; sys.modules |= dict.fromkeys({NOT_IN_IMAGE})"
    program = f"{hiding}; runpy.run_module('chaos', run_name='__main__')"
    assert command in subprocess.check_output([sys.executable, "-c", program, command, "--help"], cwd=ROOT, text=True)


def test_the_runner_for_kubernetes_starts_without_any_installed_package():
    shown = subprocess.check_output([sys.executable, "-S", "-E", "-m", "chaos.kube", "--help"], cwd=ROOT, text=True)
    assert "--judge" in shown
