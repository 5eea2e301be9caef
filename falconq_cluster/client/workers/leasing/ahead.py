"""Decides how many jobs a worker leases beyond its `concurrency`, so that quick handlers don't wait for round trips.

It leases as many as it will start in the next `AHEAD_S`. Those jobs are *leased ahead*. The estimate uses the rate at
which handlers have ended while the worker had work. The concurrency divided by a job's duration would be far too high
for CPU-bound handlers, which don't run in parallel. For a batch handler, all numbers here count calls instead of jobs.
"""

import math
import time
from collections.abc import Callable

AHEAD_S = 0.02
OVERDUE_S = 0.05
"""A job that has waited this long for a handler is released, so that another worker can have it."""
MEMORY_S = 0.1
"""The rate at which handlers end is averaged over about this much of the time in which the worker had work."""
REFUSED_S = 60.0
"""How long a worker leases no jobs ahead after a pull has hit a limit, such as a token's quota, which it can't read."""
BACK_PRESSURE_S = 1.0
"""How long a worker leases no jobs ahead after a forward to another worker's topic was refused."""


class Pace:
    """The rate at which a worker's handlers end. Its methods take monotonic times."""

    def __init__(self) -> None:
        self._count = self._busy_s = 0.0
        self._busy_since: float | None = None

    def begun(self, now: float) -> None:
        if self._busy_since is None:
            self._busy_since = now

    def ended(self, count: int, now: float, *, is_busy: bool) -> None:
        elapsed_s = self._elapsed_s(now)
        weight = math.exp(-elapsed_s / MEMORY_S)
        self._count, self._busy_s = self._count * weight + count, self._busy_s * weight + elapsed_s
        self._busy_since = now if is_busy else None

    def forget(self) -> None:
        self._count = self._busy_s = 0.0

    def soon_count(self, now: float) -> int:
        """Returns how many jobs will start within `AHEAD_S`.

        The measured time counts as at least half of `AHEAD_S`, so that a few quick jobs don't predict many more.
        """
        busy_s = max(self._busy_s + self._elapsed_s(now), AHEAD_S / 2)
        return int(self._count * AHEAD_S / busy_s)

    def _elapsed_s(self, now: float) -> float:
        return 0.0 if self._busy_since is None else max(now - self._busy_since, 0.0)


class Ahead:
    """Decides how many jobs a worker leases beyond its concurrency, from its handlers' speed and the settings."""

    def __init__(self, count_max: Callable[[float], int], *, concurrency: int, is_enabled: bool) -> None:
        """`count_max` returns how many the settings allow at a monotonic time."""
        self._count_max, self._concurrency = count_max, concurrency
        self.pace = Pace()
        self._paused_until = -math.inf if is_enabled else math.inf

    def count(self, now: float) -> int:
        """Returns how many jobs the worker may now hold beyond its concurrency."""
        if now < self._paused_until or (count := self.pace.soon_count(now)) < self._concurrency:
            return 0
        return min(count, self._count_max(now))

    def count_with_skipped(self, skipped_count: int, now: float) -> int:
        """Like `count`, and adds as many of the messages that a filter is expected to skip as the settings allow."""
        if now < self._paused_until:
            return 0
        return min(self.count(now) + skipped_count, self._count_max(now))

    def pause(self, seconds: float) -> None:
        self._paused_until = max(self._paused_until, time.monotonic() + seconds)
