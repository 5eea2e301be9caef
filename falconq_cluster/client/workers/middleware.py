"""Puts a worker's middleware around its handler, and makes sure that the code of each has run.

Calling an `async` or generator function runs none of its code, and a decorator or middleware can hide that it is one.
So the result of every layer, which is a middleware or the handler, is kept until the outermost has returned. An `async`
chain awaits the coroutines that its layers return. Whatever nobody has started by the end fails the delivery, because
an ack would lose the message.

A job's result is the outermost value other than None, so middleware need not pass on what the handler returns. An
exception that a layer returns counts as raised. Both rules apply to each item of the list that a batch handler returns.
"""

import asyncio
import contextvars
import inspect
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from functools import partial
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any

from falconq_cluster.client.log import log
from falconq_cluster.client.tracebacks import describe
from falconq_cluster.client.typed.decoders import tag_of
from falconq_cluster.client.typed.records import is_record, members, name_of
from falconq_cluster.client.typed.round_trip import RoundTrip
from falconq_cluster.client.workers.decoding import (
    check_argument,
    decoding,
    decoding_batches,
    expected_model,
    job_decoder,
)
from falconq_cluster.client.workers.job import Job, Work

Handle = Callable[[Job], Any]
Around = Callable[[Job, Handle], Any]


_PLAIN = frozenset((type(None), bool, int, float, str, bytes, list, tuple, dict))


class Handling:
    """What a worker does with each job: it decodes the message, and calls the middleware and the handler."""

    def __init__(
        self,
        message_type: Any = None,
        *,
        takes_batches: bool = False,
        is_of_queue: bool = False,
        results: RoundTrip | None = None,
    ) -> None:
        """Raises: TypeError if messages can't be decoded into this type."""
        self._message_type = message_type
        self._decode = None if message_type is None else job_decoder(message_type)
        self._handlers: dict[type | None, Callable[[Any], Any]] = {}
        """The handler for each class of a union `message_type`. The one under the key None gets all other messages."""
        self.is_typed = message_type is not None
        self.is_of_queue = is_of_queue
        """Whether the jobs are those of a `Queue`, so that each pull asks the node to create a missing topic."""
        self.results = results
        """The round trip of a queue's result type, or None if results have no type."""
        self.takes_batches = takes_batches
        self.middleware: list[Around] = []

    def check_member(self, member: object) -> None:
        """Raises: TypeError unless the messages of this type can be told from all others."""
        kinds = members(self._message_type)
        if member not in kinds or not is_record(member):
            given = "has none" if self._message_type is None else f"is {name_of(self._message_type)}"
            raise TypeError(f"{name_of(member)} must be a model in the worker's message_type, which {given}")
        if len(kinds) > 1 and tag_of(self._message_type) is None:
            raise TypeError(
                f"a message could be taken for the wrong member of {name_of(self._message_type)}; give each a field "
                'such as `kind: Literal["export"] = "export"`, or `tag=True` if they are structs'
            )

    def set_handler(self, handler: Callable[[Any], Any], *, member: type | None = None) -> None:
        check_argument(handler, takes_batches=self.takes_batches)
        if (before := self._handlers.get(member, handler)) != handler:
            names = (getattr(each, "__qualname__", each) for each in (handler, before))
            log.warning("The handler %s replaces %s, which will not be called: a message has one handler.", *names)
        if self._decode is None and (expected := expected_model(handler)) is not None:
            text = "The handler %s expects a Job[%s], but gets plain JSON. Give its worker message_type=%s."
            log.warning(text, getattr(handler, "__qualname__", handler), name_of(expected), name_of(expected))
        self._handlers[member] = handler

    def chained(self) -> tuple[Callable[[Any], Any], bool]:
        """Returns the handler wrapped in the middleware, the first one outermost, and whether they are `async`."""
        if not self._handlers:
            raise TypeError("the worker has no handler; put @worker.handler above the function that takes messages")
        first, *others = self._handlers.values()
        is_async = _is_async(first)
        if self.takes_batches and self.middleware:
            raise TypeError("middleware takes single jobs, so a batch handler can't have any; use a decorator")
        if self.takes_batches and list(self._handlers) != [None]:
            raise TypeError("a batch handler gets all messages, so the worker can't have a handler_for")
        for what, functions in (("middleware", self.middleware), ("handler", others)):
            for each in functions:
                if _is_async(each) != is_async:
                    raise TypeError(f"the {what} {each} and the handler {first} must both be async, or both be plain")
        handler = first if list(self._handlers) == [None] else self._by_member()
        chain = _Chain(handler, tuple(self.middleware), takes_batches=self.takes_batches)
        handle: Handle = chain.handle_async if is_async else chain.handle
        if self.takes_batches:
            return decoding_batches(handle, self._decode, is_async=is_async), is_async
        return handle if self._decode is None else decoding(handle, self._decode, is_async=is_async), is_async

    def _by_member(self) -> Handle:
        handlers = self._handlers.copy()
        missing = [name_of(each) for each in members(self._message_type) if each not in handlers]
        if missing and None not in handlers:
            raise TypeError(f"the worker has no handler for {', '.join(missing)}; add a handler_for, or a handler")
        return lambda job: (handlers.get(type(job.message)) or handlers[None])(job)


