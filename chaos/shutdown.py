"""How every run ends: the clients stop, the cluster becomes whole, and what it stores is written down.

What lives here: the order of that, and waiting with patience.
Rules: a cluster that does not become whole in a given time is an anomaly, and what its ready nodes store is written
down all the same.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from rich.console import Console

from chaos.clients.leasing import Queue
from chaos.clients.workloads import Clients

BROKEN_SECONDS = 30.0
"""So long clients are waited for when the cluster is not whole."""
WATCH_SECONDS = 0.1


class Ending:
    """The end of a run over these nodes."""

    def __init__(self, nodes: Sequence[str], patience: float, console: Console) -> None:
        self.nodes = nodes
        self.patience = patience
        self.console = console

    async def until(self, what: str, probe: Callable[[], Awaitable[bool]], *, at_least: float = 0.0) -> None:
        """Wait until it is so. Raises: TimeoutError."""
        patience = max(self.patience, at_least)
        end = time.monotonic() + patience
        while not await probe():
            if time.monotonic() > end:
                raise TimeoutError(f"waited {patience:.0f} s until {what}")
            await asyncio.sleep(WATCH_SECONDS)

    async def end(self, clients: Clients, queue: Queue) -> None:
        """Raises: TimeoutError when the cluster does not become whole."""
        await clients.finish(max(self.patience, BROKEN_SECONDS))
        await self.until("the cluster is whole again", clients.are_ready)
        await clients.drain()
        await queue.work_off()
        await self.until("the nodes have applied the same", clients.have_converged)
        await clients.store(self.nodes)

    async def end_broken(self, error: TimeoutError, clients: Clients) -> None:
        """The cluster is not whole: write down why, and what the nodes that are ready store."""
        self.console.print(str(error))
        clients.note("info", "not whole", detail=str(error))
        with suppress(TimeoutError):
            await clients.finish(BROKEN_SECONDS)
        ready = [node for node in self.nodes if await clients.is_ready(node)]
        with suppress(TimeoutError):
            await asyncio.wait_for(clients.store(ready), BROKEN_SECONDS)
