"""The one mixin for Celery's requests, whose handlers run in the worker's main process."""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

from billiard.common import human_status
from celery.concurrency.solo import TaskPool as SoloPool
from celery.exceptions import NotRegistered, Reject, Terminated, TimeLimitExceeded, WorkerLostError
from celery.worker.request import Request
from kombu.utils.imports import symbol_by_name

from falconq_cluster.celery.differences import acks_on_failure, is_exit
from falconq_cluster.celery.transport.channel import OUTCOME, TopicChannel, TopicMessage, note_failure
from falconq_cluster.celery.transport.outages import keep_through_outages
from falconq_cluster.celery.transport.writer import SETTLEMENTS, handling, settle
from falconq_cluster.celery.worker.crashes import count_kill, is_kill
from falconq_cluster.celery.worker.failures import error_of, lost_worker, record_failure, take_over_chord
from falconq_cluster.celery.worker.pools import is_terminating
from falconq_cluster.client.workers.leasing.outcomes import Released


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
    """Notes why a task has failed, takes over its chord, and lets Celery record its end, in that order.

    Celery requeues every task whose process has ended, and records nothing for a task that it requeues. So while it
    handles a failure, its wish to requeue is only noted, and `_requeue_or_end` then decides.
    """

    _is_failing = _wants_requeue = False

    def on_accepted(self, *args: Any, **kwargs: Any) -> None:
        keep_through_outages(self.message)
        if isinstance(self.message, TopicMessage) and self.task.acks_late:
            self.message.channel.qos.note_start(self.message.delivery_tag)
        super().on_accepted(*args, **kwargs)

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> None:
        was_ended = self._already_revoked or self._already_cancelled
        error = error_of(exc_info)
        if isinstance(error, Terminated) and not was_ended:
            exc_info = _without_revocation(error, is_raised_by_task=bool(kwargs.get("return_ok")))
            error = error_of(exc_info)
        has_cause = isinstance(error, Reject) and isinstance(error.reason, BaseException)
        note_failure(self.message, error.reason if has_cause else error, exc_info.traceback)
        with handling(self.message):
            if isinstance(error, WorkerLostError | SystemExit | KeyboardInterrupt):
                take_over_chord(self)
            elif isinstance(error, MemoryError) and self.task.acks_late:
                # Celery raises this error again without settling the task, which would then end each worker in turn.
                if kwargs.get("return_ok") and acks_on_failure(self.task):
                    self.acknowledge()
                else:
                    self.reject(requeue=False)
            if is_exit(error):  # Billiard 4.3 reports an exit as the task's exception.
                kind = Terminated if was_ended else WorkerLostError
                exc_info = lost_worker(f"Worker exited prematurely: {error!r}.", kind)
            is_ours = isinstance(self.message, TopicMessage)  # Otherwise only the result backend is FalconQ.
            self._is_failing = is_ours and not was_ended and isinstance(error_of(exc_info), WorkerLostError | Reject)
            try:
                super().on_failure(exc_info, *args, **kwargs)
            finally:
                self._is_failing = False
            if self._wants_requeue and not self.acknowledged:
                _requeue_or_end(self, exc_info, is_killed=is_kill(error) and not kwargs.get("return_ok"))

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
        if is_held and isinstance(pool, SoloPool):
            return  # That pool can't cancel, and its error would be raised inside the task, which would then fail.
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
                take_over_chord(self)
        settle(self.message, super().acknowledge)

    def reject(self, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 (Celery)
        if requeue and self._is_failing:
            self._wants_requeue = True
        else:
            settle(self.message, partial(super().reject, requeue=requeue))


def _without_revocation(error: Terminated, *, is_raised_by_task: bool) -> Any:
    """Returns the true failure of a task that nobody has revoked, and that Celery would announce as revoked.

    Billiard reports the death of a process as `Terminated` if it has ever survived the revocation of another task.
    """
    if is_raised_by_task:
        return lost_worker(repr(error), RuntimeError)
    return lost_worker(f"Worker exited prematurely: {human_status(-error.args[0])}.")


def _requeue_or_end(request: Request, exc_info: Any, *, is_killed: bool) -> None:
    message = request.message
    if is_terminating() or (is_killed and message.channel.is_stopping):
        setattr(message, OUTCOME, Released())  # A deployment is no fault of the task.
    elif is_killed:
        count_kill(request, exc_info)
    elif not isinstance(error_of(exc_info), Reject):  # The task's own exit is an ordinary failure.
        record_failure(request, exc_info)
        if acks_on_failure(request.task):
            request.acknowledge()
        else:
            request.reject(requeue=False)
        return
    elif message.is_last_try:
        record_failure(request, exc_info)
    request.reject(requeue=True)
