"""The leader's check of one task of a flow, which walks through the task's steps and finds what to propose.

There are three kinds of task (`FlowTaskRow`):

- A final job is released when its steps have succeeded, and blocked when they have ended with a failure.
- A flow is closed when its steps have ended (machine/delivery/flow_lives.py).
- A cancellation cancels each step.

A walk stops at the first step that has not ended, and the next check goes on from there. If a redrive revives a step
that the walk has passed, the flow's revision rises. The walk then begins again, and the state machine refuses what the
earlier one has found (P33).
"""

import dataclasses
from collections.abc import Iterator, Sized
from dataclasses import dataclass, field
from enum import Enum, auto

from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.deliver import CancelJobs
from falconq_cluster.server.machine.commands.edit import CancelMessage
from falconq_cluster.server.machine.commands.flows import ADVANCES_MAX, AdvanceFlowLives, JobRef
from falconq_cluster.server.machine.delivery.flows import NO_STATE, task_key, topic_of
from falconq_cluster.server.machine.format.flow_rows import FlowLife, FlowTaskRow, Phase, Steps
from falconq_cluster.server.machine.operations.homes import misplaced
from falconq_cluster.server.machine.views.jobs import ENDED, JobView
from falconq_cluster.server.machine.views.steps import WORK_MAX, Branch, Seen, StepViews, Walk
from falconq_cluster.server.machine.views.topics import Views

TRIES_MAX = 3
"""If this many log entries in a row have not advanced a flow's task, the task is left to the periodic scan."""
TASK_WORK = 10


class _Verdict(Enum):
    UNKNOWN = auto()
    """The walk has used up this iteration's work."""
    WAITING = auto()
    FAILED = auto()
    FINISHED = auto()


@dataclass(slots=True)
class Position:
    """How far the leader is with one task. Losing it only costs time."""

    revision: int | None
    """The flow's revision at the start of the walk, or None if a seek has outdated the walk."""
    walk: Walk
    failure: Branch | None = None
    """A failed step that the walk has passed. For a flow's closing, only a step that can be retried counts."""
    tried: tuple[JobRef | None, int] = (None, 0)
    """The job for which the task last proposed a log entry, and how many times in a row it has done so for that job."""


