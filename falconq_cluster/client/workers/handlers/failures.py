"""Logs a handler's exception in the job's context, and turns it into an outcome that holds none of its frames.

An exception holds its frames, and they hold the handler's variables, such as a database session with its locks.
"""

import contextvars
import gc
import inspect
import time
import traceback
from contextlib import suppress

from falconq_cluster.client.log import log
from falconq_cluster.client.reserve import Loan
from falconq_cluster.client.workers.handlers.decoding import UnfitMessage
from falconq_cluster.client.workers.job import Job, Work, jobs_of
from falconq_cluster.client.workers.leasing.outcomes import (
    CHOSEN_OUTCOMES,
    REASON_CHARS_MAX,
    Cancelled,
    Exited,
    Failed,
    Released,
    RetryLater,
    detached,
    refusal_for_room,
)
from falconq_cluster.client.workers.leasing.settings import Settings
from falconq_cluster.common.text import printable

_UNLOGGED = (*CHOSEN_OUTCOMES, Failed)
_STRAY = "The job was not cancelled, so this is a failure. To end a job without a retry, raise RejectMessage."
COLLECTION_SHARE = 0.01
"""The garbage collections that follow failed jobs take at most this part of the time."""


class Sweeper:
    """Runs the garbage collector soon after a job has failed.

    A database session that the handler left open is often in a reference cycle, which an idle process would never free.
    """

    def __init__(self) -> None:
        self.is_due = False
        self._next_at = 0.0

    def sweep(self) -> None:
        if self.is_due and gc.isenabled() and (started_at := time.monotonic()) >= self._next_at:
            self.is_due, cpu_s = False, time.thread_time()
            gc.collect()
            self._next_at = started_at + (time.thread_time() - cpu_s) / COLLECTION_SHARE


def conclude(topic: str, settings: Settings, loan: Loan, work: Work, raised: Exception | None) -> BaseException | None:
    """Logs the errors that a handler has raised or passed to `Job.fail`, and frees their frames.

    Returns the outcome for the `raised` exception, or None if the handler has raised none.
    """
    if isinstance(raised, Cancelled) and any(job.is_cancelled for job in jobs_of(work)):
        _clear_frames(raised)
        conclude(topic, settings, loan, work, None)
        return Released()  # This ends a cancelled job, and costs the others of its batch no try.
    errors: dict[int, tuple[Exception, Job]] = {}  # The jobs of a batch may share an error.
    for job in sorted(jobs_of(work), key=lambda job: job.is_cancelled):
        if (error := job.__dict__.get("failure", raised)) is not None:
            errors.setdefault(id(error), (error, job))
    for error, job in errors.values():
        if isinstance(error, Cancelled) and not job.is_cancelled and _STRAY not in getattr(error, "__notes__", ()):
            error.add_note(_STRAY)
    outcome = None if raised is None else detached(raised)
    for error, job in errors.values():
        # Log in the context saved at the failure. Middleware has since reset variables that error trackers show.
        context = job.__dict__.pop("context", None) or contextvars.copy_context()
        number, most = job.delivery_count - (job.crashes.lost_count if job.crashes else 0), settings.deliveries_max(job)
        is_last_retry = isinstance(error, RetryLater) and 0 < most <= number
        delivery = f"delivery {number}" + (f" of {most}" if most else "")
        delivery += ", so it becomes a dead letter" if 0 < most <= number else ""
        if refusal := refusal_for_room(error):
            loan.cover(refusal._sender)  # noqa: SLF001
            text = "The handler of topic %s found no room for message %s, so it will run again, which costs no try: %s"
            # The traceback shows any other error that the refusal has led to, or has hidden.
            is_plain = error is refusal and refusal.__context__ is None
            context.run(log.warning, text, topic, job.id, refusal, exc_info=None if is_plain else error)
        elif isinstance(error, Exited) and not job.is_cancelled:
            context.run(log.error, "Message %s of topic %s becomes a dead letter: %s", job.id, topic, error)
        elif isinstance(error, UnfitMessage):
            # The traceback is left out, because Pydantic's error quotes the message.
            reason = printable(str(error)[:REASON_CHARS_MAX])  # It may name the message's keys and values.
            context.run(log.error, "Message %s of topic %s failed in %s: %s", job.id, topic, delivery, reason)
        elif (is_last_retry or not isinstance(error, _UNLOGGED)) and not job.is_cancelled:
            text = "The handler of topic %s failed for message %s in %s."
            write = log.warning if is_last_retry else log.error
            context.run(write, text, topic, job.id, delivery, exc_info=error)
    for error, _ in errors.values():
        _clear_frames(error)
    return outcome


def _clear_frames(error: BaseException) -> None:
    """Frees the variables even if a cycle or the application still refers to the exception."""
    seen: set[int] = set()
    errors: list[BaseException | None] = [error]
    while errors:
        if (each := errors.pop()) is None or id(each) in seen:
            continue
        seen.add(id(each))
        errors += [each.__cause__, each.__context__, *(each.exceptions if isinstance(each, BaseExceptionGroup) else ())]
        for frame, _ in traceback.walk_tb(each.__traceback__):
            # Clearing would close a coroutine that has caught the error and goes on, such as a connection's reader.
            if not frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
                with suppress(RuntimeError):  # The frame still runs.
                    frame.clear()
