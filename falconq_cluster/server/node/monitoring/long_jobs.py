"""Watches the job that a consumer has run longest, and tells whether that is unusual for it.

Only the oldest job of each sample is followed. If it is then acknowledged, its duration counts as usual. So a consumer
whose jobs take an hour needs no attention once one of them has ended, while a job that was killed does not change what
is usual. A job that waits for room is not slow, so only its time since the consumer's last wait counts.
"""

from collections.abc import Iterator
from operator import attrgetter

from falconq_cluster.server.machine.state.state import ConsumerState
from falconq_cluster.server.machine.views.leases import LeaseGroup, running_leases

USUAL_FACTOR = 3
"""A job is unusually long once it has run this many times as long as the longest recent one that succeeded."""
REMEMBERED_MS = 7 * 86_400_000
"""The longest successful job is remembered for this long, so that a nightly or weekly one stays usual."""
LEASE_WORK = 2


class LongestJob:
    """Tracks the longest-running job of one consumer. Times are on the cluster's elapsed-time clock, as for leases."""

    __slots__ = ("_usual_until_ms", "_worked_ms", "oldest", "running_ms", "usual_ms", "waited_ms")

    def __init__(self) -> None:
        self.oldest: LeaseGroup | None = None
        self.running_ms = self._worked_ms = self.usual_ms = self._usual_until_ms = 0
        self.waited_ms = 0
        """When the consumer was last seen to wait for room."""

    def is_unusual(self, long_job_ms: int) -> bool:
        return 0 < long_job_ms <= self._worked_ms and self._worked_ms >= USUAL_FACTOR * self.usual_ms

    def update(self, consumer: ConsumerState, now_ms: int, *, has_succeeded: bool) -> Iterator[int]:
        """Finds the consumer's oldest running job and measures it, in steps that each yield their amount of work.

        `has_succeeded` means that the consumer has had acknowledgements and no failures since the previous call.
        """
        if now_ms >= self._usual_until_ms:
            self.usual_ms = 0
        if (oldest := self.oldest) is not None:
            held = consumer.in_flight.get(oldest.partition, oldest.offset)
            if held is not None and held.row.nonce == oldest.nonce and held.row.until_ms > now_ms:
                self._measure(now_ms)
                return  # Every other job has begun later.
            if held is None and has_succeeded and self._worked_ms >= self.usual_ms:
                self.usual_ms, self._usual_until_ms = self._worked_ms, now_ms + REMEMBERED_MS
        found: list[LeaseGroup] = []
        for step in running_leases(consumer.in_flight, now_ms):
            found += sorted((each for each in step if each.started_ms), key=_START)[:1]
            yield LEASE_WORK * len(step)
        self.oldest = min(found, key=_START, default=None)
        self._measure(now_ms)

    def _measure(self, now_ms: int) -> None:
        self.running_ms = 0 if self.oldest is None else max(now_ms - self.oldest.started_ms, 0)
        self._worked_ms = min(self.running_ms, max(now_ms - self.waited_ms, 0))


_START = attrgetter("started_ms")