@dataclass(slots=True)
class FlowChecks:
    """Checks tasks within one iteration of the event loop, and collects their findings for one log entry."""

    views: Views
    steps: StepViews
    log_time_ms: int
    """The leader's estimate of the present log time."""
    topics: set[str]
    """Each walk adds the topics of its steps."""
    final_jobs: list[bytes] = field(default_factory=list)
    """The tasks of the final jobs at which walks have stopped. A retry of another step may have unblocked them."""
    _advance: AdvanceFlowLives = field(default_factory=lambda: AdvanceFlowLives([], [], [], [], [], []))
    _needs_time: bool = False
    """Whether an entry is needed only to advance the stored time, because a step has expired since the last one.

    Only a new entry proves that no worker got the step before it expired.
    """
    _tried: JobRef | None = None
    """The job for which the present check has added something to the entry."""

    @property
    def is_spent(self) -> bool:
        return self.steps.work >= WORK_MAX or self._is_full

    @property
    def _is_full(self) -> bool:
        return max(map(len, self._lists())) >= ADVANCES_MAX

    def _lists(self) -> tuple[Sized, ...]:
        advance = self._advance
        return advance.cancellations, advance.finished, advance.marks, advance.revived, advance.inherited

    def operations(self) -> list[AdvanceFlowLives]:
        return [self._advance] if self._needs_time or any(self._lists()) else []

    def check(self, key: bytes, position: Position | None) -> tuple[Position | None, bool]:
        """Continues the task's walk. Returns its new position, and whether it needs another check without an event."""
        views, steps, self._tried = self.views, self.steps, None
        steps.work += TASK_WORK
        row = views.flow_task(key)
        topic = None if row is None else topic_of(views.state, row.job)
        if row is None or topic is None or task_key(topic, row.job) != key or misplaced(views.state, topic.name):
            return None, False
        facts = steps.facts(row.first)
        revision, life = (facts.state_of(row.first.number) or NO_STATE).revision, facts.life_of(row.first.number)
        if position is None or position.revision != revision:
            position = Position(revision, Walk(row.awaited or Steps.of(row.job)))
        if row.is_cancellation:
            verdict = self._cancel(row, position)
        elif row.closes_flow:
            verdict = self._close(row, position, life)
        elif views.messages.is_delayed(topic, row.job.log_index, row.job.number):
            verdict = self._release(row, position, life)
        else:  # The final job was cancelled or purged, so its steps need no more checks.
            verdict = _Verdict.FINISHED
        if verdict is _Verdict.FINISHED:
            self._finish(row, position)
        tried = self._tried
        position.tried = tried, position.tried[1] + 1 if tried is not None and tried == position.tried[0] else 1
        return position, (verdict is _Verdict.UNKNOWN or tried is not None) and position.tried[1] <= TRIES_MAX

    def _release(self, row: FlowTaskRow, position: Position, life: FlowLife | None) -> _Verdict:
        if row.needs_success is None:  # The final job is from before cluster version 14, and still has its deadline.
            self._advance.inherited.append(row.job)
            self._tried = row.job
            return _Verdict.WAITING
        verdict, is_blocked = self._walk(row, position), row.blocked_in == position.revision
        if verdict is _Verdict.FAILED and not is_blocked:
            self._finish(row, position, has_failed=True)
        elif verdict is _Verdict.FAILED and life is None:
            self._check_orphan(row, position)
        elif verdict in (_Verdict.WAITING, _Verdict.FINISHED) and is_blocked and life is not None:
            return self._revive(row)
        return verdict

    def _check_orphan(self, row: FlowTaskRow, position: Position) -> None:
        """Cancels a blocked final job whose flow is forgotten, once no retry can make it due."""
        failure = position.failure
        if failure is None or position.walk.branch is not None:
            return  # A step is in another shard, and may come back.
        if not misplaced(self.views.state, row.first.topic) and self._first_retryable(failure, 1) is None:
            self._advance.cancellations.append(
                CancelMessage(NO_DEADLINE, row.job.topic, row.job.log_index, row.job.number)
            )
            self._tried = row.job
        position.revision = None  # Without the first job, no revision tells of a retry.

    def _close(self, row: FlowTaskRow, position: Position, life: FlowLife | None) -> _Verdict:
        verdict, has_failed = self._walk(row, position), life is not None and life.phase is Phase.FAILED
        failure = position.failure if position.walk.branch is None else None
        if failure is not None and self._first_retryable(failure, 1) is None:  # Look for another such step.
            position.walk, position.failure = Walk(Steps.of(row.job)), None
            return _Verdict.UNKNOWN
        if verdict is _Verdict.FAILED and not has_failed:
            self._finish(row, position, has_failed=True)
        return self._revive(row) if verdict is _Verdict.WAITING and has_failed else verdict

    def _walk(self, row: FlowTaskRow, position: Position) -> _Verdict:
        """Walks to the task's first step that has not ended.

        A step in another shard counts as failed, even for a final job that runs despite failures, since nobody here can
        see it end. The walk stays there, because its topic may be only the first of the flow's topics to move.
        """
        for seen in self.steps.read(position.walk):
            self.topics.add(seen.branch.steps.topic)
            if seen.is_elsewhere:
                return _Verdict.FAILED
            if not seen.has_ended:
                self._note_wait(seen)
                return _Verdict.WAITING
            if position.failure is not None or seen.state.status == "acked":
                continue
            if row.closes_flow and seen.state.status == "dead":
                position.failure = self._first_retryable(seen.branch, seen.step_count)
            elif row.needs_success and seen.branch.joint is None:  # Other steps count through their own final job.
                position.failure = dataclasses.replace(seen.branch)
        if position.walk.branch is not None:
            return _Verdict.UNKNOWN
        return _Verdict.FINISHED if position.failure is None else _Verdict.FAILED

    def _note_wait(self, seen: Seen) -> None:
        job = seen.branch.job
        if seen.job is not None and self.steps.log_time_ms < seen.job.expires_ms <= self.log_time_ms:
            self._needs_time, self._tried = True, job
        elif seen.state.awaits == "steps" and (topic := topic_of(self.views.state, job)) is not None:
            self.final_jobs.append(task_key(topic, job))

    def _first_retryable(self, branch: Branch, count: int) -> Branch | None:
        """Returns the first of these steps that has a dead letter, unless a final job has succeeded despite it."""
        for later in range(count):
            seen = self.steps.follow(own := dataclasses.replace(branch, done_count=branch.done_count + later))
            has_letter = seen.job is not None and any(each.dead_letter for each in seen.job.consumers)
            if has_letter and not self.steps.is_handled(seen):
                return own
        return None

    def _finish(self, row: FlowTaskRow, position: Position, *, has_failed: bool = False) -> None:
        assert position.revision is not None
        self._advance.finished.append((row.job, position.revision))
        if has_failed:
            self._advance.failed.append(row.job)
        self._tried = row.job

    def _revive(self, row: FlowTaskRow) -> _Verdict:
        """Withdraws a stored failure that the walk no longer finds, as after a seek or a move."""
        self._advance.revived.append(row.first)
        self._tried = row.job
        return _Verdict.WAITING

    def _cancel(self, row: FlowTaskRow, position: Position) -> _Verdict:
        """Adds cancellations and marks to the entry.

        The walk stays at the first step that needs either, so that the next check sees whether they have taken effect.
        """
        walk, advance = position.walk, self._advance
        for seen in self.steps.read(walk, with_all_replaced=True):
            is_own = seen.job is not None and (not seen.branch.is_shared or seen.job.facts.first == row.first)
            found = list(_cancellations(seen.branch.job, seen.job)) if seen.job is not None and is_own else []
            unmarked = list(self.steps.unmarked(seen, row.first))
            if not found and not unmarked:
                continue
            if self._tried is None:
                position.walk, self._tried = walk.copy(), seen.branch.job
            advance.cancellations.extend(found[: ADVANCES_MAX - len(advance.cancellations)])
            advance.marks.extend((row.first, step) for step in unmarked[: ADVANCES_MAX - len(advance.marks)])
            if self._is_full:
                break
        return _Verdict.FINISHED if position.walk.branch is None else _Verdict.UNKNOWN


def _cancellations(step: JobRef, job: JobView) -> Iterator[CancelJobs | CancelMessage]:
    """Yields the operations that cancel a step. A message that no consumer has received is removed from its topic.

    Any other message is cancelled for each consumer.
    """
    states = job.consumers or [job.together]
    is_untouched = all(each.status in ("waiting", "delayed") and not each.is_held for each in states)
    for state in states[:1] if is_untouched and len({each.id for each in states}) == 1 else states:
        if state.status in ENDED or state.is_cancelling or (at := state.position) is None:
            continue
        if is_untouched or at.offset < 0:
            log_index, number = map(int, state.id.split("."))
            yield CancelMessage(NO_DEADLINE, step.topic, log_index, number, at.partition, at.offset)
        else:
            yield CancelJobs(NO_DEADLINE, step.topic, step.topic_number, state.consumer, [(at.partition, at.offset)])
