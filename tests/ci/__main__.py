"""Runs the named stages, or the whole check, and installs what they need.

The whole check leaves out a stage with outside software while its paths are as they were at its recorded pass. A run
changes no tracked file. After it, `.ci/run --record` writes the new passes to .ci/passed, for you to commit.
"""

from __future__ import annotations

import argparse
import signal
import sys
import textwrap
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.ci.plan import steps_for
from tests.ci.records import Records
from tests.ci.runner import FAILED, LEFT_OUT, Run, Runner
from tests.ci.stages import CORES, STAGES, Stage

ROOT = Path(__file__).parents[2]
UNCHANGED = "none of its paths has changed since its recorded pass"
FAILURE_LINES = 40


def parse(words: Sequence[str], stages: Mapping[str, Stage]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(".ci/run", description=__doc__, allow_abbrev=False)
    parser.add_argument("names", nargs="*", metavar="STAGE", help=f"runs regardless of its record: {', '.join(stages)}")
    parser.add_argument("--keep-going", action="store_true", help="go on after a stage has failed")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--all", action="store_true", help="run every stage, regardless of the records")
    modes.add_argument("--changed", action="store_true", help="run only the outside stages that have no valid record")
    modes.add_argument("--list", action="store_true", help="show the stages, their paths, and which of them would run")
    modes.add_argument("--record", action="store_true", help="record each pass that still holds, and run nothing")
    options = parser.parse_intermixed_args(words)
    if unknown := [name for name in options.names if name not in stages]:
        parser.error(f"there is no stage {unknown[0]}; the stages are {', '.join(stages)}")
    if options.names and (options.all or options.changed or options.record):
        parser.error("--all, --changed and --record take no stage")
    return options


def show_list(stages: Sequence[Stage], records: Records) -> None:
    for stage in stages:
        reason = records.why_needed(stage)
        print(f"{stage.name:13} {stage.about}.")
        if stage.paths:
            for line in (
                f"It would run, because {reason}." if reason else f"It would be left out, because {UNCHANGED}.",
                f"Its paths are {' '.join(sorted({*stage.paths, *stage.tests}))}",
            ):
                print(textwrap.indent(textwrap.fill(line, 104, break_on_hyphens=False), " " * 16))


def record(stages: Sequence[Stage], records: Records) -> None:
    for stage in (each for each in stages if each.paths):
        if records.can_record(stage):
            records.record(stage)
            print(f"Recorded the pass of {stage.name}. Commit .ci/passed/{stage.name}.")
        elif records.why_needed(stage):
            print(f"{stage.name} has not passed here with its present files. Run `.ci/run {stage.name}` first.")
        else:
            print(f"The record of {stage.name} is up to date.")


def show_summary(runs: Sequence[Run], left_out: Sequence[Stage], seconds: float) -> None:
    """Repeats the end of each failure, which other output may have followed, and prints the table of times."""
    for run in runs:
        if run.verdict == FAILED and run.process:
            lines = run.log.read_text(errors="replace").splitlines()[-FAILURE_LINES:]
            print(f"\n== The last lines of {run.step.name}", *lines, sep="\n")
    row = "{:16} {:>7} {:>7}  {}".format
    print("\n== Times", row("step", "wall s", "CPU s", "result"), sep="\n")
    for run in runs:
        times = [f"{each:.0f}" if run.process else "" for each in (run.wall_seconds, run.cpu_seconds)]
        print(row(run.step.name, *times, f"{run.verdict}: {run.reason}" if run.reason else run.verdict))
    for stage in left_out:
        print(row(stage.name, "", "", f"{LEFT_OUT}: {UNCHANGED}"))
    cpu_seconds = sum(run.cpu_seconds for run in runs)
    usage = f"{seconds / 60:.1f} minutes, with {100 * cpu_seconds / seconds / CORES:.0f} % of {CORES} cores"
    print(row("the whole run", f"{seconds:.0f}", f"{cpu_seconds:.0f}", usage))


def main(words: Sequence[str], stages: Mapping[str, Stage] = STAGES, root: Path = ROOT) -> int:
    options, records, started_at = parse(words, stages), Records(root), time.monotonic()
    chosen = [stage for name, stage in stages.items() if name in (options.names or [name])]
    if options.list or options.record:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        (show_list if options.list else record)(chosen, records)
        return 0
    heeds_records = not (options.names or options.all)
    if options.changed:
        chosen = [stage for stage in chosen if stage.paths]
    reasons = {stage.name: records.why_needed(stage) for stage in chosen if heeds_records and stage.paths}
    for name, reason in reasons.items():
        print(f"{name} runs, because {reason}." if reason else f"{name} is left out, because {UNCHANGED}.")
    left_out = [stage for stage in chosen if reasons.get(stage.name) == ""]
    steps = steps_for([stage for stage in chosen if stage not in left_out])

    runner = Runner(steps, records, keeps_going=options.keep_going, may_skip=heeds_records)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: runner.stop("the run was interrupted"))
    runner.run()
    if new := [stage.name for stage in chosen if records.can_record(stage)]:
        print(f"\nRun `.ci/run --record` and commit .ci/passed, so that later runs may leave out {', '.join(new)}.")
    show_summary(list(runner.runs.values()), left_out, time.monotonic() - started_at)
    return 0 if runner.has_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
