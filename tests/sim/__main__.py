"""Runs many seeds and shows what they did: `python -m tests.sim --seeds 1-200`.

A failing seed prints its transcript and the command that replays it. The exit code is 1 if a seed failed, or if
`--complete` is given and a kind or an operation never ran.
"""

import gc
import logging
import multiprocessing
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import chain
from typing import Annotated

import structlog
import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from tests.sim.ablations.ablations import ABLATIONS, guard_disabled
from tests.sim.coverage_report import Coverage
from tests.sim.kept import KEPT
from tests.sim.kinds import KINDS, draw_kinds, draw_profile
from tests.sim.profiles import Profile
from tests.sim.run import Report, run_seed

console = Console(highlight=False, markup=False)
TRANSCRIPT_LINES = 60
SHOWN_FAILURES = 5
KEPT_RUNS_MAX = 20
SEEDS_PER_PROCESS = 4
"""Ending a process frees the garbage of its seeds for a tenth of the cost of collecting it."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options that change what a seed does."""

    only: tuple[str, ...] | None
    added: tuple[str, ...]
    chaos_ms: int
    disabled: str

    def run(self, seed: int, *, is_kept: bool, collects: bool = True) -> Report:
        if not is_kept:
            kinds = [*(draw_kinds(seed) if self.only is None else self.only), *self.added]
            return self._run(seed, draw_profile(seed, kinds), collects=collects)
        # Timing shifts with the product. So the profile also runs with the next seeds, until its finding's kind occurs.
        kept = KEPT[seed]
        for own_seed in range(seed, seed + KEPT_RUNS_MAX):
            report = self._run(own_seed, kept.profile, collects=collects)
            if report.violation or not kept.needs or report.kinds[kept.needs]:
                return replace(report, seed=seed)
        return replace(report, seed=seed, violation=f"the seed is kept for {kept.needs}, which no longer occurs")

    def _run(self, seed: int, profile: Profile, *, collects: bool) -> Report:
        with guard_disabled(self.disabled):
            return run_seed(seed, replace(profile, chaos_ms=self.chaos_ms or profile.chaos_ms), collects=collects)

    def __call__(self, task: tuple[int, bool]) -> tuple[Report, bool]:
        """Runs a seed in a worker process."""
        seed, is_kept = task
        try:
            return self.run(seed, is_kept=is_kept, collects=False), is_kept
        except Exception as error:
            # The pool's iterator would pass a StopIteration on as its own end, and the run would count as passed.
            raise RuntimeError(f"The run of a seed crashed: {self.replay_command(seed, is_kept=is_kept)}") from error

    def replay_command(self, seed: int, *, is_kept: bool) -> str:
        words = ["python -m tests.sim", f"--kept {seed}" if is_kept else f"--seeds {seed}", "--lines 400"]
        words += [] if self.only is None else [f"--only '{','.join(self.only)}'"]
        given = {"--with": ",".join(self.added), "--chaos-ms": self.chaos_ms, "--disable": self.disabled}
        return " ".join(words + [f"{flag} {value}" for flag, value in given.items() if value])


def _seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1) if text else range(0)


def _kinds(text: str) -> tuple[str, ...]:
    names = tuple(filter(None, text.split(",")))
    if unknown := [name for name in names if name not in KINDS]:
        raise typer.BadParameter(f"there is no kind {unknown[0]!r}; the kinds are {', '.join(KINDS)}")
    return names


def _run_many(tasks: Iterable[tuple[int, bool]], options: Options, jobs: int) -> Iterator[tuple[Report, bool]]:
    """Runs each (seed, is kept). With several jobs, the reports come in no particular order."""
    if jobs == 1:
        yield from ((options.run(seed, is_kept=is_kept), is_kept) for seed, is_kept in tasks)
        return
    # An enabled collector would traverse all the garbage of a seed at the first allocation after it.
    with multiprocessing.get_context("fork").Pool(jobs, gc.disable, maxtasksperchild=SEEDS_PER_PROCESS) as pool:
        yield from pool.imap_unordered(options, tasks)


def main(
    seeds: Annotated[str, typer.Option(help="One seed, or FIRST-LAST.")] = "",
    kept: Annotated[str, typer.Option(help="First run this kept seed with its own profile, or 'all' of them.")] = "",
    added: Annotated[str, typer.Option("--with", help="Add these kinds to each seed, separated by commas.")] = "",
    only: Annotated[str | None, typer.Option(help="Use these kinds instead of the drawn ones.")] = None,
    complete: Annotated[bool, typer.Option(help="Each kind and operation must run, even after --seconds.")] = False,
    jobs: Annotated[int, typer.Option(help="The number of processes.")] = 2,
    seconds: Annotated[float, typer.Option(help="Stop after this many seconds; 0 runs all seeds.")] = 0,
    disabled: Annotated[str, typer.Option("--disable", help="Disable a guard: " + ", ".join(ABLATIONS))] = "",
    chaos_ms: Annotated[int, typer.Option(help="How long faults are injected; 0 leaves that to each seed.")] = 0,
    lines: Annotated[int, typer.Option(help="The length of a failing seed's transcript.")] = TRANSCRIPT_LINES,
    trace: Annotated[bool, typer.Option(help="Print the hash of each seed's trace.")] = False,
) -> None:
    """Runs seeds of the simulated cluster."""
    options = Options(None if only is None else _kinds(only), _kinds(added), chaos_ms, disabled)
    kept_seeds, new_seeds = [seed for seed in KEPT if kept in ("all", str(seed))], _seeds(seeds)
    count = len(kept_seeds) + len(new_seeds)
    if not count or (kept and not kept_seeds):
        raise typer.BadParameter("name seeds with --seeds, or one of tests/sim/kept.py with --kept")
    tasks = chain(((seed, True) for seed in kept_seeds), ((seed, False) for seed in new_seeds))
    started, coverage, failures = time.monotonic(), Coverage(), list[Report]()
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=console) as progress:
        bar = progress.add_task("seeds", total=count)
        for report, is_kept in _run_many(tasks, options, min(jobs, count)):
            coverage.add(report)
            if report.violation:
                failures.append(report)
                _show_failure(report, lines if len(failures) <= SHOWN_FAILURES else 0)
                console.print("replay:", options.replay_command(report.seed, is_kept=is_kept), soft_wrap=True)
            if trace:
                console.print(f"seed {report.seed} trace {report.digest}")
            progress.update(bar, advance=1, description=f"{len(failures)} failed")
            if seconds and time.monotonic() - started > seconds and not (complete and coverage.missing()):
                break
    coverage.show(console)
    liveness_count = sum(report.is_liveness for report in failures)
    console.print(f"\n{len(failures) - liveness_count} seeds violated safety, and {liveness_count} did not converge.")
    if failures:
        console.print("Failing seeds:", *sorted(report.seed for report in failures), style="bold red")
    missing = coverage.missing() if complete else []
    if missing:
        console.print("These never ran:", ", ".join(missing), style="bold red")
    raise typer.Exit(1 if failures or missing else 0)


def _show_failure(report: Report, lines: int) -> None:
    for line in report.transcript[-lines:] if lines else ():
        console.print(line, style="dim", overflow="ellipsis", no_wrap=True)
    console.print(f"seed {report.seed}: {report.violation}", style="bold red", soft_wrap=True)
    console.print("kinds:", ",".join(report.profile.kinds), soft_wrap=True)


if __name__ == "__main__":
    # The transcript has the nodes' log events.
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    typer.run(main)
