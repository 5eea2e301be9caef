"""The part of an engine that owns its leases: it sends their extensions and their outcomes."""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from falconq_cluster.client.answers import Settled
from falconq_cluster.client.calls.settlements import Progress
from falconq_cluster.client.errors import ProblemError
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leasing.ahead import AHEAD_S
from falconq_cluster.client.workers.leasing.leases import Leases
from falconq_cluster.client.workers.leasing.outcomes import Released


class Keeper:
    """The leases of one run. Each topic has its own requests, so a topic whose shard is down delays no other."""

    def __init__(self, state: RunState, lease_ms: int) -> None:
        self._state = state
        linger_s = 0.0 if state.is_spread else AHEAD_S  # The pulls of a spread carry no acks.
        self.leases: dict[str, Leases] = {
            each.topic: Leases(lease_ms, linger_s=linger_s, on_settled=state.host.settled) for each in state.sources
        }
        """The leases by the `topic` of their jobs."""
        self.has_outcomes = asyncio.Event()
        """Setting this makes the keeper look for a request that is due."""

    @property
    def held_count(self) -> int:
        """The number of its leases, including those whose outcomes are on their way."""
        return sum(map(len, self.leases.values()))

    @property
    def is_settled(self) -> bool:
        return all(leases.is_settled for leases in self.leases.values())

    def release(self, jobs: Iterable[Job]) -> None:
        for job in jobs:
            self.leases[job.topic].finish(job.lease.id, Released())

    def release_now(self, jobs: Iterable[Job]) -> None:
        self.release(jobs)
        self.flush()

    def flush(self) -> None:
        """Makes the waiting outcomes due now."""
        for leases in self.leases.values():
            leases.flush()
        self.has_outcomes.set()

    def report(self, job: Job, progress: Progress) -> None:
        """Takes a job's progress, in its handler's thread."""
        self._state.host.progressed(progress)
        if self.leases[job.topic].report(progress):
            self._state.call_soon(self.has_outcomes.set)

    async def send_progress(self, job: Job) -> None:
        self.has_outcomes.set()
        leases = self.leases[job.topic]
        await self._state.wait_until(lambda: not leases.has_progress(job.lease.id), self._state.timeout_s)

    async def keep(
        self, leases: Leases, on_response: Callable[[Sequence[str], float, Settled, list[str]], None]
    ) -> None:
        """Sends the requests of these leases for ever.

        `on_response` gets the leases that a request has extended, its monotonic time, its result, and the lost leases.
        """
        while True:
            while request := leases.next_request():
                sent_at = time.monotonic()
                try:
                    result = await self._state.ask(request.call, leases.timeout_s)
                except ProblemError as error:
                    leases.complete(request, error)
                else:
                    on_response(request.extended, sent_at, result, leases.complete(request, result))
                self._state.has_moved.set()
            self.has_outcomes.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(leases.idle_s()):
                    await self.has_outcomes.wait()
