"""What a load has measured is counted right, and drawn."""

from xml.etree import ElementTree as ET

import pytest

from falconq_cluster.cli.bench.figures import Event, Figures, Latencies, pause_before
from falconq_cluster.cli.bench.picture import picture


def test_percentiles_are_exact_to_one_percent_however_many_there_are() -> None:
    latencies = Latencies()
    for ms in range(1, 10_001):
        latencies.add(ms / 1000)
    for percent in (1, 50, 90, 99):
        assert latencies.percentile_ms(percent) == pytest.approx(percent * 100, rel=0.016)
    assert latencies.max_us == 10_000_000
    assert len(latencies.counts) < 1000


def test_the_warm_up_does_not_count_and_what_ends_late_is_in_the_latencies_alone() -> None:
    figures = Figures(10)
    for began_s, now_s in ((-1, 0.5), (1, 2), (9, 12)):
        figures.answered("publish", began_s=began_s, now_s=now_s)
    for now_s in (-0.5, 2, 12):
        figures.done("publish", 5, now_s=now_s)
    figures.failed("no_leader", now_s=-0.5)
    figures.failed("no_leader", now_s=3)
    figures.end(10)
    [publish] = figures.operations()
    assert (publish.requests, publish.messages_per_second, publish.max_ms) == (2, 0.5, 3000)
    assert figures.errors == {"no_leader": 1}


def test_a_change_of_the_leader_has_the_longest_pause_before_it_was_seen() -> None:
    figures = Figures(10)
    for number in range(1, 11):
        figures.answered("publish", began_s=0, now_s=number / 100)
    figures.answered("publish", began_s=0, now_s=1.1)
    figures.answered("publish", began_s=0, now_s=1.3)
    figures.end(10)
    pause = pause_before(figures.pauses, after_s=0, until_s=1.2)
    assert pause is not None
    assert (pause.at_s, round(pause.ms)) == (0.1, 1000)
    assert pause_before(figures.pauses, after_s=5, until_s=6) is None
    # Nobody answered until the end.
    assert round(figures.pauses[-1].ms) == 8700


@pytest.mark.parametrize("count", [0, 50])
def test_the_picture_has_a_curve_the_errors_and_each_event(count: int) -> None:
    figures = Figures(10)
    for number in range(count):
        figures.answered("publish", began_s=number / 5, now_s=number / 5 + 0.01)
    figures.failed("no_leader", now_s=3)
    drawn = picture("a <title>", seconds=10, points=figures.points(), events=[Event(3.1, "n2 leads")])
    text = "".join(ET.fromstring(drawn).itertext())
    assert "a <title>" in text
    assert "n2 leads" in text
    assert "1 errors" in text
    assert drawn.count(" L") // 3 == max(count - 1, 0)


def test_long_latencies_are_labelled_in_seconds_which_fit_beside_the_axis() -> None:
    figures = Figures(60)
    for began_s, now_s in ((0, 0.2), (1, 50)):
        figures.answered("publish", began_s=began_s, now_s=now_s)
    drawn = ET.fromstring(picture("slow", seconds=60, points=figures.points(), events=[]))
    assert [each.text for each in drawn if each.get("text-anchor") == "end"] == ["100 ms", "1 s", "10 s", "100 s"]
