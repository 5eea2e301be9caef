"""Judges a stress run, and turns it into a Markdown page with tables and pictures.

Whatever could grow or slow down is compared between the first and the last third of the run.
"""

import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from operator import attrgetter
from pathlib import Path

from chaos.cluster.resources import MIB, Point, chart, highest, picture
from falconq_cluster.cli.bench.figures import longest
from falconq_cluster.cli.bench.picture import picture as latency_picture
from falconq_cluster.server.config.settings import Settings
from tests.stress.clients import (
    CONCURRENCY,
    LATENCIES,
    LINGER_MS,
    MESSAGE_BYTES,
    NORMAL,
    TIMED_EVERY,
    URGENT,
    URGENT_EVERY,
)
from tests.stress.costs import Costs
from tests.stress.run import SAMPLES, Counts, Report

PICTURES = {
    "messages": "Messages a minute",
    "backlog": "Messages that were due and not handled yet",
    **LATENCIES,
    "cpu": "CPU time for each message, µs",
    "sync": "Mean time of a journal sync, µs",
    "memory": "Anonymous memory of each node, MiB",
    "store": "Store of each node, MiB",
}
COSTS = {
    "nodes": "CPU time of all nodes for each message",
    "clients": "CPU time of the clients for each message",
    "sync": "time of a journal sync",
}
LOAD = (
    f"Messages have {MESSAGE_BYTES} bytes, and one in {URGENT_EVERY} is urgent. Each priority has a producer, which "
    f"lingers for {LINGER_MS} ms. One worker has a concurrency of {CONCURRENCY:,}. One message in {TIMED_EVERY} is "
    "timed."
)
MINUTE_S = 60
BACKLOG_GROWTH_S = 1.0
"""The median backlog is level if it grows by fewer messages than are due in this time."""
MEMORY_GROWTH = 1.25
"""A process may grow by this factor from the first to the last third of its life."""
RESTART_GROWTH_MIB = Settings.model_fields["journal_cache_bytes"].default / MIB
"""A restarted node may begin at a level that is higher by this much, because it has kept entries to catch up."""
LATENCY_MS_MAX = 3_000
"""No timed message may take longer from when it is due until it is handled, not even after a kill."""


def minutes(counts: Sequence[Counts]) -> list[Point]:
    """Returns the messages a minute between each two samples."""
    return [
        Point(after.seconds, name, MINUTE_S * (getattr(after, name) - getattr(before, name)) / took)
        for before, after in pairwise(counts)
        if (took := after.seconds - before.seconds)
        for name in ("stored", "handled")
    ]


def costs(before: Counts, after: Counts) -> dict[str, float]:
    """Returns the mean costs between two samples, in microseconds."""
    used = Costs(*(late - early for early, late in zip(before.costs, after.costs, strict=True)))
    messages = max(1, after.handled - before.handled)
    return {
        "nodes": 1e6 * used.node_cpu_s / messages,
        "clients": 1e6 * used.client_cpu_s / messages,
        "sync": 1e6 * used.sync_s / max(1, used.sync_count),
    }


def cost_points(counts: Sequence[Counts], *names: str) -> list[Point]:
    return [
        Point(after.seconds, name, costs(before, after)[name])
        for before, after in pairwise(counts)
        if after.handled > before.handled
        for name in names
    ]


