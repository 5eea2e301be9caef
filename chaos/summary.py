"""Summarises the histories and verdicts of several runs as two Markdown tables: by run, and by class of fault."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from pathlib import Path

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
    yield "| run | verdict | acknowledged | changes of leader | faults | minutes |"
    yield "|---|---|---|---|---|---|"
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
        yield f"| {target.name} | {kind} | {len(ends):,} | {changes} | {faults} | {minutes:.0f} |"
    yield ""
    yield f"Together {total:,} acknowledged publishes, {within:,} of them while a fault was on."
    yield ""
    yield "| class of faults | client | faults | acknowledged within | p50 | p99 | longest |"
    yield "|---|---|---|---|---|---|---|"
    for (mode, meter), found in sorted(classes.items(), key=lambda item: item[0][0]):
        silent = sorted(silence for silence, _ in found)
        met = sum(count for _, count in found)
        half, most = percentile(silent, 50), percentile(silent, 99)
        yield f"| {mode} | {meter} | {len(found)} | {met:,} | {half:.2f} s | {most:.2f} s | {silent[-1]:.2f} s |"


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


def markdown(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yields the lines of a table with aligned columns. The first row is its heading."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for cells in (rows[0], ["-" * width for width in widths], *rows[1:]):
        yield f"| {' | '.join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True))} |"
