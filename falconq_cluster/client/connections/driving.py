"""Runs the generators in which the blocking and the asynchronous client make their common decisions.

Such a generator does no I/O. It yields a `Pause`, or an action that the client must `perform`. The `yield` then gives
the action's result, or raises its `ProblemError`. Any other exception, such as a cancellation, closes the generator.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Generator
from typing import Any, cast

from falconq_cluster.client.connections.exchange import Pause
from falconq_cluster.client.errors import ProblemError


def drive[A, T](actions: Generator[A | Pause, Any, T], perform: Callable[[A], object]) -> T:
    """Returns what the generator returns."""
    pause: Callable[[Pause], object] = _pause
    try:
        action = next(actions)
        while True:
            try:
                outcome = pause(action) if isinstance(action, Pause) else perform(action)
            except ProblemError as error:
                action = actions.throw(error)
            else:
                action = actions.send(outcome)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]  # The generator returns a T.
    except BaseException:
        actions.close()
        raise


async def drive_async[A, T](actions: Generator[A | Pause, Any, T], perform: Callable[[A], Awaitable[object]]) -> T:
    """Works like `drive`."""
    try:
        action = next(actions)
        while True:
            try:
                outcome = await (_pause_async(action) if isinstance(action, Pause) else perform(action))
            except ProblemError as error:
                action = actions.throw(error)
            else:
                action = actions.send(outcome)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]  # The generator returns a T.
    except BaseException:
        actions.close()
        raise


def _pause(pause: Pause) -> None:
    if pause.until is None:
        time.sleep(pause.seconds)
    else:
        cast("threading.Event", pause.until).wait(min(pause.seconds, threading.TIMEOUT_MAX))


async def _pause_async(pause: Pause) -> None:
    if pause.until is None:
        await asyncio.sleep(pause.seconds)
        return
    timer = asyncio.get_running_loop().call_later(pause.seconds, pause.until.set)
    try:
        await cast("asyncio.Event", pause.until).wait()
    finally:
        timer.cancel()
