"""Every rule that the code cites by number stands in a page of the repository, with its tests, and can be broken."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.sim.ablations.ablations import ABLATIONS, guard_disabled
from tests.unit.raft.test_holes import WANTED

ROOT = Path(__file__).parents[2]
CITED = re.compile(r"\b([PSL][0-9]{1,2})\b")
RULE = re.compile(r"^## (P[0-9]+) ", re.MULTILINE)
HOLE = re.compile(r"^\| ([SL][0-9]+) \|", re.MULTILINE)
GONE = re.compile(r"\b(PROTOCOL|RAFT|DESIGN|STYLE|API)\.md\b")
CODE = sorted(
    path
    for folder in ("falconq_cluster", "tests", "chaos", "bench")
    for path in (ROOT / folder).rglob("*.py")
    if path != Path(__file__)
)


def rules() -> set[str]:
    """All numbers that the two pages explain."""
    protocol = (ROOT / "docs" / "protocol.md").read_text()
    library = (ROOT / "docs" / "pysyncobj.md").read_text()
    return set(RULE.findall(protocol)) | set(HOLE.findall(library))


def test_the_pages_explain_each_rule_and_each_hole_once():
    found = [*RULE.findall((ROOT / "docs" / "protocol.md").read_text())]
    assert found == [f"P{number}" for number in range(1, 21)]
    assert set(WANTED) <= rules()


@pytest.mark.parametrize("path", CODE, ids=lambda path: path.relative_to(ROOT).as_posix())
def test_a_cited_rule_is_in_its_page(path: Path):
    text = path.read_text()
    unknown = set(CITED.findall(text)) - rules()
    assert not unknown, f"cites {sorted(unknown)}, which neither docs/protocol.md nor docs/pysyncobj.md explains"
    gone = GONE.search(text)
    assert gone is None, f"names {gone and gone[0]}, which is not in the repository"


@pytest.mark.parametrize("name", ABLATIONS)
def test_what_a_hole_of_the_simulation_replaces_still_has_its_name(name: str):
    with guard_disabled(name):
        pass
