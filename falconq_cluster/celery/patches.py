"""Each patch of Celery and kombu, and each private name of theirs that this package uses.

A worker checks the table when it starts, because a patch whose target was renamed would fail silently.
"""

import inspect
import logging
from typing import Any

import celery
from kombu.utils.imports import symbol_by_name

log = logging.getLogger(__name__)

ALL, BEFORE_5_7, FROM_5_7 = ((0,), (99,)), ((0,), (5, 7)), ((5, 7), (99,))
"""The first version of Celery for which a patch applies, and the first for which it no longer does."""
REQUEST, CONSUMER = "celery.worker.request:Request", "celery.worker.consumer:Consumer"
CHILDREN, JOB = "celery.concurrency.asynpool:AsynPool", "billiard.pool:ApplyResult"
CHANNEL, BACKEND = "kombu.transport.virtual:Channel", "celery.backends.base:KeyValueStoreBackend"

PATCHES = (
    (REQUEST, "on_failure on_timeout _announce_revoked", ALL, "Their writes must not block the event loop."),
    (REQUEST, "acknowledge reject", ALL, "A task is settled only after its end is stored."),
    (REQUEST, "on_accepted cancel", ALL, "A running task keeps its lease through a lost connection."),
    (REQUEST, "._apply_result", ALL, "A shutdown releases the tasks that the pool has not started."),
    (REQUEST, "_already_revoked", ALL, "The end of a revoked task's process is no crash."),
    (REQUEST, "_already_cancelled", ALL, "Neither is that of a cancelled task."),
    (REQUEST, "_context", ALL, "A task that will not run again is recorded as failed."),
    (CONSUMER, "on_unknown_task on_invalid_task", ALL, "The dead letter gets its reason."),
    (CONSUMER, "connection_for_read", ALL, "A worker's connection goes on without a queue that is down."),
    (CONSUMER, "on_ready", ALL, "The writer needs its timer again after a lost connection."),
    (CONSUMER, "create_task_handler call_soon", BEFORE_5_7, "Without an event loop, an ack would wait for a pull."),
    ("celery.worker.consumer:Mingle", "sync compatible_transports", ALL, "A new worker learns of revoked tasks."),
    ("kombu.pidbox:Node", "handlers reply", ALL, "`revoke` must not block, and no reply may show a token."),
    ("celery.concurrency.base:BasePool", "apply_async", ALL, "A task's requests wait for the cluster."),
    ("celery.concurrency.base:BasePool", "on_stop", ALL, "A warm shutdown waits for the writer."),
    ("celery.concurrency.thread:TaskPool", "on_apply", ALL, "A shutdown cancels tasks that wait for a thread."),
    ("kombu.pools:ProducerPool", "acquire", ALL, "Under gevent, that wait is left out of a time limit."),
    (CHILDREN, "_on_soft_timeout _on_hard_timeout ._tref_for_id", ALL, "A time limit leaves out a task's waits."),
    (CHILDREN, "._cache _process_by_pid", ALL, "That needs the task's process."),
    (JOB, "._worker_pid ._time_accepted ._soft_timeout ._timeout", ALL, "That needs the task's start and limits."),
    ("celery.concurrency.prefork:TaskPool", "_pool", ALL, "It leads to the pool of processes."),
    (CHILDREN, "flush ._busy_workers ._write_to", BEFORE_5_7, "After a lost connection, it forgets running tasks."),
    (CHILDREN, "_track_child_process ._sentinel_poll", ALL, "A reconnect fails on a process that has ended."),
    (CHILDREN, "._result_handler", BEFORE_5_7, "It leads to the reader of results."),
    ("celery.concurrency.asynpool:ResultHandler", "_recv_message", BEFORE_5_7, "A shutdown loses a half-read result."),
    ("celery:Task", "signature_from_request", ALL, "A late RETRY must not hide the end of that retry."),
    ("celery:Task", "replace", BEFORE_5_7, "Each task of a replacing group would report to the chord."),
    ("celery.app.amqp:AMQP", "_retry_publish", FROM_5_7, "A chord's body is sent with Celery's own pauses."),
    ("celery.app.utils", "maybe_sanitize_url", BEFORE_5_7, "Reports fail on an address with several hosts."),
    (BACKEND, "_store_result _forget _get_result_meta _filter_ready _ensure_not_eager", ALL, "We subclass it."),
    (BACKEND, "._cache", ALL, "It has the results that were read."),
    (CHANNEL, "_new_queue _has_queue ._queue_bind _size _purge _get _restore", ALL, "We override these."),
    (CHANNEL, "._consumers ._active_queues _inplace_augment_message _get_message_priority", ALL, "We subclass it."),
    ("kombu.transport.virtual:QoS", "._delivered ._dirty", ALL, "It has the messages that a lost connection releases."),
    ("kombu.transport.virtual:Transport", "._callbacks ._avail_channels", ALL, "We subclass it."),
    ("kombu:Connection", "._collect", ALL, "It calls the transport's method of that name after a failure or a fork."),
)
"""Each row has a class or a module, its names, the versions and the reason. worker/batches.py adapts an add-on."""


def has_name(target: Any, name: str) -> bool:
    """Returns whether the target has this attribute. A leading dot marks one of instances, which a method uses."""
    methods = (each.__code__ for _, each in inspect.getmembers_static(target, inspect.isfunction))
    return (
        any(name[1:] in each.co_names + each.co_consts for each in methods) if name[0] == "." else hasattr(target, name)
    )


def require_patched_names() -> None:
    """Ends a worker whose Celery lacks a name. Celery would only log an ordinary exception of a signal's receiver."""
    for target, names, (first, end), _ in PATCHES:
        for name in names.split() if first <= celery.VERSION < end else ():
            if not has_name(symbol_by_name(target, default=object), name):
                text = "This FalconQ needs %s.%s, which Celery %s lacks. Upgrade FalconQ, or install an earlier Celery."
                log.critical(text, target.replace(":", "."), name, celery.__version__)
                raise SystemExit(1)
