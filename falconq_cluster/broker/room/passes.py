"""Decides which writes are *awaited*, and so may pass a limit that open flows have filled (P29).

A topic with jobs of open flows takes no new work while such a limit is full, so its backlog is finite. But jobs that
keep creating further jobs or flows would never run out. So when a node first sees the shortage, it grants the topic a
number of *passes* that depends on its backlog. After those, only the forwards that a final job waits for still pass.
"""

from __future__ import annotations

from dataclasses import dataclass

from falconq_cluster.broker.api.publish import PublishBatch
from falconq_cluster.broker.engine import BrokerEngine
from falconq_cluster.broker.quotas.token_quotas import Usage
from falconq_cluster.machine.operations.retention import left_for
from falconq_cluster.machine.room import OVERRUN_FACTOR_MAX
from falconq_cluster.machine.state.state import TopicState

IDLE_MS = 60_000
"""A grant is forgotten once no write has asked for it for this long, because its shortage may have ended unseen."""


@dataclass(slots=True)
class Passes:
    """What is left of a grant."""

    left_count: int
    asked_ms: int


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
        topics = [topic for name in sorted(held_up) if (topic := views.state.topics.get(name)) is not None]
        grants = [self._grant(each, usage) for each in topics if each.is_awaited(elapsed_ms)]
        if not grants or None in grants:
            return bool(grants), None
        if batch.source is not None and batch.leases:
            is_free = views.is_awaited(batch.source[0], *batch.leases[0][:2])
        else:  # A handler may publish many times, so only the publishes that meet the shortage are counted.
            is_free = not _is_filled(usage) and not any(batch.topic in each.full_stages for each in topics)
        if is_free:
            return True, None
        passes = next((each for each in grants if each is not None and each.left_count > 0), None)
        return passes is not None, passes

    def _grant(self, topic: TopicState, usage: Usage | None) -> Passes | None:
        """Returns the topic's passes, or None if it needs none because neither its stages nor the token are full."""
        now_ms, key = self._engine.clock.monotonic_ms(), (topic.name, "" if usage is None else usage.whose)
        while self._grants and self._grants[oldest := next(iter(self._grants))].asked_ms <= now_ms - IDLE_MS:
            del self._grants[oldest]
        passes = self._grants.pop(key, None)
        if not topic.full_stages and not _is_filled(usage):
            return None
        if passes is None:
            due_count = max((left_for(topic, each) for each in topic.consumers.values()), default=0)
            passes = Passes(OVERRUN_FACTOR_MAX * (due_count + topic.delayed_count), now_ms)
        passes.asked_ms, self._grants[key] = now_ms, passes
        return passes


def _is_filled(usage: Usage | None) -> bool:
    return usage is not None and usage.is_filled_by_flows
