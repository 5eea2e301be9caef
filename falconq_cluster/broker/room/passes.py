"""Decides which writes are *awaited*, and so may pass a limit that open flows have filled (P29).

Jobs that keep beginning further flows would pass such a limit without end. So during a shortage their forwards use
*passes*, and wait for room without them. The node grants new passes whenever that wait may hold up a job of an open
flow. So no flow stays blocked, and a chain of jobs stops once it blocks none.
"""

from __future__ import annotations

from dataclasses import dataclass

from falconq_cluster.broker.api.publish import PublishBatch
from falconq_cluster.broker.engine import BrokerEngine
from falconq_cluster.broker.quotas.token_quotas import Usage
from falconq_cluster.machine.operations.retention import left_for
from falconq_cluster.machine.room import OVERRUN_FACTOR_MAX
from falconq_cluster.machine.state.state import TopicState
from falconq_cluster.machine.views.job_lists import JobFilter, JobListStep, ListPosition, LiveStatus

RENEWAL_MS = 5000
"""Without passes, workers get this long to take the jobs behind the waiting ones. Those that are left are held up."""
IDLE_MS = 60_000
"""A grant is forgotten once no write has asked for it for this long."""
SEARCH_STEPS_MAX, SEARCH_JOBS_MAX, SEARCH_BYTES_MAX = 6, 100, 1 << 20
"""The search for held-up jobs runs in the event loop. So it takes only a few steps, each of this many jobs or bytes."""
SEARCH_HELD_MAX = 2000
"""It looks at no more than this many messages in flight."""
_NOT_RUNNING: tuple[LiveStatus, ...] = ("waiting", "retrying")


@dataclass(slots=True)
class Passes:
    """What is left of a grant."""

    left_count: int
    used_ms: int
    """When a pass was last used, or a renewal was last denied."""
    asked_ms: int

    def use(self, count: int) -> None:
        self.left_count, self.used_ms = self.left_count - count, self.asked_ms


class AwaitedWrites:
    """The passes that this node has granted."""

    def __init__(self, engine: BrokerEngine) -> None:
        self._engine = engine
        self._grants: dict[tuple[str, str], Passes] = {}
        """By topic and token, sorted by the time at which they were last asked for."""

    def judge(self, batch: PublishBatch, held_up: set[str], usage: Usage | None) -> tuple[bool, Passes | None]:
        """Returns whether the write is awaited, and the passes of which it uses one for each job if it is stored.

        `held_up` has the topic of the writing job, and those that wait for room in it.
        """
        views, elapsed_ms = self._engine.views(), self._engine.raft.elapsed_ms()
        topics = (views.state.topics.get(name) for name in sorted(held_up))
        awaited = [each for each in topics if each is not None and each.is_awaited(elapsed_ms)]
        if not awaited or batch.source is None:
            return False, None
        if not batch.leases:
            # A handler's own publish does not name its job, which may be a step. It can't begin a flow, so it needs no
            # pass. But it must not lift the limits on delayed messages.
            return not any(each.delay_ms or each.due_ms for each in batch.options.values()), None
        grants = [self._grant(each, batch.source, usage) for each in awaited]
        if None in grants or any(views.is_awaited(batch.source[0], *lease[:2]) for lease in batch.leases):
            return True, None
        passes = next((each for each in grants if each is not None and each.left_count > 0), None)
        return passes is not None, passes

    def _grant(self, topic: TopicState, source: tuple[str, str], usage: Usage | None) -> Passes | None:
        """Returns the topic's passes, or None if it needs none because neither its stages nor the token are full."""
        now_ms, key = self._engine.clock.monotonic_ms(), (topic.name, "" if usage is None else usage.whose)
        while self._grants and self._grants[oldest := next(iter(self._grants))].asked_ms <= now_ms - IDLE_MS:
            del self._grants[oldest]
        passes = self._grants.pop(key, None)
        if not topic.full_stages and not (usage is not None and usage.is_filled_by_flows):
            return None
        is_renewed = False
        if passes is not None and passes.left_count <= 0 and passes.used_ms + RENEWAL_MS <= now_ms:
            passes.used_ms, is_renewed = now_ms, topic.name != source[0] or self._may_hold_up_flow(topic, source[1])
        if passes is None or is_renewed:
            count = max((left_for(topic, each) for each in topic.consumers.values()), default=0)
            passes = Passes(OVERRUN_FACTOR_MAX * count, now_ms, now_ms)
        passes.asked_ms, self._grants[key] = now_ms, passes
        return passes

    def _may_hold_up_flow(self, topic: TopicState, name: str) -> bool:
        """Whether the consumer has an unfinished final job or step before one, or too many jobs to tell.

        A leased job counts too, because its worker may run the jobs of one pull or of one key in turn.
        """
        if (consumer := topic.consumers.get(name)) is None:
            return False
        views, raft = self._engine.views(), self._engine.raft
        if len(consumer.in_flight) > SEARCH_HELD_MAX:
            return True
        if any(views.is_awaited(topic.name, held.partition, held.offset) for held in consumer.in_flight):
            return True
        jobs = views.jobs(raft.elapsed_ms(), raft.log_time_ms())
        for status in _NOT_RUNNING:
            start: ListPosition | None = ()
            for _ in range(SEARCH_STEPS_MAX):
                if start is None:
                    break
                step = JobListStep(jobs, topic, consumer, status, JobFilter())
                start = step.run(start, SEARCH_JOBS_MAX, SEARCH_BYTES_MAX)
                if any(views.is_awaited(topic.name, job.message.partition, job.message.offset) for job in step.jobs):
                    return True
            if start is not None:
                return True
        return False
