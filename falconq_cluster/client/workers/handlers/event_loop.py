"""Runs the event loop of `async` handlers, unless the application runs that itself.

When a task raises `SystemExit`, asyncio leaves the loop before the exit has reached whoever awaits that task. A handler
that gathers a Click command would only be cancelled, its job would be released, and each later worker would repeat
that. So the loop first makes a few more turns, in which such a handler ends its job with the exit.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import closing, suppress
from contextvars import Context
from typing import Any

LAST_TURNS = 20
"""An exception needs up to two turns of the loop for each task through which it passes."""


def run_in_new_loop[T](work: Coroutine[Any, Any, T]) -> T:
    """Works like `asyncio.run`."""
    with closing(asyncio.Runner()) as runner:
        return run_in(runner, work)


def run_in[T](runner: asyncio.Runner, work: Coroutine[Any, Any, T], context: Context | None = None) -> T:
    """Works like `runner.run`."""
    try:
        return runner.run(work, context=context)
    except SystemExit:
        loop = runner.get_loop()
        for _ in range(LAST_TURNS):
            loop.stop()  # The loop then makes exactly one turn.
            with suppress(SystemExit):
                loop.run_forever()
        raise
