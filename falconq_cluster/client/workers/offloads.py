"""Follows the work that an `async` handler hands to threads, pools and subprocesses through its event loop.

Cancelling a task does not end such work, so the end of the task is not the end of its job. `asyncio.to_thread`,
Django's `sync_to_async` and `asyncio.create_subprocess_exec` all pass through three methods of the loop. These are
wrapped, and behave as before for a caller that is not part of a job.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import CancelledError, Executor, Future
from contextvars import ContextVar
from functools import partial
from typing import Any

Offload = Future[Any] | asyncio.SubprocessTransport
Offloads = dict[Offload, Executor | None]
"""The calls and subprocesses of one job. Each call has its pool, which is None for the loop's default one."""

current: ContextVar[Offloads | None] = ContextVar("falconq_offloads", default=None)


def follow(loop: asyncio.AbstractEventLoop) -> None:
    """Makes the loop add to the `current` offloads. It may be called again for the same loop."""
    methods = getattr(loop, "__dict__", None)
    if methods is None or getattr(loop.run_in_executor, "func", None) is _run_in_executor:
        return
    methods["run_in_executor"] = partial(_run_in_executor, loop.run_in_executor)
    methods["subprocess_exec"] = partial(_start_process, loop.subprocess_exec)
    methods["subprocess_shell"] = partial(_start_process, loop.subprocess_shell)


def have_ended(offloads: Offloads) -> bool:
    """Cancels the calls that have not started, and returns whether nothing runs any more."""
    ended = [(isinstance(each, Future) and each.cancel()) or _is_done(each) for each in offloads.copy()]
    return all(ended)


def waits_behind(offloads: Offloads, others: Offloads) -> bool:
    """Returns whether one of the calls waits for a pool in which one of the others runs."""
    pools = [pool for each, pool in others.copy().items() if isinstance(each, Future) and each.running()]
    calls = [(each, pool) for each, pool in offloads.copy().items() if isinstance(each, Future)]
    return any(pool in pools and not each.running() and not each.done() for each, pool in calls)


def _is_done(offload: Offload) -> bool:
    return offload.done() if isinstance(offload, Future) else offload.get_returncode() is not None


def _add(offloads: Offloads, call: Future[Any], pool: Executor | None) -> Future[Any]:
    offloads[call] = pool
    call.add_done_callback(offloads.pop)
    return call


class _FollowedPool(Executor):
    def __init__(self, pool: Executor, offloads: Offloads) -> None:
        self._pool, self._offloads = pool, offloads

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return _add(self._offloads, self._pool.submit(fn, *args, **kwargs), self._pool)


def _run_in_executor(run: Callable[..., Any], executor: Executor | None, func: Callable[..., Any], *args: Any) -> Any:
    if (offloads := current.get()) is None:
        return run(executor, func, *args)
    if executor is not None:
        return run(_FollowedPool(executor, offloads), func, *args)
    call = _add(offloads, Future(), None)  # The loop does not show its default pool, or the futures of that pool.

    def called() -> Any:
        if not call.set_running_or_notify_cancel():
            raise CancelledError
        try:
            return func(*args)
        finally:
            call.set_result(None)

    result = run(None, called)
    result.add_done_callback(lambda _: call.cancel())
    return result


async def _start_process(start: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
    transport, protocol = await start(*args, **kwargs)
    if (offloads := current.get()) is not None:
        for each in list(filter(_is_done, offloads.copy())):
            if not isinstance(each, Future):
                del offloads[each]
        offloads[transport] = None
    return transport, protocol
