"""A strict audit fails for what was published, and when it could not look."""

import json
import runpy

import pytest

from tests.deploy.tools import ROOT

GOOD = {"name": "a", "version": "1", "vulns": []}
SKIPPED = {"name": "b", "skip_reason": "not found"}
BAD = {"name": "c", "version": "2", "vulns": [{"id": "PYSEC-1", "fix_versions": ["3"]}]}


@pytest.mark.parametrize(
    ("packages", "said", "fails", "text"),
    [
        ([GOOD], "", False, "none for 1 packages"),
        ([GOOD, SKIPPED], "", True, "none for 1 packages; NOT CHECKED: b"),
        ([SKIPPED], "", True, "NOT CHECKED, the advisory service knows none of the 1 packages"),
        ([GOOD, SKIPPED, BAD], "", True, "1 found\n  c 2: PYSEC-1, mended in 3"),
        (None, "ERROR: Could not connect to the feed", True, "NOT CHECKED, the advisory service can't be reached"),
        (None, "invalid requirements input", True, "pip-audit failed: invalid requirements input"),
    ],
)
def test_what_the_advisory_service_says_is_judged(
    packages: list[object] | None, said: str, text: str, *, fails: bool
) -> None:
    verdict = runpy.run_path(str(ROOT / "tools/audit.py"))["verdict"]
    report = "" if packages is None else json.dumps({"dependencies": packages})
    assert verdict(report, said) == (fails, text)
