"""Measures servers in many short turns, and shows their figures side by side, with an interval for each ratio.

The speed of a shared machine drifts by more than most changes gain. So all servers stay up, and each round gives every
one a short turn, in random order. An interval comes from resampling whole rounds, in which the drift cancels out.
"""

import math
import os
import platform
import random
import re
import statistics
import sys
import sysconfig
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.servers import (
    BATCHES,
    CELERY_DEFAULTS,
    CELERY_SEND,
    CELERY_WORK,
    FAILOVER,
    PUBLISH,
    PULL,
    SEQUENTIAL,
    TIMED_BATCHES,
    TRACED_BATCHES,
    Figures,
    Servers,
)
from bench.tables import markdown

Results = dict[str, dict[str, list[Figures]]]
"""Server -> work -> the figures of each turn."""

FAILED: list[Figures] = [{}]
"""It takes the place of a work's turns once one of them has failed."""

WARM_UP_S = 1.0
ROUNDS, TURN_S = 30, 0.3
TURNS_MIN = 3
"""No figure rests on fewer turns, unless `--rounds` asks for that. The failover has just so many kills."""
RESAMPLES = 1000
FEWER_ROUNDS = dict.fromkeys((CELERY_SEND, CELERY_WORK, CELERY_DEFAULTS), 5) | dict.fromkeys(
    (BATCHES, TIMED_BATCHES, TRACED_BATCHES), 7
)
"""These works get this many times fewer turns, which are as much longer. Celery's start a program for each turn.
In a short turn of batches, a server can leave work for the pause after it, so that rate would not be sustained."""
WORKERS_FEWER = 5
"""The comparison of workers also starts a program for each turn."""
LOADS = (PUBLISH, SEQUENTIAL, BATCHES, PULL)
"""In these works, wrk loads FalconQ and a Python loop loads the peers, so the report says what each of them costs."""
LATENCIES = ((SEQUENTIAL, "p50"), (PUBLISH, "p50"), (PUBLISH, "p99"), (BATCHES, "p50"), (BATCHES, "p99"))


@contextmanager
def running[S: Servers](make: Callable[[Path], S]) -> Iterator[S]:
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
    with ExitStack() as stack:
        started = {name: stack.enter_context(running(make)) for name, make in kinds.items()}
        sides = {f"{name} {servers.release()}": (servers, servers.works()) for name, servers in started.items()}
        for _, works in sides.values():
            next(iter(works.values()))(WARM_UP_S)
        for title in [title for title in next(iter(sides.values()))[1] if re.search(only, title)]:
            print(title, file=sys.stderr, flush=True)
            names, fewer = [name for name, (_, works) in sides.items() if title in works], FEWER_ROUNDS.get(title, 1)
            for _ in range(turn_count(rounds, fewer)):
                for name in random.sample(names, len(names)):
                    servers, works = sides[name]
                    if results[name].get(title) == FAILED:
                        continue
                    with noting_failure(results, name, title):
                        servers.prepare(title, seconds * fewer)
                        if title in (CELERY_WORK, CELERY_DEFAULTS):
                            # The worker of the last turn may have run more than its share.
                            works[CELERY_SEND](seconds * fewer)
                        figures = servers.measure(works[title], seconds * fewer)
                        results[name][title].append(figures)
    if re.search(only, FAILOVER):
        print(FAILOVER, file=sys.stderr, flush=True)
        for name, make in zip(sides, kinds.values(), strict=True):
            with noting_failure(results, name, FAILOVER):
                pauses_ms = [_fail_over(make) for _ in range(min(rounds, TURNS_MIN))]
                results[name][FAILOVER] = [{"pause": each} for each in pauses_ms if each is not None]
    return {name: results[name] for name in sides}


