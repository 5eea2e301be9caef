"""Which tests `make test` and each stage of `.ci/run` run. `make test-all` runs every test.

A test belongs to the short suite if it lies in one of the `SHORT` paths, and has none of these marks:

- `@pytest.mark.slow`: it takes more than a second of CPU time, or ten seconds with real nodes. A few tests that
  cover much, such as the kills of a leader, stay without the mark.
- `@pytest.mark.needs("gcc")`: it runs these programs. It is skipped where one of them is missing.
- `@pytest.mark.root`: it needs a privilege. It is skipped for other users.

The short suite needs only Python. To keep that true on every machine, its tests find no program on the PATH except
those of the virtual environment, and a skip counts as a failure. CI runs it as a user without root.

Every other test belongs to the one stage that tests/ci/stages.py gives its file. The other unit tests are in the
stage `unit`, which every plain run of CI has.
"""

import os
import sys
from pathlib import Path

import pytest

from tests.ci.stages import STAGES, stage_of
from tests.deploy.tools import need, need_root

ROOT = Path(__file__).parent
SHORT = [
    ROOT / name
    for name in (
        # The architecture, the manual and the stored data of every release.
        "unit/test_architecture.py",
        "unit/test_dependencies.py",
        "unit/test_docs.py",
        "unit/server/node/test_stored_versions.py",
        # Each layer of a node, from its disk to its routes.
        "unit/common",
        "unit/server/config",
        "unit/server/storage",
        "unit/server/raft/test_election.py",
        "unit/server/raft/test_voting.py",
        "unit/server/machine/storage",
        "unit/server/machine/publishing",
        "unit/server/machine/jobs",
        "unit/server/broker/test_publishing.py",
        "unit/server/broker/test_leases.py",
        "unit/server/gateway/test_routes.py",
        "unit/server/gateway/test_access.py",
        "unit/server/sqs",
        # The clients, and flows on a node in memory.
        "unit/celery",
        "unit/client/test_exchange.py",
        "unit/client/test_round_trip.py",
        "unit/client/test_worker.py",
        "unit/jobs/test_queues.py",
        "unit/jobs/test_questions.py",
        # The simulation, and real nodes.
        "sim/test_stories.py",
        "cluster/client/test_basics.py",
        "cluster/commands/test_commands.py",
        "cluster/delivery/test_delivery.py",
        "cluster/jobs/test_pipeline.py",
        "cluster/replication/test_kill.py",
        "cluster/messages/test_publishing.py",
    )
]
MARKS = ("slow", "needs", "root")
ADVICE = "`make test` needs only Python and skips nothing. tests/suites.py says how to mark a test that needs more."


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--suite",
        choices=("all", "short", *(name for name, stage in STAGES.items() if stage.tests)),
        default="all",
        help="The tests of `make test` (short), or of a stage of CI. Tests that are named by their path always run.",
    )


def suite_of(config: pytest.Config) -> str:
    return "all" if config.args_source is pytest.Config.ArgsSource.ARGS else config.getoption("suite")


def stage_of_file(path: Path) -> str:
    return stage_of(path.relative_to(ROOT.parent).as_posix())


def is_short_path(path: Path) -> bool:
    return any(map(path.is_relative_to, SHORT))


def home_of(item: pytest.Item) -> str:
    """Returns the one suite that runs this test."""
    is_short = is_short_path(item.path) and not any(map(item.get_closest_marker, MARKS))
    return "short" if is_short else stage_of_file(item.path)


def pytest_configure(config: pytest.Config) -> None:
    if suite_of(config) == "short":
        os.environ["PATH"] = str(Path(sys.executable).parent)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """A suite does not import the tests of the others, which would take seconds in each worker."""
    if (suite := suite_of(config)) == "short":
        is_wanted = is_short_path(collection_path) or any(path.is_relative_to(collection_path) for path in SHORT)
    else:
        is_wanted = suite == "all" or collection_path.is_dir() or stage_of_file(collection_path) == suite
    return None if is_wanted else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (suite := suite_of(config)) == "all":
        return
    kept, dropped = [], []
    for item in items:
        (kept if home_of(item) == suite else dropped).append(item)
    config.hook.pytest_deselected(items=dropped)
    items[:] = kept


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Checks the programs before any fixture starts, so that a skipped test leaves nothing half done."""
    for mark in item.iter_markers("needs"):
        need(*mark.args)
    if item.get_closest_marker("root"):
        need_root()


def _fail_if_skipped(report: pytest.TestReport | pytest.CollectReport, config: pytest.Config) -> None:
    if suite_of(config) == "short" and report.skipped and not hasattr(report, "wasxfail"):
        report.outcome, report.longrepr = "failed", f"{report.longrepr[2]}\n{ADVICE}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]):
    report = yield
    _fail_if_skipped(report, item.config)
    if suite_of(item.config) == "short" and call.excinfo and call.excinfo.errisinstance(FileNotFoundError):
        report.sections.append(("If a program is missing", ADVICE))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    report = yield
    _fail_if_skipped(report, collector.config)
    return report
