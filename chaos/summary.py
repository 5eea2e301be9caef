"""Summarises the histories and verdicts of several runs as two Markdown tables: by run, and by class of fault."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from pathlib import Path

from tabulate import tabulate

from chaos.judge.coverage import leader_changes
from chaos.judge.history import read_history
from chaos.judge.operations import NANOSECONDS, History, fold
from chaos.pauses import pauses
from chaos.report import percentile

Figures = dict[tuple[str, str], list[tuple[float, int]]]
"""Maps a class and a meter to each fault's pause in seconds, and the number of acknowledgements during that fault."""


def summary(targets: Sequence[Path]) -> Iterator[str]:
    """Yields the lines of the summary. Each target is a run's directory."""
    classes: Figures = {}
    total, within = 0, 0
    runs = [["run", "verdict", "acknowledged", "changes of leader", "faults", "minutes"]]
    for target in _histories(targets):
        history = fold(read_history(target / "history.jsonl"))
        ends = sorted(publish.end for publish in history.publishes.values() if publish.end is not None)
        total += len(ends)
        within += _within(history, ends)
        for fault in history.faults:
            met = bisect_right(ends, fault.end) - bisect_left(ends, fault.start)
            for meter, seconds in pauses(history, fault).items():
                classes.setdefault((fault.mode, meter), []).append((seconds, met))
        minutes = (history.end - history.start) / NANOSECONDS / 60
        kind = (target / "verdict").read_text()
        changes, faults = leader_changes(history), len(history.faults)
        runs.append([target.name, kind, f"{len(ends):,}", str(changes), str(faults), f"{minutes:.0f}"])
    yield from markdown(runs)
    yield ""
    yield f"Together {total:,} acknowledged publishes, {within:,} of them while a fault was on."
    yield ""
    rows = [["class of faults", "client", "faults", "acknowledged within", "p50", "p99", "longest"]]
    for (mode, meter), found in sorted(classes.items(), key=lambda item: item[0][0]):
        silent = sorted(silence for silence, _ in found)
        met = sum(count for _, count in found)
        half, most = percentile(silent, 50), percentile(silent, 99)
        rows.append([mode, meter, str(len(found)), f"{met:,}", *(f"{each:.2f} s" for each in (half, most, silent[-1]))])
    yield from markdown(rows)


def _histories(runs: Sequence[Path]) -> Iterator[Path]:
    """Yields the directories that hold histories. A run with several shards has one for each."""
    for run in runs:
        yield from sorted(path.parent for path in run.glob("*/history.jsonl")) or [run]


def _within(history: History, ends: list[int]) -> int:
    """Counts the sorted times that fall within at least one fault."""
    count, place = 0, 0
    for fault in sorted(history.faults, key=lambda fault: fault.start):
        first = max(place, bisect_left(ends, fault.start))
        place = max(place, bisect_right(ends, fault.end))
        count += max(0, place - first)
    return count


def markdown(rows: Sequence[Sequence[str]]) -> list[str]:
    """Returns the lines of a table. The first row is its heading."""
    return tabulate(rows, headers="firstrow", tablefmt="github", disable_numparse=True).splitlines()
