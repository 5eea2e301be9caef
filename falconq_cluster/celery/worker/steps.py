"""The boot steps that adapt a worker."""

import logging
from collections import ChainMap
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import bootsteps, signals
from celery.concurrency.thread import TaskPool as ThreadPool
from celery.worker import state
from celery.worker.consumer.control import Control
from celery.worker.consumer.mingle import Mingle

from falconq_cluster.celery.acknowledgement import acknowledge_late
from falconq_cluster.celery.differences import (
    keep_running_tasks,
    read_results_whole,
    scheduled_requests,
    settle_at_once,
)
from falconq_cluster.celery.patches import require_patched_names
from falconq_cluster.celery.secrets import without_tokens
from falconq_cluster.celery.transport.channel import DECLARE_S, EVENT_S
from falconq_cluster.celery.transport.outages import Unavailable, briefly
from falconq_cluster.celery.transport.session import OF_WORKER, SCREEN, WITHOUT_BUFFER
from falconq_cluster.celery.transport.writer import POLL_S, writer
from falconq_cluster.celery.worker.batches import adapt_batches
from falconq_cluster.celery.worker.crashes import screen
from falconq_cluster.celery.worker.pools import adapt_pool, is_terminating
from falconq_cluster.celery.worker.requests import adapt_requests
from falconq_cluster.client.reserve import use_reserve
from falconq_cluster.tasks.leases import LeaseKeeper, close_detached_keepers

log = logging.getLogger(__name__)


def prepare(worker: Any) -> None:
    """Adapts a worker that uses this transport, before its boot steps are created."""
    require_patched_names()
    acknowledge_late(worker.app)
    worker.app.steps["worker"].add(ReleasePrefetched)
    worker.app.steps["consumer"].add(AdaptConsumer)
    signals.worker_shutdown.connect(lambda **_: close_detached_keepers(), weak=False)
    if worker.app.conf.worker_enable_remote_control:
        # Mingle is how a new worker learns which tasks are revoked.
        Mingle.compatible_transports.add("falconq")


class AdaptConsumer(bootsteps.Step):
    """Lets a worker start and go on while some of its topics are unavailable, and finish what it has accepted."""

    requires = (Mingle, Control)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        settle_at_once(consumer)
        adapt_batches(consumer)
        consumer.connection_for_read = partial(_connect_for_worker, consumer, consumer.connection_for_read)

    def create(self, consumer: Any) -> None:
        for step in consumer.steps:
            if isinstance(step, Mingle):
                step.sync = partial(_mingle_briefly, step.sync)
        adapt_consumer(consumer)


def adapt_consumer(consumer: Any) -> bool:
    """Makes tasks and handlers wait while the cluster is full or down. Returns False if that has been done before."""
    pool = consumer.pool
    if pool is None or "apply_async" in vars(pool):
        return False
    require_patched_names()
    adapt_pool(pool)
    adapt_requests(consumer)
    LeaseKeeper.acks_early = not all(task.acks_late for task in consumer.app.tasks.values())
    writer().timer, pool.on_stop = consumer.timer, partial(_stop_after_writes, pool.on_stop)
    consumer.on_ready = partial(_on_ready, consumer.on_ready)
    for step in consumer.steps:
        if isinstance(step, Control):
            node = step.box.node
            node.handlers = ChainMap({"revoke": partial(_revoke_briefly, node.handlers)}, node.handlers)
            node.reply = partial(_reply_without_tokens, node.reply)
    return True


def _on_ready(on_ready: Callable[[], None]) -> None:
    writer().look_again()
    on_ready()


def _stop_after_writes(stop: Callable[[], None]) -> None:
    stop()
    while writer().writes and not is_terminating():  # A cold shutdown calls this in a signal handler.
        writer().serve(lambda: not writer().writes, POLL_S)


def _reply_without_tokens(reply: Callable[..., Any], data: Any, *args: Any, **kwargs: Any) -> Any:
    """Removes tokens from each reply to a control command, since Flower and any reader of its topic may see it."""
    return reply(without_tokens(data), *args, **kwargs)


