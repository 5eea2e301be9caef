"""Finds out whether a flow with a notice has failed, and why (machine/delivery/notices.py).

Whether a failed step fails its flow depends on the final jobs after it. So this takes a walk of its own, which begins
when all steps have ended.
"""

import msgspec

from falconq_cluster.server.broker.jobs.tally import Tally
from falconq_cluster.server.broker.publish.partitioner import level_of, partition_of_key
from falconq_cluster.server.machine.commands.flows import FlowFailure, JobRef
from falconq_cluster.server.machine.format.flow_rows import Steps
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.views.steps import Seen, StepViews, Walk

TEXT_CHARS_MAX = 1000
CAUSE_BYTES = 300
"""About this much is added to a notice for its cause."""
_NO_FAILURES = "acked", "cancelled", "unknown"


class Report:
    def __init__(self, first: JobRef, topic: str, size_bytes: int) -> None:
        """`topic` is the one that gets the notice, whose message has this size."""
        self._first = first
        self.topic = topic
        self.size_bytes = size_bytes
        self._walk = Walk(Steps.of(first))
        self._tally = Tally()

    def advance(self, steps: StepViews) -> bool:
        """Goes on with the walk, and returns whether that has reached its end."""
        for seen in steps.read(self._walk):
            self._tally.add(seen, steps)
        return self._walk.branch is None

    def failure(self, steps: StepViews, state: State) -> FlowFailure | None:
        """Returns None unless the flow has failed. The walk must be at its end."""
        tally, first = self._tally, self._first
        if tally.cause is None or not tally.has_ended or tally.status in _NO_FAILURES:
            return None
        cause = _cause(first, steps.follow(tally.cause))
        target = state.topics.get(self.topic)
        if target is None:  # The state machine then keeps the flow as failed, until the topic exists again.
            return FlowFailure(first, cause, partition=0, level=0, routed_by=0)
        count = target.config.partitions
        partition = partition_of_key(steps.facts(first).key_of(first.number) or first.id, count)
        level = level_of(None, target.config.levels, target.default_priority)
        return FlowFailure(first, cause, partition=partition, level=level, routed_by=count)


def _cause(first: JobRef, seen: Seen) -> str:
    step, state = seen.branch.job, seen.state
    fields = {
        "topic": step.topic,
        "id": step.id,
        "status": state.status,
        "reason": state.reason[:TEXT_CHARS_MAX] or None,
        "error": state.error[:TEXT_CHARS_MAX] or None,
        "leaseExpired": state.is_lease_expired,
        "firstJob": {"topic": first.topic, "id": first.id},
    }
    return msgspec.json.encode(fields).decode()
