"""Measures servers in turns, and shows their medians side by side.

Each turn starts new servers in a new directory, which then have the machine to themselves.
"""

from __future__ import annotations

import os
import platform
import re
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from bench.servers import BATCHES, FAILOVER, PUBLISH, SEQUENTIAL, TIMED_BATCHES, TRACED_BATCHES, Figures, Servers

S = TypeVar("S", bound=Servers)
Results = dict[str, dict[str, list[Figures]]]
"""Server -> work -> the figures of each turn."""

WARM_UP_S = 1.0
LONGER = dict.fromkeys((BATCHES, TIMED_BATCHES, TRACED_BATCHES), 4)
"""Under batches LevelDB compacts every few seconds, which doubles the cost of a short turn that it falls into."""
LATENCIES = ((SEQUENTIAL, "p50"), (PUBLISH, "p50"), (PUBLISH, "p99"), (BATCHES, "p50"), (BATCHES, "p99"))


@contextmanager
def running(make: Callable[[Path], S]) -> Iterator[S]:
    with tempfile.TemporaryDirectory(prefix="falconq-bench-", ignore_cleanup_errors=True) as directory:
        servers = make(Path(directory))
        try:
            servers.start()
            yield servers
        finally:
            servers.stop()


def measure(kinds: Mapping[str, Callable[[Path], Servers]], rounds: int, seconds: float, only: str) -> Results:
    """Runs the works whose titles match the regular expression `only`."""
    results: Results = defaultdict(lambda: defaultdict(list))
    for number in range(1, rounds + 1):
        for name, make in kinds.items():
            with running(make) as servers:
                found = results[f"{name} {servers.release()}"]
                works = servers.works()
                next(iter(works.values()))(WARM_UP_S)
                for title, work in works.items():
                    if re.search(only, title):
                        found[title].append(servers.measure(work, seconds * LONGER.get(title, 1)))
                        figures = " ".join(f"{key} {shown(value)}" for key, value in found[title][-1].items())
                        print(f"{number}/{rounds} {name}: {title}: {figures}", file=sys.stderr, flush=True)
                if re.search(only, FAILOVER) and (pause_ms := servers.fail_over()) is not None:
                    found[FAILOVER].append({"pause": pause_ms})
    return results


def shown(value: float) -> str:
    """Formats a figure with three digits, or with all that stand before the point."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def table(title: str, results: Results, rows: Sequence[tuple[str, str, str]]) -> str:
    """Returns Markdown with a column per server. A row is (label, work, figure); what a server lacks stays empty."""
    lines = [f"| {title} | {' | '.join(results)} |", f"|---|{'---:|' * len(results)}"]
    for label, work, key in rows:
        turns = [[figures[key] for figures in found.get(work, ())] for found in results.values()]
        if any(turns):
            lines.append(
                f"| {label} | {' | '.join(shown(statistics.median(each)) if each else '' for each in turns)} |"
            )
    return "\n".join(lines)


def report(results: Results) -> str:
    works = [work for work in next(iter(results.values())) if work != FAILOVER]
    latencies = [(f"{work}, {key}", work, key) for work, key in LATENCIES]
    tables = (
        table("messages per second", results, [(work, work, "rate") for work in works]),
        table("CPU of all servers per message, µs", results, [(work, work, "cost") for work in works]),
        table("milliseconds", results, [*latencies, (FAILOVER, FAILOVER, "pause")]),
    )
    return "\n\n".join(tables)


def machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    cores = f"{os.cpu_count()} cores" + (f" ({model[1]})" if model else "")
    return f"{cores}, Python {platform.python_version()}, load average {os.getloadavg()[0]:.1f}"
