"""`make stress`: the ledger notices what is wrong, and the page shows it."""

from __future__ import annotations

from pathlib import Path

import pytest

from falconq_cluster.bench.figures import Event, Figures
from tests.stress.clients import Ledger
from tests.stress.costs import Costs
from tests.stress.report import PICTURES, minutes, page_of, write_svgs
from tests.stress.run import Counts, Plan, Report


def ledger(came: list[int]) -> Ledger:
    """0 and 1 were acknowledged, 2 was refused, nobody knows of 3."""
    made = Ledger()
    numbers = [made.begin() for _ in range(4)]
    made.acknowledge(numbers[0])
    made.acknowledge(numbers[1])
    made.refuse(numbers[2])
    for number in came:
        made.receive(number)
    return made


@pytest.mark.parametrize("came", [[0, 1], [1, 3, 0]])
def test_what_has_no_known_outcome_may_come_or_not(came: list[int]) -> None:
    assert ledger(came).broken() == {}


@pytest.mark.parametrize(
    ("came", "promise"),
    [
        ([0, 3], "nothing acknowledged is lost"),
        ([0, 1, 1], "a message comes once"),
        ([0, 1, 3, 3, 3], "a message comes once"),
        ([0, 1, 2], "what was refused is not there"),
        ([0, 1, 4], "nothing comes that nobody published"),
    ],
)
def test_each_broken_promise_is_noticed(came: list[int], promise: str) -> None:
    assert ledger(came).broken() == {promise: 1}


def test_a_message_waits_from_its_acknowledgement_until_it_comes() -> None:
    made = Ledger()
    numbers = [made.begin() for _ in range(3)]
    made.acknowledge(numbers[0])
    made.receive(numbers[1])
    made.acknowledge(numbers[1])
    made.receive(numbers[2])
    assert made.waiting_count == 1
    made.receive(numbers[0])
    made.receive(numbers[0])
    assert made.waiting_count == 0


def test_the_page_has_the_run_and_its_pictures(tmp_path: Path) -> None:
    figures = Figures(120)
    figures.answered("publish", began_s=1.0, now_s=1.5)
    figures.events.append(Event(60, "n1"))
    counts = [
        Counts(0, 0, 0, 0, Costs(1, 1, 10, 1)),
        Counts(60, 3000, 2990, 10, Costs(1.3, 1.6, 110, 1.02)),
        Counts(120, 9000, 9000, 0, Costs(2.5, 2.2, 210, 1.32)),
    ]
    report = Report(
        Plan(120, 0.8, 5, 5), figures, highest=100, counts=counts, published=9001, acknowledged=9000, kills=1
    )
    assert [point.value for point in minutes(counts) if point.name == "published"] == [3000, 6000]
    report.sent_latencies.add(0.008)
    page = page_of(report)
    assert "9,000 messages acknowledged, **nothing acknowledged was lost**" in page
    assert "| published a minute, median | 4,500 |" in page
    assert "was due: p50, p99 | 499.7 ms, 499.7 ms |" in page
    assert "was sent: p50, p99 | 8.0 ms, 8.0 ms |" in page
    assert "| CPU time of all nodes for each message | 100 | 200 |" in page
    assert "| time of a journal sync | 200 | 3,000 |" in page
    write_svgs(tmp_path, report)
    assert {file.stem for file in tmp_path.iterdir()} == PICTURES.keys()
    assert all(f"({name}.svg)" in page for name in PICTURES)
    report.broken["nothing acknowledged is lost"] = 2
    assert "BROKEN by 2 messages: nothing acknowledged is lost" in page_of(report)
