"""Which tests run beside each other, and what each folder of them took.

Rules:
- Tests with real processes begin first, in two groups. In each they run one after another: many wait for probes, graces
  and leases most of the time, so two groups fill each other's gaps.
- Each run of the simulation may go to any worker; a file of unit tests stays together. All of them yield to the others.
"""

from __future__ import annotations

import gc
import os
from collections import Counter, defaultdict
from pathlib import Path

import pytest

# Tests start more than a thousand nodes and commands: without bytecode each of them compiles the same sources again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

ROOT = Path(__file__).parent
LANES = {
    **dict.fromkeys(("cluster", "chaos"), "clusters"),
    **dict.fromkeys(("deploy", "e2e", "fuzz", "clients"), "others"),
}
"""Folder with real processes -> the group of tests that one worker runs. `chaos` loads the machine most: it comes last,
when the other group is over."""
FOLDERS = (*LANES, "sim", "unit")
"""In the order in which workers begin them: the longest first, and what is short fills the end."""
NICE = 10


def _folder(item: pytest.Item) -> str:
    return item.path.relative_to(ROOT).parts[0]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Groups and orders the tests for `-n`; without it they run as they were collected."""
    if not hasattr(config, "workerinput"):
        return
    count = Counter(item.path for item in items if _folder(item) == "unit")
    items.sort(key=lambda item: (FOLDERS.index(_folder(item)), -count[item.path]))
    for item in items:
        folder = _folder(item)
        if folder in LANES:
            item.add_marker(pytest.mark.xdist_group(LANES[folder]))
        elif folder == "unit":
            item.add_marker(pytest.mark.xdist_group(item.path.relative_to(ROOT).as_posix()))


def pytest_collection_finish() -> None:
    """Looking through all tests for garbage takes as long as an election timeout, and stops a test's proxies."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """What only computes takes what others leave: an election must not wait for a processor."""
    if hasattr(item.config, "workerinput") and _folder(item) not in LANES and os.nice(0) < NICE:
        os.nice(NICE - os.nice(0))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Seconds of all tests of a folder, with their fixtures, the longest first."""
    seconds: defaultdict[str, float] = defaultdict(float)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                parts = report.nodeid.partition("::")[0].split("/")
                seconds["/".join(parts[:2])] += report.duration
    if seconds:
        terminalreporter.section("seconds of each folder")
        for folder, took in sorted(seconds.items(), key=lambda item: -item[1]):
            terminalreporter.write_line(f"{took:8.1f} s  {folder}")
