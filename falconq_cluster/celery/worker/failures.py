"""Tells Celery of the end of a task whose process could not do so."""

import logging
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import signals
from celery.exceptions import WorkerLostError
from celery.worker.request import Request
from kombu.utils.encoding import safe_repr

from falconq_cluster.celery.transport.writer import write

log = logging.getLogger(__name__)


def lost_worker(text: str, kind: type[Exception] = WorkerLostError) -> Any:
    """Returns the failure that Celery's handlers expect for a task whose process has ended."""
    try:
        raise kind(text)
    except kind:
        return ExceptionInfo()


def error_of(exc_info: Any) -> Any:
    """Returns the exception without the wrapper in which a pool adds its traceback."""
    return getattr(exc_info.exception, "exc", None) or exc_info.exception


def record_failure(request: Request, exc_info: Any) -> None:
    """Does what Celery does for a lost task that it does not requeue. That runs the errbacks, and ends a chord."""
    task, error, traceback = request.task, error_of(exc_info), exc_info.traceback
    context = request._context  # noqa: SLF001 (it has the errbacks, the chain and the chord)
    log.error("Task %s[%s] has failed, and will not run again: %r", request.name, request.id, error)
    try:
        task.backend.mark_as_failure(request.id, error, request=context, store_result=request.store_errors)
    except Exception:  # The task must still be settled. Celery before 5.7 passes on the error of an errback.
        log.exception("The failure of task %s could not be recorded.", request.id)
    details = {"task_id": request.id, "args": request.args, "kwargs": request.kwargs, "einfo": exc_info}
    task.request_stack.push(context)
    try:
        signals.task_failure.send(sender=task, exception=error, traceback=traceback, **details)
    finally:
        task.request_stack.pop()
    request.send_event("task-failed", exception=safe_repr(error), traceback=traceback)


def take_over_chord(request: Request) -> None:
    """Tells a chord of its task whose process has died, perhaps between its SUCCESS and its report.

    Celery takes that state to mean that nothing is left to do. It does so when a process of the pool is lost, and when
    `worker_deduplicate_successful_tasks` skips the redelivered task of a worker that has died as a whole.
    """
    if request.group and request.chord and hasattr(request.task.backend, "take_over_chord"):
        try:
            write(partial(request.task.backend.take_over_chord, request))
        except Exception:  # Celery must still settle the task.
            log.exception("The chord %s may never end, since it was not told of task %s.", request.group, request.id)
