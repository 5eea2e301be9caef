"""Notices in a worker's main process that a chord's task has died, perhaps before it had told its chord.

Celery stores a task's SUCCESS first, so that the body finds all tasks ready. But it then takes that state to mean that
nothing is left to do, and acknowledges the task without calling the backend. It does so when a process of the pool is
lost, and when `worker_deduplicate_successful_tasks` skips the redelivered task of a worker that has died as a whole.
"""

from __future__ import annotations

import logging
from typing import Any

from celery import signals
from celery.exceptions import WorkerLostError

from falconq_cluster.celery.failures import error_in

log = logging.getLogger(__name__)


def watch_tasks() -> None:
    """Watches the chord tasks that this process receives from now on. A repeated call changes nothing."""
    signals.task_received.connect(_watch)


def _watch(request: Any, **_: Any) -> None:
    """Makes this `celery.worker.request.Request` call the backend in both cases, before Celery acknowledges it."""
    if not (request.group and request.chord and hasattr(request.task.backend, "take_over_chord")):
        return
    from falconq_cluster.celery.records import recorder  # noqa: PLC0415 (it imports Celery's worker)

    handle_failure, handle_success = request.on_failure, request.on_success

    def try_to_take_over() -> None:
        try:
            request.task.backend.take_over_chord(request)
        except Exception:  # Celery must still settle the task.
            log.exception("The chord %s may never end, since it was not told of task %s.", request.group, request.id)

    def on_failure(exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(error_in(exc_info), WorkerLostError | SystemExit | KeyboardInterrupt):
            recorder().run(request.message, try_to_take_over)
        return handle_failure(exc_info, *args, **kwargs)

    def on_success(outcome: Any, **kwargs: Any) -> Any:
        has_failed, *_ = outcome
        if not has_failed:
            recorder().run(request.message, try_to_take_over)
        return handle_success(outcome, **kwargs)

    request.on_failure = on_failure
    if request.app.conf.worker_deduplicate_successful_tasks and request.delivery_info.get("redelivered"):
        request.on_success = on_success
