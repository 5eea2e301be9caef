"""Finds the run that catches an ablation.

`recorded.json` has one short run for each ablation, which is tried first. Any change of the product or the clients may
shift what a seed does. Then a bounded search follows, so the test gets slower but still holds, until
`python -m tests.sim.ablations` records the runs again.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.sim.ablations.ablations import ABLATIONS, guard_disabled
from tests.sim.faults.shares import OF_ABLATIONS, profile_at_start
from tests.sim.run import run_seed

RECORD = Path(__file__).with_name("recorded.json")
NODE_COUNT = 3
SHORT_CHAOS_MS = 3000
PATIENCE = 3
"""The search tries this many times the seeds that an ablation usually takes."""
SEEDED = [name for name, ablation in ABLATIONS.items() if not ablation.story]


class Trial(NamedTuple):
    """A seed, and how long its faults last; 0 leaves that to the seed."""

    seed: int
    chaos_ms: int

    def violation(self, disabled: str = "") -> str:
        with guard_disabled(disabled):
            return run_seed(self.seed, NODE_COUNT, chaos_ms=self.chaos_ms).violation


def recorded() -> dict[str, Trial]:
    return {name: Trial(**trial) for name, trial in json.loads(RECORD.read_text()).items()}


def catches(name: str) -> Iterator[tuple[Trial, str]]:
    """Yield the trials that fail without the guard, with their violations: the recorded one first, then others."""
    ablation, known = ABLATIONS[name], recorded().get(name)
    if known and (violation := known.violation(name)):
        yield known, violation
    counted = (
        seed for seed in itertools.count(OF_ABLATIONS.start + 1) if ablation.among(profile_at_start(seed, NODE_COUNT))
    )
    seeds = list(itertools.islice(counted, PATIENCE * ablation.seeds_max))
    trials = [Trial(seed, SHORT_CHAOS_MS) for seed in seeds[: ablation.seeds_max]] + [Trial(seed, 0) for seed in seeds]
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
