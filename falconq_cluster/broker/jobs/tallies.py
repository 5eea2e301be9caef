"""Counts the steps of a job by their status.

No counts are stored (P33), so counting walks through the steps. For a large flow, the node remembers the last count.
The next count then skips the leading steps that had already succeeded. A caller that accepts a count up to `LAG_MS` old
gets the remembered one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from falconq_cluster.broker.api.steps import StepCounts
from falconq_cluster.broker.async_engine import AsyncEngine
from falconq_cluster.clock import Clock
from falconq_cluster.machine.format.job_rows import Awaited
from falconq_cluster.machine.views.jobs import Status
from falconq_cluster.machine.views.steps import Branch, Seen, StepViews, Walk

LAG_MS = 800
REMEMBERED_MAX, REMEMBERED_MS = 100, 30_000
"""The counts of at most this many flows are remembered, each for this long.

After that a flow is counted from its start again, because a new consumer may have made succeeded steps wait again.
"""
_NO_STEPS = StepCounts()


@dataclass(slots=True)
class Tally:
    stages: dict[str, StepCounts] = field(default_factory=dict)
    has_ended: bool = True
    status: Status = "acked"
    cause: Branch | None = None
    """The position of a step that has `status` and so explains it, or None if the status is `acked`."""
    rank: int = 0
    have_all_succeeded: bool = True
    """This may be false while the status is `acked`, if final jobs have handled the failures."""
    has_replaced_steps: bool = False
    """Whether a step has steps of an earlier run. They are not listed, but the flow lasts while one can run."""

    def add(self, seen: Seen, views: StepViews) -> None:
        topic, count, is_success = seen.branch.steps.topic, seen.step_count, seen.state.status == "acked"
        old, is_unknown = self.stages.get(topic, _NO_STEPS), seen.state.status == "unknown"
        self.stages[topic] = StepCounts(
            old.total + count,
            old.succeeded + count * is_success,
            old.failed + count * (seen.has_ended and not is_success and not is_unknown),
            old.unknown + count * is_unknown,
        )
        self.has_ended &= seen.has_ended
        self.have_all_succeeded &= is_success
        self.has_replaced_steps |= bool(seen.replaced)
        if not is_success and (self.cause is None or seen.rank < self.rank) and not views.is_handled(seen):
            self.status, self.cause, self.rank = seen.state.status, replace(seen.branch), seen.rank

    def copy(self) -> Tally:
        return replace(self, stages=self.stages.copy())


@dataclass(slots=True)
class _Remembered:
    since_ms: int
    succeeded: tuple[Walk, Tally]
    """Where the next count resumes: the first step that had not succeeded, and the count of the steps before it."""
    last: tuple[int, Tally] | None = None
    """The last count, and when it began."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Tallies:
    """The counts of one node."""

    def __init__(self, clock: Clock, waits: AsyncEngine, views: Callable[[str | None], StepViews]) -> None:
        self._clock, self._waits, self._views = clock, waits, views
        self._remembered: dict[tuple[Awaited, str | None], _Remembered] = {}

    def forget(self) -> None:
        """Forgets all counts, because a seek may have revived or replaced any of their steps."""
        self._remembered = {}  # The counts in progress go on with the old dictionary.

    async def count(self, start: Awaited, consumer: str | None, *, may_lag: bool = False) -> Tally:
        """Counts these steps with all that descend from them."""
        key, asked_ms, remembered = (start, consumer), self._clock.monotonic_ms(), self._remembered
        known = remembered.get(key)
        if known is None or asked_ms - known.since_ms > REMEMBERED_MS:
            remembered.pop(key, None)
            known = _Remembered(asked_ms, (Walk(start.steps, start.order), Tally()))
        async with known.lock:
            if known.last is not None and known.last[0] > asked_ms - LAG_MS * may_lag:
                return known.last[1]
            began_ms, (walk, tally) = self._clock.monotonic_ms(), known.succeeded
            walk, tally = walk.copy(), tally.copy()
            while not self._count_some(known, walk, tally, self._views(consumer)):
                remembered.setdefault(key, known)
                if len(remembered) > REMEMBERED_MAX:
                    del remembered[next(iter(remembered))]
                await self._waits.rest(0)
            known.last = began_ms, tally
            return tally

    @staticmethod
    def _count_some(known: _Remembered, walk: Walk, tally: Tally, views: StepViews) -> bool:
        """Returns whether the walk has ended."""
        views.may_guess = not tally.has_ended
        for seen in views.read(walk):
            if tally.have_all_succeeded and seen.state.status != "acked":
                known.succeeded = walk.copy(), tally.copy()
            tally.add(seen, views)
            views.may_guess = not tally.has_ended
        if tally.have_all_succeeded:
            known.succeeded = walk.copy(), tally.copy()
        return walk.branch is None
