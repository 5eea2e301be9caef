"""A plugin for pytest: runs one share of a suite, and writes down how each of its tests ended."""

import inspect
import json
import os
import re
from pathlib import Path

import pytest
from celery._state import _set_task_join_will_block

SKIPS_WITHOUT_REDIS = re.compile(r"""skip\(['"]Requires redis""", re.IGNORECASE)


def needs_redis(item: pytest.Function) -> bool:
    """Whether the test or a fixture would skip itself. It would do so only after seconds of setting up and idling."""
    fixtures = [each.func for named in item._fixtureinfo.name2fixturedefs.values() for each in named]
    return any(SKIPS_WITHOUT_REDIS.search(inspect.getsource(function)) for function in (item.function, *fixtures))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    number, count = map(int, os.environ["SHARE"].split("/"))
    if os.environ["TEST_BACKEND"].startswith("redis"):
        items[:] = filter(needs_redis, items)
    else:
        for item in filter(needs_redis, items):
            item.add_marker(pytest.mark.skip("Skip themselves without Redis."))
    for pattern, reason in json.loads(os.environ["NOT_APPLICABLE"]).items():
        for item in items:
            if re.search(pattern, item.nodeid):
                item.add_marker(pytest.mark.skip(reason), append=False)
    items.sort(key=lambda item: item.get_closest_marker("skip") is not None)  # Each share runs as many as the others.
    items[:] = items[number::count]


@pytest.fixture(autouse=True)
def _allow_waiting() -> None:
    """A test that builds a worker in this process forbids `get()` in all later tests of its share."""
    _set_task_join_will_block(False)


@pytest.fixture(autouse=True)
def _acknowledge_early(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two tests expect a running task to be acknowledged already, which a task has to ask for with this transport."""
    if re.search(r"test_Inspect::test_(active|query_task)$", request.node.nodeid):
        app = request.getfixturevalue("celery_session_worker").app
        monkeypatch.setattr(app.tasks["t.integration.tasks.sleeping"], "acks_late", False)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.when != "call" and report.passed:
        return
    outcome = "xfail" if hasattr(report, "wasxfail") else report.outcome
    reason = report.longrepr[2].removeprefix("Skipped: ") if isinstance(report.longrepr, tuple) else ""
    with Path(os.environ["OUTCOMES"]).open("a") as file:
        print(json.dumps([report.nodeid, outcome, reason]), file=file)
