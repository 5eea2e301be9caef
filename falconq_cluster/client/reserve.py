"""Marks the publishes that complete accepted work.

A limit refuses new work. A publish that an accepted job needs in order to end may go beyond the limit, into a bounded
reserve. The nodes recognise it by the header `Use-Reserve`.

Rules:
- A publish has the header if its call is built inside `use_reserve`. A producer builds its calls when it sends.
- A handler may also publish through a thread or a task that can't be traced to it, which is called a *sender*. Every
  error knows the sender in which it arose. Once a refusal for lack of room has ended a job's try, the worker lends its
  header to that sender, for that topic and while it has running jobs (`Loan`).
- The header names the job's topic and consumer, so that the nodes can tell which consumer waits for room in which
  topic.
- Beyond the reserve, the publish is refused like any other. Its sender keeps its lease, and tries again for as long
  as `workers.leases.is_transient` is true of the error.
"""

import asyncio
import concurrent.futures
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import Context, ContextVar
from functools import cache, partial, wraps
from types import MethodType
from typing import Any
from weakref import WeakValueDictionary

Sender = tuple[str, int, str]
"""A topic, the id of a thread that publishes to it, and the name of the function of its current task, if it has one.

The task itself would not do, because a sender may start a new one for each publish, as `asyncio.wait_for` does.
"""

reserve_headers: ContextVar[Mapping[str, str]] = ContextVar("falconq_reserve_headers", default={})  # noqa: B039
"""The headers that publishes carry in this context. Nobody changes the default."""
published_topic: ContextVar[str] = ContextVar("falconq_published_topic", default="")
"""The topic of this context's latest publish, to which its errors belong."""
sending_thread: ContextVar[int] = ContextVar("falconq_sending_thread", default=0)
"""In a producer's timer, this is the id of the thread whose messages it sends."""


def headers_for(source: tuple[str, str] | None) -> dict[str, str]:
    """Returns the headers for a job of this topic and consumer, or of unknown ones."""
    return {"Use-Reserve": "/".join(source) if source and all(source) else "true"}


class Loan:
    """A worker's header, for the publishes of its handlers that are made in other contexts."""

    def __init__(self, headers: Mapping[str, str], has_running_jobs: Callable[[], bool]) -> None:
        self.headers, self.has_running_jobs = headers, has_running_jobs

    def cover(self, sender: Sender | None) -> None:
        """Covers a sender whose publish was refused, although a job needed it."""
        if sender is not None:
            _loans[sender] = self


_loans = WeakValueDictionary[Sender, Loan]()


def current_sender() -> Sender | None:
    """Returns the sender that runs now, or None in a context that has the header already."""
    if reserve_headers.get():
        return None
    try:
        task = asyncio.current_task()
    except RuntimeError:  # This thread runs no event loop.
        task = None
    function = "" if task is None else getattr(task.get_coro(), "__qualname__", "")
    return published_topic.get(), sending_thread.get() or threading.get_ident(), function


def headers_of_publish(topic: str) -> Mapping[str, str]:
    """Returns the header of a publish that is built now. New work has none."""
    published_topic.set(topic)
    if _loans and (sender := current_sender()) and (loan := _loans.get(sender)) and loan.has_running_jobs():
        return loan.headers
    return reserve_headers.get()


@contextmanager
def use_reserve(source: tuple[str, str] | None = None) -> Iterator[None]:
    """Lets the block's publishes use the reserve. Tasks that it starts inherit this; see also `pass_reserve_on`."""
    token = reserve_headers.set((source is None and reserve_headers.get()) or headers_for(source))
    try:
        yield
    finally:
        reserve_headers.reset(token)


def pass_reserve_on() -> None:
    """Lets new threads, calls in thread pools and greenlets inherit the reserve, as asyncio's tasks do.

    They inherit no other variable, and those that are started without the reserve are left alone.
    """
    _patch_threads()
    if (gevent := sys.modules.get("gevent")) is not None:
        gevent.Greenlet.add_spawn_callback(_pass_to_greenlet)
    if (greenthread := sys.modules.get("eventlet.greenthread")) is not None:
        _patch_eventlet(greenthread)


def _pass_to_greenlet(greenlet: Any) -> None:
    if (headers := reserve_headers.get()) and greenlet.gr_context is None:
        greenlet.gr_context = Context()
        greenlet.gr_context.run(reserve_headers.set, headers)


@cache
def _patch_eventlet(greenthread: Any) -> None:
    """Wraps both places that make greenlets, because eventlet has no callback for that."""
    init, spawn_n = greenthread.GreenThread.__init__, greenthread._spawn_n  # noqa: SLF001

    def init_greenlet(greenlet: Any, *args: Any, **kwargs: Any) -> None:
        init(greenlet, *args, **kwargs)
        _pass_to_greenlet(greenlet)

    def spawn_greenlet(*args: Any) -> tuple[Any, Any]:
        timer, greenlet = spawn_n(*args)
        _pass_to_greenlet(greenlet)
        return timer, greenlet

    greenthread.GreenThread.__init__, greenthread._spawn_n = init_greenlet, spawn_greenlet  # noqa: SLF001


@cache
def _patch_threads() -> None:
    start = threading.Thread.start
    submit: Callable[..., Any] = concurrent.futures.ThreadPoolExecutor.submit

    @wraps(start)
    def start_thread(thread: Any) -> None:
        if headers := reserve_headers.get():
            # It must be a bound method, because Sentry calls its function with the thread.
            thread.run = MethodType(partial(_run_thread, run=thread.run, headers=headers), thread)
        start(thread)

    @wraps(submit)
    def submit_call(pool: Any, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        headers = reserve_headers.get()
        # Another interpreter could not import this package.
        if not headers or isinstance(pool, getattr(concurrent.futures, "InterpreterPoolExecutor", ())):
            return submit(pool, function, *args, **kwargs)
        # Only the call inherits the reserve. A thread that the pool starts for it will also serve other callers.
        return _call_with({}, submit, pool, partial(_call_with, headers, function), *args, **kwargs)

    threading.Thread.start = start_thread  # type: ignore[method-assign,assignment]
    concurrent.futures.ThreadPoolExecutor.submit = submit_call  # type: ignore[method-assign]


def _run_thread(thread: threading.Thread, run: Callable[[], None], headers: Mapping[str, str]) -> None:
    vars(thread).pop("run", None)  # It is a reference cycle.
    _call_with(headers, run)


def _call_with(headers: Mapping[str, str], function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    token = reserve_headers.set(headers)
    try:
        return function(*args, **kwargs)
    finally:
        reserve_headers.reset(token)
