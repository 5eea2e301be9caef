"""The process in which engines run, as they see it.

An engine is one run of a worker. The class `Host` stands for a user's own program, which can't kill a handler and needs
no record of its leases. A child process of `falconq worker` uses a subclass, which writes that record into shared
memory for its supervisor. The engines of one run share a host and an event loop.
"""

import asyncio
import sys
from collections.abc import Iterable, Sequence
from typing import Protocol

from falconq_cluster.client.calls.settlements import Progress
from falconq_cluster.client.workers.job import Job, Work
from falconq_cluster.client.workers.leasing.leases import Source


class Stoppable(Protocol):
    """What a host needs of any engine."""

    def stop(self) -> None: ...
    def abort(self) -> None: ...


class Host[Engine: Stoppable]:
    """The process in which workers run. The methods that record something do nothing, except under a supervisor."""

    is_supervised = False
    """Whether a supervisor will kill this process, and then settle the jobs whose work has not ended."""

    def __init__(self) -> None:
        self.engines: list[Engine] = []
        self.jobs_left = sys.maxsize
        """How many more jobs may begin."""
        self.is_debugged = False
        """Whether a handler was found in a debugger, so that no time limit holds in this process any more."""

    def stop(self) -> None:
        """Stops all engines. Any thread may call it."""
        for engine in self.engines:
            engine.stop()

    def abort(self) -> None:
        """Stops all engines without waiting for their handlers."""
        for engine in self.engines:
            engine.abort()

    async def accompany(self) -> None:
        """Runs in the engines' event loop from before their start until their end. Its failure stops them."""
        await asyncio.Event().wait()

    def run_ended(self, error: BaseException | None) -> None:
        """Is called in the engines' thread after their end, with the first of their errors."""

    def forked(self) -> None:
        """Is called in a process that a handler has forked, which must not act for the worker."""

    def consumer_found(self) -> None:
        """Records that an engine has learnt the consumer of its `sources`, before it pulls from that."""

    def pull_sent(self, engine: Engine, source: Source, pull_id: str, count: int) -> None:
        """Records a pull whose response has not been read."""

    def pull_ended(self, pull_id: str) -> bool:  # noqa: ARG002
        """Returns whether the pull's jobs may start. They may not if the supervisor has taken its leases."""
        return True

    def received(self, engine: Engine, source: Source, jobs: Sequence[Job], lease_ids: Sequence[str]) -> None:
        """Records new leases."""

    def started(self, work: Work, at: float) -> None:
        """Records, in the handler's thread, that the handler is called with this job or batch."""

    def progressed(self, progress: Progress) -> None:
        """Records, in the handler's thread, the latest progress of a job."""

    def ended(self, work: Work, error: BaseException | None) -> None:
        """Records that the handler of this job or batch has ended, and so has all that it started."""

    def settled(self, lease_ids: Iterable[str]) -> None:
        """Records that these leases are settled or lost, so that a supervisor need not settle them after a crash."""
