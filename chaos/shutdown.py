"""Ends a run: it stops the clients, waits for the cluster to recover, and records what each node stores.

A cluster that does not recover in time is an anomaly. What its ready nodes store is still recorded and judged.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from rich.console import Console

from chaos.clients.leasing import Queue
from chaos.clients.workloads import Clients

UNRECOVERED_SECONDS = 30.0
"""The timeout of each remaining step after the cluster has failed to recover."""
WATCH_SECONDS = 0.1


class Ending:
    """Ends a run on these nodes. `patience` is the timeout of each wait, in seconds."""

    def __init__(self, nodes: Sequence[str], patience: float, console: Console) -> None:
        self.nodes = nodes
        self.patience = patience
        self.console = console

    async def until(self, what: str, probe: Callable[[], Awaitable[bool]], *, at_least: float = 0.0) -> None:
        """Waits until the probe returns True, with a timeout of `at_least` or more. Raises: TimeoutError."""
        patience = max(self.patience, at_least)
        end = time.monotonic() + patience
        while not await probe():
            if time.monotonic() > end:
                raise TimeoutError(f"waited {patience:.0f} s until {what}")
            await asyncio.sleep(WATCH_SECONDS)

    async def end(self, clients: Clients, queue: Queue) -> None:
        """Drains the consumers, and records the stored messages. Raises: TimeoutError if the cluster stays down."""
        await clients.finish(max(self.patience, UNRECOVERED_SECONDS))
        await self.until("the cluster has recovered", clients.are_ready)
        await clients.drain()
        await queue.drain()
        await self.until("the nodes have applied the same index", clients.have_converged)
        await clients.record_stored(self.nodes)

    async def end_unrecovered(self, error: TimeoutError, clients: Clients) -> None:
        """Records that the cluster did not recover, and what its ready nodes store."""
        self.console.print(str(error))
        clients.note("info", "not whole", detail=str(error))
        with suppress(TimeoutError):
            await clients.finish(UNRECOVERED_SECONDS)
        ready = [node for node in self.nodes if await clients.is_ready(node)]
        with suppress(TimeoutError):
            await asyncio.wait_for(clients.record_stored(ready), UNRECOVERED_SECONDS)
