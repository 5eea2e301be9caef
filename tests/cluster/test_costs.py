"""A message costs no more processor time than docs/costs.md says, within a wide margin; and `make costs` runs."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
MARGIN = 4
"""At a load average of 30 on two cores, one connection cost 2.5 times as much, and the others an eighth more."""
SECONDS_MAX = 600
ROW = re.compile(r"^\| (.+) \| ([\d,]+) \|$", re.MULTILINE)
SMALL = """
from bench.costs import callbacks, growth, store
print(growth.row("topics", growth.Case(topics=2, is_spread=True, nodes=1, small_nodes=1), rounds=1))
print(*store.measure(messages=1000, runs=1), *callbacks.measure(seconds=1), sep="\\n")
"""


def printed(*words: str) -> str:
    return subprocess.check_output([sys.executable, *words], cwd=ROOT, text=True, timeout=SECONDS_MAX)


def rounds_in(table: str) -> dict[str, int]:
    return {work: int(rounds.replace(",", "")) for work, rounds in ROW.findall(table)}


def test_a_message_costs_about_as_many_rounds_of_the_calibration_loop_as_the_page_says() -> None:
    stated = rounds_in((ROOT / "docs" / "costs.md").read_text().partition("<!-- calibrated")[2])
    measured = rounds_in(printed("-m", "bench.costs", "--only", "calibrated"))
    print(measured)
    assert len(measured) == len(stated) == 4
    assert not {work: rounds for work, rounds in measured.items() if not 0 < rounds <= MARGIN * stated[work]}


def test_growth_store_and_callbacks_can_be_measured() -> None:
    text = printed("-c", SMALL)
    for title in ("topics", "payload only in the journal", "0 to 1"):
        assert re.search(rf"^\| {title} \| [1-9]", text, re.MULTILINE), text
