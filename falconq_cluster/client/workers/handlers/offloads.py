"""Tracks a handler's *offloads*: its calls in pools, and for an `async` one also its threads, subprocesses and tasks.

Such work outlasts the wait for it, so the end of the handler is not the end of its job. It all passes through the
`submit` of a pool, or through a few methods of the event loop. These are wrapped, and behave as before for a caller
that is not part of a job. AnyIO's threads bypass both, and are recognised by the context in which they run.
"""

import asyncio
import concurrent.futures
import sys
import traceback
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from contextvars import Context, ContextVar
from functools import cache, partial, wraps
from itertools import pairwise
from typing import Any
from weakref import WeakKeyDictionary

Offload = Future[Any] | asyncio.Task[Any] | asyncio.SubprocessTransport
Offloads = dict[Offload, Executor | None]
"""The calls, tasks and subprocesses of one job. Each call has its pool."""

current: ContextVar[Offloads | None] = ContextVar("falconq_offloads", default=None)
caller: ContextVar[float | None] = ContextVar("falconq_caller", default=None)
"""The start time of the current call of the handler. It identifies a job's work among the shared `Common` offloads."""
_callers: WeakKeyDictionary[Offload, float | None] = WeakKeyDictionary()


class Common(Offloads):
    """The pool calls and subprocesses of all jobs of a worker that has no time limit.

    Tasks are left out, since a library's long-lived task would delay the worker's stop.
    """


@cache
def follow_pools() -> None:
    """Patches the standard library's pools to record each submitted call as work of the current job."""

    def followed(submit: Callable[..., Future[Any]]) -> Callable[..., Future[Any]]:
        return wraps(submit)(lambda pool, /, *args, **kwargs: _add(submit(pool, *args, **kwargs), pool))

    for kind in (concurrent.futures.ThreadPoolExecutor, concurrent.futures.ProcessPoolExecutor):
        kind.submit = followed(kind.submit)  # type: ignore[method-assign]


def follow(loop: asyncio.AbstractEventLoop, *, with_tasks: bool) -> None:
    """Patches the loop to record the work that it starts as the current job's. Calling this again is harmless."""
    follow_pools()
    wrappers: dict[str, Callable[..., Any]] = {
        "run_in_executor": _run_in_executor,
        "subprocess_exec": _start_process,
        "subprocess_shell": _start_process,
    }
    if with_tasks:
        wrappers["create_task"] = _create_task
    for name, wrapper in wrappers.items():
        if hasattr(loop, "__dict__") and getattr(method := getattr(loop, name), "func", None) is not wrapper:
            setattr(loop, name, partial(wrapper, method))


def task_creator(loop: asyncio.AbstractEventLoop) -> Callable[..., asyncio.Task[Any]]:
    """Returns the loop's `create_task` for tasks that belong to no job."""
    create: Any = loop.create_task
    return create.args[0] if getattr(create, "func", None) is _create_task else create  # type: ignore[no-any-return]


def have_ended(offloads: Offloads, *, with_tasks: bool = True, of_caller: float | None = None) -> bool:
    """Returns whether all this work has ended. With `of_caller`, only that of the handler call begun then counts."""
    counted = [each for each in offloads.copy() if with_tasks or not isinstance(each, asyncio.Task)]
    if of_caller is not None:
        counted = [each for each in counted if _callers.get(each) == of_caller]
    return all(map(_is_done, counted)) and not _is_in_anyio(offloads, of_caller)


def _is_in_anyio(offloads: Offloads, of_caller: float | None) -> bool:
    """Returns whether one of AnyIO's threads is running work that belongs to these offloads.

    Each thread has its call's context in a local variable. Older versions keep it while idle, so idle ones are skipped.
    """
    if "anyio" not in sys.modules:
        return False
    for innermost in sys._current_frames().values():  # noqa: SLF001 (it is documented)
        for (callee, _), (frame, _) in pairwise(traceback.walk_stack(innermost)):
            is_busy = frame.f_code.co_qualname == "WorkerThread.run" and callee.f_code.co_qualname != "Queue.get"
            own = frame.f_locals.get("context") if is_busy else None
            if isinstance(own, Context) and own.get(current) is offloads and of_caller in (None, own.get(caller)):
                return True
    return False


def waits_behind(offloads: Offloads, others: Offloads) -> bool:
    """Returns whether a call in `offloads` is queued in a pool in which a call in `others` is running."""
    pools = [pool for each, pool in others.copy().items() if isinstance(each, Future) and each.running()]
    calls = [(each, pool) for each, pool in offloads.copy().items() if isinstance(each, Future)]
    return any(pool in pools and not each.running() and not each.done() for each, pool in calls)


def _is_done(offload: Offload) -> bool:
    return offload.done() if isinstance(offload, Future | asyncio.Task) else offload.get_returncode() is not None


def _add(call: Future[Any], pool: Executor) -> Future[Any]:
    if (offloads := current.get()) is not None:
        offloads[call], _callers[call] = pool, caller.get()
        call.add_done_callback(lambda done: offloads.pop(done, None))
    return call


class _FollowedPool(Executor):
    """Wraps a pool to record its calls as the current job's, even if its class overrides the patched `submit`."""

    def __init__(self, pool: Executor) -> None:
        self._pool = pool

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return _add(self._pool.submit(fn, *args, **kwargs), self._pool)


def _run_in_executor(run: Callable[..., Any], executor: Executor | None, func: Callable[..., Any], *args: Any) -> Any:
    return run(executor if executor is None or current.get() is None else _FollowedPool(executor), func, *args)


def _create_task(create: Callable[..., asyncio.Task[Any]], *args: Any, **kwargs: Any) -> asyncio.Task[Any]:
    task = create(*args, **kwargs)
    if type(offloads := current.get()) is dict:
        offloads[task] = None
        task.add_done_callback(offloads.pop)
    return task


async def _start_process(start: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
    transport, protocol = await start(*args, **kwargs)
    if (offloads := current.get()) is not None:
        for each in list(filter(_is_done, offloads.copy())):
            if not isinstance(each, Future | asyncio.Task):
                del offloads[each]
        offloads[transport] = None
        with suppress(TypeError):  # The transport of another event loop may allow no weak reference.
            _callers[transport] = caller.get()
    return transport, protocol
