"""Puts a worker's middleware around its handler, and makes sure that the code of each has run.

Calling an `async` or generator function runs none of its code, and a decorator or middleware can hide that it is one.
So the result of every layer is kept until the outermost has returned. An `async` chain awaits the coroutines that its
layers return. Whatever nobody has started by the end fails the delivery, because an ack would lose the message.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any

from falconq_cluster.client.workers.decoding import decoder_of, decoding
from falconq_cluster.client.workers.job import Job

Handle = Callable[[Job], Any]
Around = Callable[[Job, Handle], Any]


log = logging.getLogger("falconq.client")


class Handling:
    """What a worker does with each job: it decodes the message, and calls the middleware and the handler."""

    def __init__(self, message_type: Any = None) -> None:
        """Raises: TypeError if messages can't be decoded into this type."""
        self.decode = None if message_type is None else decoder_of(message_type)
        self._handler: Callable[[Any], Any] | None = None
        self.takes_batches = False
        self.middleware: list[Around] = []

    def set_handler(self, handler: Callable[[Any], Any], *, takes_batches: bool = False) -> None:
        if self._handler not in (None, handler):
            names = (getattr(each, "__qualname__", each) for each in (handler, self._handler))
            log.warning("The handler %s replaces %s, which will not be called: a worker has one handler.", *names)
        self._handler, self.takes_batches = handler, takes_batches

    def chained(self) -> tuple[Callable[[Any], Any], bool]:
        """Returns the handler wrapped in the middleware, the first one outermost, and whether they are `async`."""
        if self._handler is None:
            raise TypeError("the worker has no handler; put @worker.handler above the function that takes messages")
        is_async = _is_async(self._handler)
        if self.takes_batches and self.middleware:
            raise TypeError("middleware takes single jobs, so a batch handler can't have any; use a decorator")
        for each in self.middleware:
            if _is_async(each) != is_async:
                raise TypeError(f"the middleware {each} and the handler must both be async, or both be plain functions")
        chain = _Chain(self._handler, tuple(self.middleware))
        handle: Handle = chain.handle_async if is_async else chain.handle
        return (
            handle if self.decode is None or self.takes_batches else decoding(handle, self.decode, is_async=is_async)
        ), is_async


class _Chain:
    """Layer 0 is the outermost middleware, and the last layer is the handler."""

    def __init__(self, handler: Handle, middleware: Sequence[Around]) -> None:
        self._handler, self._middleware = handler, middleware

    def handle(self, message: Job) -> None:
        results: list[object] = []
        self._call(results, 0, message)
        if results:
            _check_started(results, "an async handler needs async decorators and middleware, and no handler may yield")

    async def handle_async(self, message: Job) -> None:
        results: list[object] = []
        await self._await(results, 0, message)
        if results and any(map(_is_unstarted, results)):
            await asyncio.sleep(0)  # Middleware may have handed the message to a task of its own.
        _check_started(results, "middleware must await handle(job), and no handler may yield")

    def _call(self, results: list[object], layer: int, message: Job) -> Any:
        if layer == len(self._middleware):
            result = self._handler(message)
        else:
            result = self._middleware[layer](message, partial(self._call, results, layer + 1))
        if result is not None:
            results.append(result)
        return result

    async def _await(self, results: list[object], layer: int, message: Job) -> Any:
        if layer == len(self._middleware):
            result = await self._handler(message)
        else:
            result = await self._middleware[layer](message, partial(self._coroutine, results, layer + 1))
        while result is not None and isinstance(result, Coroutine | asyncio.Future):
            result = await result
        if result is not None:
            results.append(result)
        return result

    def _coroutine(self, results: list[object], layer: int, message: Job) -> Coroutine[Any, Any, Any]:
        coroutine = self._await(results, layer, message)
        results.append(coroutine)
        return coroutine


def _is_async(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def _is_unstarted(result: object) -> bool:
    if isinstance(result, CoroutineType):
        return inspect.getcoroutinestate(result) == inspect.CORO_CREATED
    if isinstance(result, GeneratorType):
        return inspect.getgeneratorstate(result) == inspect.GEN_CREATED
    # Python 3.11 can tell only whether an async generator has finished.
    return isinstance(result, AsyncGeneratorType) and result.ag_frame is not None


def _check_started(results: Sequence[object], advice: str) -> None:
    """Raises `TypeError` if a result stands for code that never ran."""
    if results and (unstarted := list(filter(_is_unstarted, results))):
        for each in unstarted:
            if isinstance(each, CoroutineType):
                each.close()
        raise TypeError(f"the handler's {type(unstarted[0]).__name__} never ran; {advice}")
