"""All that differs between the supported versions of Celery, which are 5.4 and later."""

import logging
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial, wraps
from multiprocessing.connection import wait
from typing import Any

import celery
import celery.app.utils

from falconq_cluster.celery.secrets import masked

log = logging.getLogger(__name__)

REST_OF_RESULT_S = 5.0
"""A child that has begun to send its result sends the rest within this time, unless it was killed."""


def scheduled_requests() -> Iterable[Any]:
    """Returns the tasks that a worker holds until they are due. Before 5.7, the closing channel releases them."""
    from celery.worker import state  # noqa: PLC0415 (only a worker needs it)

    return getattr(state, "scheduled_requests", ())


def failure_expires(backend: Any) -> float | None:
    """Returns how long a failure is kept. Its setting came with 5.7."""
    given = backend.app.conf.get("result_failure_expires")
    found: float | None = backend.expires if given is None else backend.prepare_expires(given)
    return found


def chord_expires(backend: Any) -> float | None:
    """Returns how long a chord may be idle. Its setting came with 5.7."""
    found: float | None = getattr(backend, "chord_expires", backend.expires)
    return found


def acks_on_failure(task: Any) -> bool:
    """Returns whether a worker acknowledges the task after it has raised. Before 5.7, timeouts share that option."""
    return bool(task.acks_on_failure if celery.VERSION >= (5, 7) else task.acks_on_failure_or_timeout)


def is_exit(error: BaseException) -> bool:
    """Returns whether a task's exception must be recorded as a lost process."""
    if celery.VERSION < (5, 7):
        return not isinstance(error, Exception)  # Its backends can store no other.
    return isinstance(error, SystemExit | KeyboardInterrupt)


def send_body(app: Any, body: Any, results: list[Any]) -> None:
    """Sends a chord's body as Celery does, which from 5.7 on pauses between the retries of that publish."""
    if (retrying := getattr(app.amqp, "_retry_publish", None)) is None:
        body.delay(results)
    else:
        retrying(body.delay, results)


@cache
def end_replacements_with_one_task() -> None:
    """Patches `Task.replace` before Celery 5.7, so that a chain that replaces a chord's task ends with a single task.

    If the chain ended with a group, each task of that group would report to the chord.
    """
    if celery.VERSION >= (5, 7):
        return
    replace = celery.Task.replace

    @wraps(replace)
    def replace_with_one_end(task: Any, sig: Any) -> Any:
        is_of_chord = task.request.chord and hasattr(task.backend, "take_over_chord")
        if is_of_chord and sig.get("subtask_type") == "chain" and sig.tasks and isinstance(sig.tasks[-1], celery.group):
            sig.tasks = [*sig.tasks[:-1], sig.tasks[-1] | task.app.tasks["celery.accumulate"].s(index=0)]
        return replace(task, sig)

    celery.Task.replace = replace_with_one_end


@cache
def mask_addresses_in_reports() -> None:
    """Patches Celery before 5.7 to mask the tokens in `falconq://` URLs without kombu, which fails on several hosts."""
    if (sanitize := getattr(celery.app.utils, "maybe_sanitize_url", None)) is None:
        return  # From 5.7 on, Celery hides them itself.

    def sanitize_any(url: Any, *args: Any, **kwargs: Any) -> Any:
        is_ours = isinstance(url, str) and url.startswith(("falconq://", "falconqs://"))
        return masked(url) if is_ours else sanitize(url, *args, **kwargs)

    celery.app.utils.maybe_sanitize_url = sanitize_any


def keep_running_tasks(pool: Any) -> None:
    """Patches the prefork pool of Celery before 5.7 to keep track of its running tasks after a lost connection.

    The pool would forget them, and their leases would then never end.
    """
    children = getattr(pool, "_pool", None)
    if celery.VERSION >= (5, 7) or not hasattr(children, "_busy_workers"):
        return
    flush, jobs, busy = pool.flush, vars(children)["_cache"], vars(children)["_busy_workers"]

    def flush_unstarted() -> None:
        running = {number: job for number, job in jobs.items() if job.accepted()}
        were_busy = set(busy)
        flush()
        running = {number: job for number, job in running.items() if not job.ready()}
        jobs.update(running)
        busy.update(were_busy & {job._write_to.inqW_fd for job in running.values() if job._write_to})  # noqa: SLF001

    pool.flush = flush_unstarted


def read_results_whole(pool: Any) -> None:
    """Patches the prefork pool of Celery before 5.7 to finish reading a result before it returns to the event loop.

    The pool would forget a half-read result when its event loop ends, and then wait for it forever.
    """
    handler: Any = getattr(getattr(pool, "_pool", None), "_result_handler", None)
    if celery.VERSION >= (5, 7) or (receive := getattr(handler, "_recv_message", None)) is None:
        return

    def receive_whole(add_reader: Any, descriptor: int, callback: Any) -> Iterator[None]:
        for _ in receive(add_reader, descriptor, callback):
            if not wait([descriptor], REST_OF_RESULT_S):
                yield

    handler._recv_message = receive_whole  # noqa: SLF001


def settle_at_once(consumer: Any) -> None:
    """Makes a worker of an older Celery acknowledge tasks immediately when it has no event loop.

    It would otherwise acknowledge only after its next pull, while that pull waits for the acknowledgement.
    """
    if not hasattr(consumer, "call_soon_ack"):
        consumer.create_task_handler = partial(_create_task_handler, consumer, consumer.create_task_handler)


def _create_task_handler(consumer: Any, create: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Creates Celery's task handler.

    Without an event loop, `call_soon` is temporarily replaced by a direct call. The handler captures `call_soon` when
    it is created, and uses it only to acknowledge and to reject.
    """
    if consumer.hub is not None:
        return create(*args, **kwargs)
    consumer.call_soon = _call_now
    try:
        return create(*args, **kwargs)
    finally:
        del consumer.call_soon


def _call_now(settle: Callable[..., object], *args: Any, **kwargs: Any) -> None:
    try:
        settle(*args, **kwargs)
    except Exception:
        log.exception("A task could not be acknowledged or rejected.")
