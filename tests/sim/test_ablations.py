"""The simulation notices each disabled guard, in a seed or in a story."""

import re

import pytest

from tests.sim.ablations.ablations import ABLATIONS, UNREACHED, guard_disabled
from tests.sim.ablations.search import SEEDED, recorded
from tests.sim.stories.player import StoryPlayer, stories
from tests.sim.world.time import Violation

GUARDS = [
    *(f"S{number}" for number in (*range(1, 19), 20, 22)),
    *(f"L{number}" for number in range(1, 5)),
    *(f"P{number}" for number in range(1, 21)),
]


@pytest.mark.parametrize("name", SEEDED)
def test_a_disabled_guard_fails_a_seed(name: str) -> None:
    trial = recorded().get(name)
    violation = trial.violation(name) if trial else ""
    assert violation, f"no recorded seed notices it; record one with `python -m tests.sim.ablations {name}`"
    assert not re.search(r"TypeError.*argument", violation), f"the patch has the wrong signature: {violation}"


@pytest.mark.parametrize("name", [name for name, ablation in ABLATIONS.items() if ablation.story])
def test_a_disabled_guard_fails_its_story(name: str) -> None:
    text = stories()[ABLATIONS[name].story]
    with guard_disabled(name), pytest.raises(Violation):
        StoryPlayer.of(text).play(text)


def test_every_guard_has_an_ablation_or_a_reason_for_none() -> None:
    known = {name.partition("-")[0] for name in ABLATIONS} | set(UNREACHED)
    assert known >= set(GUARDS)
