"""Tells the channel why a Celery worker rejects a task, because kombu's `reject` has no argument for that."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any

from celery import bootsteps
from celery.exceptions import NotRegistered, Reject, TimeLimitExceeded
from kombu.utils.imports import symbol_by_name

from falconq_cluster.celery.channel import note_failure


class ReportFailures(bootsteps.Step):
    """A step of the worker's consumer. It adapts the consumer and the tasks before any message arrives."""

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        mix_into_requests(consumer.app, _ReportingRequest)
        consumer.on_unknown_task = partial(_on_unknown_task, consumer.on_unknown_task)
        consumer.on_invalid_task = partial(_on_invalid_task, consumer.on_invalid_task)


def mix_into_requests(app: Any, mixin: type) -> None:
    """Gives each task a class of requests that has the mixin."""
    for task in app.tasks.values():
        task.Request = _with_mixin(symbol_by_name(task.Request), mixin)


def error_in(exc_info: Any) -> BaseException:
    """Returns the exception of an `ExceptionInfo`. A pool wraps it with its traceback."""
    error: BaseException = getattr(exc_info.exception, "exc", None) or exc_info.exception
    return error


class _ReportingRequest:
    """A mixin for `celery.worker.request.Request`, whose hooks run in the worker's main process."""

    message: Any

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        error = error_in(exc_info)
        if isinstance(error, Reject) and isinstance(error.reason, BaseException):
            error = error.reason
        note_failure(self.message, error, exc_info.traceback)
        return super().on_failure(exc_info, *args, **kwargs)  # type: ignore[misc]

    def on_timeout(self, soft: bool, timeout: float) -> Any:  # noqa: FBT001 (Celery)
        if not soft:
            note_failure(self.message, TimeLimitExceeded(timeout))
        return super().on_timeout(soft, timeout)  # type: ignore[misc]


@cache
def _with_mixin(request: type, mixin: type) -> type:
    return request if issubclass(request, mixin) else type("Request", (mixin, request), {})


def _on_unknown_task(handle: Callable[..., Any], body: Any, message: Any, error: KeyError) -> Any:
    note_failure(message, NotRegistered(*error.args))
    return handle(body, message, error)


def _on_invalid_task(handle: Callable[..., Any], body: Any, message: Any, error: Exception) -> Any:
    note_failure(message, error)
    return handle(body, message, error)
