"""The inputs of an `Engine`, which is one run of a worker, and the interface that it offers its helper modules."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from falconq_cluster.client.connections.async_transport import AsyncTransport
from falconq_cluster.client.spread import Spread
from falconq_cluster.client.workers.forwards import Forwards
from falconq_cluster.client.workers.host import Host
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leases import Source
from falconq_cluster.client.workers.middleware import Handling
from falconq_cluster.client.workers.options import WorkerOptions
from falconq_cluster.client.workers.pulls import Ask, Pulls
from falconq_cluster.client.workers.runners import Ended, Runner
from falconq_cluster.client.workers.suspects import Suspects
from falconq_cluster.client.workers.watch import Watch


@dataclass(frozen=True, slots=True)
class Plan:
    """What a worker works on, and how."""

    ask: Ask
    cluster: str
    """The addresses, for the log."""
    topic: str | Spread
    consumer: str | None
    """None stands for the topic's only consumer, which each run looks up."""
    options: WorkerOptions
    timeout_s: float
    """The timeout of each request during `drain`, which ends when a request fails."""
    run_timeout_s: float
    """The timeout of each request during `run`, which logs a failure and tries again."""
    handling: Handling
    transport: AsyncTransport | None = None
    """The transport of `ask`, from which a supervisor learns how to reach the cluster."""


class EngineView(Protocol):
    """An `Engine`, as `stopping.py` and `isolation.py` see it. That class describes each member."""

    plan: Plan
    host: Host[Any]
    source: Source
    runner: Runner
    watch: Watch
    pulls: Pulls
    forwards: Forwards
    suspects: Suspects
    has_moved: asyncio.Event
    stop_s: float
    timeout_s: float
    is_draining: bool
    is_aborted: bool
    has_finished: bool
    has_interrupted_jobs: bool

    @property
    def is_working(self) -> bool: ...
    @property
    def is_settled(self) -> bool: ...
    @property
    def unfinished_count(self) -> int: ...
    @property
    def held_count(self) -> int: ...
    def is_handling(self, job: Job) -> bool: ...
    def receive(self, jobs: Sequence[Job], *, is_ahead: bool) -> None: ...
    def release_now(self, jobs: Iterable[Job]) -> None: ...
    def release_waiting(self) -> None: ...
    def collect(self) -> None: ...
    def record(self, ended: Iterable[Ended]) -> None: ...
    def wake(self) -> None: ...
    def wake_soon(self) -> None: ...
    async def wait_for_move(self, timeout_s: float | None = None) -> None: ...
    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool: ...
