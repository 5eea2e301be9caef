"""Decides how many jobs a worker leases beyond its `concurrency`, so that quick handlers don't wait for round trips.

It leases as many as it will start in the next `AHEAD_S`. Those jobs are *leased ahead*. The estimate uses the rate at
which handlers have ended while the worker had work. The concurrency divided by a job's duration would be far too high
for CPU-bound handlers, which don't run in parallel.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence

from falconq_cluster.client.answers import Consumer, Topic
from falconq_cluster.client.calls import consumers, topics
from falconq_cluster.client.calls.queues import LEASES_MAX
from falconq_cluster.client.errors import ConsumerNotFound, ProblemError, TopicNotFound
from falconq_cluster.client.workers.leases import Source
from falconq_cluster.client.workers.pulls import Ask

AHEAD_S = 0.02
OVERDUE_S = 0.05
"""A job that has waited this long for a handler is released, so that another worker can have it."""
MEMORY_S = 0.1
"""The rate at which handlers end is averaged over about this much of the time in which the worker had work."""
SETTINGS_S = 5.0
"""How long the settings of the topic and consumer are relied on."""
REFRESH_S = 4.0
REFUSED_S = 60.0
"""How long a worker leases no jobs ahead after a pull has hit a limit, such as a token's quota, which it can't read."""
BACK_PRESSURE_S = 1.0
"""How long a worker leases no jobs ahead after a forward to another worker's topic was refused."""
SUSPECT_COUNT = 3
"""From this delivery on, and in its last one, a job may be crashing workers, and is leased only to start at once."""
SUSPECT_S = 1.0
"""How long a worker leases no jobs ahead after it has received a job that keeps failing (`SUSPECT_COUNT`)."""
IN_FLIGHT_MIN = 1_000
"""No job is leased ahead if `maxInFlight` is below this, its default. Such a low limit is meant for running jobs."""
SHARES = 4
"""One worker leases at most `maxInFlight / SHARES` jobs beyond its concurrency."""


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

    def __init__(self, ask: Ask, sources: Sequence[Source], *, concurrency: int, is_enabled: bool) -> None:
        self._ask, self._sources, self._concurrency = ask, sources, concurrency
        self.pace = Pace()
        self.is_enabled = is_enabled
        self._suspect_counts: dict[Source, int] = {}
        self._allowed_count = 0
        self._read_at = -math.inf
        self._paused_until = -math.inf if is_enabled else math.inf
        self._is_outdated = asyncio.Event()

    def count(self, now: float) -> int:
        """Returns how many jobs the worker may now hold beyond its concurrency."""
        if now < self._paused_until or (count := self.pace.soon_count(now)) < self._concurrency:
            return 0
        if now - self._read_at > REFRESH_S:
            self._is_outdated.set()
        return min(count, self._allowed_count) if now - self._read_at < SETTINGS_S else 0

    @property
    def suspect_count(self) -> int:
        """The `delivery_count` from which a job is not leased ahead."""
        return min(self._suspect_counts.values(), default=SUSPECT_COUNT)

    def pause(self, seconds: float) -> None:
        self._paused_until = max(self._paused_until, time.monotonic() + seconds)

    async def follow_settings(self) -> None:
        """Reads the settings whenever they are needed and old. A worker with slow jobs never reads them."""
        while True:
            await self._is_outdated.wait()
            counts = await asyncio.gather(*map(self._read, self._sources))
            self._allowed_count = min((count for count in counts if count is not None), default=0)
            self._read_at = time.monotonic()
            self._is_outdated.clear()

    async def _read(self, source: Source) -> int | None:
        """Returns how many jobs this source's settings allow to lease ahead, or None if it does not exist yet.

        That is the case for a topic of a `Spread` that has had no message.
        """
        try:
            topic = await self._ask(topics.topic(source.topic), SETTINGS_S)
            self._suspect_counts[source] = suspect_count(topic.settings.get("maxDeliveries") or 0)
            return allowed_count(topic, await self._ask(consumers.consumer(*source), SETTINGS_S))
        except (TopicNotFound, ConsumerNotFound):
            return None
        except ProblemError:
            return 0


def suspect_count(deliveries_max: int) -> int:
    """Returns the `delivery_count` from which a job counts as one that keeps failing."""
    return deliveries_max if 1 < deliveries_max < SUSPECT_COUNT else SUSPECT_COUNT


def allowed_count(topic: Topic, consumer: Consumer) -> int:
    """Returns how many jobs a worker may lease ahead. It is 0 where that would change what a setting promises."""
    settings = topic.settings
    in_flight_max: int = consumer.max_in_flight or settings.get("maxInFlight") or 0
    is_off = (
        consumer.rate is not None
        or consumer.rate_per_key is not None
        or consumer.ordering != "none"
        or settings.get("maxDeliveries") == 1  # After a crash, jobs that never started would be dead letters.
        or settings.get("maxInFlightPerKey")
        or (settings.get("quotas") or {}).get("inFlight")
        or in_flight_max < IN_FLIGHT_MIN
    )
    return 0 if is_off else min(in_flight_max // SHARES, LEASES_MAX)
