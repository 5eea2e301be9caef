"""Runs tasks in a child of `manage.py falconq_worker`, each in a thread, and sends Django's signals."""

import json
import logging
import math
import os
import socket
import sys
import time
import traceback
from functools import partial
from typing import Any

from django.db import close_old_connections
from django.utils import timezone

from falconq_cluster.client import Job, NoResult, Postpone, RejectMessage, RetryLater, Worker
from falconq_cluster.client.tracebacks import describe, traceback_of
from falconq_cluster.client.workers.handlers.returns import result_of
from falconq_cluster.client.workers.job import lose_result
from falconq_cluster.client.workers.leasing.outcomes import (
    EXIT_REASON,
    Failed,
    Rejected,
    is_clean_exit,
    refusal_for_room,
)
from falconq_cluster.tasks.accepted import AcceptedTask, processing
from falconq_cluster.tasks.django import results
from falconq_cluster.tasks.django.api import base, signals, task_backends
from falconq_cluster.tasks.django.backend import Backend
from falconq_cluster.tasks.django.results import Call, Result, Status

log = logging.getLogger("falconq.client")

VARIABLE = "DJANGO_FALCONQ_WORKER"
"""The command passes the backend's alias, the queues, the workers' options and `--app-dir` in this, as JSON."""
WAIT_SHARE = 0.8
"""A task waits for the cluster only within this share of its time limit."""
POSTPONE_S = 1.0


class _OutOfTime(BaseException):
    """Ends a task that can't wait for the cluster any longer. The task's own `except Exception` does not catch it."""


class _RunningTask(AcceptedTask):
    """A task that stops waiting for the cluster before its time limit, so that it can be postponed.

    The supervisor's time limit can't be extended, and reaching it would count as a failure.
    """

    def __init__(self, name: str, time_limit_s: float) -> None:
        super().__init__(name)
        self.gives_up_at = time.monotonic() + WAIT_SHARE * time_limit_s

    def raise_if_abandoned(self) -> None:
        if time.monotonic() >= self.gives_up_at:
            raise _OutOfTime


def make_workers() -> list[Worker[Call]]:
    """Returns a worker for each queue."""
    alias, queue_names, options, app_dir = json.loads(os.environ[VARIABLE])
    if app_dir:
        sys.path.insert(0, app_dir)
    backend, workers = task_backends[alias], []
    for name in queue_names:
        workers.append(worker := backend.client.worker(*backend.source(name), message_type=Call, **options))
        worker.handler(partial(_handle, backend, name, options.get("time_limit_s", math.inf)))
    return workers


def _handle(backend: Backend, queue_name: str, time_limit_s: float, job: Job[Call]) -> Any:
    with processing(_RunningTask(job.job_id, time_limit_s)):
        value = _run(backend, queue_name, time_limit_s, job)
    job.set_progress(results.sealed(job.message))
    if isinstance(value, NoResult):
        lose_result(job, str(value))
        return None
    return value


def _run(backend: Backend, queue_name: str, time_limit_s: float, job: Job[Call]) -> Any:
    deadline, result = time.monotonic() + time_limit_s, None

    def finish(result: Result, **fields: Any) -> None:
        if time.monotonic() < deadline:  # After that the delivery has failed, whatever the task does.
            results.update(result, finished_at=timezone.now(), **fields)
            # The task's work is done, so an error of a receiver must not change its outcome.
            signals.task_finished.send_robust(type(backend), task_result=result)

    close_old_connections()
    try:
        result = _started(job.message.load(queue_name, backend.alias), job)
        signals.task_started.send(type(backend), task_result=result)
        context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
        value = result_of(result.task.call(*context, *result.args, **result.kwargs))
    except Postpone, RetryLater:
        raise
    except _OutOfTime:
        log.warning("Job %s will run again, because it has waited for the cluster until its time limit.", job.id)
        raise Postpone(POSTPONE_S) from None
    except BaseException as error:
        if refusal_for_room(error):  # It comes from the task's own client, and costs no attempt in any worker.
            raise
        text, frames = results.error_text(error), traceback_of(error)
        attempt = job.delivery_count - (job.crashes.lost_count if job.crashes else 0)
        if has_exited := is_clean_exit(error):
            text = f"{results.class_path(error)}: {EXIT_REASON}"
        is_final = attempt >= backend.config.max_attempts or isinstance(error, RejectMessage) or has_exited
        if is_final and result is not None:
            whole = "".join(traceback.format_exception(error))
            errors = [base.TaskError(exception_class_path=results.class_path(error), traceback=whole)]
            finish(result, status=Status.FAILED, errors=errors)  # Django's own receiver logs the exception.
        else:
            log.exception("The task %s failed in attempt %d of job %s.", job.message.task, job.delivery_count, job.id)
        raise (Rejected(text, frames) if is_final else Failed(text, traceback=frames)) from None
    else:
        value = _stored(value)
        finish(result, status=Status.SUCCESSFUL, _return_value=value)
        return value
    finally:
        close_old_connections()


def _stored(value: object) -> Any:
    """Returns a task's return value as it will arrive, or the `NoResult` that reading it will raise."""
    try:
        return results.as_json(value)
    except Exception as error:  # noqa: BLE001 (the work is done, whatever the value's own code raises)
        return NoResult(f"the result could not be sent: {describe(error)}")


def _started(task: Any, job: Job[Call]) -> Result:
    result, now = results.new_result(task, job.message, job.job_id), timezone.now()
    worker_ids = results.worker_ids(job.delivery_count, socket.gethostname(), os.getpid())
    results.update(result, status=Status.RUNNING, started_at=now, last_attempted_at=now, worker_ids=worker_ids)
    return result
