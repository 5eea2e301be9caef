"""Collects what the leader's checks of flows find, for one log entry."""

from collections.abc import Sequence

from msgspec.structs import asdict

from falconq_cluster.server.machine.commands.deliver import CancelJobs
from falconq_cluster.server.machine.commands.edit import CancelMessage
from falconq_cluster.server.machine.commands.flows import (
    ADVANCES_MAX,
    AdvanceFlowLives,
    AdvanceWholeFlows,
    FlowFailure,
    JobRef,
    NewStart,
)


class Findings:
    """Each method adds something to the entry. No list of the entry grows beyond `ADVANCES_MAX` items."""

    def __init__(self) -> None:
        self._advance = AdvanceFlowLives([], [], [], [], [], [])
        self._starts: list[NewStart] = []
        self._failures: list[FlowFailure] = []
        self._needs_time = False

    @property
    def is_full(self) -> bool:
        return max(self._lengths()) >= ADVANCES_MAX

    @property
    def finished_count(self) -> int:
        return len(self._advance.finished)

    @property
    def has_failures(self) -> bool:
        return bool(self._failures)

    @property
    def has_only_starts(self) -> bool:
        return sum(self._lengths()) == len(self._starts) and not (self._needs_time or self._failures)

    def operations(self) -> list[AdvanceFlowLives]:
        if self._starts or self._failures:
            return [AdvanceWholeFlows(**asdict(self._advance), starts=self._starts, failures=self._failures)]
        has_found = self._needs_time or any(self._lengths())
        return [self._advance] if has_found else []

    def finish(self, job: JobRef, revision: int, *, has_failed: bool) -> None:
        """Ends the task of this job, or records its failure. The machine ignores that in another revision."""
        self._advance.finished.append((job, revision))
        if has_failed:
            self._advance.failed.append(job)

    def report(self, failure: FlowFailure) -> None:
        """Publishes a flow's notice. The same entry must finish the flow's task."""
        self._failures.append(failure)

    def move_start(self, start: NewStart) -> None:
        self._starts.append(start)

    def revive(self, first: JobRef) -> None:
        """Withdraws the stored failures of a flow."""
        self._advance.revived.append(first)

    def remove_deadline(self, final: JobRef) -> None:
        self._advance.inherited.append(final)

    def cancel(self, operations: Sequence[CancelJobs | CancelMessage]) -> None:
        room = ADVANCES_MAX - len(self._advance.cancellations)
        self._advance.cancellations.extend(operations[:room])

    def mark_cancelled(self, first: JobRef, steps: Sequence[JobRef]) -> None:
        room = ADVANCES_MAX - len(self._advance.marks)
        self._advance.marks.extend((first, step) for step in steps[:room])

    def advance_time(self) -> None:
        """Asks for an entry, even an empty one. Only that proves that no worker got a step before it expired."""
        self._needs_time = True

    def _lengths(self) -> list[int]:
        advance = self._advance
        lists = advance.cancellations, advance.finished, advance.marks, advance.revived, advance.inherited
        return [len(each) for each in (*lists, self._starts)]
