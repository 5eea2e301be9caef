"""Judges the pauses that one fault has cost the users, and shows those of all faults as one Markdown table."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from chaos.experiment import Experiment
from chaos.failover.users import BALANCED, DIRECT, KINDS, LANGUAGES, ROUTES, name_of
from chaos.judge.operations import NANOSECONDS, History
from chaos.pauses import pauses
from chaos.summary import markdown

BALANCED_FACTOR = 2
"""A user behind the balancer may pause this many times longer than one that knows all nodes."""


@dataclass(slots=True)
class Row:
    """The result of one fault."""

    name: str
    pauses: dict[str, float] = field(default_factory=dict)
    """Each user's longest pause in seconds. Behind the balancer, it counts from the drop if there was one."""
    stuck_seconds: float | None = None
    """The longest pause of a publisher that has only the faulty node's address."""
    drop_seconds: float | None = None
    """The time from the fault's beginning until the balancer dropped the node."""
    repeat_count: int = 0
    stranded_count: int = 0
    problems: list[str] = field(default_factory=list)
    """Why the row is invalid."""
    reasons: list[str] = field(default_factory=list)
    """Why the row proves nothing."""

    @property
    def kind(self) -> Literal["valid", "invalid", "void"]:
        return "invalid" if self.problems else "void" if self.reasons else "valid"

    def measure(
        self, history: History, experiment: Experiment, node: str, drops: Sequence[int], pause_max: float
    ) -> None:
        """Takes the pauses from the history. `drops` are the times at which the balancer dropped the faulty `node`."""
        if self.repeat_count:
            self.problems.append(f"{self.repeat_count} finished jobs ran again")
        if not history.faults:
            self.reasons.append("the fault was not in force")
            return
        (fault,) = history.faults
        dropped_at = min((t for t in drops if fault.start <= t <= fault.end), default=0)
        self.drop_seconds = (dropped_at - fault.start) / NANOSECONDS if dropped_at else None
        found = {DIRECT: pauses(history, fault), BALANCED: pauses(history, fault, since=dropped_at)}
        self.stuck_seconds = found[DIRECT].get(node, 0.0)
        if self.stuck_seconds < experiment.effect_seconds:
            self.reasons.append(f"the fault delayed no publish at {node} by {experiment.effect_seconds:g} s")
        pause_max = max(pause_max, experiment.pause_seconds)
        balanced_max = max(pause_max * BALANCED_FACTOR, experiment.balanced_pause_seconds)
        for route, limit in ((DIRECT, pause_max), (BALANCED, balanced_max)):
            names = [name_of(language, kind, route) for kind in KINDS for language in LANGUAGES]
            self.pauses |= {name: found[route][name] for name in names if name in found[route]}
            self.reasons += [f"the {name} was not measured" for name in names if name not in self.pauses]
            if over := [self.pauses[name] for name in names if self.pauses.get(name, 0.0) > limit]:
                self.problems.append(f"{len(over)} {route} users paused for over {limit:g} s, up to {max(over):.2f} s")

    def describe(self) -> Iterator[str]:
        """Yields a line for each problem, and for each reason why the row is void."""
        yield from (f"{self.name}: {problem}" for problem in self.problems)
        yield from (f"{self.name}: void because {reason}" for reason in self.reasons)


def table(rows: Sequence[Row]) -> Iterator[str]:
    """Yields the lines of the table, and then what is wrong with its rows."""
    yield "The longest pauses in seconds, as Python / TypeScript. Behind the balancer, they count from the drop."
    yield ""
    lines = [["fault", "addresses", *KINDS, "node alone", "drop", "repeats", "stranded", "verdict"]]
    for row in rows:
        direct, balanced = (
            [" / ".join(_seconds(row.pauses.get(name_of(each, kind, route))) for each in LANGUAGES) for kind in KINDS]
            for route in ROUTES
        )
        counts = str(row.repeat_count), str(row.stranded_count)
        lines.append([row.name, DIRECT, *direct, _seconds(row.stuck_seconds), "", *counts, row.kind])
        lines.append(["", BALANCED, *balanced, "", _seconds(row.drop_seconds), "", "", ""])
    yield from markdown(lines)
    yield ""
    for row in rows:
        yield from row.describe()


def _seconds(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds:.1f}"
