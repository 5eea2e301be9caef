"""A plugin for pytest: runs one share of a suite, and writes down how each of its tests ended."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import pytest


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    number, count = map(int, os.environ["SHARE"].split("/"))
    items[:] = items[number::count]
    for pattern, reason in json.loads(os.environ["NOT_APPLICABLE"]).items():
        for item in items:
            if re.search(pattern, item.nodeid):
                item.add_marker(pytest.mark.skip(reason), append=False)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.when != "call" and report.passed:
        return
    outcome = "xfail" if hasattr(report, "wasxfail") else report.outcome
    reason = report.longrepr[2].removeprefix("Skipped: ") if isinstance(report.longrepr, tuple) else ""
    with Path(os.environ["OUTCOMES"]).open("a") as file:
        print(json.dumps([report.nodeid, outcome, reason]), file=file)
