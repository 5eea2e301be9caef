"""Adds up the steps that a walk has seen to the counts and the status of their flow."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from falconq_cluster.server.broker.api.steps import StepCounts
from falconq_cluster.server.machine.views.job_states import ENDED, Status
from falconq_cluster.server.machine.views.steps import Branch, Seen, Stack, StepViews

_NO_STEPS = StepCounts()


@dataclass(slots=True)
class Tally:
    stages: dict[str, StepCounts] = field(default_factory=dict)
    has_ended: bool = True
    status: Status = "acked"
    cause: Branch | None = None
    """The position of a step that has `status` and so explains it, or None if the status is `acked`."""
    rank: int = 0
    failure: Branch | None = None
    """The position of the first step that has failed, even if others have not ended."""
    own_failure: Branch | None = None
    """The same, among the steps that no cancellation has ended."""
    has_replaced_steps: bool = False
    """Whether a step has steps of an earlier run. They are not listed, but the flow lasts while one can run."""
    has_blocked_job: bool = False
    """Whether it has a blocked final job, which a retry of any step revives without an event for its page."""
    last_count: int = 0
    last: Branch | None = None
    """The position of one of the `last_count` steps whose results are the flow's."""
    ended_before: Stack = ()
    """A walk from here meets every step that has not ended."""

    def add(self, seen: Seen, views: StepViews) -> None:
        topic, count, status = seen.branch.steps.topic, seen.step_count, seen.state.status
        old, is_success, is_unknown = self.stages.get(topic, _NO_STEPS), status == "acked", status == "unknown"
        has_failed = seen.has_ended and not is_success and not is_unknown and not seen.is_blocked
        self.stages[topic] = StepCounts(
            old.total + count,
            old.succeeded + count * is_success,
            old.failed + count * has_failed,
            old.unknown + count * is_unknown,
            old.dead + count * (status == "dead"),
        )
        for each in seen.passed:
            passed = StepCounts(each.total, each.succeeded, failed=each.total - each.succeeded)
            self.stages[each.topic] = _added([self.stages.get(each.topic, _NO_STEPS), passed])
        if has_failed and self.failure is None and not views.is_handled(seen):
            self.failure = replace(seen.branch)
        is_own_failure = has_failed and status not in ("cancelled", "skipped")
        if is_own_failure and self.own_failure is None and not views.is_handled(seen):
            self.own_failure = replace(seen.branch)
        self.has_ended &= seen.has_ended
        self.has_blocked_job |= seen.is_blocked
        self.has_replaced_steps |= bool(seen.replaced)
        if seen.is_last:
            self.last_count, self.last = self.last_count + count, self.last or replace(seen.branch)
        if not is_success and (self.cause is None or seen.rank < self.rank) and not views.is_handled(seen):
            self.status, self.cause, self.rank = status, replace(seen.branch), seen.rank


def sum_of(tallies: Sequence[Tally]) -> Tally:
    """Adds up the counts of successive segments."""
    whole, stages = Tally(), defaultdict(list)
    for each in tallies:
        for topic, counts in each.stages.items():
            stages[topic].append(counts)
        if not each.has_ended and whole.has_ended:
            whole.has_ended, whole.ended_before = False, each.ended_before
        whole.failure = whole.failure or each.failure
        whole.own_failure = whole.own_failure or each.own_failure
        whole.has_replaced_steps |= each.has_replaced_steps
        whole.last_count, whole.last = whole.last_count + each.last_count, whole.last or each.last
        if each.cause is not None and whole.status in ENDED and (whole.cause is None or each.rank < whole.rank):
            whole.status, whole.cause, whole.rank = each.status, each.cause, each.rank
    whole.stages = {topic: _added(parts) for topic, parts in stages.items()}
    return whole


def _added(counts: Sequence[StepCounts]) -> StepCounts:
    return StepCounts(*map(sum, zip(*counts, strict=True)))
