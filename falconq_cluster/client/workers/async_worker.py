"""The worker: it pulls messages, runs a handler for each, and settles them.

- It leases only as many messages as it can process now, which leaves the rest to other workers.
- It handles the messages of an ordered key one after the other. Those that wait for their key occupy no handler.
- It extends a lease while the handler runs, and cancels a handler whose lease is lost.
- When it stops, it lets handlers finish and releases the other messages, so that none waits for its lease to expire.
- It logs and retries transient errors. A refusal, such as a missing consumer, ends it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Generic, Protocol, TypeVar, overload

from falconq_cluster.client.answers import Batch, Message, Settled
from falconq_cluster.client.calls.messages import COMPACT, forward_encoded
from falconq_cluster.client.calls.queues import LEASES_MAX, next_batch, pull_topics
from falconq_cluster.client.connections.exchange import Call, Reply
from falconq_cluster.client.errors import ProblemError
from falconq_cluster.client.spread import Spread
from falconq_cluster.client.tracing import in_trace_of_message
from falconq_cluster.client.workers.batches import Batches
from falconq_cluster.client.workers.compact import read_compact
from falconq_cluster.client.workers.handler_threads import Ended, HandlerThreads
from falconq_cluster.client.workers.job import Body, Job, encoded_forward, job_of
from falconq_cluster.client.workers.key_order import KeyOrder
from falconq_cluster.client.workers.leases import PAUSE_S, Leases, Source, SpreadLeases, is_transient, lease_of
from falconq_cluster.client.workers.middleware import Handle, Handling
from falconq_cluster.client.workers.outcomes import CHOSEN_OUTCOMES, Released
from falconq_cluster.client.workers.signals import handle_signals

T = TypeVar("T")
Handler = TypeVar("Handler", bound=Callable[[Message], Any])
BatchHandler = TypeVar("BatchHandler", bound=Callable[[list[Job[Any]]], Any])
Middleware = TypeVar("Middleware", bound=Callable[[Job, Callable[[Any], Any]], Any])

log = logging.getLogger("falconq.client")
CONCURRENCY = 10
LEASE_MS = 30_000
WAIT_MS = 1_000
"""The long poll is short, because a stopping worker waits for it to end."""
STOP_S = 30.0
CANCEL_S = 5.0
"""How long a cancelled handler may clean up."""
GATHER_S = 0.003
"""How long finished handlers wait for the others, which is about the time of one request. Without this wait, fast
handlers split their batch into ever smaller pulls and acks."""


class Ask(Protocol):
    """A function that sends a request and returns its result."""

    async def __call__(self, call: Call[T], timeout_s: float) -> T: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The options of a worker, which `Client.worker` describes."""

    concurrency: int
    lease_ms: int
    wait_ms: int
    stop_s: float
    pull_max: int = LEASES_MAX

    def __post_init__(self) -> None:
        if self.concurrency < 1 or not 1 <= self.pull_max <= LEASES_MAX:
            given = f"not {self.concurrency} and {self.pull_max}"
            raise ValueError(f"concurrency must be at least 1 and pull_max from 1 to {LEASES_MAX}, {given}")


