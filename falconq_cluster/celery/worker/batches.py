"""Makes the tasks of celery-batches follow the same rule as all others when a worker loses its connection.

A task that the pool will finish keeps its lease. Any other is released, and must then not start in this worker. That
library has a buffer which Celery does not clear, and it does not tell its requests when they start.
"""

import sys
from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

from celery.concurrency.prefork import TaskPool as PreforkPool

from falconq_cluster.celery.transport.outages import keep_through_outages


def adapt_batches(consumer: Any) -> None:
    """Adapts the application's batch tasks, if it has any."""
    batches = getattr(sys.modules.get("celery_batches"), "Batches", ())
    for task in consumer.app.tasks.values():
        if isinstance(task, batches):
            task.flush = partial(_flush, consumer.pool, task, task.flush)
            task.start_strategy = partial(_start_strategy, task, task.start_strategy)


def _start_strategy(task: Any, start: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Lets the next request start a new timer for incomplete batches, because a lost connection may end the old one."""
    if (timer := vars(task).get("_tref")) is not None:
        timer.cancel()
        vars(task)["_tref"] = None
    return start(*args, **kwargs)


def _flush(pool: Any, task: Any, flush: Callable[..., Any], requests: Sequence[Any]) -> Any:
    held = [each for each in requests if each.message.channel.connection is not None]
    if not held:
        return None
    if not isinstance(pool, PreforkPool):  # Only that pool drops its waiting batches with the connection.
        _keep(held)
        return flush(held)

    def apply(*args: Any, accept_callback: Callable[..., None], **options: Any) -> Any:
        def on_accepted(*details: Any) -> None:
            _keep(held)
            accept_callback(*details)

        options.setdefault("error_callback", partial(_fail, held))
        return pool.apply_async(*args, accept_callback=on_accepted, **options)

    vars(task)["_pool"] = SimpleNamespace(apply_async=apply)
    try:
        return flush(held)
    finally:
        vars(task)["_pool"] = pool


def _fail(requests: Sequence[Any], exc_info: Any) -> None:
    """Settles a batch whose process was killed. The library settles only a batch that returns."""
    for each in requests:
        if each.task.acks_late:
            each.on_failure(exc_info)


def _keep(requests: Sequence[Any]) -> None:
    for each in requests:
        keep_through_outages(each.message)
