"""Judges what a handler has returned, for a job or for an item of a batch. `returns.ts` does that in TypeScript.

An acknowledgement can't be taken back, so a value that stands for a failure or for unfinished work is no success:

- An exception counts as raised.
- A future stands for its outcome, for which the worker first waits.
- A coroutine, a generator or a `map` fails if its code has yet to run.
- A list, tuple or set fails with the first of its items that does, as in the result of `asyncio.gather`.
"""

import asyncio
import inspect
from collections.abc import Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from operator import is_
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, TypeGuard

PLAIN = frozenset((type(None), bool, int, float, str, bytes, dict))
"""A value of one of these types is always a result."""
DEPTH_MAX = 2
"""So many levels of collections are judged. `asyncio.wait` returns two, and a list may contain itself."""


class NeverRan(TypeError):
    """A returned value stands for code that has yet to run. Middleware may still run it."""


def judge(value: object, depth: int = DEPTH_MAX) -> object:
    """Returns the exception for which the value stands, or else the job's result. It waits for nothing."""
    if type(value) in PLAIN or isinstance(value, BaseException):
        return value
    if isinstance(value, type) and issubclass(value, BaseException):
        return TypeError(f"the handler returned the class {value.__name__}; raise an instance of it")
    if isinstance(value, Future | asyncio.Future):
        return judge(_outcome_of(value), depth)
    if _has_yet_to_run(value):
        advice = "await each coroutine, also in decorators and middleware, and return a list instead of an iterator"
        return NeverRan(f"the handler's {type(value).__name__} never ran; {advice}")
    if not (depth and _has_items_to_judge(value)):
        return value
    items = [judge(each, depth - 1) for each in value]
    for each in items:
        if isinstance(each, BaseException):
            return each
    return value if all(map(is_, items, value)) else items


def result_of(value: object) -> object:
    """Returns the result for which a plain handler's value stands, or raises the failure."""
    wait_for_futures(value)
    result = judge(value)
    discard(value)
    if isinstance(result, BaseException):
        raise result
    return result


def wait_for_futures(value: object) -> None:
    """Waits for the futures of pools in the value. A future of asyncio can't be waited for in a handler's thread."""
    for each in _parts_of(value):
        if isinstance(each, Future):
            with suppress(CancelledError):
                each.exception()


async def await_futures(value: object) -> None:
    """Waits for all futures in the value. Cancelling this cancels them."""
    if futures := [each for each in _parts_of(value) if isinstance(each, Future | asyncio.Future)]:
        await asyncio.gather(*map(asyncio.wrap_future, futures), return_exceptions=True)


def discard(value: object) -> None:
    """Closes the coroutines in the value that never ran. Python would warn of each, although its job has failed."""
    for each in _parts_of(value):
        if isinstance(each, Coroutine) and _has_yet_to_run(each):
            each.close()


def _outcome_of(future: Future[Any] | asyncio.Future[Any]) -> object:
    if not future.done():
        return TypeError("the handler returned a future that is not done; wait for it, and return its result")
    if future.cancelled():
        return RuntimeError("the handler returned a future that was cancelled")
    error = future.exception()
    return future.result() if error is None else error


def _has_yet_to_run(value: object) -> bool:
    if isinstance(value, CoroutineType):  # One that has started belongs to a task.
        return inspect.getcoroutinestate(value) == inspect.CORO_CREATED
    if isinstance(value, GeneratorType):
        return value.gi_frame is not None
    if isinstance(value, AsyncGeneratorType):
        return value.ag_frame is not None
    return isinstance(value, Coroutine | map)  # These have no state to ask for. A request of aiohttp is such a one.


def _has_items_to_judge(value: object) -> TypeGuard[list[Any] | tuple[Any, ...] | set[Any]]:
    return isinstance(value, list | tuple | set) and not PLAIN.issuperset(map(type, value))


def _parts_of(value: object, depth: int = DEPTH_MAX + 1) -> Iterator[object]:
    """Yields the value and what `judge` would find in it. The list of a batch adds one level."""
    yield value
    if depth and _has_items_to_judge(value):
        for each in value:
            yield from _parts_of(each, depth - 1)
