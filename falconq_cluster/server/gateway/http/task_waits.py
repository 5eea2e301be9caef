"""Lets a request wait for tasks, and leaves no reference cycle if its client disconnects meanwhile."""

import asyncio
from collections.abc import Iterable
from typing import Any


async def wait_for_tasks[T: asyncio.Future[Any]](
    tasks: Iterable[T], *, timeout_s: float | None = None, return_when: str = asyncio.ALL_COMPLETED
) -> tuple[set[T], set[T]]:
    """Works like `asyncio.wait`."""
    try:
        return await asyncio.wait(tasks, timeout=timeout_s, return_when=return_when)
    except asyncio.CancelledError as error:
        # A frame of `asyncio.wait` refers to the cancelled task, which keeps this exception.
        error.__traceback__ = None
        raise