class _Chain:
    """Calls the middleware and the handler as nested layers. Layer 0 is the outermost, and the handler the last."""

    def __init__(self, handler: Handle, middleware: Sequence[Around], *, takes_batches: bool) -> None:
        self._handler, self._middleware, self._takes_batches = handler, middleware, takes_batches

    def handle(self, message: Job, results: list[object] | None = None, layer: int = 0) -> Any:
        """Calls the middleware or handler numbered `layer`. The call of layer 0 checks what all have returned."""
        if results is None:
            results = []
        try:
            if layer == len(self._middleware):
                result = self._handler(message)
            else:
                result = self._middleware[layer](message, partial(self.handle, results=results, layer=layer + 1))
            if type(result) in _PLAIN and not (layer or results or self._takes_batches or message.keeps_outcome):
                return None  # Fast path: there is nothing to check or to keep.
            if result is not None:
                _add_result(results, result)
        except BaseException:
            _keep_context(message)
            raise
        if layer:
            return result
        if results:
            advice = "an async handler needs async decorators and middleware, and none may yield or return a generator"
            _check_started(results, advice)
        if self._takes_batches:
            _hand_out(message, result)
        elif message.keeps_outcome:
            _keep_result(message, results)
        return None

    async def handle_async(self, message: Job, results: list[object] | None = None, layer: int = 0) -> Any:
        """Works like `handle`."""
        if results is None:
            results = []
        try:
            if layer == len(self._middleware):
                result = await self._handler(message)
            else:
                result = await self._middleware[layer](message, partial(self._coroutine, results, layer + 1))
            while result is not None and isinstance(result, Coroutine | asyncio.Future):
                result = await result
            if result is not None:
                _add_result(results, result)
        except Exception:
            _keep_context(message)
            raise
        if layer:
            return result
        if results:
            if any(map(_is_unstarted, results)):
                await asyncio.sleep(0)  # Middleware may have handed the message to a task of its own.
            advice = "middleware must await handle(job), and no handler may yield or return a generator"
            _check_started(results, advice)
        if self._takes_batches:
            _hand_out(message, result)
        elif message.keeps_outcome:
            _keep_result(message, results)
        return None

    def _coroutine(self, results: list[object], layer: int, message: Job) -> Coroutine[Any, Any, Any]:
        coroutine = self.handle_async(message, results, layer)
        results.append(coroutine)
        return coroutine


def _add_result(results: list[object], result: object) -> None:
    if isinstance(result, BaseException):
        raise result
    if isinstance(result, type) and issubclass(result, BaseException):
        raise TypeError(f"the handler returned the class {result.__name__}; raise an instance of it")
    results.append(result)


def _keep_context(work: Work) -> None:
    """Keeps the context variables of the innermost layer that has failed, for the log of the failure."""
    if isinstance(work, Job) and "context" not in work.__dict__:
        work.__dict__["context"] = contextvars.copy_context()


def _keep_result(job: Job, results: Sequence[object]) -> None:
    value = next((each for each in reversed(results) if not isinstance(each, CoroutineType)), None)
    if value is not None or "completion" not in job.__dict__:
        job.set_result(value)


def _hand_out(jobs: Any, outcomes: object) -> None:
    """Gives each job of a batch its item of the list that the handler has returned."""
    if outcomes is None:
        outcomes = [None] * len(jobs)
    expected = f"a batch handler must return None, or a list with a result or error for each of its {len(jobs)} jobs"
    if not isinstance(outcomes, Sequence) or isinstance(outcomes, str | bytes):
        raise TypeError(f"{expected}, not {type(outcomes).__name__}")
    if len(outcomes) != len(jobs):
        raise TypeError(f"{expected}, but its list has {len(outcomes)}")
    for job, outcome in zip(jobs, outcomes, strict=True):
        if type(outcome) not in _PLAIN and (error := _error_of(outcome)) is not None:
            job.fail(error)
        elif job.keeps_outcome and job.failure is None:
            _keep_result(job, [outcome])


def _error_of(item: object) -> Exception | None:
    """Returns the failure for which an item of a batch handler's list stands, or None if the item is a result."""
    if isinstance(item, Exception):
        return item
    if isinstance(item, BaseException):  # `asyncio.gather` returns a `CancelledError` too.
        return RuntimeError(f"the handler returned {describe(item)}")
    if isinstance(item, asyncio.Future | Future):
        return TypeError("the handler returned a future; wait for it, and return its result")
    results: list[object] = []
    try:
        _add_result(results, item)
        _check_started(results, "await the work of each job, as with asyncio.gather, and return the results")
    except TypeError as error:
        return error
    return None


def _is_async(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def _is_unstarted(result: object) -> bool:
    if isinstance(result, CoroutineType):
        return inspect.getcoroutinestate(result) == inspect.CORO_CREATED
    if not isinstance(result, GeneratorType | AsyncGeneratorType):
        return False
    if isinstance(result, GeneratorType):
        return inspect.getgeneratorstate(result) == inspect.GEN_CREATED
    return result.ag_frame is not None  # An async generator has not run to its end.


def _check_started(results: Sequence[object], advice: str) -> None:
    """Raises `TypeError` if a result stands for code that never ran."""
    if results and (unstarted := list(filter(_is_unstarted, results))):
        for each in unstarted:
            if isinstance(each, CoroutineType):
                each.close()
        raise TypeError(f"the handler's {type(unstarted[0]).__name__} never ran; {advice}")
