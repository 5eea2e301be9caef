"""The end of a worker's run: its handlers get time to finish, and every other lease is released."""

import asyncio
import math
import time
from collections.abc import Sequence

from falconq_cluster.client.log import log
from falconq_cluster.client.workers.engine.dispatcher import Dispatcher
from falconq_cluster.client.workers.engine.keeper import Keeper
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.engine.puller import Puller
from falconq_cluster.client.workers.handlers.watch import CANCEL_S
from falconq_cluster.client.workers.leasing.leases import PAUSE_S
from falconq_cluster.client.workers.leasing.outcomes import Released
from falconq_cluster.client.workers.options import STOP_S

SETTLE_S = 2.0
"""How long a worker whose `stop_s` is over tries to send its last outcomes."""
FIRST_REPORT_S, REPORT_S = 1.0, 5.0
"""A stopping worker logs what it waits for after `FIRST_REPORT_S`, and then every `REPORT_S`."""


class Stopping:
    """The end of one run."""

    def __init__(self, state: RunState, keeper: Keeper, dispatcher: Dispatcher, puller: Puller) -> None:
        self._state, self._keeper, self._dispatcher, self._puller = state, keeper, dispatcher, puller
        # A thread can't be cancelled, so giving up on it cuts its job off at any point, without cleaning up.
        default_s = STOP_S if dispatcher.runner.can_cancel or state.host.is_supervised else math.inf
        self.stop_s = default_s if state.options.stop_s is None else state.options.stop_s
        self.has_interrupted_jobs = False
        """Whether it has given up a running job."""

    async def finish(self, pulls: Sequence[asyncio.Task[None]], keeping: Sequence[asyncio.Task[None]]) -> None:
        """Lets handlers end, releases the jobs of those that take too long, and waits until everything is settled."""
        state, dispatcher = self._state, self._dispatcher
        state.host.stop()
        deadline = time.monotonic() + self.stop_s
        dispatcher.release_waiting()
        self._puller.withdraw_standing_pulls()
        self._puller.wake()
        last_pulls = asyncio.create_task(self._end_pulls(pulls, deadline))
        last_pulls.add_done_callback(lambda _: state.has_moved.set())
        deadline = await self._wait_for_jobs(deadline)
        await self._end_handlers()
        await state.wait_until(lambda: last_pulls.done() or state.is_aborted, math.inf)

        def is_over() -> bool:
            is_settled = self._keeper.is_settled and last_pulls.done() and not dispatcher.forwards
            return is_settled or any(task.done() for task in keeping)

        patience_s = min(deadline + CANCEL_S + SETTLE_S - time.monotonic(), state.timeout_s + PAUSE_S)
        await state.wait_until(lambda: is_over() or state.is_aborted, patience_s - SETTLE_S)
        await state.wait_until(is_over, SETTLE_S / 2)
        dispatcher.forwards.release_all()
        await state.wait_until(is_over, SETTLE_S / 2)
        last_pulls.cancel()
        if state.host.is_supervised and not state.is_aborted:
            # The supervisor settles the rest once it has killed this process. Until then, the leases must last.
            state.has_finished = True
            engines = state.host.engines
            await state.wait_until(
                lambda: not dispatcher.watch.pending_count or all(each.state.has_finished for each in engines), math.inf
            )
        elif count := self._keeper.held_count:
            topic = state.source.topic
            log.warning("%d messages of topic %s were not settled; their leases will expire.", count, topic)

    async def _end_pulls(self, pulls: Sequence[asyncio.Task[None]], deadline: float) -> None:
        """Waits for the pulls in progress, because their messages would otherwise be leased to nobody."""
        _, pending = await asyncio.wait(pulls, timeout=self._state.options.wait_ms / 1000 + PAUSE_S)
        while pending and time.monotonic() < min(self._puller.pulls.heard_at + PAUSE_S, deadline + CANCEL_S):
            _, pending = await asyncio.wait(pending, timeout=PAUSE_S / 4)
        for task in pending:
            task.cancel()
        await asyncio.wait(pulls)

    async def _wait_for_jobs(self, deadline: float) -> float:
        """Waits for handlers and forwards until the deadline, and returns the deadline.

        If the worker has no `stop_s` and only forwards remain, the deadline is lowered to `STOP_S` from then.
        """
        state, dispatcher = self._state, self._dispatcher
        wait_s = FIRST_REPORT_S
        while not await state.wait_until(
            lambda: dispatcher.unfinished_count == dispatcher.watch.pending_count or state.is_aborted,
            min(wait_s, deadline - time.monotonic()),
        ):
            running = dispatcher.runner.running.copy().values()
            if state.options.stop_s is None and dispatcher.forwards and not running:
                deadline = min(deadline, time.monotonic() + STOP_S)  # Unlike a thread, a forward can be ended safely.
            if (left_s := deadline - time.monotonic()) <= 0:
                break
            if running or dispatcher.forwards:
                limit = "without a limit, which stop_s would set," if left_s == math.inf else f"up to {left_s:.0f} s"
                awaited = dispatcher.watch.described(running) if running else dispatcher.forwards.described()
                text = "The worker of topic %s is stopping, and waits %s for %s."
                log.warning(text, state.source.topic, limit, awaited)
            wait_s = REPORT_S
        return deadline

    async def _end_handlers(self) -> None:
        """Cancels the handlers that still run, and releases their jobs, unless a supervisor must end their work."""
        state, dispatcher = self._state, self._dispatcher
        if running := dispatcher.runner.running.copy().values():
            why = "must end now" if state.is_aborted else f"has waited for its stop_s of {self.stop_s:g} s"
            text = "The worker of topic %s %s, and releases what still runs: %s."
            log.warning(text, state.source.topic, why, dispatcher.watch.described(running))
        for each in running:
            self.has_interrupted_jobs |= dispatcher.watch.give_up(each, Released())
        if dispatcher.runner.can_cancel or state.host.is_supervised:
            await state.wait_until(lambda: not dispatcher.watch.is_patient or state.is_aborted, CANCEL_S)
        if state.is_aborted or not state.host.is_supervised:
            dispatcher.record(dispatcher.watch.take_pending())
        dispatcher.collect()
        self._puller.wake()
