"""Decides which writes are *awaited*, and so may pass a limit that open flows have filled (P29).

Jobs that keep creating further jobs would pass such a limit without end. So during a shortage their forwards use
*passes*, and all their writes wait for room once those are used up. The node grants new passes only if a consumer that
waits has an unfinished job of an open flow. So no flow stays blocked, and a chain of jobs stops once it blocks none.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import product

from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.quotas.token_quotas import Usage
from falconq_cluster.server.machine.operations.retention import left_for
from falconq_cluster.server.machine.room.rule import OVERRUN_FACTOR_MAX
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.views.job_lists import JobFilter, JobListScan, ListPosition, LiveStatus

RENEWAL_MS = 5000
"""Without passes, workers get this long to take the jobs behind the waiting ones. Those that are left are held up."""
IDLE_MS = 60_000
"""A grant is forgotten once no write has asked for it for this long."""
STEP_JOBS_MAX, STEP_BYTES_MAX, SEARCH_PAUSE_MS = 100, 1 << 20, 20
"""The search for held-up jobs runs in the event loop. So it pauses after this many jobs or bytes."""
_UNFINISHED: tuple[LiveStatus, ...] = ("running", "retrying", "waiting")
"""Running jobs come first, because a handler's own publish waits only until its client's timeout."""


@dataclass(slots=True)
class Passes:
    """What is left of a grant."""

    left_count: int
    used_ms: int
    """When a pass was last used, or a search last ended."""
    asked_ms: int
    is_renewing: bool = False
    has_found_job: bool = False
    """Whether the last search has found a job of an open flow."""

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

        `held_up` has the topic of the writing job, and those that wait for room in it. A handler's own publish does not
        name its job, which may be a step. So it uses no pass, and waits only if none is left and no flow is known to be
        held up.
        """
        views, elapsed_ms = self._engine.views(), self._engine.raft.elapsed_ms()
        topics = (views.state.topics.get(name) for name in sorted(held_up))
        awaited = [each for each in topics if each is not None and each.is_awaited(elapsed_ms)]
        if not awaited or batch.source is None:
            return False, None
        if not batch.leases and any(each.delay_ms or each.due_ms for each in batch.options.values()):
            return False, None  # A handler's own publish must not lift the limits on delayed messages.
        grants = [self._grant(each, batch.source, usage) for each in awaited]
        if None in grants or any(views.is_awaited(batch.source[0], *lease[:2]) for lease in batch.leases):
            return True, None
        if not batch.leases:
            return any(each is not None and (each.left_count > 0 or each.has_found_job) for each in grants), None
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
        if passes is None:
            passes = Passes(_pass_count(topic), now_ms, now_ms)
        elif passes.left_count <= 0 and passes.used_ms + RENEWAL_MS <= now_ms and not passes.is_renewing:
            passes.is_renewing = True
            waiting = {source, *(wait.source for wait in self._engine.room_waits.current() if wait.source)}
            consumers = sorted(consumer for name, consumer in waiting if name == topic.name)
            self._renew(passes, topic.name, self._search(topic.name, consumers))
        passes.asked_ms, self._grants[key] = now_ms, passes
        return passes

    def _renew(self, passes: Passes, name: str, search: Iterator[bool]) -> None:
        """Takes the next step of the search, and grants new passes once it has found a job."""
        engine = self._engine
        topic = engine.views().state.topics.get(name) if engine.is_running else None
        is_found = None if topic is None else next(search, None)
        if is_found is False:
            engine.clock.call_later(SEARCH_PAUSE_MS, partial(self._renew, passes, name, search))
            return
        passes.is_renewing, passes.has_found_job, passes.used_ms = False, bool(is_found), engine.clock.monotonic_ms()
        if is_found and topic is not None:
            passes.left_count = _pass_count(topic)

    def _search(self, name: str, consumers: list[str]) -> Iterator[bool]:
        """Goes through all unfinished jobs of these consumers, and yields after each step whether one is awaited.

        A leased job counts too, because its worker may run the jobs of one pull or of one key in turn. The topic must
        exist at each step.
        """
        raft = self._engine.raft
        for status, consumer_name in product(_UNFINISHED, consumers):
            start: ListPosition | None = ()
            while start is not None:
                views = self._engine.views()
                topic = views.state.topics[name]
                if (consumer := topic.consumers.get(consumer_name)) is None:
                    break
                jobs = views.jobs(raft.elapsed_ms(), raft.log_time_ms())
                step = JobListScan(jobs, topic, consumer, status, JobFilter())
                start = step.run(start, STEP_JOBS_MAX, STEP_BYTES_MAX)
                yield any(views.is_awaited(name, job.message.partition, job.message.offset) for job in step.jobs)


def _pass_count(topic: TopicState) -> int:
    return OVERRUN_FACTOR_MAX * max((left_for(topic, each) for each in topic.consumers.values()), default=0)
