"""Runs the named stages, or those that the present changes need, and installs their tools.

Without arguments it runs the core, and each other stage whose paths have changed since its recorded pass. A run updates
the records in .ci/passed. Commit them together with your change.
"""

from __future__ import annotations

import argparse
import secrets
import signal
import sys
import textwrap
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.ci.plan import steps_for
from tests.ci.records import Records
from tests.ci.runner import FAILED, LEFT_OUT, PASSED, Run, Runner
from tests.ci.stages import CORES, STAGES, Stage

ROOT = Path(__file__).parents[2]
UNCHANGED = "their paths have not changed since their recorded passes"
FAILURE_LINES = 40
FRESH_SEEDS = range(10_000_000, 2**31)
"""These lie above all fixed seeds."""


def parse(words: Sequence[str], stages: Mapping[str, Stage]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(".ci/run", description=__doc__, allow_abbrev=False)
    parser.add_argument("names", nargs="*", metavar="STAGE", help="run this stage, regardless of its record")
    parser.add_argument("--keep-going", action="store_true", help="go on after a stage has failed")
    parser.add_argument("--seed", type=int, default=secrets.choice(FRESH_SEEDS), help="repeat a long check's seed")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--all", action="store_true", help="run every stage, also the long checks")
    modes.add_argument("--changed", action="store_true", help="run the stages whose paths have changed, but no core")
    modes.add_argument("--list", action="store_true", help="show when each stage runs, or all about the named ones")
    options = parser.parse_intermixed_args(words)
    if unknown := [name for name in options.names if name not in stages]:
        parser.error(f"there is no stage {unknown[0]}; the stages are {', '.join(stages)}")
    if options.names and (options.all or options.changed):
        parser.error("--all and --changed take no stage")
    return options


def show_list(stages: Sequence[Stage], records: Records, *, has_details: bool) -> None:
    for stage in stages:
        when = "--all" if stage.is_long else "always" if not stage.paths else "passed"
        if stage.paths and records.why_needed(stage):
            when = "changed"
        print(f"{stage.name:15} {when:8} {stage.about}.")
        details = [f"Its command is {stage.shell_command}"]
        if stage.paths:
            details.append(f"Its paths are {' '.join(sorted({*stage.paths, *stage.tests}))}")
        for line in details if has_details else ():
            print(textwrap.indent(textwrap.fill(line, 95, break_on_hyphens=False), " " * 25))


def update_records(runs: Sequence[Run], records: Records) -> None:
    """Records each pass, and deletes the record of each stage that has failed, whatever file was the cause."""
    changed = []
    for run in runs:
        is_decided = run.verdict == FAILED or (run.verdict == PASSED and run.fingerprint)
        if run.process and is_decided and records.update(run.step, run.fingerprint if run.verdict == PASSED else None):
            changed.append(run.step.name)
    if changed:
        print(f"\nThe records of {', '.join(changed)} have changed. Commit .ci/passed together with your change.")


def show_summary(runs: Sequence[Run], left_out: Sequence[str], seconds: float, seed: int) -> None:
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
    if left_out:
        print(f"\nThese stages were {LEFT_OUT}, because {UNCHANGED}: {', '.join(left_out)}.")


def main(words: Sequence[str], stages: Mapping[str, Stage] = STAGES, root: Path = ROOT) -> int:
    options, records, started_at = parse(words, stages), Records(root), time.monotonic()
    chosen = [stage for name, stage in stages.items() if name in (options.names or [name])]
    if options.list:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        show_list(chosen, records, has_details=bool(options.names))
        return 0
    is_plain, left_out = not (options.names or options.all), []
    if is_plain:
        chosen = [stage for stage in chosen if (stage.paths if options.changed else not stage.is_long)]
        for stage in (each for each in chosen if each.paths):
            if reason := records.why_needed(stage):
                print(f"{stage.name} runs, because {reason}.")
            else:
                left_out.append(stage.name)
    if any(stage.has_seed for stage in chosen):
        print(f"The seed is {options.seed}.")
    steps = steps_for([stage for stage in chosen if stage.name not in left_out])

    runner = Runner(steps, records, seed=options.seed, keeps_going=options.keep_going, may_skip=is_plain)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: runner.stop("the run was interrupted"))
    runs = list(runner.runs.values())
    try:
        runner.run()
    finally:
        update_records(runs, records)  # No stage may see files change while it runs.
    show_summary(runs, left_out, time.monotonic() - started_at, options.seed)
    return 0 if runner.has_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
