"""A worker: pulls messages, runs a handler for each, settles them.

Rules:
- It holds as many messages as it works on, and no more: others may have the rest.
- Leases are extended until they are settled; a handler whose lease is lost is cancelled.
- A stop lets handlers end, and releases what is not done: nothing waits for the end of a lease.
- Troubles of the cluster are logged and outlived; a refusal, such as a missing consumer, ends the worker.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import signal
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

from falconq_cluster.client.answers import Batch, Message
from falconq_cluster.client.calls.queues import LEASES_MAX, Extend, next_batch, settle
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import ProblemError, UnknownOutcome
from falconq_cluster.client.tracing import in_trace_of_message
from falconq_cluster.client.workers.handler_threads import HandlerThreads
from falconq_cluster.client.workers.outcomes import Outcomes, RejectMessage, RetryLater
from falconq_cluster.client.workers.signals import handle_signals

T = TypeVar("T")
Handler = TypeVar("Handler", bound=Callable[[Message], Any])
Handle = Callable[[Message], Any]
Middleware = TypeVar("Middleware", bound=Callable[[Message, Handle], Any])

log = logging.getLogger("falconq.client")
CONCURRENCY = 10
LEASE_MS = 30_000
WAIT_MS = 1_000
"""A stop waits for a pull that is under way."""
STOP_S = 30.0
PAUSE_S = 1.0
CANCEL_S = 5.0
"""How long a cancelled handler may clean up."""
GATHER_S = 0.003
"""How long handlers that have ended wait for the others, about the time of a request: else quick handlers split their
batch into ever smaller pulls and acks."""


class Ask(Protocol):
    """Makes a call."""

    async def __call__(self, call: Call[T], timeout_s: float) -> T: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """How a worker works."""

    concurrency: int
    lease_ms: int
    wait_ms: int
    stop_s: float
    pull_max: int = LEASES_MAX

    def __post_init__(self) -> None:
        if self.concurrency < 1 or not 1 <= self.pull_max <= LEASES_MAX:
            given = f"not {self.concurrency} and {self.pull_max}"
            raise ValueError(f"concurrency is at least 1, and pull_max from 1 to {LEASES_MAX}; {given}")


class AsyncWorker:
    """One process of a consumer."""

    def __init__(self, ask: Ask, topic: str, consumer: str, options: WorkerOptions, *, timeout_s: float) -> None:
        self._ask = ask
        self._topic, self._consumer = topic, consumer
        self._options = options
        self._timeout_s = timeout_s
        self._handler: Handle | None = None
        self._middleware: list[Callable[[Message, Handle], Any]] = []
        self._threads: HandlerThreads | None = None
        self._held: dict[str, asyncio.Future[None]] = {}
        """Lease id -> the end of its handler, until the lease is settled."""
        self._running_count = 0
        self._asked_count = 0
        """Messages that the pulls under way may bring."""
        self._outcomes = Outcomes()
        self._has_outcomes = asyncio.Event()
        self._has_moved = asyncio.Event()
        """A handler ended or leases were settled."""
        self._gathering: asyncio.TimerHandle | None = None
        self._is_stopped = asyncio.Event()

    def handler(self, function: Handler) -> Handler:
        """Takes the function that gets each message. One that is not `async` runs in threads, `concurrency` of them."""
        self._handler = function
        return function

    def middleware(self, function: Middleware) -> Middleware:
        """Takes a function that gets each message and what handles it: the next middleware, at last the handler."""
        self._middleware.append(function)
        return function

    def stop(self) -> None:
        """Ends `run` when what was begun is done. To be called in the loop."""
        self._is_stopped.set()

    async def run(self, *, signals: Iterable[signal.Signals] = ()) -> None:
        """Works until `stop`, or one of these signals. Raises: ProblemError that no repeat helps against."""
        handle, is_async = chained(self._handler, self._middleware)
        handle = in_trace_of_message(handle, self._topic, self._consumer, is_async=is_async)
        if not is_async:
            self._threads = HandlerThreads(handle, count=self._options.concurrency, on_ended=self._ended)
        signal_handlers = handle_signals(signals, self.stop)
        helpers = [asyncio.create_task(self._settle()), asyncio.create_task(self._extend())]
        helpers[0].add_done_callback(lambda _: self._has_moved.set())
        ends: list[BaseException | None] = []
        try:
            await self._pull_until_stopped(handle, helpers)
        finally:
            await self._finish(helpers[0])
            for helper in helpers:
                helper.cancel()
            ends += await asyncio.gather(*helpers, return_exceptions=True)
            signal_handlers.close()
            if self._threads is not None:
                self._threads.close()
        for end in ends:
            if isinstance(end, Exception):
                raise end

    async def _pull_until_stopped(self, handle: Handle, helpers: Sequence[asyncio.Task[None]]) -> None:
        """A pull that is under way is waited for, since its messages would be leased to nobody.

        Without a helper, what is pulled could not be settled any more.
        """
        options = self._options
        pulls = [asyncio.create_task(self._pull(handle)) for _ in range(0, options.concurrency, options.pull_max)]
        stopped = asyncio.create_task(self._is_stopped.wait())
        try:
            await asyncio.wait((*pulls, stopped, *helpers), return_when=asyncio.FIRST_COMPLETED)
            self._is_stopped.set()  # Also if one pull was refused: the others end with it.
            await asyncio.wait(pulls, timeout=options.wait_ms / 1000 + PAUSE_S)
        finally:
            stopped.cancel()
            for pulling in pulls:
                pulling.cancel()
        for end in await asyncio.gather(*pulls, return_exceptions=True):
            if isinstance(end, Exception):
                raise end

    async def _pull(self, handle: Handle) -> None:
        options = self._options
        last = Batch()
        while not self._is_stopped.is_set():
            free_count = min(options.concurrency - self._running_count - self._asked_count, options.pull_max)
            if free_count <= 0:
                self._has_moved.clear()
                await self._has_moved.wait()
                continue
            self._asked_count += free_count
            try:
                last = await self._next_batch(last, free_count)
            except ProblemError as error:
                if not (error.code.is_retryable or isinstance(error, UnknownOutcome)):
                    raise
                log.warning("pulling from %s failed and goes on: %s", self._topic, error)
                await asyncio.sleep(PAUSE_S)
                continue
            finally:
                self._asked_count -= free_count
            self._begin(last.deliveries, handle)
            if len(last.deliveries) == free_count:  # More messages wait, so a full batch is worth a moment.
                self._has_moved.clear()
                self._gather()
                await self._has_moved.wait()

    async def _next_batch(self, last: Batch, count: int) -> Batch:
        """Pulls, and acknowledges the last batch with it if all of its handlers have just returned."""
        options = self._options
        pull = partial(next_batch, self._topic, self._consumer, count=count, lease_ms=options.lease_ms)
        done = [lease_of(message) for message in last.deliveries]
        if not (last.leases and self._outcomes.take_acks(done)):
            return await self._ask(pull(ack=(), wait_ms=options.wait_ms), self._timeout_s)
        try:
            batch = await self._ask(pull(ack=last.leases, wait_ms=0), self._timeout_s)
        except BaseException:
            self._outcomes.ack += done
            self._wake()
            raise
        if batch.failed:  # Perhaps only for the moment: an ack of its own is repeated, and says which are lost.
            self._outcomes.ack += done
            self._wake()
        else:
            self._forget(done)
        return batch

    def _gather(self) -> None:
        """Wakes the pull and the settlement when all handlers have ended, or else after a moment."""
        if not self._running_count:
            self._wake()
        elif self._gathering is None:
            self._gathering = asyncio.get_running_loop().call_later(GATHER_S, self._wake)

    def _wake(self) -> None:
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        self._has_moved.set()  # First, so that the pull can take acknowledgements along.
        self._has_outcomes.set()

    def _forget(self, lease_ids: Iterable[str]) -> None:
        for lease_id in lease_ids:
            self._held.pop(lease_id, None)
        self._has_moved.set()

    def _begin(self, messages: Sequence[Message], handle: Handle) -> None:
        loop = asyncio.get_running_loop()
        self._running_count += len(messages)
        if self._is_stopped.is_set():
            for message in messages:
                self._held[lease_of(message)] = loop.create_future()
                self._ended(message, asyncio.CancelledError())
        elif self._threads is not None:
            self._held.update((lease_of(message), loop.create_future()) for message in messages)
            self._threads.begin(messages)
        else:
            for message in messages:
                task = loop.create_task(handle(message))
                self._held[lease_of(message)] = task
                task.add_done_callback(partial(self._task_ended, message))

    def _task_ended(self, message: Message, task: asyncio.Task[None]) -> None:
        self._ended(message, asyncio.CancelledError() if task.cancelled() else task.exception())

    def _ended(self, message: Message, error: BaseException | None) -> None:
        """Settles the message by how its handler ended, unless the lease is lost."""
        self._running_count -= 1
        self._gather()
        if isinstance(error, Exception) and not isinstance(error, RejectMessage | RetryLater):
            log.error("the handler of %s failed for message %s", self._topic, message.id, exc_info=error)
        end = self._held.get(lease_of(message))
        if end is not None:
            if not end.done():
                end.set_result(None)
            self._outcomes.add(lease_of(message), error)

    async def _settle(self) -> None:
        """Settles together what ended while the last request was under way."""
        while True:
            await self._has_outcomes.wait()
            self._has_outcomes.clear()
            while self._outcomes:
                taken = self._outcomes.take()
                call = settle(
                    self._topic,
                    self._consumer,
                    ack=taken.ack,
                    nack=taken.nack,
                    reject=taken.reject,
                    release=taken.release,
                )
                try:
                    for failed in (await self._ask(call, self._timeout_s)).failed:
                        log.warning("a message of %s may be delivered again: %s", self._topic, failed.detail)
                except ProblemError as error:
                    log.warning("%d messages of %s will be delivered again: %s", len(taken), self._topic, error)
                self._forget(taken.lease_ids())

    async def _extend(self) -> None:
        """Three times in the life of a lease, so that one failure does no harm."""
        interval_s = self._options.lease_ms / 3000
        while True:
            await asyncio.sleep(interval_s)
            lease_ids = list(self._held)
            for start in range(0, len(lease_ids), LEASES_MAX):
                part = [Extend(each, self._options.lease_ms) for each in lease_ids[start : start + LEASES_MAX]]
                try:
                    settled = await self._ask(settle(self._topic, self._consumer, extend=part), interval_s)
                except ProblemError as error:
                    log.warning("leases of %s could not be extended yet: %s", self._topic, error)
                    continue
                for failed in settled.failed:
                    task = self._held.get(failed.id)
                    if task is not None and not task.done():
                        log.warning("a handler of %s is cancelled, its lease is lost: %s", self._topic, failed.detail)
                        del self._held[failed.id]
                        task.cancel()

    async def _finish(self, settling: asyncio.Task[None]) -> None:
        """Lets handlers end, cancels those that take too long, and lets `settling` settle everything."""
        running = [task for task in self._held.values() if not task.done()]
        if running:
            # A thread can't be cancelled, so its message is nobody else's until it ends.
            await asyncio.wait(running, timeout=None if self._threads else self._options.stop_s)
            for task in running:
                task.cancel()
            await asyncio.wait(running, timeout=CANCEL_S)
        try:
            async with asyncio.timeout(self._timeout_s + PAUSE_S):
                while not settling.done() and any(task.done() for task in self._held.values()):
                    self._has_moved.clear()
                    await self._has_moved.wait()
        except TimeoutError:
            pass
        if self._held:
            log.warning("%d messages of %s were not settled; their leases will end", len(self._held), self._topic)


def lease_of(message: Message) -> str:
    assert message.lease is not None
    return message.lease.id


def chained(handler: Handle | None, middleware: Sequence[Callable[[Message, Handle], Any]]) -> tuple[Handle, bool]:
    """The handler in all middleware, the first outermost, and whether they are `async`. Raises: TypeError."""
    if handler is None:
        raise TypeError("the worker has no handler; put @worker.handler above the function that takes messages")
    is_async = inspect.iscoroutinefunction(handler)
    handle = handler
    for each in reversed(middleware):
        if inspect.iscoroutinefunction(each) != is_async:
            raise TypeError(f"the middleware {each} and the handler must both be async, or both be plain functions")
        handle = partial(_through, each, handle)
    return handle, is_async


def _through(middleware: Callable[[Message, Handle], Any], handle: Handle, message: Message) -> Any:
    return middleware(message, handle)
