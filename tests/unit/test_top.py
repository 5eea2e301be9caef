"""What `falconq top` shows of answers that are complete, partial or missing."""

from __future__ import annotations

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.cli.overview import Overview, node_rows, topic_rows
from falconq_cluster.cli.top import age, frame
from falconq_cluster.client import Consumer, Topic
from falconq_cluster.client.answers import Cluster, Disk, Member


def view(node: str, *, down: str | None = None) -> Cluster:
    members = [Member(id=name, connected=name != down, lag_ms=3) for name in ("n1", "n2", "n3")]
    state = "leader" if node == "n1" else "follower"
    disk = Disk(free_bytes=1 << 30, size_bytes=4 << 30)
    return Cluster(
        node=node, state=state, leader="n1", term=7, commit_index=9, applied_index=9, nodes=members, disk=disk
    )


def topic(name: str, count: int) -> Topic:
    return Topic(name=name, settings={}, version="1", created_at="-", stored_count=count)


def consumer(name: str, lag: int) -> Consumer:
    return Consumer(
        topic="[jobs]",
        consumer=name,
        start="earliest",
        lease_ms=None,
        max_in_flight=None,
        ordering="none",
        expire_after_ms=1,
        paused=False,
        created_at="-",
        lag={"low": lag, "high": 1},
        oldest_age_ms={"low": 90_000, "high": None},
    )


def test_a_node_that_no_longer_answers_is_shown_as_such_and_one_that_was_not_asked_as_others_see_it() -> None:
    best = view("n1", down="n2")
    rows = {row.name: row for row in node_rows(best, {"n1": best})}
    assert (rows["n1"].state, rows["n1"].term, rows["n1"].lag_ms) == ("leader", 7, 3)
    assert (rows["n2"].state, rows["n2"].lag_ms, rows["n2"].disk) == ("unreachable", None, None)
    assert (rows["n3"].state, rows["n3"].term) == ("follower", None)


def test_rates_are_those_between_two_answers_and_the_fastest_topic_is_first() -> None:
    first = topic_rows([topic("slow", 500), topic("fast", 100)], 10.0, None)
    assert [(row.topic.name, row.rate) for row in first] == [("slow", None), ("fast", None)]
    before = Overview(10.0, view("n1"), [], first, [])
    now = [topic("slow", 400), topic("fast", 300), topic("new", 6)]
    second = topic_rows(now, 12.0, before)
    assert [(row.topic.name, row.rate) for row in second] == [("fast", 100), ("new", 3), ("slow", 0)]


def test_a_frame_has_all_parts_and_shortens_names_before_numbers() -> None:
    rows = topic_rows([topic("fast" * 47, 1_000), topic("slow", 10)], 10.0, None)
    best = view("n1")
    seen = Overview(10.0, best, node_rows(best, {"n1": best}), rows, [consumer("builder", 41)])
    assert any("fast" * 47 in line for line, _ in frame(seen, row_count=1, width=None))
    lines = [line for line, _ in frame(seen, row_count=1, width=80)]
    assert max(map(len, lines)) == 80
    text = " ".join(" ".join(lines).split())
    assert text.startswith("cluster not formed yet, leader n1, term 7, index 9")
    assert "n1 leader 7 3 1.0 of 4.0 GiB" in text
    assert "…tfast 1,000 0.0 0" in text
    assert "slow" not in text
    assert text.endswith("[jobs]/builder 42 0 1 min")


@pytest.mark.parametrize(("ms", "shown"), [(None, ""), (0, "0 ms"), (1_999, "1 s"), (7_200_000, "2 h")])
def test_ages_are_in_the_largest_unit_that_fits(ms: int | None, shown: str) -> None:
    assert age(ms) == shown


def test_without_a_terminal_it_says_what_to_do() -> None:
    done = CliRunner().invoke(app, ["top"])
    assert done.exit_code == 2
    assert "--once" in done.stderr
