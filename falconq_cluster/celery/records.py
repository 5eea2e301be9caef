"""Keeps the writes of a worker's main process out of its event loop.

The main process records the end of a task that was revoked, rejected, killed or timed out, and sends its errbacks.
Those writes may have to wait, and meanwhile the loop must send heartbeats, answer commands and enforce time limits. So
one thread runs these handlers of Celery in order, and a task is acknowledged or rejected only after its handlers.

The loop waits briefly for each handler. So while the cluster is healthy, no handler runs concurrently with the loop.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from celery.backends.rpc import RPCBackend
from celery.exceptions import Reject, Terminated, WorkerLostError
from celery.worker import state

from falconq_cluster.celery.channel import TopicChannel, keep_through_outages
from falconq_cluster.celery.failures import error_in
from falconq_cluster.tasks.accepted import AcceptedTask, processing
from falconq_cluster.tasks.leases import source_of_lease

log = logging.getLogger(__name__)

INLINE_S = 1.0
"""The loop waits this long for a handler, unless an earlier one is still running."""
POLL_S = 0.1
PENDING = "falconq_pending_count"
"""The attribute of a kombu message that counts its handlers which have not ended."""


@dataclass(slots=True)
class _Record:
    message: Any
    handle: Callable[[], object]
    is_awaited: bool = False
    error: BaseException | None = None


class Recorder:
    """A queue of handlers, which is bounded by the worker's prefetch limit, and its thread."""

    def __init__(self) -> None:
        self._records: deque[_Record] = deque()
        self._changed = threading.Condition()
        """Its lock is reentrant, because Celery cancels tasks in a signal handler."""
        self._thread = threading.Thread(target=self._run, name="falconq-records", daemon=True)
        self._thread.start()

    @property
    def is_running_handler(self) -> bool:
        return threading.current_thread() is self._thread

    def run(self, message: Any, handle: Callable[[], object]) -> None:
        """Runs the handler behind all earlier ones. It raises the handler's error if it has waited for it."""
        keep_through_outages(message)
        with self._changed:
            record = _Record(message, handle, is_awaited=not self._records)
            setattr(message, PENDING, pending_count(message) + 1)
            self._records.append(record)
            self._changed.notify_all()
            if record.is_awaited:
                self._changed.wait_for(lambda: not self._records, INLINE_S)
                record.is_awaited = False
        if record.error is not None:
            raise record.error

    def drain(self, is_over: Callable[[], bool] = lambda: False) -> None:
        """Waits until all handlers have ended, or until the function returns True."""
        with self._changed:
            while self._records and not is_over():
                self._changed.wait(POLL_S)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._records)
            self._handle(self._records[0])

    def _handle(self, record: _Record) -> None:
        error, name = None, "unknown"
        with suppress(KeyError, TypeError):
            name = record.message.headers["id"]
        try:
            with processing(AcceptedTask(name, source_of_lease(record.message.delivery_tag))):
                record.handle()
        except BaseException as raised:  # noqa: BLE001 (it is raised in the loop, or logged)
            error = raised
        with self._changed:
            if record.is_awaited:
                record.error = error
            elif error is not None:
                log.error("The end of task %s could not be recorded.", name, exc_info=error)
            setattr(record.message, PENDING, pending_count(record.message) - 1)
            self._records.popleft()
            self._changed.notify_all()


def pending_count(message: Any) -> int:
    count: int = vars(message).get(PENDING, 0)
    return count


def recorder() -> Recorder:
    """Returns the recorder of this process."""
    return _recorder_of(os.getpid())


@cache
def _recorder_of(_pid: int) -> Recorder:
    return Recorder()


class RecordingRequest:
    """A mixin for `celery.worker.request.Request`, whose handlers run in the worker's main process."""

    message: Any
    task: Any
    errbacks: Any
    chord: Any
    time_start: float | None

    def on_accepted(self, *args: Any, **kwargs: Any) -> Any:
        keep_through_outages(self.message)
        return super().on_accepted(*args, **kwargs)  # type: ignore[misc]

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> None:
        handle = partial(super().on_failure, exc_info, *args, **kwargs)  # type: ignore[misc]
        if kwargs.get("return_ok") and not isinstance(error_in(exc_info), Reject | Terminated | WorkerLostError):
            handle()  # The pool has recorded it.
        else:
            self._record(handle)

    def on_timeout(self, soft: bool, timeout: float) -> None:  # noqa: FBT001 (Celery)
        handle = partial(super().on_timeout, soft, timeout)  # type: ignore[misc]
        if soft:
            handle()
        else:
            self._record(handle)

    def _announce_revoked(self, *args: Any, **kwargs: Any) -> None:
        self._record(partial(super()._announce_revoked, *args, **kwargs))  # type: ignore[misc]

    def _announce_cancelled(self, *args: Any, **kwargs: Any) -> None:
        handle = partial(super()._announce_cancelled, *args, **kwargs)  # type: ignore[misc]
        if self.task.acks_late:
            handle()
        else:
            self._record(handle)

    def cancel(self, pool: Any, *args: Any, **kwargs: Any) -> None:
        """Cancels the task, and releases its lease where Celery would not.

        Celery relies on the closing connection to requeue the task, but here a running task keeps its lease after the
        connection is lost.
        """
        channel = self.message.channel
        is_held = isinstance(channel, TopicChannel) and self.task.acks_late and self.time_start
        if is_held and pool.is_green:
            channel.release(self.message.delivery_tag)  # A greenlet that is killed reports a success.
        super().cancel(pool, *args, **kwargs)  # type: ignore[misc]
        if is_held and channel.connection is None:
            channel.release(self.message.delivery_tag)

    def acknowledge(self) -> None:
        self._settle(super().acknowledge)  # type: ignore[misc]

    def reject(self, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 (Celery)
        self._settle(partial(super().reject, requeue=requeue))  # type: ignore[misc]

    def _settle(self, settle: Callable[[], None]) -> None:
        """Acknowledges or rejects the task, but only after its pending handlers have run.

        Celery settles some tasks before it records their outcomes, which a shutdown in between would lose.
        """
        if pending_count(self.message):
            recorder().run(self.message, settle)
        else:
            settle()

    def _record(self, handle: Callable[[], None]) -> None:
        if self._may_write() and not recorder().is_running_handler:
            state.task_ready(self)  # Otherwise `revoke` could kill its process, which may have another task by then.
            recorder().run(self.message, handle)
        else:
            handle()

    def _may_write(self) -> bool:
        """Returns whether this task's handlers may write to the cluster, and so must run in the recorder's thread.

        The handlers of other tasks stay in the loop's thread, because a database connection may be bound to it.
        """
        has_follow_ups = self.errbacks or self.chord or getattr(self.task, "retry_on_worker_lost", False)
        return bool(has_follow_ups or uses_cluster(self.task.backend))


def uses_cluster(backend: Any) -> bool:
    """Returns whether this is FalconQ's result backend, or `rpc://`, which sends results through the broker."""
    return hasattr(backend, "take_over_chord") or isinstance(backend, RPCBackend)
