"""What `falconq top` shows of responses that are complete, partial or missing."""

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.cluster.activity import ConsumerActivity, TopicActivity, TopicTotals, rate_text
from falconq_cluster.cli.cluster.overview import Overview, node_rows
from falconq_cluster.cli.cluster.top import frame
from falconq_cluster.cli.main import app
from falconq_cluster.client.answers import Cluster, Disk, Member
from falconq_cluster.common.units import format_duration


def view(node: str, *, down: str | None = None) -> Cluster:
    members = [Member(id=name, connected=name != down, lag_ms=3) for name in ("n1", "n2", "n3")]
    state = "leader" if node == "n1" else "follower"
    disk = Disk(free_bytes=1 << 30, size_bytes=4 << 30)
    return Cluster(
        node=node, state=state, leader="n1", term=7, commit_index=9, applied_index=9, nodes=members, disk=disk
    )


def test_a_node_that_no_longer_answers_is_shown_as_such_and_one_that_was_not_asked_as_others_see_it() -> None:
    best = view("n1", down="n2")
    rows = {row.name: row for row in node_rows(best, {"n1": best})}
    assert (rows["n1"].state, rows["n1"].term, rows["n1"].lag_ms) == ("leader", 7, 3)
    assert (rows["n2"].state, rows["n2"].lag_ms, rows["n2"].disk) == ("unreachable", None, None)
    assert (rows["n3"].state, rows["n3"].term) == ("follower", None)


def test_a_frame_has_all_parts_and_shortens_names_and_errors_before_numbers() -> None:
    topics = [TopicActivity(name, TopicTotals(1000, 2000, 0, 3)) for name in ("fast" * 47, "slow")]
    consumers = [ConsumerActivity("[jobs]", "builder", "failing", True, 42, 0, 90_000, 2.5)]
    best, errors = view("n1"), {("[jobs]", "builder"): "OSError:\n" + "no disk " * 20}
    seen = Overview(best, node_rows(best, {"n1": best}), topics, consumers, errors, ["shard-1"])
    assert any("fast" * 47 in line for line, _ in frame(seen, row_count=1, width=None))
    lines, styles = zip(*frame(seen, row_count=1, width=80), strict=True)
    assert (max(map(len, lines)), styles[-1]) == (80, "red")
    text = " ".join(" ".join(lines).split())
    assert text.startswith("cluster not formed yet, leader n1, term 7, index 9 shard-1 does not respond")
    assert "n1 leader 7 3 1.0 of 4.0 GiB" in text
    assert "…tfast 1,000 2,000 0.0 3" in text
    assert "slow" not in text
    assert "[jobs]/builder failing 42 0 1m30s 2.5 OSError:\\n" in text


@pytest.mark.parametrize(("rate", "shown"), [(None, ""), (0, "0"), (0.03, "<0.1"), (9.5, "9.5"), (1234.4, "1,234")])
def test_a_rate_above_zero_is_never_shown_as_zero(rate: float | None, shown: str) -> None:
    assert rate_text(rate) == shown


@pytest.mark.parametrize(
    ("ms", "shown"),
    [(0, "0ms"), (1_000, "1s"), (1_999, "1.9s"), (42_500, "42s"), (125_000, "2m5s"), (7_205_000, "2h0m")],
)
def test_a_duration_has_at_most_two_units(ms: int, shown: str) -> None:
    assert format_duration(ms) == shown


def test_without_a_terminal_it_says_what_to_do() -> None:
    done = CliRunner().invoke(app, ["top"])
    assert done.exit_code == 2
    assert "--once" in done.stderr
