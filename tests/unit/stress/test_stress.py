"""`make stress` notices each broken promise and missed goal, and its page shows them."""

from dataclasses import replace

import pytest

from chaos.cluster.resources import MIB, Sample
from falconq_cluster.cli.bench.figures import Event, Figures
from falconq_cluster.client import UnknownOutcome
from tests.stress.clients import LATENCIES, URGENT, Ledger
from tests.stress.costs import Costs
from tests.stress.report import PICTURES, failures, page_of, write_svgs
from tests.stress.run import Counts, Plan, Report


def ledger(handled):
    """Messages 0 to 2 were sent and acknowledged, and 3 was never sent."""
    made = Ledger(4)
    made.sent_count = 3
    made.stored[:3] = b"\1\1\1"
    for number in handled:
        made.handled[number] = 1
    return made


@pytest.mark.parametrize(
    ("handled", "appended_count", "broken"),
    [
        ([0, 1, 2], 3, []),
        ([1], 3, ["2 acknowledged messages were lost"]),
        ([0, 1, 2], 5, ["2 messages were stored twice"]),
        ([0, 1, 2, 3], 3, ["1 messages arrived that were never sent"]),
    ],
)
def test_each_broken_promise_is_noticed(handled, appended_count, broken):
    assert ledger(handled).broken(appended_count=appended_count) == broken


def test_a_failed_publish_fails_the_run():
    made = ledger([0, 1, 2])
    made.errors.append(UnknownOutcome("no response"))
    assert made.broken(appended_count=3) == ["1 publishes failed"]


def test_counts_include_messages_behind_a_gap():
    made = ledger([0, 2])
    assert made.counts() == made.counts() == (3, 2)
    made.handled[1] = 1
    assert made.counts() == (3, 3)


def report(
    *, rate=100, last_backlog=10, last_mib=100, restarted_mib=140, restarted_growth_mib=0, urgent_s=0.008, slowest_s=0.5
):
    latencies = {name: Figures(120) for name in LATENCIES}
    for name, figures in latencies.items():
        figures.answered(name, began_s=0.0, now_s=urgent_s if name == URGENT else slowest_s)
    counts = [
        Counts(0, 10, 0, 0, Costs(1, 1, 10, 1)),
        Counts(60, 6010, 6000, 6000, Costs(1.6, 1.6, 110, 1.02)),
        Counts(120, 12_000 + last_backlog, 12_000, 12_000, Costs(2.8, 2.2, 210, 1.32)),
    ]
    sizes = [(0, "n1", 100), (61, "n1", restarted_mib), (120, "n1", restarted_mib + restarted_growth_mib)]
    sizes += [(0, "n2", 100), (120, "n2", last_mib)]
    # Mapped tables make the resident memory of both nodes grow by more than any allowance.
    samples = [Sample(at, node, (mib + at) * MIB, 0, 0, 0, anonymous_bytes=mib * MIB) for at, node, mib in sizes]
    return Report(Plan(120, rate, 1), latencies, counts, samples, [Event(60, "n1")], stored_count=12_000)


@pytest.mark.parametrize(
    ("change", "failure"),
    [
        ({"rate": 101}, "fewer than 6,060 messages a minute were held"),
        ({"slowest_s": 3.1}, "a message took longer than 3,000 ms"),
        ({"last_backlog": 300}, "the backlog grew"),
        ({"last_mib": 130}, "the nodes' memory grew"),
        ({"restarted_mib": 100, "restarted_growth_mib": 30}, "the nodes' memory grew"),
        ({"restarted_mib": 170}, "the nodes' memory grew"),
        ({"urgent_s": 0.5}, "urgent messages did not wait less than others"),
    ],
)
def test_each_missed_goal_is_noticed(change, failure):
    assert failures(report(**change)) == [failure]
    assert f"**Failed:** {failure}." in page_of(report(**change))


def test_a_run_that_is_not_timed_may_be_slow_but_must_not_leak_or_lose():
    made = report(rate=101, slowest_s=3.1, last_backlog=300, last_mib=130)
    made.plan = replace(made.plan, is_timed=False)
    made.broken.append("2 acknowledged messages were lost")
    assert failures(made) == ["2 acknowledged messages were lost", "the nodes' memory grew"]


def test_the_page_has_the_run_and_its_pictures(tmp_path):
    made = report()
    page = page_of(made)
    assert page.startswith("**Passed:**")
    assert "| messages a minute, stored and handled | 6,000 |" in page
    assert "| from due to handled | 499.7 | 499.7 | 499.7 | 500.0 |" in page
    assert "| CPU time of all nodes for each message, µs | 100 | 200 |" in page
    assert "| time of a journal sync, µs | 200 | 3,000 |" in page
    write_svgs(tmp_path, made)
    assert {file.stem for file in tmp_path.iterdir()} == PICTURES.keys()
    assert all(f"({name}.svg)" in page for name in PICTURES)
    made.broken.append("2 acknowledged messages were lost")
    assert failures(made) == made.broken
