"""How tests are spread over workers, and what each folder of them took.

A file's tests stay on one worker, so that they can share a cluster. Files with real processes run beside each other,
because they mostly wait. The longest go first. The scenarios of workers wait for leases, so each kind of worker is a
group of its own, with its own node.
"""

import gc
import os
import signal
import sys
from collections import Counter, defaultdict
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.suites import suite_of

# Without bytecode, each worker, node and command would compile the same sources again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# A script starts its background jobs with SIGINT ignored. Every child would inherit that, and miss a test's Ctrl-C.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

pytest.register_assert_rewrite("tests.cluster.guides")

# Tests make many objects and few cycles, so garbage is collected less often than by default.
gc.set_threshold(30_000)

# Time depends on the other tests that run, so it is no reason to fail. The short and the fixed profile (the stage
# `properties`) have the same examples on every machine, and the stage `fuzz` looks for new ones with the long profile.
_UNTIMED = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow, HealthCheck.data_too_large]}
settings.register_profile("short", derandomize=True, max_examples=30, stateful_step_count=40, **_UNTIMED)
settings.register_profile("fixed", derandomize=True, max_examples=200, stateful_step_count=40, **_UNTIMED)
settings.register_profile("long", derandomize=False, max_examples=1000, stateful_step_count=40, **_UNTIMED)
settings.load_profile("short")

collect_ignore = ["kube"]  # These tests need a Kubernetes cluster; `make kube-test` names them.

ROOT = Path(__file__).parent
WHOLE_FOLDERS = ("deploy", "e2e", "chaos")
"""The tests of each of these share a browser or network namespaces, so one worker runs them all."""
WITH_IMAGE = ("deploy/test_containers.py", "deploy/test_compose.py", "deploy/test_judge.py")
"""Another worker builds the image and runs these."""
COMPUTING = ("sim", "unit")
FIRST = (*WITH_IMAGE, "deploy", "e2e", "chaos", "clients", "fuzz", "cluster", "sim", "unit")
"""The beginnings of paths, in the order in which workers take them."""
BY_KIND = "clients/workers/"
"""Here a file is divided by its tests' parameter `kind`."""
NICE = 10


@pytest.fixture
def client_for_any_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the clients of this process work with older nodes, so that a test of an upgrade can fill and load them."""
    monkeypatch.setattr("falconq_cluster.client.connections.wire.RELEASE_HEADER", "")


def _path(item: pytest.Item) -> str:
    return item.path.relative_to(ROOT).as_posix()


def _group(item: pytest.Item) -> str:
    """Returns the name that the tests of one worker share."""
    path = _path(item)
    if path in WITH_IMAGE:
        return "image"
    if (folder := path.partition("/")[0]) in WHOLE_FOLDERS:
        return folder
    if path.startswith(BY_KIND) and hasattr(item, "callspec") and "kind" in item.callspec.params:
        return f"{path}-{item.callspec.params['kind']}"
    return path


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Groups and orders the tests for `-n`; without it they run as they were collected."""
    if not hasattr(config, "workerinput"):
        return
    groups = {item: _group(item) for item in items}
    count = Counter((item.path, groups[item]) for item in items)
    rank = {item.path: [_path(item).startswith(start) for start in (*FIRST, "")].index(True) for item in items}
    items.sort(key=lambda item: (rank[item.path], -count[item.path, groups[item]], groups[item]))
    for item, group in groups.items():
        if not group.startswith("sim/"):
            item.add_marker(pytest.mark.xdist_group(group))


def pytest_collection_finish() -> None:
    """Looking through all tests for garbage takes as long as an election timeout, and stops a test's proxies."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Tests that only compute yield to the others, because an election must not wait for a processor.

    The short suite has few others, and would only yield to the rest of a busy machine.
    """
    if suite_of(item.config) == "short":
        return
    if hasattr(item.config, "workerinput") and _path(item).startswith(COMPUTING) and os.nice(0) < NICE:
        os.nice(NICE - os.nice(0))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """A worker can't send a lone surrogate, so one in the output of a test for bad text would end the whole run."""
    report = yield
    report.sections = [(title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections]
    if report.failed and report.longreprtext.encode(errors="replace").decode() != report.longreprtext:
        report.longrepr = report.longreprtext.encode(errors="backslashreplace").decode()
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Shows the seconds of all tests of a folder, with their fixtures, the longest first."""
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
