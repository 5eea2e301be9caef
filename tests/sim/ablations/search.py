"""Finds the run that catches an ablation.

`recorded.json` has one short run for each ablation. Any change of the product or the clients may shift what a seed
does. The ablation's test then fails, until `python -m tests.sim.ablations` has found and recorded another run.
"""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from tests.sim.ablations.ablations import ABLATIONS, guard_disabled
from tests.sim.kinds import KINDS, USUAL, draw_kinds, draw_profile
from tests.sim.run import run_seed

RECORD = Path(__file__).with_name("recorded.json")
SHORT_CHAOS_MS = 3000
PATIENCE = 3
"""The search tries this many times the seeds that an ablation usually takes."""
SEEDED = [name for name, ablation in ABLATIONS.items() if not ablation.story]


class Trial(NamedTuple):
    """A seed with the kinds of its profile."""

    seed: int
    chaos_ms: int
    """How long faults are injected; 0 leaves that to the seed."""
    kinds: list[str]

    def violation(self, disabled: str = "") -> str:
        profile = draw_profile(self.seed, self.kinds)
        with guard_disabled(disabled):
            return run_seed(self.seed, replace(profile, chaos_ms=self.chaos_ms or profile.chaos_ms)).violation


def recorded() -> dict[str, Trial]:
    return {name: Trial(**trial) for name, trial in json.loads(RECORD.read_text()).items()}


def _trial(name: str, seed: int, chaos_ms: int) -> Trial:
    """Leaves out the clients that the ablation does not need, which would only slow the run down."""
    faults = [kind for kind in draw_kinds(seed) if KINDS[kind].interval_ms == USUAL]
    return Trial(seed, chaos_ms, [*ABLATIONS[name].kinds, *faults])


def catches(name: str) -> Iterator[tuple[Trial, str]]:
    """Yield the trials that fail without the guard, with their violations: the recorded one first, then others."""
    ablation, known = ABLATIONS[name], recorded().get(name)
    if known and (violation := known.violation(name)):
        yield known, violation
    seeds = range(1, PATIENCE * ablation.seeds_max + 1)
    trials = [_trial(name, seed, chaos_ms) for chaos_ms in (SHORT_CHAOS_MS, 0) for seed in seeds]
    if known and not known.chaos_ms:  # Short runs failed to catch it last time.
        trials.sort(key=lambda trial: trial.chaos_ms)
    for trial in trials:
        if trial != known and (violation := trial.violation(name)):
            yield trial, violation


def record_again(name: str) -> Trial | None:
    """Keep the recorded trial if it still catches the ablation, or record one that fails only without the guard."""
    trials = {each: trial for each, trial in recorded().items() if each in SEEDED}
    found = next((trial for trial, _ in catches(name) if trial == trials.get(name) or not trial.violation()), None)
    if found is not None:
        trials[name] = found
        lines = [f"  {json.dumps(each)}: {json.dumps(trials[each]._asdict())}" for each in sorted(trials)]
        RECORD.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    return found
