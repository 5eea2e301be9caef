"""Turns a stress run into a Markdown page with tables and pictures.

Whatever could grow or slow down is shown for the first and for the last third of the run.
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
from tests.stress.costs import Costs
from tests.stress.run import SAMPLES, Counts, Report

PICTURES = {
    "messages": "Messages a minute: published and consumed",
    "queue": "Messages that were acknowledged and not delivered yet",
    "latency": "Latency of publishes from when they were due; a dashed line is a leader that was killed",
    "cpu": "CPU time for each message, µs",
    "sync": "Mean time of a journal sync, µs",
    "memory": "Memory of each node, MiB",
    "store": "Store of each node, MiB",
}
COSTS = {
    "nodes": "CPU time of all nodes for each message",
    "clients": "CPU time of the clients for each message",
    "sync": "time of a journal sync",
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


def costs(before: Counts, after: Counts) -> dict[str, float]:
    """Mean costs between two samples, in microseconds."""
    used = Costs(*(late - early for early, late in zip(before.costs, after.costs, strict=True)))
    messages = max(1, after.acknowledged - before.acknowledged)
    return {
        "nodes": 1e6 * used.node_cpu_s / messages,
        "clients": 1e6 * used.client_cpu_s / messages,
        "sync": 1e6 * used.sync_s / max(1, used.sync_count),
    }


def cost_points(counts: Sequence[Counts], *names: str) -> list[Point]:
    return [
        Point(after.seconds, name, costs(before, after)[name])
        for before, after in pairwise(counts)
        if after.acknowledged > before.acknowledged
        for name in names
    ]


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
    pause, sent_ms = longest(report.figures.pauses), report.sent_latencies.percentile_ms
    unknown = report.published - report.acknowledged - report.refused
    lines = [
        f"{done}. Leaders killed: {report.kills}.",
        "",
        "| | |",
        "|---|---:|",
        f"| highest rate before, messages a second | {report.highest:,.0f} |",
        f"| held from then on ({plan.share:.0%} of it) | {plan.share * report.highest:,.0f} |",
        f"| published a minute, median | {statistics.median(rates):,.0f} |",
        f"| connections | {plan.connections} |",
        f"| latency from when a publish was due: p50, p99 | {publishes.p50_ms:.1f} ms, {publishes.p99_ms:.1f} ms |",
        f"| latency from when it was sent: p50, p99 | {sent_ms(50):.1f} ms, {sent_ms(99):.1f} ms |",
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
    counts, third = report.counts, min(len(report.counts) - 1, max(1, len(report.counts) // 3))
    first, last = costs(counts[0], counts[third]), costs(counts[-1 - third], counts[-1])
    lines += ["", "| mean, µs | in the first third | in the last third |", "|---|---:|---:|"]
    lines += [f"| {title} | {first[name]:,.0f} | {last[name]:,.0f} |" for name, title in COSTS.items()]
    lines += [""] + [f"BROKEN by {count:,} messages: {promise}" for promise, count in report.broken.items()]
    return "\n".join(lines).rstrip() + "\n"


def page_of(report: Report) -> str:
    """The tables, and the pictures that `write_svgs` puts beside the page."""
    shown = "\n\n".join(f"**{title}**\n\n![{title}]({name}.svg)" for name, title in PICTURES.items())
    return f"{table_of(report)}\n{shown}\n"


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
        "cpu": chart(cost_points(report.counts, "nodes", "clients")),
        "sync": chart(cost_points(report.counts, "sync")),
        "memory": picture(samples, lambda sample: sample.resident_bytes / MIB),
        "store": picture(samples, lambda sample: sample.store_bytes / MIB),
    }
    assert drawn.keys() == PICTURES.keys()
    for name, text in drawn.items():
        (target / f"{name}.svg").write_text(f"{text.rstrip()}\n")