def turn_count(rounds: int, fewer: int) -> int:
    """Returns the turns of a work that gets this many times fewer than there are rounds."""
    return max(rounds // fewer, min(rounds, TURNS_MIN))


def _fail_over(make: Callable[[Path], Servers]) -> float | None:
    """Each kill needs new servers, which first get some load."""
    with running(make) as servers:
        next(iter(servers.works().values()))(TURN_S)
        return servers.fail_over()


def in_turns[W](sides: Mapping[W, Callable[[], Figures]], rounds: int) -> dict[W, list[Figures]]:
    """Gives each side one turn in each round, in random order."""
    turns: dict[W, list[Figures]] = {name: [] for name in sides}
    for _ in range(rounds):
        for name in random.sample(list(sides), len(sides)):
            turns[name].append(sides[name]())
    return turns


@contextmanager
def noting_failure[W](results: Mapping[str, dict[W, list[Figures]]], name: str, title: W) -> Iterator[None]:
    """A work that fails costs only its own cell of the tables."""
    try:
        yield
    except Exception as error:  # noqa: BLE001
        print(f"{name} failed in {title!r}: {error!r}", file=sys.stderr, flush=True)
        results[name][title] = FAILED


def total(turns: Sequence[Figures], key: str) -> float:
    """Returns a figure of all turns. Rates and costs are means, since the rare turn with a compaction must count."""
    if key in ("p50", "p99") and "delays_ms" in turns[0]:
        delays_ms = sorted(delay for turn in turns for delay in turn["delays_ms"])
        return delays_ms[math.ceil(len(delays_ms) * int(key[1:]) / 100) - 1]
    if key in ("cost", "load_cost"):
        return statistics.fmean([turn[key] for turn in turns], [turn["rate"] or 1 for turn in turns])
    return (statistics.fmean if key == "rate" else statistics.median)([turn[key] for turn in turns])


def ratio(ours: Sequence[Figures], theirs: Sequence[Figures], key: str) -> tuple[float, float, float]:
    """Returns our figure divided by theirs, and the ends of its 95 % interval (a percentile bootstrap)."""

    def of(rounds: Sequence[tuple[Figures, Figures]]) -> float:
        own, other = zip(*rounds, strict=True)
        return total(own, key) / (total(other, key) or math.nan)

    rounds, chance = list(zip(ours, theirs, strict=True)), random.Random(0)
    cuts = statistics.quantiles([of(chance.choices(rounds, k=len(rounds))) for _ in range(RESAMPLES)], n=40)
    return of(rounds), cuts[0], cuts[-1]


def shown(value: float) -> str:
    """Formats a figure with three digits, or with all that stand before the point."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def table(title: str, results: Results, rows: Sequence[tuple[str, str, str]]) -> str:
    """Returns Markdown with a column per server, and one for the ratio of the first server to each other one.

    A row is (label, work, figure). What a server lacks stays empty.
    """
    first, *others = results
    columns = [*results, *(f"{first} ÷ {other}" for other in others)]
    lines = []
    for label, work, key in rows:
        ours, *theirs = turns = [found.get(work, ()) for found in results.values()]
        if any(turns):
            cells = ["failed" if each == FAILED else shown(total(each, key)) if each else "" for each in turns]
            cells += [
                "{:.2f} ({:.2f} to {:.2f})".format(*ratio(ours, each, key)) if len(each) == len(ours) > 1 else ""
                for each in theirs
            ]
            lines.append((label, *cells))
    return markdown((title, *columns), lines)


def report(results: Results) -> str:
    works = [work for work in next(iter(results.values())) if work != FAILOVER]
    latencies = [(f"{work}, {key}", work, key) for work, key in LATENCIES]
    tables = (
        table("messages per second", results, [(work, work, "rate") for work in works]),
        table("CPU of all servers per message, µs", results, [(work, work, "cost") for work in works]),
        table("CPU of the load per message, µs", results, [(work, work, "load_cost") for work in LOADS]),
        table("milliseconds", results, [*latencies, (FAILOVER, FAILOVER, "pause")]),
    )
    return "\n\n".join(tables)


def machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    cores = f"{os.cpu_count()} cores" + (f" ({model[1]})" if model else "")
    is_optimised = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    is_debian = sys.base_prefix == "/usr" and Path("/etc/debian_version").exists()
    build = "Debian's build" if is_debian else f"built with{'' if is_optimised else 'out'} --enable-optimizations"
    return f"{cores}, Python {platform.python_version()} ({build}), load average {os.getloadavg()[0]:.1f}"
