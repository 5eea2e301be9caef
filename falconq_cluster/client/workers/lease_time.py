"""Finds the duration of a worker's leases: its own, or else that of its consumer or topic.

The worker looks up that duration and sends it with each pull, instead of leaving it to the node, because a response
doesn't say how soon its leases must be extended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from falconq_cluster.client.calls import consumers, topics
from falconq_cluster.client.errors import ProblemError
from falconq_cluster.client.workers.leases import Source, is_transient
from falconq_cluster.client.workers.options import LEASE_MS
from falconq_cluster.client.workers.pulls import Ask

TIMEOUT_S = 2.0
"""The first pull waits this long for each read of the settings."""
KNOWN_S, UNKNOWN_S = 30.0, 5.0
"""How often the settings are read again: normally, and while no topic exists or the cluster is unreachable."""
INHERITED_MS_MIN = 1_000
"""The shortest lease that a worker takes from the settings. A shorter one could expire before it is extended."""


class LeaseTime:
    """The duration of a worker's leases. For a `Spread`, whose topics share their pulls, the longest one counts."""

    def __init__(self, ask: Ask, sources: Sequence[Source], own_ms: int | None) -> None:
        self._ask, self._sources, self._is_own = ask, sources, own_ms is not None
        self.ms = LEASE_MS if own_ms is None else own_ms
        self.is_read = asyncio.Event()
        """This is set when the first pull may be sent."""

    async def follow(self, on_change: Callable[[], None]) -> None:
        """Keeps `ms` up to date. It never returns, so its end is a failure of the worker."""
        while not self._is_own:
            ms = max(await asyncio.gather(*map(self._read, self._sources)))
            if ms and max(ms, INHERITED_MS_MIN) != self.ms:
                self.ms = max(ms, INHERITED_MS_MIN)
                on_change()
            self.is_read.set()
            await asyncio.sleep(KNOWN_S if ms else UNKNOWN_S)
        self.is_read.set()
        await asyncio.Future()

    async def _read(self, source: Source) -> int:
        """Returns 0 if the duration is unknown."""
        fresh = not self.is_read.is_set()
        try:
            consumer = await self._ask(consumers.consumer(*source, fresh=fresh), TIMEOUT_S)
            if consumer.lease_ms:
                return consumer.lease_ms
        except ProblemError as error:
            if is_transient(error):
                return 0
        try:
            topic = await self._ask(topics.topic(source.topic, fresh=fresh), TIMEOUT_S)
        except ProblemError:
            return 0
        return int(topic.settings["leaseMs"])
