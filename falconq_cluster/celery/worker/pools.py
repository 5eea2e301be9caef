"""Runs each task of a Celery pool as an `AcceptedTask`, whose time limits exclude time spent waiting for the cluster.

Two pools have time limits. With gevent, a timer of our own replaces Celery's. With prefork, the main process has the
timers, so each child keeps its clock in a small file, and a timer that has fired reads that before it acts.
"""

import atexit
import logging
import math
import os
import struct
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

from billiard.einfo import ExceptionInfo
from celery.concurrency.prefork import TaskPool as PreforkPool
from celery.concurrency.thread import TaskPool as ThreadPool
from celery.exceptions import WorkerShutdown, WorkerTerminate
from celery.utils.log import current_process_index
from celery.worker import state
from kombu.asynchronous import get_event_loop

from falconq_cluster.celery.transport.outages import keep_through_outages
from falconq_cluster.celery.worker.failures import lost_worker
from falconq_cluster.client.workers.leasing.leases import Source
from falconq_cluster.tasks.accepted import AcceptedTask, left_s, processing, running_task
from falconq_cluster.tasks.leases import source_of_lease

log = logging.getLogger(__name__)

CLOCK = struct.Struct("dd")
"""A child's record in the clock file.

It has the task's start time plus the time waited so far, and the start of the current wait. The latter is `inf` while
the task is not waiting, and `-inf` once it has finished.
"""
RECHECK_S = 0.1
"""How often a time limit that is due is checked while its task waits."""
NEVER_S = 1e9


def is_terminating() -> bool:
    """Returns whether a cold shutdown has begun. Celery keeps an exit code there, which may be 0."""
    return state.should_terminate is not None and state.should_terminate is not False


class PoolTask(AcceptedTask):
    """A task in a pool. `clock_path` is the file of the prefork pool's clocks."""

    def __init__(self, name: str, source: Source | None, shared: list[Source], clock_path: str | None) -> None:
        super().__init__(name, source, shared)
        self.started_at, self._clock_path = time.monotonic(), clock_path

    def adjust_time_limit(self) -> None:
        if not self.has_ended:  # One of its threads may outlive it, and the record is then another task's.
            self.write_clock(self.waiting_since)

    def write_clock(self, waiting_since: float) -> None:
        if self._clock_path is not None:
            record = CLOCK.pack(self.started_at + self.waited_s, waiting_since)
            with suppress(OSError):  # The limits then count the waits too.
                os.pwrite(_descriptor_of(self._clock_path), record, CLOCK.size * current_process_index(0))

    def raise_if_abandoned(self) -> None:
        """Ends the task's wait with `WorkerTerminate` during a cold shutdown.

        Celery itself can't end a thread, and would acknowledge the task of a greenlet that it has killed.
        """
        if is_terminating():
            raise WorkerTerminate(state.should_terminate)


def run_task(
    name: str,
    source: Source | None,
    shared: list[Source],
    clock_path: str | None,
    green_limit_s: float | None,
    target: Callable[..., Any],
    /,
    *args: Any,
) -> Any:
    """The function that the pool runs, in any of its processes, threads or greenlets."""
    task = PoolTask(name, source, shared, clock_path)
    task.write_clock(math.inf)
    with processing(task), _green_time_limit(task, green_limit_s) if green_limit_s else nullcontext():
        result = target(*args)
    # Mark the task as finished, so that no time limit fires. After an outage, the main process may run its timers
    # before it reads the results.
    task.write_clock(-math.inf)
    return result


