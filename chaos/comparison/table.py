"""Judges this tree's figures against those of the earlier revision, and shows both as a Markdown table."""

import math
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from chaos.experiment import Experiment
from chaos.summary import markdown

RATE_LOSS_MAX = 0.05
STANDARD_ERRORS = 3


@dataclass(frozen=True, slots=True)
class Turn:
    """The figures of one run of one tree."""

    seconds: float
    acknowledged_count: int
    errors: dict[str, int]
    """The number of messages that failed with each error code."""
    wait_seconds: float
    """Nine of ten publishes got through within this time, including their retries."""
    election_count: int


@dataclass(slots=True)
class Side:
    """The turns of one tree."""

    name: str
    turns: list[Turn] = field(default_factory=list)

    @property
    def rates(self) -> list[float]:
        return [turn.acknowledged_count / turn.seconds for turn in self.turns]

    @property
    def rate(self) -> float:
        return sum(self.rates) / max(1, len(self.turns))

    @property
    def errors(self) -> Counter[str]:
        return sum((Counter(turn.errors) for turn in self.turns), Counter())

    @property
    def election_count(self) -> int:
        return sum(turn.election_count for turn in self.turns)


@dataclass(slots=True)
class Comparison:
    """Both trees under one experiment."""

    experiment: Experiment
    base: Side
    ours: Side
    failures: list[str] = field(default_factory=list)
    """Why turns could not be measured."""

    @property
    def is_too_close_to_call(self) -> bool:
        """Whether the turns differ so much that more of them might put the rate on the other side of its limit."""
        if self.failures or len(self.ours.turns) <= 1:
            return False
        pairs = zip(self.ours.rates, self.base.rates, strict=True)
        margins = [ours - base * (1 - RATE_LOSS_MAX) for ours, base in pairs]
        return abs(statistics.mean(margins)) < STANDARD_ERRORS * statistics.stdev(margins) / math.sqrt(len(margins))

    def problems(self) -> Iterator[str]:
        """Yields each respect in which this tree is worse."""
        base, ours = self.base, self.ours
        if self.failures:  # The sides have different numbers of turns.
            return
        is_random = self.experiment.has_random_elections
        noise = STANDARD_ERRORS * math.sqrt(ours.election_count + base.election_count) if is_random else 0
        if ours.election_count > base.election_count + noise:
            yield f"{ours.election_count} elections, where {base.name} has {base.election_count}"
        # An election fails the requests that are under way.
        turns = [turn for turn in ours.turns if not (is_random and turn.election_count)]
        errors = Side(ours.name, turns).errors
        for code in sorted(errors.keys() - base.errors.keys()):
            yield f"{errors[code]} messages failed with {code}, which {base.name} never gave"
        if ours.rate < base.rate * (1 - RATE_LOSS_MAX):
            yield f"the rate is {1 - ours.rate / base.rate:.1%} below that of {base.name}"

    def reasons(self) -> Iterator[str]:
        """Yields each reason why the comparison proves nothing."""
        yield from self.failures
        least = self.experiment.effect_seconds
        for side in (self.base, self.ours):
            if any(turn.wait_seconds < least for turn in side.turns):
                yield f"in a turn of {side.name}, the fault delayed less than a tenth of the publishes by {least:g} s"

    @property
    def kind(self) -> str:
        return "invalid" if any(self.problems()) else "void" if any(self.reasons()) else "valid"


def table(comparisons: Sequence[Comparison]) -> Iterator[str]:
    """Yields the lines of the table, and then what is wrong with its rows."""
    lines = [["control", "tree", "messages/s", "in each turn", "p90 wait", "elections", "errors", "verdict"]]
    for each in comparisons:
        for side, name, kind in ((each.base, each.experiment.name, ""), (each.ours, "", each.kind)):
            rates = ", ".join(f"{rate:.0f}" for rate in side.rates)
            wait = f"{max((turn.wait_seconds for turn in side.turns), default=0.0):.1f} s"
            errors = ", ".join(f"{count} {code}" for code, count in sorted(side.errors.items())) or "none"
            lines.append([name, side.name, f"{side.rate:.1f}", rates, wait, str(side.election_count), errors, kind])
    yield from markdown(lines)
    yield ""
    for each in comparisons:
        yield from (f"{each.experiment.name}: {problem}" for problem in each.problems())
        yield from (f"{each.experiment.name}: void because {reason}" for reason in each.reasons())
