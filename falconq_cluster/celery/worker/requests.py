"""The one mixin for Celery's requests, whose handlers run in the worker's main process."""

import logging
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import celery
from billiard.einfo import ExceptionInfo
from celery.exceptions import NotRegistered, Reject, Terminated, TimeLimitExceeded, WorkerLostError
from celery.worker.request import Request
from kombu.utils.imports import symbol_by_name

from falconq_cluster.celery.channel import TopicChannel, note_failure
from falconq_cluster.celery.differences import acks_on_failure
from falconq_cluster.celery.outages import keep_through_outages
from falconq_cluster.celery.writer import SETTLEMENTS, handling, settle, write

log = logging.getLogger(__name__)


def adapt_requests(consumer: Any) -> None:
    """Gives each task's requests the mixin, and treats the messages that become no request alike."""
    for task in consumer.app.tasks.values():
        task.Request = _with_mixin(symbol_by_name(task.Request))
    consumer.on_unknown_task = partial(_refuse, consumer.on_unknown_task)
    consumer.on_invalid_task = partial(_refuse, consumer.on_invalid_task)


@cache
def _with_mixin(request: type) -> type:
    return request if issubclass(request, RequestMixin) else type("Request", (RequestMixin, request), {})


def _refuse(handle: Callable[..., Any], body: Any, message: Any, error: Exception) -> None:
    note_failure(message, NotRegistered(*error.args) if type(error) is KeyError else error)
    reject = message.reject_log_error
    message.reject_log_error = lambda *args, **kwargs: settle(message, partial(reject, *args, **kwargs))
    with handling(message):
        handle(body, message, error)


class RequestMixin(Request):
    """Notes why a task has failed, takes over its chord, and lets Celery record its end, in that order."""

    def on_accepted(self, *args: Any, **kwargs: Any) -> None:
        keep_through_outages(self.message)
        super().on_accepted(*args, **kwargs)

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> None:
        error = getattr(exc_info.exception, "exc", None) or exc_info.exception  # A pool adds the traceback.
        has_cause = isinstance(error, Reject) and isinstance(error.reason, BaseException)
        note_failure(self.message, error.reason if has_cause else error, exc_info.traceback)
        with handling(self.message):
            if isinstance(error, WorkerLostError | SystemExit | KeyboardInterrupt):
                _take_over_chord(self)
            elif isinstance(error, MemoryError) and self.task.acks_late:
                # Celery raises this error again without settling the task, which would then end each worker in turn.
                if kwargs.get("return_ok") and acks_on_failure(self.task):
                    self.acknowledge()
                else:
                    self.reject(requeue=False)
            if isinstance(error, SystemExit | KeyboardInterrupt) and celery.VERSION < (5, 7):
                exc_info = _as_lost_process(error, was_ended=self._already_revoked or self._already_cancelled)
            super().on_failure(exc_info, *args, **kwargs)

    def on_timeout(self, soft: bool, timeout: float) -> None:  # noqa: FBT001 (Celery)
        if not soft:
            note_failure(self.message, TimeLimitExceeded(timeout))
        with handling(self.message):
            super().on_timeout(soft, timeout)

    def _announce_revoked(self, *args: Any, **kwargs: Any) -> None:
        with handling(self.message):
            super()._announce_revoked(*args, **kwargs)

    def cancel(self, pool: Any, *args: Any, **kwargs: Any) -> None:
        """Cancels the task, and releases its lease, which a running task would keep after a lost connection."""
        channel = self.message.channel
        is_held = isinstance(channel, TopicChannel) and self.task.acks_late and self.time_start
        if is_held and pool.is_green:
            channel.release(self.message.delivery_tag)  # A greenlet that is killed reports a success.
        with handling(self.message):
            super().cancel(pool, *args, **kwargs)
        if is_held and channel.connection is None:
            channel.release(self.message.delivery_tag)

    def acknowledge(self) -> None:
        may_be_skipped = self.app.conf.worker_deduplicate_successful_tasks and self.delivery_info.get("redelivered")
        if may_be_skipped and self.task.acks_late and not hasattr(self.message, SETTLEMENTS):
            with handling(self.message):
                _take_over_chord(self)
        settle(self.message, super().acknowledge)

    def reject(self, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 (Celery)
        settle(self.message, partial(super().reject, requeue=requeue))


def _as_lost_process(error: BaseException, *, was_ended: bool) -> Any:
    """Billiard 4.3 reports the exit of a pool process as its task's failure, which an older Celery acknowledges.

    `was_ended` says whether the worker itself has ended the process, to revoke or cancel the task.
    """
    kind = Terminated if was_ended else WorkerLostError
    try:
        raise kind(f"Worker exited prematurely: {error!r}.")
    except kind:
        return ExceptionInfo()


def _take_over_chord(request: Request) -> None:
    """Tells a chord of its task whose process has died, perhaps between its SUCCESS and its report.

    Celery takes that state to mean that nothing is left to do. It does so when a process of the pool is lost, and when
    `worker_deduplicate_successful_tasks` skips the redelivered task of a worker that has died as a whole.
    """
    if request.group and request.chord and hasattr(request.task.backend, "take_over_chord"):
        try:
            write(partial(request.task.backend.take_over_chord, request))
        except Exception:  # Celery must still settle the task.
            log.exception("The chord %s may never end, since it was not told of task %s.", request.group, request.id)
