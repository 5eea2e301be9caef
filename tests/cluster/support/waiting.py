"""Waits for conditions, with a deadline. A wait that fails says what it waited for."""

import asyncio
import time
from collections.abc import Awaitable, Callable

POLL_SECONDS, SLOW_POLL_SECONDS = 0.02, 0.1
"""A probe of three nodes every 20 ms takes a third of a core, so a long wait polls more slowly."""
DEADLINE_SECONDS = 120.0
"""This far exceeds what any wait takes on a busy machine. It only bounds a failing test."""


async def until[T](what: str, probe: Callable[[], Awaitable[T | None]], *, timeout: float = DEADLINE_SECONDS) -> T:
    """Returns the first result of `probe` that is neither None nor False."""
    began = time.monotonic()
    while True:
        seen = await probe()
        if seen is not None and seen is not False:
            return seen
        waited = time.monotonic() - began
        if waited > timeout:
            raise TimeoutError(f"waited {timeout:.0f} s for: {what}")
        await asyncio.sleep(min(POLL_SECONDS + waited / 10, SLOW_POLL_SECONDS))


def wait_for(what: str, is_true: Callable[[], object], *, timeout: float = DEADLINE_SECONDS) -> None:
    """Blocks until the condition holds. It is `until` for tests without an event loop."""
    deadline = time.monotonic() + timeout
    while not is_true():
        assert time.monotonic() < deadline, what
        time.sleep(POLL_SECONDS)


async def stays(what: str, probe: Callable[[], Awaitable[bool]], *, seconds: float) -> None:
    """Asserts repeatedly, for this long, that the probe is true."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        assert await probe(), f"no longer so: {what}"
        await asyncio.sleep(SLOW_POLL_SECONDS)
