"""The end of a worker's run: its handlers get time to finish, and every other lease is released."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence

from falconq_cluster.client.workers.leases import PAUSE_S
from falconq_cluster.client.workers.options import STOP_S
from falconq_cluster.client.workers.outcomes import Released
from falconq_cluster.client.workers.plan import EngineView
from falconq_cluster.client.workers.watch import CANCEL_S

log = logging.getLogger("falconq.client")

SETTLE_S = 2.0
"""How long a worker whose `stop_s` is over tries to send its last outcomes."""
FIRST_REPORT_S, REPORT_S = 1.0, 5.0
"""A stopping worker logs what it waits for after `FIRST_REPORT_S`, and then every `REPORT_S`."""


async def finish(
    engine: EngineView, pulls: Sequence[asyncio.Task[None]], keeping: Sequence[asyncio.Task[None]]
) -> None:
    """Lets handlers end, releases the jobs of those that take too long, and waits until everything is settled."""
    engine.host.stop()
    deadline = time.monotonic() + engine.stop_s
    engine.release_waiting()
    engine.wake()
    last_pulls = asyncio.create_task(_end_pulls(engine, pulls, deadline))
    last_pulls.add_done_callback(lambda _: engine.has_moved.set())
    deadline = await _wait_for_jobs(engine, deadline)
    await _end_handlers(engine)
    await engine.wait_until(lambda: last_pulls.done() or engine.is_aborted, math.inf)

    def is_over() -> bool:
        is_settled = engine.is_settled and last_pulls.done() and not engine.forwards
        return is_settled or any(task.done() for task in keeping)

    patience_s = min(deadline + CANCEL_S + SETTLE_S - time.monotonic(), engine.timeout_s + PAUSE_S)
    await engine.wait_until(lambda: is_over() or engine.is_aborted, patience_s - SETTLE_S)
    await engine.wait_until(is_over, SETTLE_S / 2)
    engine.forwards.release_all()
    await engine.wait_until(is_over, SETTLE_S / 2)
    last_pulls.cancel()
    if engine.host.is_supervised and not engine.is_aborted:
        # The supervisor settles the rest once it has killed this process. Until then, the leases must last.
        engine.has_finished = True
        engines = engine.host.engines
        await engine.wait_until(
            lambda: not engine.watch.pending_count or all(each.has_finished for each in engines), math.inf
        )
    elif count := engine.held_count:
        topic = engine.source.topic
        log.warning("%d messages of topic %s were not settled; their leases will expire.", count, topic)


async def _end_pulls(engine: EngineView, pulls: Sequence[asyncio.Task[None]], deadline: float) -> None:
    """Waits for the pulls in progress, because their messages would otherwise be leased to nobody."""
    _, pending = await asyncio.wait(pulls, timeout=engine.plan.options.wait_ms / 1000 + PAUSE_S)
    while pending and time.monotonic() < min(engine.pulls.heard_at + PAUSE_S, deadline + CANCEL_S):
        _, pending = await asyncio.wait(pending, timeout=PAUSE_S / 4)
    for task in pending:
        task.cancel()
    await asyncio.wait(pulls)


async def _wait_for_jobs(engine: EngineView, deadline: float) -> float:
    """Waits for handlers and forwards until the deadline, and returns the deadline.

    If the worker has no `stop_s` and only forwards remain, the deadline is lowered to `STOP_S` from then.
    """
    wait_s = FIRST_REPORT_S
    while not await engine.wait_until(
        lambda: engine.unfinished_count == engine.watch.pending_count or engine.is_aborted,
        min(wait_s, deadline - time.monotonic()),
    ):
        running = engine.runner.running.copy().values()
        if engine.plan.options.stop_s is None and engine.forwards and not running:
            deadline = min(deadline, time.monotonic() + STOP_S)  # Unlike a thread, a forward can be ended safely.
        if (left_s := deadline - time.monotonic()) <= 0:
            break
        if running or engine.forwards:
            limit = "without a limit, which stop_s would set," if left_s == math.inf else f"up to {left_s:.0f} s"
            awaited = engine.watch.described(running) if running else engine.forwards.described()
            text = "The worker of topic %s is stopping, and waits %s for %s."
            log.warning(text, engine.source.topic, limit, awaited)
        wait_s = REPORT_S
    return deadline


async def _end_handlers(engine: EngineView) -> None:
    """Cancels the handlers that still run, and releases their jobs, unless a supervisor must end their work."""
    if running := engine.runner.running.copy().values():
        why = "must end now" if engine.is_aborted else f"has waited for its stop_s of {engine.stop_s:g} s"
        text = "The worker of topic %s %s, and releases what still runs: %s."
        log.warning(text, engine.source.topic, why, engine.watch.described(running))
    for each in running:
        engine.has_interrupted_jobs |= engine.watch.give_up(each, Released())
    if engine.runner.can_cancel or engine.host.is_supervised:
        await engine.wait_until(lambda: not engine.watch.is_patient or engine.is_aborted, CANCEL_S)
    if engine.is_aborted or not engine.host.is_supervised:
        engine.record(engine.watch.take_pending())
    engine.collect()
    engine.wake()
