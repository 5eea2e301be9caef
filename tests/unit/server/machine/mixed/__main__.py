"""Runs seeds of the mixed model test: `python -m tests.unit.server.machine.mixed 1-200`.

A failing seed prints its last operations. The exit code is 1 if a seed failed, or if `--complete` is given and an
operation never took effect.
"""

import multiprocessing
import time
import traceback
from collections import Counter
from functools import partial
from typing import Annotated

import typer

from tests.sim.ablations.ablations import guard_disabled
from tests.unit.server.machine.mixed.large import LargeRun
from tests.unit.server.machine.mixed.limited import KeyLimitRun, MovedKeyLimitRun, UpgradedKeyLimitRun
from tests.unit.server.machine.mixed.moved import MovedFlowRun, MovedRun
from tests.unit.server.machine.mixed.retried import MovedRetriedRun, RetriedRun
from tests.unit.server.machine.mixed.run import (
    OPERATIONS,
    ExpiringRun,
    FlowRun,
    KeepingRun,
    OutcomeRun,
    Run,
    ScheduleRun,
    StragglerRun,
    UniqueRun,
    UpgradedFlowRun,
)
from tests.unit.server.machine.mixed.timed import TimedRun
from tests.unit.server.machine.mixed.whole_flows import MovedWholeFlowRun, UpgradedWholeFlowRun, WholeFlowRun

SHOWN_FAILURES = 3
RUNS = {
    0: MovedRun,
    1: ExpiringRun,
    2: KeepingRun,
    3: LargeRun,
    4: FlowRun,
    8: UniqueRun,
    5: StragglerRun,
    7: ScheduleRun,
    9: OutcomeRun,
}
"""The special runs, by the last digit of the seed."""
RARER_RUNS = {
    14: UpgradedFlowRun,
    34: MovedFlowRun,
    25: KeyLimitRun,
    21: UpgradedKeyLimitRun,
    30: MovedKeyLimitRun,
    6: RetriedRun,
    26: MovedRetriedRun,
    39: TimedRun,
    16: WholeFlowRun,
    18: WholeFlowRun,
    28: UpgradedWholeFlowRun,
    36: MovedWholeFlowRun,
}
"""These take the place of some of those, by the seed's remainder of 40."""


def run_seed(disabled, seed):
    """Returns the seed, how often each operation took effect, and the traceback of its failure, if any."""
    with guard_disabled(disabled):
        run, failure = (RARER_RUNS.get(seed % 40) or RUNS.get(seed % 10, Run))(seed), ""
        try:
            run.run()
        except Exception:  # noqa: BLE001 - A crash of the machine is a finding, and the other seeds go on.
            failure = traceback.format_exc()
    return seed, run.replicas.effects, failure


def main(
    seeds: Annotated[str, typer.Argument(help="One seed, or FIRST-LAST.")],
    complete: Annotated[bool, typer.Option(help="Each operation must take effect, even after --seconds.")] = False,
    jobs: Annotated[int, typer.Option(help="The number of processes.")] = 2,
    seconds: Annotated[float, typer.Option(help="Stop after this many seconds; 0 runs all seeds.")] = 0,
    disabled: Annotated[str, typer.Option("--disable", help="Disable a guard of tests/sim/ablations.")] = "",
) -> None:
    """Runs seeds of the mixed model test."""
    first, _, last = seeds.partition("-")
    chosen = range(int(first), int(last or first) + 1)
    started, effects, failed, count = time.monotonic(), Counter(), [], 0
    names = missing = sorted(kind.__name__ for kind in OPERATIONS)
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        for seed, own_effects, failure in pool.imap(partial(run_seed, disabled), chosen):
            count += 1
            effects += own_effects
            if failure:
                failed.append(seed)
                print(failure if len(failed) <= SHOWN_FAILURES else f"Seed {seed} failed too.", flush=True)
            missing = [name for name in names if complete and not effects[name]]
            if seconds and time.monotonic() - started > seconds and not missing:
                break
    print("Operations that took effect:", ", ".join(f"{name} {effects[name]}" for name in names))
    print("Final jobs that the leader has released:", effects["released final jobs"])
    print(f"{len(failed)} of {count} seeds failed.", *failed)
    if missing:
        print("These never took effect:", ", ".join(missing))
    raise typer.Exit(1 if failed or missing else 0)


if __name__ == "__main__":
    typer.run(main)
