"""Runs many seeds and shows what they did: `python -m tests.sim --seeds 1-200 [--nodes 5] [--jobs 2]`.

What lives here: the command line, the progress and the table.
Rules: a failing seed prints the command that replays it, and its transcript; the exit code is 1 when one failed.
"""

from __future__ import annotations

import gc
import logging
import multiprocessing
import sys
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Annotated

import structlog
import typer
from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table

from tests.sim.ablations.ablations import ABLATIONS, guard_disabled
from tests.sim.kept import IN_PROOFS, IN_TESTS
from tests.sim.run import Report, run_seed

console = Console()
TRANSCRIPT_LINES = 60
SHOWN_FAILURES = 5
SEEDS_PER_PROCESS = 4
"""The end of a process frees what its seeds leave: that costs a tenth of what collecting it does."""


def _seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def _task(task: tuple[int, int], *, disabled: str, chaos_ms: int, collects: bool = True) -> Report:
    with guard_disabled(disabled):
        return run_seed(*task, chaos_ms=chaos_ms, collects=collects)


def _run_many(tasks: list[tuple[int, int]], *, jobs: int, disabled: str, chaos_ms: int) -> Iterator[Report]:
    """Run each (seed, node count) and yield the reports, in no order when there are several jobs."""
    run = partial(_task, disabled=disabled, chaos_ms=chaos_ms)
    if jobs == 1 or len(tasks) == 1:
        yield from map(run, tasks)
        return
    # An enabled collector would go through all that a seed left, at the first allocation after it.
    with multiprocessing.get_context("fork").Pool(jobs, gc.disable, maxtasksperchild=SEEDS_PER_PROCESS) as pool:
        yield from pool.imap_unordered(partial(run, collects=False), tasks)


def main(
    seeds: Annotated[str, typer.Option(help="One seed, or FIRST-LAST.")] = "1-200",
    nodes: Annotated[int, typer.Option(help="Members of the cluster.")] = 3,
    jobs: Annotated[int, typer.Option(help="Processes that run seeds.")] = 2,
    seconds: Annotated[float, typer.Option(help="Stop after so many seconds; 0 runs all seeds.")] = 0,
    disabled: Annotated[str, typer.Option("--disable", help="Disable a guard: " + ", ".join(ABLATIONS))] = "",
    chaos_ms: Annotated[int, typer.Option(help="How long faults are made; 0 leaves that to each seed.")] = 0,
    kept: Annotated[bool, typer.Option(help="First run all seeds that once found something.")] = False,
    lines: Annotated[int, typer.Option(help="Lines of transcript of a failing seed.")] = TRANSCRIPT_LINES,
    trace: Annotated[bool, typer.Option(help="Print each seed's hash.")] = False,
) -> None:
    """Runs seeds of the simulated cluster."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    started = time.monotonic()
    total: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    failures: list[Report] = []
    tasks = [(each.seed, each.node_count) for each in IN_TESTS + IN_PROOFS if kept]
    tasks += [(seed, nodes) for seed in _seeds(seeds)]
    options = (f" --disable {disabled}" if disabled else "") + (f" --chaos-ms {chaos_ms}" if chaos_ms else "")
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=console) as progress:
        task = progress.add_task("seeds", total=len(tasks))
        for report in _run_many(tasks, jobs=jobs, disabled=disabled, chaos_ms=chaos_ms):
            _add(total, faults, report)
            if report.violation:
                failures.append(report)
                _show_failure(report, options, lines if len(failures) <= SHOWN_FAILURES else 0)
            if trace:
                console.print(f"seed {report.seed} nodes {report.node_count} trace {report.digest}")
            progress.update(task, advance=1, description=_describe(total, failures))
            if seconds and time.monotonic() - started > seconds:
                break
    _show_table(total, faults, failures, time.monotonic() - started)
    sys.exit(1 if failures else 0)


def _add(total: Counter[str], faults: Counter[str], report: Report) -> None:
    for name in (
        "acknowledged", "refused", "unknown", "reads", "leases", "trimmed", "committed", "elections", "crashes",
        "power_losses", "disk_stops", "wipes", "refusals_to_start", "event_count", "frame_count",
    ):  # fmt: skip
        total[name] += getattr(report, name)
    total["seeds"] += 1
    total["virtual_s"] += round(report.virtual_s)
    faults.update(report.faults)


def _describe(total: Counter[str], failures: list[Report]) -> str:
    return (
        f"{total['acknowledged']} acknowledged, {total['elections']} elections, {total['crashes']} crashes, "
        f"{len(failures)} failed"
    )


def _show_failure(report: Report, options: str, lines: int) -> None:
    for line in report.transcript[len(report.transcript) - lines :] if lines else ():
        console.print(escape(line), style="dim", overflow="ellipsis", no_wrap=True)
    console.print(f"seed {report.seed} ({report.node_count} nodes): {escape(report.violation)}", style="bold red")
    console.print(
        f"replay: python -m tests.sim --seeds {report.seed} --nodes {report.node_count} --jobs 1 --lines 400{options}"
    )


def _show_table(total: Counter[str], faults: Counter[str], failures: list[Report], seconds: float) -> None:
    liveness = sum(1 for report in failures if report.is_liveness)
    table = Table(title="the simulated cluster", show_header=False)
    rows = {name.replace("_", " "): f"{count:,}" for name, count in total.items()}
    rows["faults"] = ", ".join(f"{name} {count:,}" for name, count in sorted(faults.items()))
    rows["virtual seconds per second"] = f"{total['virtual_s'] / max(seconds, 0.001):.0f}"
    rows["safety violations"] = str(len(failures) - liveness)
    rows["not converged"] = str(liveness)
    rows["failing seeds"] = ", ".join(str(report.seed) for report in sorted(failures, key=lambda r: r.seed)) or "none"
    for name, value in rows.items():
        table.add_row(name, value)
    console.print(table)


if __name__ == "__main__":
    # What nodes log is in the transcript, as far as it matters.
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    typer.run(main)
