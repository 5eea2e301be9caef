"""Runs stages of CI, and installs their tools.

Without arguments it runs a fixed set, which takes about 25 minutes on two cores. A release needs --all.
"""

import argparse
import secrets
import signal
import sys
import textwrap
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from tests.ci.plan import steps_for
from tests.ci.runner import FAILED, Run, Runner
from tests.ci.stages import CORES, FIXED_SET, STAGES, Stage

ROOT = Path(__file__).parents[2]
FAILURE_LINES = 40
FRESH_SEEDS = range(10_000_000, 2**31)
"""These lie above all fixed seeds."""


def parse(words: Sequence[str], stages: Mapping[str, Stage]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(".ci/run", description=__doc__, allow_abbrev=False)
    parser.add_argument("names", nargs="*", metavar="STAGE", help="run this stage instead of the fixed set")
    parser.add_argument("--keep-going", action="store_true", help="go on after a stage has failed")
    parser.add_argument("--seed", type=int, default=secrets.choice(FRESH_SEEDS), help="repeat a long check's seed")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--all", action="store_true", help="run every stage, also the long checks")
    modes.add_argument("--list", action="store_true", help="show when each stage runs, or all about the named ones")
    options = parser.parse_intermixed_args(words)
    if unknown := [name for name in options.names if name not in stages]:
        parser.error(f"there is no stage {unknown[0]}; the stages are {', '.join(stages)}")
    if options.names and options.all:
        parser.error("--all takes no stage")
    return options


def show_list(stages: Sequence[Stage], fixed_set: Collection[str], *, has_details: bool) -> None:
    for stage in stages:
        when = "always" if stage.name in fixed_set else "--all"
        print(f"{stage.name:15} {when:8} {stage.about}.")
        if has_details:
            command = textwrap.fill(f"Its command is {stage.shell_command}", 95, break_on_hyphens=False)
            print(textwrap.indent(command, " " * 25))


def show_summary(runs: Sequence[Run], seconds: float, seed: int) -> None:
    """Repeats the end of each failure, which other output may have followed, and prints the table of times."""
    for run in runs:
        if run.verdict == FAILED and run.process:
            lines = run.log.read_text(errors="replace").splitlines()[-FAILURE_LINES:]
            print(f"\n== The last lines of {run.step.name}", *lines, sep="\n")
            seeded = f" --seed {seed}" if run.step.has_seed else ""
            if not run.step.is_setup:
                print(f"Repeat it with: .ci/run {run.step.name}{seeded}")
    row = "{:16} {:>7} {:>7}  {}".format
    print("\n== Times", row("step", "wall s", "CPU s", "result"), sep="\n")
    for run in runs:
        times = [f"{each:.0f}" if run.process else "" for each in (run.wall_seconds, run.cpu_seconds)]
        print(row(run.step.name, *times, f"{run.verdict}: {run.reason}" if run.reason else run.verdict))
    cpu_seconds = sum(run.cpu_seconds for run in runs)
    usage = f"{seconds / 60:.1f} minutes, with {100 * cpu_seconds / seconds / CORES:.0f} % of {CORES} cores"
    print(row("the whole run", f"{seconds:.0f}", f"{cpu_seconds:.0f}", usage))


def main(
    words: Sequence[str],
    stages: Mapping[str, Stage] = STAGES,
    fixed_set: Collection[str] = FIXED_SET,
    root: Path = ROOT,
) -> int:
    options, started_at = parse(words, stages), time.monotonic()
    names = options.names or (stages if options.all or options.list else fixed_set)
    chosen = [stage for name, stage in stages.items() if name in names]
    if options.list:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        show_list(chosen, fixed_set, has_details=bool(options.names))
        return 0
    if any(stage.has_seed for stage in chosen):
        print(f"The seed is {options.seed}.")

    runner = Runner(steps_for(chosen), root, seed=options.seed, keeps_going=options.keep_going)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: runner.stop("the run was interrupted"))
    runner.run()
    show_summary(list(runner.runs.values()), time.monotonic() - started_at, options.seed)
    return 0 if runner.has_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
