"""Puts a worker's middleware around its handler, and makes sure that the code of each has run.

Calling an `async` or generator function runs none of its code, and a decorator or middleware can hide that it is one.
So the result of every layer, which is a middleware or the handler, is kept until the outermost has returned. An `async`
chain awaits the coroutines that its layers return. Whatever nobody has started by the end fails the delivery, because
an ack would lose the message.

A job's result is the outermost value other than None, so middleware need not pass on what the handler returns. A
failure that a layer returns counts as raised (`returns.py`). A layer that returns after the handler has seen a
requested cancellation counts as raising `Cancelled`, because the work may have been cut short.
"""

import asyncio
import contextvars
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from types import CoroutineType
from typing import Any

from falconq_cluster.client.log import log
from falconq_cluster.client.typed.decoders import tag_of
from falconq_cluster.client.typed.records import is_record, members, name_of
from falconq_cluster.client.typed.round_trip import RoundTrip
from falconq_cluster.client.workers.handlers.decoding import (
    check_argument,
    decoding,
    decoding_batches,
    expected_model,
    job_decoder,
)
from falconq_cluster.client.workers.handlers.questions import Answers, reading_answers
from falconq_cluster.client.workers.handlers.returns import (
    DEPTH_MAX,
    PLAIN,
    NeverRan,
    await_futures,
    discard,
    judge,
    wait_for_futures,
)
from falconq_cluster.client.workers.job import SEEN, Job, Work, has_outcome, has_seen_cancellation
from falconq_cluster.client.workers.leasing.outcomes import Cancelled, as_failure

Handle = Callable[[Job], Any]
Around = Callable[[Job, Handle], Any]


class Handling:
    """What a worker does with each job: it decodes the message, and calls the middleware and the handler."""

    def __init__(
        self,
        message_type: Any = None,
        *,
        takes_batches: bool = False,
        wants_work_queue: bool = False,
        needs_log: bool = False,
        results: RoundTrip | None = None,
        answers: Answers | None = None,
    ) -> None:
        """Raises: TypeError if messages can't be decoded into this type."""
        self._message_type = message_type
        self._decode = None if message_type is None else job_decoder(message_type)
        self._handlers: dict[type | None, Callable[[Any], Any]] = {}
        """The handler for each class of a union `message_type`. The one under the key None gets all other messages."""
        self.is_typed = message_type is not None
        self.wants_work_queue = wants_work_queue
        """Whether each pull asks the node to create a missing topic as a work queue."""
        self.needs_log = needs_log
        """Whether each pull asks the node to create a missing topic as a log, and to refuse a work queue."""
        self.creates_topic = wants_work_queue or needs_log
        self.results = results
        """The round trip of a queue's result type, or None if results have no type."""
        self._answers = answers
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
        if self._answers is not None:
            handle = reading_answers(handle, self._answers, is_async=is_async)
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
            if type(result) not in PLAIN:
                wait_for_futures(result)
            elif not (layer or results or self._takes_batches or message.keeps_outcome or SEEN in message.__dict__):
                return None  # Fast path: there is nothing to check or to keep.
            return self._end_layer(message, result, results, layer)
        except BaseException:
            _keep_context(message)
            raise

    async def handle_async(self, message: Job, results: list[object] | None = None, layer: int = 0) -> Any:
        """Works like `handle`."""
        if results is None:
            results = []
        try:
            if layer == len(self._middleware):
                result = await self._handler(message)
            else:
                result = await self._middleware[layer](message, partial(self._coroutine, results, layer + 1))
            if type(result) not in PLAIN:
                result = await _awaited(result)
            elif not (layer or results or self._takes_batches or message.keeps_outcome or SEEN in message.__dict__):
                return None
            if results and not layer and any(isinstance(judge(each, 0), NeverRan) for each in results):
                await asyncio.sleep(0)  # Middleware may have handed the message to a task of its own.
            return self._end_layer(message, result, results, layer)
        except Exception:
            _keep_context(message)
            raise

    def _end_layer(self, work: Work, result: object, results: list[object], layer: int) -> object:
        """Raises the failure that a layer has returned. Otherwise it returns what the next outer layer gets."""
        if result is not None:
            results.append(result)
        try:
            if self._takes_batches:
                _hand_out(work, result)
            elif has_seen_cancellation(work):
                raise Cancelled
            elif layer:
                with suppress(NeverRan):
                    _checked(result)
                return result
            else:
                _keep_result(work, list(map(_checked, results)))
        finally:
            if not layer:
                for each in results:
                    discard(each)
        return None

    def _coroutine(self, results: list[object], layer: int, message: Job) -> Coroutine[Any, Any, Any]:
        coroutine = self.handle_async(message, results, layer)
        results.append(coroutine)
        return coroutine


async def _awaited(result: Any) -> object:
    """Returns the value that an `async` layer would have returned if it had awaited it."""
    while isinstance(result, Coroutine | asyncio.Future):
        result = await result
    if isinstance(result, Awaitable):  # This is awaited only once, since an ORM's model may give itself again.
        result = await result
    await await_futures(result)
    return result


def _checked(value: object, depth: int = DEPTH_MAX) -> object:
    if isinstance(result := judge(value, depth), BaseException):
        raise result
    return result


def _keep_context(work: Work) -> None:
    """Keeps the context variables of the innermost layer that has failed, for the log of the failure."""
    if isinstance(work, Job) and "context" not in work.__dict__:
        work.__dict__["context"] = contextvars.copy_context()


def _keep_result(job: Job, results: Sequence[object]) -> None:
    if not job.keeps_outcome:
        return
    given = (each for each in reversed(results) if each is not None and not isinstance(each, CoroutineType))
    value = next(given, None)
    if value is not None or "completion" not in job.__dict__:
        job.set_result(value)


def _hand_out(jobs: list[Job], returned: object) -> None:
    """Gives each job of a batch its item of the list that the handler has returned."""
    if (items := _checked(returned, depth=0)) is None:
        if any(map(has_seen_cancellation, jobs)) and not all(map(has_outcome, jobs)):
            raise Cancelled  # The handler may have returned before it came to the other jobs.
        items = [None] * len(jobs)
    expected = f"a batch handler must return None, or a list with a result or error for each of its {len(jobs)} jobs"
    if not isinstance(items, Sequence) or isinstance(items, str | bytes):
        raise TypeError(f"{expected}, not {type(items).__name__}")
    if len(items) != len(jobs):
        raise TypeError(f"{expected}, but its list has {len(items)}")
    for job, item in zip(jobs, items, strict=True):
        outcome = Cancelled() if has_seen_cancellation(job) else judge(item)
        if isinstance(outcome, BaseException):  # `asyncio.gather` returns a `CancelledError` too.
            job.fail(as_failure(outcome))
        elif job.keeps_outcome and job.failure is None:
            _keep_result(job, [outcome])


def _is_async(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
