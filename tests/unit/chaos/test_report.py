"""A report is one file that needs nothing else."""

from pathlib import Path

from chaos.judge.coverage import Requirements
from chaos.judge.history import HistoryWriter
from chaos.judge.judge import judge_history
from chaos.judge.operations import fold
from chaos.pauses import pauses
from chaos.report import write_report
from chaos.summary import summary
from tests.unit.chaos.histories import TICK, Made


def test_a_report_shows_faults_verdict_and_how_to_repeat_and_the_index_lists_it(tmp_path: Path) -> None:
    made = Made().add("info", "meter", node="service").publish(1, 0).add("info", "leader", node="n2")
    made.add("info", "fault begins", detail="kill <1>", mode="PodChaos pod-kill").wait(2000).publish(2, 1)
    made.add("info", "waited", node="service", waited=2000 * TICK)
    made.add("info", "fault ends", detail="kill <1>").wait(10_000).publish(3, 2).store(1, 2)
    history = fold(made.events)
    (tmp_path / "two").mkdir()
    with HistoryWriter(tmp_path / "two" / "history.jsonl") as writer:
        for event in made.events:
            writer.write(event)
    (tmp_path / "two" / "verdict").write_text("valid")
    lines = [" ".join(line.split()) for line in summary([tmp_path / "two"])]
    assert "| two | valid | 3 | 0 | 1 | 0 |" in lines
    assert "Together 3 acknowledged publishes, 1 of them while a fault was on." in lines
    assert "| PodChaos pod-kill | service | 1 | 1 | 2.00 s | 2.00 s | 2.00 s |" in lines
    target = tmp_path / "one"
    target.mkdir()
    write_report(target, history, judge_history(history, Requirements()), repeat="python -m chaos run a.yaml --seed 7")
    page = (target / "report.html").read_text()
    for part in ("kill &lt;1&gt;", "lost_tail", "invalid", "--seed 7", ">n2<", "<td>2.00 s</td>"):
        assert part in page
    for part in ("http", "<script", "src="):
        assert part not in page
    assert 'href="one/report.html"' in (tmp_path / "index.html").read_text()


def test_a_pause_is_a_wait_of_one_client_during_that_fault() -> None:
    made = Made().add("info", "meter", node="service").add("info", "meter", node="n1")

    def waits(meter: str, ms: int) -> None:
        made.wait(ms).add("info", "waited", node=meter, waited=ms * TICK)

    waits("service", 3000)  # This is before any fault.
    made.add("info", "fault begins", detail="first", mode="kill")
    waits("service", 100)
    made.add("info", "fault ends", detail="first")
    waits("n1", 2000)
    made.add("info", "fault begins", detail="second", mode="kill")
    waits("service", 700)
    made.add("info", "fault ends", detail="second").wait(4000).store(1)  # The load has ended, so nobody waits.
    history = fold(made.events)
    assert [pauses(history, fault) for fault in history.faults] == [{"service": 0.1, "n1": 2.0}, {"service": 0.7}]