class AsyncWorker(Generic[Body]):
    """A worker that shares a consumer's messages with other workers."""

    def __init__(
        self,
        ask: Ask,
        topic: str | Spread,
        consumer: str,
        options: WorkerOptions,
        *,
        timeout_s: float,
        handling: Handling | None = None,
    ) -> None:
        self._ask = ask
        self._spread = topic if isinstance(topic, Spread) else None
        self._source = Source(topic.name if isinstance(topic, Spread) else topic, consumer)
        self._options = options
        self._timeout_s = timeout_s
        self._handling = handling or Handling()
        self._handle: Handle | None = None
        """The handler inside its middleware, once the worker runs."""
        self._threads: HandlerThreads | None = None
        self._batches: Batches | None = None
        self._leases = Leases(options.lease_ms)
        if self._spread is not None:
            self._leases = SpreadLeases(options.lease_ms, (Source(each, consumer) for each in self._spread.topics))
        self._order = KeyOrder(options.lease_ms)
        self._running: dict[str, asyncio.Task[None] | None] = {}
        """The task of each running handler, by lease id. A handler in a thread has none, nor has a batch."""
        self._requested_count = 0
        """The number of messages that the pulls in progress may return."""
        self._has_outcomes = asyncio.Event()
        self._has_moved = asyncio.Event()
        """This is set when a handler ends or leases are settled."""
        self._gathering: asyncio.TimerHandle | None = None
        self._is_stopped = asyncio.Event()
        self._is_draining = False
        self._draining: set[AsyncWorker] = set()
        self._done_count = 0
        """The number of messages whose handlers have succeeded."""

    @overload
    def handler(self, function: Handler) -> Handler: ...
    @overload
    def handler(self, function: Callable[[Job[Body]], T]) -> Callable[[Job[Body]], T]: ...
    def handler(self, function: Handle) -> Handle:
        """Registers the function that processes each message. A plain function runs in `concurrency` threads."""
        self._handling.set_handler(function)
        return function

    def batch_handler(self, function: BatchHandler) -> BatchHandler:
        """Registers a function that processes a list of jobs, in place of a handler for single ones.

        If it returns, the jobs are acknowledged, unless it has called their `fail`. An exception fails them all.
        """
        self._handling.set_handler(function, takes_batches=True)
        return function

    def middleware(self, function: Middleware) -> Middleware:
        """Registers a function that is called with each message and with the next middleware or the handler."""
        self._handling.middleware.append(function)
        return function

    def stop(self) -> None:
        """Ends `run` or `drain` once the running handlers finish. It must be called in the event loop."""
        for worker in (self, *self._draining):
            worker._is_stopped.set()  # noqa: SLF001 (an instance of this class)

    async def drain(self) -> int:
        """Works until nothing is left to deliver, and returns how many messages were handled successfully.

        It does not wait for delays, for retries that are not due, for a rate, or for messages that other workers hold.
        Raises: ProblemError, also when the cluster can't be reached within the client's timeout.
        """
        # A worker runs only once, so a copy does the work. This one can then drain again, also in another event loop.
        once: AsyncWorker = AsyncWorker(
            self._ask,
            self._spread or self._source.topic,
            self._source.consumer,
            self._options,
            timeout_s=self._timeout_s,
            handling=self._handling,
        )
        once._is_draining = True
        self._draining.add(once)
        try:
            await once.run()
        finally:
            self._draining.remove(once)
        return once._done_count

    async def run(self, *, signals: Iterable[signal.Signals] = ()) -> None:
        """Runs until `stop` or one of the signals. Raises `ProblemError` for an error that a retry can't fix."""
        handle, is_async = self._handling.chained()
        count, decode = self._options.concurrency, self._handling.decode
        if self._handling.takes_batches:
            self._batches = Batches(
                handle, decode, is_async=is_async, count=count, on_ended=self._ended, error_of=self._error_of
            )
        else:
            self._handle = in_trace_of_message(handle, *self._source, is_async=is_async)
            if not is_async:
                self._threads = HandlerThreads(self._handle, count=count, on_ended=self._ended)
        signal_handlers = handle_signals(signals, self.stop)
        keeping = asyncio.create_task(self._keep_leases())
        keeping.add_done_callback(lambda _: self._has_moved.set())
        try:
            await self._pull_until_stopped(keeping)
        finally:
            await self._finish(keeping)
            keeping.cancel()
            [end] = await asyncio.gather(keeping, return_exceptions=True)
            signal_handlers.close()
            if (runner := self._threads or self._batches) is not None:
                runner.close()
        if isinstance(end, Exception):
            raise end

    async def _pull_until_stopped(self, keeping: asyncio.Task[None]) -> None:
        """Pulls until the worker is stopped, a pull is refused, or `keeping` fails and nothing can be settled.

        It waits for the pulls in progress, because their messages would otherwise be leased to nobody.
        """
        options = self._options
        # One of several pulls could not tell whether the others are about to bring more work.
        pull_count = 1 if self._is_draining else math.ceil(options.concurrency / options.pull_max)
        pulls = [asyncio.create_task(self._pull()) for _ in range(pull_count)]
        stopped = asyncio.create_task(self._is_stopped.wait())
        try:
            await asyncio.wait((*pulls, stopped, keeping), return_when=asyncio.FIRST_COMPLETED)
            self._is_stopped.set()  # A refused pull also ends the others.
            await asyncio.wait(pulls, timeout=options.wait_ms / 1000 + PAUSE_S)
        finally:
            stopped.cancel()
            for pulling in pulls:
                pulling.cancel()
        for end in await asyncio.gather(*pulls, return_exceptions=True):
            if isinstance(end, Exception):
                raise end

    async def _pull(self) -> None:
        options = self._options
        last = Batch()
        lease_ids: list[str] = []
        while not self._is_stopped.is_set():
            free_count = min(options.concurrency - len(self._running) - self._requested_count, options.pull_max)
            if free_count <= 0:
                self._has_moved.clear()
                await self._has_moved.wait()
                continue
            self._requested_count += free_count
            was_idle = self._is_idle
            try:
                last = await self._next_batch(last, lease_ids, free_count)
            except ProblemError as error:
                if self._is_draining or not is_transient(error):
                    raise
                log.warning("A pull from topic %s failed, and will be retried: %s", self._source.topic, error)
                await asyncio.sleep(PAUSE_S)
                continue
            finally:
                self._requested_count -= free_count
            jobs = [each if type(each) is Job else job_of(each) for each in last.deliveries]
            lease_ids = [job.lease.id for job in jobs]
            self._receive(jobs, lease_ids)
            if lease_ids:  # Quick handlers end meanwhile, and then the next pull carries their acks.
                self._has_moved.clear()
                self._gather()
                await self._has_moved.wait()
            elif self._is_draining:
                if was_idle:  # Otherwise a handler or an outcome may have made more messages available since.
                    return
                await self._wait_for_progress()

    @property
    def _is_idle(self) -> bool:
        return not self._running and not self._leases

    async def _wait_for_progress(self) -> None:
        """Waits until a handler ends or leases are settled, and at most as long as a long poll."""
        self._has_moved.clear()
        if not self._is_idle:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_moved.wait(), self._options.wait_ms / 1000)

    async def _next_batch(self, last: Batch, done: Sequence[str], count: int) -> Batch:
        """Pulls, and acknowledges the last batch, whose leases are `done`, if all its handlers have just returned."""
        options = self._options
        wait_ms = 0 if self._is_draining else options.wait_ms
        if self._spread is not None:
            of_all = partial(pull_topics, self._spread.topics, self._source.consumer, count=count, fair=True)
            return Batch(await self._ask(of_all(wait_ms=wait_ms, lease_ms=options.lease_ms), self._timeout_s))
        pull = partial(_next_jobs, *self._source, count=count, lease_ms=options.lease_ms)
        if not (last.leases and self._leases.take_acks(self._source, done)):
            return await self._ask(pull(ack=(), wait_ms=wait_ms), self._timeout_s)
        batch = None
        try:
            batch = await self._ask(pull(ack=last.leases, wait_ms=0), self._timeout_s)
            return batch
        finally:
            has_failed = batch is None or bool(batch.failed)
            self._leases.acks_sent(self._source, done, failed=done if has_failed else ())
            self._has_moved.set()
            if has_failed:
                self._has_outcomes.set()

    def _gather(self) -> None:
        """Wakes the pulls and the settlement when all handlers have ended, or after `GATHER_S`."""
        if not self._running:
            self._wake()
        elif self._gathering is None:
            self._gathering = asyncio.get_running_loop().call_later(GATHER_S, self._wake)

    def _wake(self) -> None:
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        self._has_moved.set()  # The pull wakes first, so that it can carry the acks.
        self._has_outcomes.set()

    def _receive(self, messages: Sequence[Job], lease_ids: Sequence[str]) -> None:
        if self._spread is None:
            self._leases.hold(self._source, lease_ids)
        else:
            for lease_id, message in zip(lease_ids, messages, strict=True):
                self._leases.hold(self._source_of(message), [lease_id])
        if self._is_stopped.is_set():
            self._release(messages)
            self._wake()
        else:
            ready, outdated = self._order.admit(messages)
            self._release(outdated)
            self._begin(ready)

    def _source_of(self, message: Job) -> Source:
        return self._source if self._spread is None else self._source._replace(topic=str(message.topic))

    def _begin(self, messages: Sequence[Job]) -> None:
        if (runner := self._threads or self._batches) is not None:
            self._running.update(dict.fromkeys([message.lease.id for message in messages]))
            runner.begin(messages)
            return
        assert self._handle is not None
        loop = asyncio.get_running_loop()
        for message in messages:
            self._running[lease_of(message)] = task = loop.create_task(self._handle(message))
            task.add_done_callback(partial(self._task_ended, message))

    def _release(self, messages: Iterable[Job]) -> None:
        for message in messages:
            self._leases.finish(lease_of(message), Released())

    def _task_ended(self, message: Job, task: asyncio.Task[None]) -> None:
        self._ended([(message, self._error_of(task))])

    def _error_of(self, task: asyncio.Task[None]) -> BaseException | None:
        if not task.cancelled():
            return task.exception()
        if self._is_stopped.is_set() or task.cancelling():
            return Released()
        # A release would redeliver the message at once and forever, because it does not count as a failure.
        return RuntimeError("the handler awaited something that was cancelled")

    def _ended(self, ended: Iterable[Ended]) -> None:
        """Records the outcomes of handlers, and begins the messages that have waited for them."""
        topic, acks, logged = self._source.topic, [], None
        following: list[Job] = []
        for message, raised in ended:
            state = message.__dict__  # Its properties would cost as much as the rest of this loop.
            lease_id, error = message.lease.id, state.get("failure", raised)
            del self._running[lease_id]
            if error is None and state["forwarded"] is not None and lease_id in self._leases:
                self._begin_forward(message)
                continue
            if message.ordering is not None:
                following += self._following(message, is_done=error is None and lease_id in self._leases)
            self._done_count += error is None
            if error is None and self._spread is None:
                acks.append(lease_id)
                continue
            if isinstance(error, Exception) and not isinstance(error, CHOSEN_OUTCOMES) and error is not logged:
                logged = error  # The jobs of a batch share their error.
                log.error("The handler of topic %s failed for message %s.", topic, message.id, exc_info=error)
            self._leases.finish(lease_id, error)
        self._leases.acknowledge(self._source, acks)
        self._begin(following)
        self._gather()

    def _following(self, message: Job, *, is_done: bool) -> Sequence[Job]:
        """Returns the messages that have waited for this one's key. After a failure it releases them instead."""
        following, rest = self._order.ended(message, may_continue=is_done and not self._is_stopped.is_set())
        self._release(rest)
        return following

    def _begin_forward(self, job: Job) -> None:
        """The job counts as running until the response, so that the next message of its key waits for it."""

        async def forward() -> None:
            assert job.forwarded is not None
            call = forward_encoded(*self._source_of(job), [job.lease.id], job.forwarded.topic, encoded_forward(job))
            await self._ask(call, self._timeout_s)

        self._leases.forget(job.lease.id)  # An extension would find the lease gone, and report it as lost.
        self._running[job.lease.id] = task = asyncio.create_task(forward())
        task.add_done_callback(partial(self._forward_ended, job))

    def _forward_ended(self, job: Job, task: asyncio.Task[None]) -> None:
        if task.cancelled() or task.exception() is not None:
            self._leases.hold(self._source_of(job), [job.lease.id])
            self._task_ended(job, task)
            return
        del self._running[job.lease.id]
        self._begin(self._following(job, is_done=True))
        self._done_count += 1
        self._gather()

    async def _keep_leases(self) -> None:
        parts = self._leases.parts.values() if isinstance(self._leases, SpreadLeases) else [self._leases]
        keeping = [asyncio.create_task(self._keep(leases)) for leases in parts]
        try:
            await asyncio.gather(*keeping)
        finally:
            for task in keeping:
                task.cancel()

    async def _keep(self, leases: Leases) -> None:
        """Sends the requests that extend and settle leases, and cancels the handlers whose leases are lost."""
        while True:
            while request := leases.next_request():
                result: Settled | ProblemError
                sent_at = time.monotonic()
                try:
                    result = await self._ask(request.call, leases.timeout_s)
                except ProblemError as error:
                    result = error
                lost = leases.complete(request, result)
                if isinstance(result, Settled):
                    self._order.extended(request.extended, sent_at=sent_at, lost=lost)
                for lease_id in lost:
                    if (task := self._running.get(lease_id)) is not None:
                        task.cancel()
                self._has_moved.set()
            self._has_outcomes.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(leases.idle_s()):
                    await self._has_outcomes.wait()

    async def _finish(self, keeping: asyncio.Task[None]) -> None:
        """Lets handlers end, cancels those that take too long, and waits until `keeping` has settled everything."""
        self._is_stopped.set()
        self._release(self._order.take_all_waiting())
        self._has_outcomes.set()
        # A thread can't be cancelled, so its message stays leased until it ends.
        can_cancel = self._threads is None and (self._batches is None or self._batches.can_cancel)
        await self._wait_until(lambda: not self._running, self._options.stop_s if can_cancel else None)
        if self._batches is not None:
            self._batches.cancel()
        for task in filter(None, self._running.values()):
            task.cancel()
        await self._wait_until(lambda: not self._running, CANCEL_S)
        await self._wait_until(lambda: keeping.done() or self._leases.is_settled, self._timeout_s + PAUSE_S)
        if count := len(self._leases):
            log.warning(
                "%d messages of topic %s were not settled; their leases will expire.", count, self._source.topic
            )

    async def _wait_until(self, condition: Callable[[], bool], timeout_s: float | None) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    self._has_moved.clear()
                    await self._has_moved.wait()


def _next_jobs(topic: str, consumer: str, **options: Any) -> Call[Batch]:
    """Works like `next_batch`, and lets the node respond in the compact form."""
    call = next_batch(topic, consumer, **options)

    def read(reply: Reply) -> Batch:
        is_compact = reply.headers.get("content-type") == COMPACT["Content-Type"]
        return read_compact(reply.body) if is_compact else call.read(reply)

    return replace(call, read=read, headers={**call.headers, "Prefer": "compact"})
