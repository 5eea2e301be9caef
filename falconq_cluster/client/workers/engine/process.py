"""Runs the engines of workers in a thread of their own, and connects them with the application and its signals.

A worker that handles signals, and has no supervisor, is responsible for the end of its process. So it ends the process
itself after a second signal, and when work that it has given up could keep the process alive: `asyncio.run` waits for
every task, and Python for the threads of every pool.
"""

import asyncio
import contextvars
import os
import signal
import sys
import threading
import time
from collections.abc import Coroutine, Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, NoReturn

from falconq_cluster.client.log import log
from falconq_cluster.client.workers.engine.engine import Engine
from falconq_cluster.client.workers.engine.host import Host
from falconq_cluster.client.workers.engine.isolation import PROCESS
from falconq_cluster.client.workers.engine.signals import StopSignals, handling

LAST_CHANCE_S = 0.8
"""How long abandoned `async` handlers may still take to end before their process does."""
EXIT_S = 4.0
"""How long a program gets to exit by itself if handlers' work still runs after its worker got stuck or a signal."""
POLL_S = 0.25
"""How often the waiting main thread wakes, since Python runs a signal's handler only while that thread is awake."""


async def run_engines(host: Host[Engine], signals: Iterable[signal.Signals] = ()) -> None:
    """Runs the engines until all have ended. The end of one stops the others, and so does a cancellation.

    Raises: the first error of an engine.
    """
    engines, numbers, handler = host.engines, tuple(signals), StopSignals(host.stop, host.abort)
    ended: Future[BaseException | None] = Future()
    ended.set_running_or_notify_cancel()

    async def run_all() -> BaseException | None:
        accompanying = asyncio.create_task(host.accompany())
        tasks = [asyncio.create_task(engine.run()) for engine in engines]
        await asyncio.wait([*tasks, accompanying], return_when=asyncio.FIRST_COMPLETED)
        host.stop()
        errors = await asyncio.gather(*tasks, return_exceptions=True)
        if not accompanying.cancel():
            errors.append(accompanying.exception())
        if handler.second is not None:
            _exit(128 + handler.second)
        return next(filter(None, errors), None)

    def work() -> None:
        try:
            with PROCESS.running([engine.isolation for engine in engines]):
                error = _run(run_all())
        except BaseException as raised:  # noqa: BLE001 (the application's thread raises it)
            error = raised
        for engine in engines:
            engine.ended.set_result(None)
        host.run_ended(error)
        ended.set_result(error)
        if numbers and not host.is_supervised:
            _exit_if_stuck(engines, is_ending=handler.has_come or any(engine.is_stuck for engine in engines))

    with handling(numbers, handler):
        in_context = contextvars.copy_context().run
        threading.Thread(target=in_context, args=(work,), name="falconq-worker", daemon=True).start()
        waiting = asyncio.wrap_future(ended)
        try:
            await _until_done(waiting)
        except asyncio.CancelledError:
            host.stop()
            await _until_done(waiting)
            raise
        finally:
            host.abort()  # This matters only after a second cancellation, or Ctrl-C in a loop without a handler.
            waiting.cancel()
    if (error := ended.result()) is not None:
        raise error


async def _until_done(future: asyncio.Future[BaseException | None]) -> None:
    while not future.done():
        await asyncio.wait([future], timeout=POLL_S)


def _run[T](work: Coroutine[Any, Any, T]) -> T:
    """Works like `asyncio.run`. Under gevent, whose threads are greenlets, it uses the loop that already runs."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        loop = None
    return asyncio.run(work) if loop is None else asyncio.run_coroutine_threadsafe(work, loop).result()


def _exit_if_stuck(engines: Sequence[Engine], *, is_ending: bool) -> None:
    def has_tasks() -> bool:
        return any(engine.has_abandoned_tasks for engine in engines)

    def has_work() -> bool:
        return any(engine.has_abandoned_work for engine in engines)

    if has_tasks():
        time.sleep(LAST_CHANCE_S)
    if has_tasks():
        log.error("The process exits, because async handlers block its event loop or ignore their cancellation.")
        _exit(1)
    if is_ending and has_work():
        time.sleep(EXIT_S)
        if has_work():
            log.error("The process exits, because the work of handlers that were given up would keep it alive.")
            _exit(1)


def flush_output() -> None:
    """Writes what the standard streams have buffered, without waiting for a stuck handler that holds one."""

    def flush() -> None:
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()

    flushing = threading.Thread(target=flush, daemon=True)
    flushing.start()
    flushing.join(POLL_S)


def _exit(code: int) -> NoReturn:
    """Ends the process without waiting for anything that a stuck handler may hold."""
    try:
        flush_output()
        _kill_pools()
    finally:
        os._exit(code)


def _kill_pools() -> None:
    """Kills the processes that an ordinary exit would end. They would go on with released jobs, and then never exit."""
    if (multiprocessing := sys.modules.get("multiprocessing")) is None:
        return
    processes = [each for each in multiprocessing.active_children() if each.daemon]
    for thread in threading.enumerate():
        if type(thread).__module__ == "concurrent.futures.process":  # No public function lists the executors.
            processes += getattr(thread, "processes", {}).values()
    for each in processes:
        each.kill()
