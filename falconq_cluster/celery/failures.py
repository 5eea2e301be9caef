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
        for task in consumer.app.tasks.values():
            task.Request = _reporting(symbol_by_name(task.Request))
        consumer.on_unknown_task = partial(_on_unknown_task, consumer.on_unknown_task)
        consumer.on_invalid_task = partial(_on_invalid_task, consumer.on_invalid_task)


class _ReportingRequest:
    """A mixin for `celery.worker.request.Request`, whose hooks run in the worker's main process."""

    message: Any

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        error = getattr(exc_info.exception, "exc", None) or exc_info.exception  # A pool wraps it with its traceback.
        is_wrapper = isinstance(error, Reject) and isinstance(error.reason, BaseException)
        note_failure(self.message, error.reason if is_wrapper else error, exc_info.traceback)
        return super().on_failure(exc_info, *args, **kwargs)  # type: ignore[misc]

    def on_timeout(self, soft: bool, timeout: float) -> Any:  # noqa: FBT001 (Celery)
        if not soft:
            note_failure(self.message, TimeLimitExceeded(timeout))
        return super().on_timeout(soft, timeout)  # type: ignore[misc]


@cache
def _reporting(request: type) -> type:
    return request if issubclass(request, _ReportingRequest) else type("Request", (_ReportingRequest, request), {})


def _on_unknown_task(handle: Callable[..., Any], body: Any, message: Any, error: KeyError) -> Any:
    note_failure(message, NotRegistered(*error.args))
    return handle(body, message, error)


def _on_invalid_task(handle: Callable[..., Any], body: Any, message: Any, error: Exception) -> Any:
    note_failure(message, error)
    return handle(body, message, error)
