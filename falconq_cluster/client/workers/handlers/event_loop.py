"""Runs the event loop of `async` handlers, unless the application runs that itself.

When a task raises `SystemExit`, asyncio gives it to whoever awaits the task, but first leaves the loop. A handler that
gathers two Click commands would so end its worker, which would release the job, and the next worker would repeat that.
So the loop is entered again, and the exit reaches the handler like any other exception.
"""

import asyncio
import inspect
from collections.abc import Coroutine
from contextlib import closing
from contextvars import Context
from functools import partial
from traceback import walk_tb
from typing import Any


def run_in_new_loop[T](work: Coroutine[Any, Any, T]) -> T:
    """Works like `asyncio.run`, but only an exit of `work` itself ends it."""
    with closing(asyncio.Runner()) as runner:
        return run_in(runner, work)


def run_in[T](runner: asyncio.Runner, work: Coroutine[Any, Any, T], context: Context | None = None) -> T:
    """Works like `runner.run`, but only an exit of `work` itself ends it."""
    task: asyncio.Task[Any] | None = None

    async def main() -> T:
        nonlocal task
        task = asyncio.current_task()
        return await work

    enter = partial(runner.run, main(), context=context)
    while True:
        try:
            return enter()
        except SystemExit as error:
            if task is None or task.done() or not _is_from_task(error):
                raise
        enter = partial(runner.get_loop().run_until_complete, task)


def _is_from_task(error: SystemExit) -> bool:
    """Returns False for the exit of a callback, such as the application's handler of a signal."""
    return any(frame.f_code.co_flags & inspect.CO_COROUTINE for frame, _ in walk_tb(error.__traceback__))
