"""What the walk that closes a flow remembers of the steps that it has passed, in order to move the flow's start.

A step can be the start if the walk has nothing else left when it gets there, and has passed none of the flow's results.
"""

from dataclasses import dataclass, field, replace
from typing import NamedTuple

from falconq_cluster.server.machine.commands.flows import JobRef, PassedSteps
from falconq_cluster.server.machine.views.steps import Branch, Seen

ROUNDS_MIN = 8
"""A start moves by at least this many forwards, so that an ordinary flow keeps all its steps however long it lasts."""
ROUNDS_MAX = 1000
"""After this many forwards, a start moves even if the old one is younger than the flow's keep time."""


class Candidate(NamedTuple):
    """A step that can be the start."""

    job: JobRef
    depth: int
    passed: tuple[PassedSteps, ...]
    failure: Branch | None
    """A step before it that could be retried when the walk passed it."""


@dataclass(slots=True)
class Trail:
    counts: dict[str, tuple[int, int]] = field(default_factory=dict)
    """By topic, the number of steps after the first job, and how many of them have succeeded."""
    has_result: bool = False
    has_failure: bool = False
    candidate: Candidate | None = None
    start_depth: int = 0
    """The depth of the step that was last proposed as the start."""

    def add(self, seen: Seen, *, is_last_of_walk: bool, failure: Branch | None) -> None:
        """Passes steps that have ended."""
        branch = seen.branch
        has_succeeded = seen.state.status == "acked"
        is_own_run = not branch.is_shared and not branch.is_replaced
        is_far_enough = branch.depth - self.start_depth >= ROUNDS_MIN
        if is_far_enough and is_last_of_walk and has_succeeded and is_own_run and seen.forwards and not self.has_result:
            passed = tuple(PassedSteps(topic, *counts) for topic, counts in self.counts.items())
            self.candidate = Candidate(branch.job, branch.depth, passed, failure and replace(failure))
        self.has_result |= seen.is_last
        self.has_failure |= not has_succeeded
        for each in seen.passed:
            self._count(each.topic, each.total, each.succeeded)
        if branch.depth:
            self._count(branch.steps.topic, seen.step_count, seen.step_count if has_succeeded else 0)

    def _count(self, topic: str, total: int, succeeded: int) -> None:
        total_before, succeeded_before = self.counts.get(topic, (0, 0))
        self.counts[topic] = total_before + total, succeeded_before + succeeded