def thirds(counts: Sequence[Counts]) -> tuple[Sequence[Counts], Sequence[Counts]]:
    """Returns the samples of the first and of the last third."""
    size = max(1, len(counts) // 3) + 1
    return counts[:size], counts[-size:]


def backlogs(report: Report) -> list[float]:
    return [statistics.median(each.due - each.handled for each in part) for part in thirds(report.counts)]


def sizes_mib(report: Report, field: str) -> list[float]:
    return [highest(report.samples, attrgetter(field), after=part / 3, until=(part + 1) / 3) / MIB for part in (0, 2)]


def is_memory_level(report: Report) -> bool:
    """Judges anonymous memory, since a compaction briefly maps the store's tables, and they count as resident."""
    lives: dict[tuple[str, int], list[int]] = defaultdict(list)
    for sample in report.samples:
        kill_count = sum(kill.text == sample.node and kill.at_s <= sample.seconds for kill in report.kills)
        lives[sample.node, kill_count].append(sample.anonymous_bytes)
    for sizes in lives.values():
        third = math.ceil(len(sizes) / 3)
        if max(sizes[-third:]) > MEMORY_GROWTH * max(sizes[:third]):
            return False
    first_mib, last_mib = sizes_mib(report, "anonymous_bytes")
    return last_mib <= first_mib + RESTART_GROWTH_MIB


def held_a_minute(report: Report) -> float:
    """Returns the messages a minute that were both acknowledged to the producer and handled within the time."""
    last = report.counts[-1]
    return MINUTE_S * min(last.stored, last.handled) / last.seconds


def failures(report: Report) -> list[str]:
    """Returns the promises that the run broke, and the goals that it missed."""
    plan = report.plan
    backlog = backlogs(report)
    urgent, normal = (report.latencies[level].operations() for level in (URGENT, NORMAL))
    whole = report.latencies["handled-from-due"].operations()
    goal = MINUTE_S * plan.rate
    timed = {
        f"fewer than {goal:,} messages a minute were held": held_a_minute(report) >= goal,
        f"a message took longer than {LATENCY_MS_MAX:,} ms": all(each.max_ms <= LATENCY_MS_MAX for each in whole),
        "the backlog grew": backlog[1] <= backlog[0] + BACKLOG_GROWTH_S * plan.rate,
    }
    goals = (timed if plan.is_timed else {}) | {
        "the nodes' memory grew": is_memory_level(report),
        # Priorities matter only while there is a backlog, which the 99th percentile shows and the median does not.
        "urgent messages did not wait less than others": urgent and normal and urgent[0].p99_ms < normal[0].p99_ms,
    }
    return report.broken + [text for text, is_met in goals.items() if not is_met]


def table_of(report: Report) -> str:
    """Returns the verdict and the figures as Markdown."""
    passed = "**Passed:** nothing acknowledged was lost, the memory stayed level, and the stores are equal."
    pause = longest(report.latencies["stored-from-sent"].pauses)
    lines = [
        *([f"**Failed:** {text}.\n" for text in failures(report)] or [f"{passed}\n"]),
        LOAD,
        "",
        "| | |",
        "|---|---:|",
        f"| seconds | {report.plan.seconds:,.0f} |",
        f"| messages a minute, stored and handled | {held_a_minute(report):,.0f} |",
        f"| messages in all | {report.stored_count:,} |",
        f"| leaders killed | {len(report.kills)} |",
        f"| longest time without a stored message | {pause.ms if pause else 0:,.0f} ms |",
        f"| messages that a handler got again | {report.redelivered_count:,} |",
        "",
        "| latency, ms | p50 | p90 | p99 | max |",
        "|---|---:|---:|---:|---:|",
        *(
            _row(title.lower(), each.p50_ms, each.p90_ms, each.p99_ms, each.max_ms, digits=1)
            for name, title in LATENCIES.items()
            for each in report.latencies[name].operations()
        ),
        "",
        "| | first third | last third |",
        "|---|---:|---:|",
        _row("median backlog, messages", *backlogs(report)),
    ]
    for name, field in (("memory", "anonymous_bytes"), ("store", "store_bytes"), ("journal", "journal_bytes")):
        lines.append(_row(f"largest {name} of a node, MiB", *sizes_mib(report, field)))
    first, last = (costs(part[0], part[-1]) for part in thirds(report.counts))
    lines += [_row(f"{title}, µs", first[name], last[name]) for name, title in COSTS.items()]
    return "\n".join(lines) + "\n"


def _row(title: str, *values: float, digits: int = 0) -> str:
    return f"| {title} | {' | '.join(f'{value:,.{digits}f}' for value in values)} |"


def page_of(report: Report) -> str:
    """Returns the tables, and links to the pictures that `write_svgs` puts beside the page."""
    shown = "\n\n".join(f"**{title}**\n\n![{title}]({name}.svg)" for name, title in PICTURES.items())
    return f"{table_of(report)}\nA dashed line marks a leader that was killed.\n\n{shown}\n"


def write_svgs(target: Path, report: Report) -> None:
    """Writes one file for each picture."""
    seconds = report.plan.seconds
    every = max(1, int(seconds / SAMPLES))
    samples = [sample for sample in report.samples if int(sample.seconds) % every == 0]
    drawn = {
        "messages": chart(minutes(report.counts)),
        "backlog": chart([Point(each.seconds, "backlog", each.due - each.handled) for each in report.counts]),
        "cpu": chart(cost_points(report.counts, "nodes", "clients")),
        "sync": chart(cost_points(report.counts, "sync")),
        "memory": picture(samples, lambda sample: sample.anonymous_bytes / MIB),
        "store": picture(samples, lambda sample: sample.store_bytes / MIB),
    }
    for name, title in LATENCIES.items():
        points = report.latencies[name].points()
        drawn[name] = latency_picture(title, seconds=seconds, points=points, events=report.kills)
    assert drawn.keys() == PICTURES.keys()
    for name, text in drawn.items():
        (target / f"{name}.svg").write_text(f"{text.rstrip()}\n")