def adapt_pool(pool: Any) -> None:
    """Makes the pool run tasks through `run_task`. It affects only the task strategies that Celery creates later."""
    apply_async, clocks = pool.apply_async, _PreforkClocks(pool)
    is_gevent = pool.is_green and hasattr(pool, "timeout")

    def apply(target: Callable[..., Any], args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        request: Any = getattr(options.get("accept_callback"), "__self__", None)
        if not hasattr(request, "message"):
            return apply_async(target, args, kwargs, **options)
        if isinstance(pool, ThreadPool):
            keep_through_outages(request.message)  # It runs even if the connection is lost before a thread is free.
        if limit_s := (options.get("timeout") or pool.timeout) if is_gevent else None:
            on_timeout = options["timeout_callback"]
            options |= {"timeout": NEVER_S, "timeout_callback": lambda soft, _: on_timeout(soft, limit_s)}
            _leave_out_waits_for_producers(request.app.producer_pool)
        source = source_of_lease(request.message.delivery_tag)
        shared = [] if source is None else request.message.channel.shared_sources()
        run = partial(run_task, request.id, source, shared, clocks.path_for(options), limit_s, target)
        if request.task.acks_late and not isinstance(pool, PreforkPool):
            run = partial(_run_and_report_error, options["error_callback"], run)
            options["callback"] = partial(_report_end, options["callback"], options["error_callback"])
        return apply_async(run, args, kwargs, **options)

    pool.apply_async = apply


def _run_and_report_error(on_failure: Callable[[Any], None], run: Callable[..., Any], *args: Any) -> Any:
    """Reports an error outside the task's function, such as that of a result backend which can't store the failure.

    Only the prefork pool does so itself. In the others, the task would keep its lease and its place for ever.
    """
    try:
        return run(*args)
    except Exception:
        on_failure(ExceptionInfo())
        raise
    except (WorkerShutdown, WorkerTerminate) as error:
        if not is_terminating():  # The task has raised it itself, and would end each worker in turn.
            on_failure(lost_worker(repr(error)))
        raise


def _report_end(on_success: Callable[[Any], None], on_failure: Callable[[Any], None], result: Any) -> None:
    """Reports a task that has called `sys.exit` or was cancelled as lost. Celery would fail to read that result."""
    (on_failure if isinstance(result, ExceptionInfo) else on_success)(result)


@contextmanager
def _green_time_limit(task: PoolTask, limit_s: float) -> Iterator[None]:
    import gevent  # type: ignore[import-untyped]  # noqa: PLC0415 (it is optional)

    greenlet, loop = gevent.getcurrent(), gevent.get_hub().loop
    timer = loop.timer(limit_s)

    def check() -> None:
        nonlocal timer
        timer.close()
        if (rest_s := task.left_s(task.started_at + limit_s)) <= 0:
            greenlet.throw(gevent.Timeout(limit_s))
        else:
            timer = loop.timer(RECHECK_S if math.isinf(rest_s) else rest_s)
            timer.start(check)

    timer.start(check, update=True)
    try:
        yield
    finally:
        timer.close()


def _leave_out_waits_for_producers(producers: Any) -> None:
    """Excludes the wait for a pooled producer from a task's time limit.

    Greenlets share a few producers, so most of them wait for a producer that is itself waiting for the cluster.
    """
    if "acquire" in vars(producers):
        return
    acquire = producers.acquire

    def acquire_waiting(*args: Any, **kwargs: Any) -> Any:
        task = running_task()
        with nullcontext() if task is None else task.waiting():
            return acquire(*args, **kwargs)

    producers.acquire = acquire_waiting


class _PreforkClocks:
    """The main process's side of the clocks. The file has one record for each index of a child."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._path: str | None = None
        self._has_failed = False

    def path_for(self, options: dict[str, Any]) -> str | None:
        """Returns the file, or None if a task with these options needs none."""
        children = getattr(self._pool, "_pool", None)
        has_limit = any(
            each.get(name) for each in (options, self._pool.options) for name in ("timeout", "soft_timeout")
        )
        if not has_limit or not hasattr(children, "_on_hard_timeout") or self._has_failed:
            return None
        if self._path is None:
            for name in ("_on_soft_timeout", "_on_hard_timeout"):
                setattr(children, name, partial(self._on_timeout, children, getattr(children, name)))
        if self._path is None or not Path(self._path).exists():  # Systems remove old temporary files.
            try:
                descriptor, self._path = tempfile.mkstemp(prefix="falconq-clocks-")
            except OSError as error:
                log.warning("Time limits will count the time for which tasks wait for the cluster: %s", error)
                self._has_failed = True
                return None
            os.close(descriptor)
            atexit.register(_remove, self._path, os.getpid())
        return self._path

    def _on_timeout(self, children: Any, handle: Callable[..., None], job_id: int, *soft_args: Any) -> None:
        """Calls Celery's handler, or sets the timer again. Only the soft limit's handler has further arguments."""
        job = children._cache.get(job_id)  # noqa: SLF001 (Celery has no public way to put off a limit)
        rest_s = 0.0 if job is None else self._left_s(children, job, is_soft=bool(soft_args))
        if rest_s <= 0:
            handle(job_id, *soft_args)
            return
        again = partial(self._on_timeout, children, handle, job_id, *soft_args)
        children._tref_for_id[job_id] = get_event_loop().call_later(RECHECK_S if math.isinf(rest_s) else rest_s, again)  # noqa: SLF001

    def _left_s(self, children: Any, job: Any, *, is_soft: bool) -> float:
        child, _ = children._process_by_pid(job._worker_pid)  # noqa: SLF001
        if child is None or self._path is None:
            return 0.0
        try:
            record = os.pread(_descriptor_of(self._path), CLOCK.size, CLOCK.size * child.index)
            started_at, waiting_since = CLOCK.unpack(record)
        except OSError, struct.error:
            return 0.0
        if started_at < job._time_accepted:  # noqa: SLF001
            return 0.0  # The record is that of an earlier task.
        return left_s(started_at + (job._soft_timeout if is_soft else job._timeout), waiting_since)  # noqa: SLF001


@cache
def _descriptor_of(path: str) -> int:
    return os.open(path, os.O_RDWR)


def _remove(path: str, owner_pid: int) -> None:
    if os.getpid() == owner_pid:
        Path(path).unlink(missing_ok=True)
