"""Lets the writes of a worker's main process wait for the cluster, while its event loop goes on.

Celery's *handlers* in that process record the end of a task that was revoked, rejected, killed or timed out. They run
errbacks and signals, so they stay in Celery's thread, which has the application's context and connections, and forks.
What they `write` goes to one other thread, in order. That thread runs only FalconQ's code, and hands back whatever may
reach the application's, such as a serializer or a chord's errback.

A handler waits briefly for each write. So while the cluster is healthy, it behaves as if there were no other thread.
"""

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any

from falconq_cluster.celery.transport.outages import Action, Unavailable, briefly, keep_through_outages
from falconq_cluster.client.reserve import use_reserve
from falconq_cluster.tasks.accepted import AcceptedTask, processing
from falconq_cluster.tasks.leases import source_of_lease

log = logging.getLogger(__name__)

INLINE_S = 1.0
"""A handler waits this long for a read, and for a write unless an earlier one is still waiting."""
SETTLEMENTS = "falconq_settlements"
"""While a handler runs, this attribute of its message has the acknowledgements and rejections that it has made."""
THREAD_NAME = "falconq-writer"
POLL_S = 0.05
"""While writes wait, the loop looks this often for a call that is handed back."""


@dataclass(slots=True, eq=False)
class _Job:
    """A write for a task's message, or a call that such a write hands back."""

    message: Any
    run: Action
    is_awaited: bool = False
    is_done: bool = False
    result: Any = None
    error: BaseException | None = None
    writes: deque[_Job] = field(default_factory=deque)
    """The writes that a call makes. They are done before the write that has handed it back goes on."""


_scope: ContextVar[tuple[Any, deque[_Job]] | None] = ContextVar("falconq_handler", default=None)
"""The message of the handler that runs now, and the queue for its writes."""


class Writer:
    """The thread, with a queue of writes that the worker's prefetch limit bounds."""

    def __init__(self) -> None:
        self.writes: deque[_Job] = deque()
        self.timer: Any = None
        """The worker's timer, which runs its callbacks in Celery's thread."""
        self._alarm: object = None
        self.has_failed_read = False
        """Whether a handler's read has failed since the last write has ended."""
        self._calls: deque[_Job] = deque()
        self._changed = threading.Condition()
        """Its lock is reentrant, because Celery cancels tasks in a signal handler."""
        work = partial(Context().run, self._work, self.writes, lambda: False)
        threading.Thread(target=work, name=THREAD_NAME, daemon=True).start()

    def add(self, message: Any, queue: deque[_Job], action: Action) -> None:
        """Runs the action behind those in the queue. It raises the action's error if it has waited for it."""
        keep_through_outages(message)
        with self._changed:
            queue.append(job := _Job(message, action, is_awaited=not queue))
            self._changed.notify_all()
        try:
            self.serve(lambda: job.is_done or not job.is_awaited, INLINE_S)
        finally:
            with self._changed:
                job.is_awaited = job.is_awaited and job.is_done
            self.look_again()
        if job.is_awaited and job.error is not None:
            raise job.error

    def serve(self, is_over: Callable[[], bool], seconds: float) -> None:
        """Runs the calls that are handed back, for this long or until the function returns True."""
        until = time.monotonic() + seconds
        while (left_s := until - time.monotonic()) > 0:
            with self._changed:
                if not self._changed.wait_for(lambda: self._calls or is_over(), left_s) or is_over():
                    return
                call = self._calls.popleft()
            with _handler(call.message, call.writes):
                self._run(call)

    def look_again(self) -> None:
        """Makes the loop serve calls for as long as writes wait. A lost connection clears its timer."""
        if self.writes and self.timer is not None:
            self._alarm = object()  # An earlier one is not cancelled, because gevent would kill its running callback.
            self.timer.call_after(POLL_S, self._on_alarm, (self._alarm,))

    def _on_alarm(self, alarm: object) -> None:
        self.serve(lambda: not self.writes, POLL_S if self._calls else 0)
        if alarm is self._alarm:
            self.look_again()

    def hand_back(self, function: Action) -> Any:
        """Runs the function in Celery's thread, and its writes in this one. Raises the errors of both."""
        with self._changed:
            self._calls.append(call := _Job(self.writes[0].message, function))
            self._changed.notify_all()
        error = self._work(call.writes, lambda: call.is_done) or call.error
        if error is not None:
            raise error
        return call.result

    def _work(self, queue: deque[_Job], is_over: Callable[[], bool]) -> BaseException | None:
        """Runs writes until the queue is empty and the function returns True. Returns an error that nobody has got."""
        error = None
        while True:
            with self._changed:
                self._changed.wait_for(lambda: queue or is_over())
                if not queue:
                    return error
                job = queue[0]
            name = str((job.message.headers or {}).get("id", "unknown"))
            with processing(AcceptedTask(name, source_of_lease(job.message.delivery_tag))):
                self._run(job, queue)
            if job.error is not None and not job.is_awaited:
                log.error("The end of task %s could not be recorded.", name, exc_info=(error := job.error))

    def _run(self, job: _Job, queue: deque[_Job] | None = None) -> None:
        try:
            job.result = job.run()
        except BaseException as error:  # noqa: BLE001 (the other thread raises it)
            job.error = error
        with self._changed:
            job.is_done = True
            if queue is not None:
                queue.popleft()
                self.has_failed_read = False
            self._changed.notify_all()


def writer() -> Writer:
    """Returns the writer of this process."""
    return _writer_of(os.getpid())


@cache
def _writer_of(_pid: int) -> Writer:
    return Writer()


@contextmanager
def _handler(message: Any, queue: deque[_Job]) -> Iterator[None]:
    token = _scope.set((message, queue))
    try:
        with briefly(INLINE_S), use_reserve(source_of_lease(message.delivery_tag)):
            yield
    finally:
        _scope.reset(token)


@contextmanager
def handling(message: Any) -> Iterator[None]:
    """Makes the block a handler of this message, whose settlements wait for the block's end and for its writes.

    Celery settles some tasks before it records their outcomes, which a shutdown in between would lose.
    """
    if hasattr(message, SETTLEMENTS):  # One handler has called another.
        yield
        return
    setattr(message, SETTLEMENTS, settlements := list[Action]())
    try:
        with _handler(message, writer().writes):
            yield
    finally:
        delattr(message, SETTLEMENTS)
        for each in settlements:
            settle(message, each)


def settle(message: Any, action: Action) -> None:
    """Acknowledges or rejects the message by this action, once its handlers and their writes have ended."""
    if hasattr(message, SETTLEMENTS):
        getattr(message, SETTLEMENTS).append(action)
    elif any(each.message is message for each in list(writer().writes)):
        writer().add(message, writer().writes, partial(in_celerys_thread, action))
    else:
        action()


def write(action: Action) -> None:
    """Runs an action that makes requests. In a handler, this may return before the action has ended."""
    if (scope := _scope.get()) is None:
        action()
    else:
        writer().add(*scope, action)


def read[T](action: Callable[[], T]) -> T | None:
    """Returns the action's result. During an outage, a handler gets None, because an error would skip its errbacks."""
    if _scope.get() is None:
        return action()
    if not (writer().has_failed_read and writer().writes):
        try:
            return action()
        except Unavailable:
            writer().has_failed_read = True
    return None


def in_celerys_thread[T](function: Callable[[], T]) -> T:
    """Runs a function that may reach the application's code. Only the writer's thread has to hand it back."""
    if threading.current_thread().name != THREAD_NAME:
        return function()
    result: T = writer().hand_back(function)
    return result
