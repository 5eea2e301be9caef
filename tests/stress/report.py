"""What a run of the stress did, in figures and pictures.

What lives here: its table, its pictures as files of their own, and its part of docs/stress.md.
Rules: what could grow stands there for the first third of the run and for the last.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from itertools import pairwise
from operator import attrgetter
from pathlib import Path

from chaos.cluster.resources import MIB, Point, chart, highest, picture
from falconq_cluster.bench.figures import longest
from falconq_cluster.bench.picture import picture as latencies
from tests.soak.report import with_last_run
from tests.stress.run import SAMPLES, Counts, Report

PICTURES = {
    "messages": "Messages a minute: published and consumed",
    "queue": "Messages that were acknowledged and not delivered yet",
    "latency": "Latency of publishes; a dashed line is a leader that was killed",
    "memory": "Memory of each node, MiB",
    "store": "Store of each node, MiB",
}
MINUTE_S = 60


def minutes(counts: Sequence[Counts]) -> list[Point]:
    """How many messages a minute there were between two samples."""
    return [
        Point(after.seconds, name, MINUTE_S * (getattr(after, key) - getattr(before, key)) / took)
        for before, after in pairwise(counts)
        if (took := after.seconds - before.seconds)
        for name, key in (("published", "acknowledged"), ("consumed", "came"))
    ]


def queued(counts: Sequence[Counts]) -> list[Point]:
    """Messages that were acknowledged and not delivered yet."""
    return [Point(each.seconds, "queue", each.waiting) for each in counts]


def most(points: Sequence[Point], *, after: float, until: float) -> float:
    """The highest value within a part of the run, given in parts of it."""
    length = max((point.seconds for point in points), default=0.0)
    return max((p.value for p in points if after * length <= p.seconds <= until * length), default=0.0)


def table_of(report: Report) -> str:
    """The run as Markdown."""
    plan, [publishes] = report.plan, report.figures.operations()
    verdict = "**promises were broken**" if report.broken else "**nothing acknowledged was lost**, stores equal"
    done = f"{plan.seconds:.0f} s: {report.acknowledged:,} messages acknowledged, {verdict}"
    rates = [point.value for point in minutes(report.counts) if point.name == "published"] or [0.0]
    pause = longest(report.figures.pauses)
    unknown = report.published - report.acknowledged - report.refused
    lines = [
        f"{done}. Leaders killed: {report.kills}.",
        "",
        "| | |",
        "|---|---:|",
        f"| highest rate before, messages a second | {report.highest:,.0f} |",
        f"| held from then on ({plan.share:.0%} of it) | {plan.share * report.highest:,.0f} |",
        f"| published a minute, median | {statistics.median(rates):,.0f} |",
        f"| latency of a publish: p50, p99 | {publishes.p50_ms:.1f} ms, {publishes.p99_ms:.1f} ms |",
        f"| longest time without an acknowledgement | {pause.ms if pause else 0:,.0f} ms |",
        f"| publishes that were due and never sent | {report.not_sent:,} |",
        f"| publishes that were refused (429, 503) | {report.refused:,} |",
        f"| publishes without an answer, which may be stored or not | {unknown:,} |",
        "",
        "| at most | in the first third | in the last third |",
        "|---|---:|---:|",
    ]
    queue = queued(report.counts)
    waited = (most(queue, after=part / 3, until=(part + 1) / 3) for part in (0, 2))
    lines.append(f"| messages that waited | {' | '.join(f'{count:,.0f}' for count in waited)} |")
    for name, value in (("memory", "resident_bytes"), ("store", "store_bytes"), ("journal", "journal_bytes")):
        sizes = (highest(report.samples, attrgetter(value), after=part / 3, until=(part + 1) / 3) for part in (0, 2))
        lines.append(f"| {name} of a node, MiB | {' | '.join(f'{size / MIB:.0f}' for size in sizes)} |")
    lines += [""] + [f"BROKEN by {count:,} messages: {promise}" for promise, count in report.broken.items()]
    return "\n".join(lines).rstrip() + "\n"


def page_of(page: str, report: Report) -> str:
    """The page with this run as the last one."""
    shown = "\n\n".join(f"**{title}**\n\n![{title}](stress/{name}.svg)" for name, title in PICTURES.items())
    return with_last_run(page, f"{table_of(report)}\n{shown}\n")


def write_svgs(target: Path, report: Report) -> None:
    """One picture a file."""
    figures = report.figures
    every = max(1, int(figures.seconds / SAMPLES))
    samples = [sample for sample in report.samples if int(sample.seconds) % every == 0]
    drawn = {
        "messages": chart(minutes(report.counts)),
        "queue": chart(queued(report.counts)),
        "latency": latencies(
            "Latency of a publish", seconds=figures.seconds, points=figures.points(), events=figures.events
        ),
        "memory": picture(samples, lambda sample: sample.resident_bytes / MIB),
        "store": picture(samples, lambda sample: sample.store_bytes / MIB),
    }
    assert drawn.keys() == PICTURES.keys()
    for name, text in drawn.items():
        (target / f"{name}.svg").write_text(f"{text.rstrip()}\n")
