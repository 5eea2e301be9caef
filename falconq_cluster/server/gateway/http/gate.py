"""Load gate: a limit on the heavy work in one loop iteration.

Rules:
- Batch publishes and large reads pass the gate in order of arrival. Each holds units according to its size.
- Work inside the gate runs in steps of at most a few milliseconds.
- Finished work frees its units only in the next loop iteration, so the gate's size, not the number of clients, limits
  how long the loop is blocked.
- A request that is still waiting at its deadline is refused, and its work is not done.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.clock import Clock

READ_UNIT = 250
"""Reading this many messages or other rows costs one unit of the gate, because it takes about 1 ms."""
BODY_UNIT = 262_144
"""Validating and packing this many bytes of one message costs one unit of the gate, because it takes about 1 ms."""


class LoadGate:
    """A weighted semaphore that limits heavy work. A unit usually stands for about 1 ms of work on the event loop."""

    def __init__(self, clock: Clock, *, units: int) -> None:
        self._clock = clock
        self._units = units
        self._free = units
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    @asynccontextmanager
    async def passed(self, units: int, *, deadline_ms: int) -> AsyncIterator[None]:
        """Waits for `units`, capped at the gate's size, and holds them during the block. Raises: overloaded."""
        units = min(units, self._units)
        if self._waiting or units > self._free:
            await self._wait(units, deadline_ms)
        else:
            self._free -= units
        try:
            yield
        finally:
            self._clock.call_later(0, lambda: self._leave(units))

    async def _wait(self, units: int, deadline_ms: int) -> None:
        entered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((units, entered))
        try:
            async with asyncio.timeout(max(deadline_ms - self._clock.monotonic_ms(), 0) / 1000):
                await entered
        except BaseException as error:
            if entered.done() and not entered.cancelled():
                self._leave(units)
            else:
                entered.cancel()
                self._let_in()
            if isinstance(error, TimeoutError):
                text = "earlier batches and large reads took longer than the deadline; nothing was done"
                raise FalconQError("overloaded", text) from error
            raise

    def _leave(self, units: int) -> None:
        self._free += units
        self._let_in()

    def _let_in(self) -> None:
        while self._waiting:
            units, entered = self._waiting[0]
            if entered.done():
                self._waiting.popleft()
            elif units <= self._free:
                self._waiting.popleft()
                self._free -= units
                entered.set_result(None)
            else:
                return


def units_of_read(count: int) -> int:
    """Returns the units needed to read `count` messages."""
    return 1 + count // READ_UNIT


def units_of_body(size: int) -> int:
    """Returns the units needed to validate one message of `size` bytes."""
    return 1 + size // BODY_UNIT