def _revoke_briefly(handlers: Any, *args: Any, **kwargs: Any) -> Any:
    """Runs the `revoke` command with a short timeout, because it writes task states in the event loop.

    If a write fails, that state is written when its task is delivered.
    """
    with briefly(EVENT_S), use_reserve():
        return handlers["revoke"](*args, **kwargs)


def _connect_for_worker(consumer: Any, connect: Any, *args: Any, **kwargs: Any) -> Any:
    connection = connect(*args, **kwargs)
    setattr(connection, OF_WORKER, True)
    setattr(connection, SCREEN, partial(screen, consumer))
    setattr(connection, WITHOUT_BUFFER, consumer.prefetch_multiplier == 1)
    return connection


def _mingle_briefly(sync: Any, consumer: Any) -> None:
    try:
        with briefly(DECLARE_S):
            sync(consumer)
    except Unavailable as error:
        log.warning("The worker starts without asking the others for revoked tasks: %s", error)


class ReleasePrefetched(bootsteps.StartStopStep):
    """Hands the tasks that have not started to other workers when a shutdown begins.

    Celery would hold them until the running tasks have finished.
    """

    requires = ("celery.worker.components:Pool",)

    def start(self, worker: Any) -> None:
        self._worker = worker
        signals.worker_shutting_down.connect(self._stop_consuming)
        keep_running_tasks(worker.pool)
        read_results_whole(worker.pool)
        skip_ended_processes(worker.pool)
        if isinstance(worker.pool, ThreadPool):
            _keep_futures_reachable(worker.pool)

    def close(self, worker: Any) -> None:
        """Celery calls this after its event loop has ended, and before it forgets the prefetched tasks."""
        self._stop_consuming()
        buckets = [bucket for bucket in worker.consumer.task_buckets.values() if bucket]
        rate_limited = [request for bucket in buckets for request, _ in bucket.contents]
        for request in {*state.reserved_requests, *scheduled_requests(), *rate_limited}:
            if _withdraw(request):
                request.message.channel.release(request.message.delivery_tag)
        channel = getattr(worker.consumer.task_consumer, "channel", None)
        if channel is not None and (suspect := channel.suspect) is not None and not suspect.has_begun:
            channel.release(suspect.message.delivery_tag)

    def _stop_consuming(self, **_: Any) -> None:
        """This runs in the signal handler, since a task may be blocking the loop of a solo, gevent or eventlet pool."""
        consumer = getattr(self._worker.consumer, "task_consumer", None)
        if consumer is not None:
            consumer.channel.stop_consuming()


def skip_ended_processes(pool: Any) -> None:
    """Patches the prefork pool to reconnect although it has yet to replace a process that has ended.

    The pool would try to watch that process again, and the error would end the worker.
    """
    children: Any = getattr(pool, "_pool", None)
    if (track := getattr(children, "_track_child_process", None)) is None:
        return

    def track_unless_ended(process: Any, hub: Any) -> None:
        if getattr(process, "_sentinel_poll", 0) is not None:
            track(process, hub)

    children._track_child_process = track_unless_ended  # noqa: SLF001


def _keep_futures_reachable(pool: Any) -> None:
    """A request refers to the result of `on_apply` only weakly, so the result must live as long as its future."""
    on_apply = pool.on_apply

    def apply(*args: Any, **kwargs: Any) -> Any:
        result = on_apply(*args, **kwargs)
        result.f.add_done_callback(lambda _: result)
        return result

    pool.on_apply = apply


def _withdraw(request: Any) -> bool:
    """Returns whether the task has not started and never will. One that waits for a thread is cancelled."""
    if request.time_start is not None:
        return False
    if request._apply_result is None:  # noqa: SLF001 (Celery has no public way to tell that the pool has not got it)
        return True
    future = getattr(request._apply_result(), "f", None)  # noqa: SLF001
    return future is not None and bool(future.cancel())
