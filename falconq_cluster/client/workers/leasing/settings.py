"""Follows the settings of a worker's topics and consumer.

They give the duration of its leases, how many jobs it may lease ahead, and the number of tries that its log shows.
The worker sends the duration with each pull, because a response doesn't say how soon its leases must be extended.
"""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from falconq_cluster.client.answers import Consumer, Topic
from falconq_cluster.client.calls import consumers, topics
from falconq_cluster.client.calls.pulls import LEASES_MAX
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import ConsumerNotFound, ProblemError, TopicNotFound
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leasing.leases import Source, is_transient
from falconq_cluster.client.workers.options import LEASE_MS

TIMEOUT_S = 2.0
KNOWN_S, UNKNOWN_S = 30.0, 5.0
"""How often an inherited lease duration is read: normally, and while no topic exists or the cluster is unreachable."""
SETTINGS_S, REFRESH_S = 5.0, 4.0
"""How long the other settings are relied on, and after how long a worker that leases ahead reads them again."""
INHERITED_MS_MIN = 1_000
"""The shortest lease that a worker takes from the settings. A shorter one could expire before it is extended."""
IN_FLIGHT_MIN = 1_000
"""No job is leased ahead if `maxInFlight` is below this, its default. Such a low limit is meant for running jobs."""
SHARES = 4
"""One worker leases at most `maxInFlight / SHARES` jobs beyond its concurrency."""


@dataclass(slots=True)
class _Known:
    """What was last read of one topic and its consumer. A number is 0 while it is unknown."""

    lease_ms: int = 0
    deliveries_max: int = 0
    batch_size: int = 0
    ahead_count: int | None = None
    """This is None while the topic or the consumer does not exist, as in a `Spread` that has had few messages."""
    read_at: float = -math.inf


class Settings:
    """The settings of one run. For a `Spread`, the longest lease and the lowest limit count."""

    def __init__(self, state: RunState) -> None:
        self._state, self._is_inherited = state, state.options.lease_ms is None
        self.lease_ms = LEASE_MS if state.options.lease_ms is None else state.options.lease_ms
        self.is_read = asyncio.Event()
        """This is set when the first pull may be sent."""
        self._known = {each.topic: _Known() for each in state.sources}
        self._ahead_count, self._ahead_read_at = 0, -math.inf
        self._is_wanted = asyncio.Event()

    def deliveries_max(self, job: Job) -> int:
        """Returns the `maxDeliveries` of the job's topic, or 0 if none is known. Any thread may call it."""
        return self._known[job.topic or self._state.source.topic].deliveries_max

    @property
    def pull_count_max(self) -> int:
        """The most jobs that one pull can bring, which the consumer's `batchSize` lowers."""
        return min((each.batch_size for each in self._known.values() if each.batch_size > 1), default=LEASES_MAX)

    def ahead_count_max(self, now: float) -> int:
        """Returns how many jobs the settings allow to lease ahead, and has them read again if they are old."""
        if now - self._ahead_read_at > REFRESH_S:
            self._is_wanted.set()
        return self._ahead_count if now - self._ahead_read_at < SETTINGS_S else 0

    async def refresh_deliveries_max(self, job: Job, *, has_retries: bool) -> None:
        """Reads the `maxDeliveries` of the job's topic if it is old, and a failure might now make a dead letter."""
        known = self._known[job.topic or self._state.source.topic]
        may_be_last = has_retries or known.deliveries_max == 1 or known.read_at == -math.inf
        if may_be_last and time.monotonic() - known.read_at >= SETTINGS_S:
            known.read_at = time.monotonic()
            await self._read(self._state.source_of(job.topic), TIMEOUT_S / 2, fresh=True)

    async def follow(self, on_lease_change: Callable[[], None]) -> None:
        """Reads all settings whenever they are due. It never returns, so its end is a failure of the worker."""
        is_needed = self._is_inherited or self._state.options.batching is not None
        wait_s = 0.0 if is_needed else None
        while True:
            if wait_s != 0:
                self.is_read.set()
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await self._is_wanted.wait()
            is_wanted = self._is_wanted.is_set()
            fresh = is_wanted or not self.is_read.is_set()
            await asyncio.gather(*(self._read(each, TIMEOUT_S, fresh=fresh) for each in self._state.sources))
            if is_wanted:
                counts = [each.ahead_count for each in self._known.values() if each.ahead_count is not None]
                self._ahead_count, self._ahead_read_at = min(counts, default=0), time.monotonic()
                self._is_wanted.clear()
            if is_needed:
                lease_ms = max(each.lease_ms for each in self._known.values())
                wait_s = KNOWN_S if lease_ms else UNKNOWN_S
                if self._is_inherited and lease_ms and max(lease_ms, INHERITED_MS_MIN) != self.lease_ms:
                    self.lease_ms = max(lease_ms, INHERITED_MS_MIN)
                    on_lease_change()

    async def _read(self, source: Source, timeout_s: float, *, fresh: bool) -> None:
        async def ask[T](call: Call[T]) -> T | ProblemError:
            try:
                return await self._state.plan.ask(call, timeout_s)
            except ProblemError as error:
                return error

        reads = ask(topics.topic(source.topic, fresh=fresh)), ask(consumers.consumer(*source, fresh=fresh))
        topic, consumer = await asyncio.gather(*reads)
        known = self._known[source.topic]
        known.lease_ms = 0
        if isinstance(topic, Topic):
            known.deliveries_max, known.read_at = topic.settings.get("maxDeliveries") or 0, time.monotonic()
            if not (isinstance(consumer, ProblemError) and is_transient(consumer)):
                known.lease_ms = topic.settings["leaseMs"]
        if isinstance(consumer, Consumer):
            known.lease_ms, known.batch_size = consumer.lease_ms or known.lease_ms, consumer.batch_size
        if isinstance(topic, Topic) and isinstance(consumer, Consumer):
            known.ahead_count = ahead_count_of(topic, consumer)
        else:
            known.ahead_count = None if isinstance(consumer, TopicNotFound | ConsumerNotFound) else 0


def ahead_count_of(topic: Topic, consumer: Consumer) -> int:
    """Returns how many jobs a worker may lease ahead. It is 0 where that would change what a setting promises.

    A rate spaces leases, so jobs that wait in a worker could start too close together. A key's limit in flight needs no
    such care, because the node counts the jobs that are leased ahead too.
    """
    settings = topic.settings
    in_flight_max: int = consumer.max_in_flight or settings.get("maxInFlight") or 0
    is_off = (
        consumer.rate is not None
        or consumer.rate_per_key is not None
        or topic.key_rate_count
        or consumer.batch_size > 1
        or consumer.ordering != "none"
        or settings.get("maxDeliveries") == 1  # After a crash, jobs that never started would be dead letters.
        or (settings.get("quotas") or {}).get("inFlight")
        or in_flight_max < IN_FLIGHT_MIN
    )
    return 0 if is_off else min(in_flight_max // SHARES, LEASES_MAX)
