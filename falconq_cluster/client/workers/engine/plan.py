"""The inputs of an `Engine`, which is one run of a worker, and the state that all its parts share."""

import asyncio
import contextvars
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

from falconq_cluster.client.calls.identity import with_header, worker_header
from falconq_cluster.client.connections.async_transport import AsyncTransport
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.reserve import headers_for
from falconq_cluster.client.spread import Spread
from falconq_cluster.client.workers.engine.host import Host
from falconq_cluster.client.workers.handlers.middleware import Handling
from falconq_cluster.client.workers.leasing.leases import Source
from falconq_cluster.client.workers.options import WorkerOptions


class Ask(Protocol):
    """A function that sends a request and returns its result."""

    async def __call__[T](self, call: Call[T], timeout_s: float) -> T: ...


@dataclass(frozen=True, slots=True)
class Plan:
    """What a worker works on, and how."""

    ask: Ask
    cluster: str
    """The addresses, for the log."""
    topic: str | Spread
    consumer: str | None
    """None stands for `default`. Each run first checks that the topic's consumers allow that."""
    options: WorkerOptions
    timeout_s: float
    """The timeout of each request during `drain`, which ends when a request fails."""
    run_timeout_s: float
    """The timeout of each request during `run`, which logs a failure and tries again."""
    handling: Handling
    transport: AsyncTransport | None = None
    """The transport of `ask`, from which a supervisor learns how to reach the cluster."""


class RunState:
    """What the parts of one engine share: where they work, and how they wake each other."""

    def __init__(self, plan: Plan, host: Host[Any], *, is_draining: bool) -> None:
        topic = plan.topic
        self.plan, self.options, self.host, self.is_draining = plan, plan.options, host, is_draining
        self.is_spread = isinstance(topic, Spread)
        self.source = Source(topic.name if isinstance(topic, Spread) else topic, plan.consumer or "")
        """If the worker names no consumer, the consumer is "" until it has been looked up."""
        self.sources = [self.source_of(each) for each in getattr(topic, "topics", [topic])]
        """The topic and consumer of each topic to pull from."""
        self.header = worker_header(plan.options.name, isolates=True, batches=plan.options.batching is not None)
        self.reserve_headers = headers_for(None if self.is_spread else self.source)
        """The headers of the handlers' publishes. They are changed in place when the consumer has been found."""
        self.timeout_s = plan.timeout_s if is_draining else plan.run_timeout_s
        self.is_connected = False
        """Whether the cluster has responded to the last pull."""
        self.is_aborted = False
        self.has_finished = False
        """Whether the engine has stopped waiting for handlers, and for their outcomes to be sent."""
        self.has_moved = asyncio.Event()
        """This is set whenever the condition of a waiting part may have changed. `engine.py` lists those conditions.

        The causes are that jobs end, a pull or a settlement returns, a forward begins to wait, one of the engine's
        tasks ends, or the run is stopped or aborted. During a stop, it is also set at each look at the handlers.
        """
        self.loop: asyncio.AbstractEventLoop | None = None
        self._context = contextvars.copy_context()
        """The context of the callbacks that other threads schedule here, so that they don't see a job's variables."""

    def source_of(self, topic: str) -> Source:
        """Returns the source of a job with this `topic`."""
        return Source(topic, self.source.consumer)

    def name_consumer(self, consumer: str) -> None:
        self.source = self.source._replace(consumer=consumer)
        self.sources = [each._replace(consumer=consumer) for each in self.sources]
        self.reserve_headers |= headers_for(None if self.is_spread else self.source)
        self.host.consumer_found()

    async def ask[T](self, call: Call[T], timeout_s: float) -> T:
        return await self.plan.ask(with_header(call, self.header), timeout_s)

    def call_soon(self, function: Callable[[], object]) -> None:
        """Schedules the function in the engine's event loop. Any thread may call it."""
        if self.loop is not None:
            with suppress(RuntimeError):  # The loop is closed, so the run is over.
                self.loop.call_soon_threadsafe(function, context=self._context)

    async def wait_for_move(self, timeout_s: float | None = None) -> None:
        self.has_moved.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.has_moved.wait()

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                while not condition():
                    await self.wait_for_move()
        return condition()
