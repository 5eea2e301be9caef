"""Each numbered rule is explained in docs/internals/, and has tests."""

import re
from pathlib import Path

import pytest

from tests.sim.ablations.ablations import ABLATIONS, guard_disabled

ROOT = Path(__file__).parents[2]
CITED = re.compile(r"\b([PSL][0-9]{1,2})\b")
RULE = re.compile(r"^## (P[0-9]+) ", re.MULTILINE)
DEFECT = re.compile(r"^\| ([SL][0-9]+) \|", re.MULTILINE)
MARK = re.compile(r"^(?: *@|pytestmark = )pytest\.mark\.rule\((.*)\)$", re.MULTILINE)
CODE = sorted(
    path
    for folder in ("falconq_cluster", "tests", "chaos", "bench")
    for path in (ROOT / folder).rglob("*.py")
    if path != Path(__file__)
)


def rules() -> set[str]:
    """All numbers that the two pages explain."""
    protocol = (ROOT / "docs" / "internals/protocol.md").read_text()
    library = (ROOT / "docs" / "internals/pysyncobj.md").read_text()
    return set(RULE.findall(protocol)) | set(DEFECT.findall(library))


def test_the_pages_explain_each_rule_and_each_defect():
    found = RULE.findall((ROOT / "docs" / "internals/protocol.md").read_text())
    assert found == [f"P{number}" for number in range(1, 36)]
    assert {f"{kind}{number}" for kind, last in (("S", 22), ("L", 13)) for number in range(1, last + 1)} <= rules()


def test_each_rule_and_each_defect_has_a_test():
    marks = [mark for path in CODE for mark in MARK.findall(path.read_text())]
    assert set(CITED.findall(" ".join(marks))) == rules()


def test_a_cited_rule_is_in_its_page():
    known = rules()
    for path in CODE:
        unknown = set(CITED.findall(path.read_text())) - known
        assert not unknown, (
            f"{path} cites {sorted(unknown)}, which docs/internals/protocol.md and docs/internals/pysyncobj.md lack"
        )


@pytest.mark.parametrize("name", ABLATIONS)
def test_the_guard_that_an_ablation_replaces_exists(name: str):
    with guard_disabled(name):
        pass
