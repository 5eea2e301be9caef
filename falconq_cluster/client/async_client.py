"""The client for asyncio.

Rules:
- It has the same methods as `Client`. Both build their requests in `calls/`.
- Every call has a timeout, which `within` changes.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from datetime import datetime
from types import GenericAlias, TracebackType
from typing import Any, Concatenate, Self

from falconq_cluster.client.answers import Consumed, Message
from falconq_cluster.client.base_client import DELIVERY_S, LOCAL, BaseClient, with_shared_methods
from falconq_cluster.client.calls import cluster as of_cluster
from falconq_cluster.client.calls import dead_letters as of_dead_letters
from falconq_cluster.client.calls import jobs as of_jobs
from falconq_cluster.client.calls import messages as of_messages
from falconq_cluster.client.calls import pulls as of_pulls
from falconq_cluster.client.calls import waiting as of_waits
from falconq_cluster.client.calls.building import Calls
from falconq_cluster.client.calls.event_stream import PAUSE_S, Following
from falconq_cluster.client.calls.jobs import ListPage
from falconq_cluster.client.calls.only_consumer import consumer_of_stream, default_consumer
from falconq_cluster.client.calls.topic_stream import PAGE_COUNT, StreamPage, StreamReading
from falconq_cluster.client.calls.values import Duration, milliseconds, seconds
from falconq_cluster.client.calls.waiting import Waiting
from falconq_cluster.client.connections.async_transport import AsyncTransport
from falconq_cluster.client.connections.credentials import Token
from falconq_cluster.client.connections.driving import drive_async
from falconq_cluster.client.connections.exchange import TIMEOUT_S, Call
from falconq_cluster.client.connections.slots import MAX_CONNECTIONS
from falconq_cluster.client.declarations.declaring import DeclarationSource, apply_declaration
from falconq_cluster.client.errors import BadRequest, ProblemError, TopicNotFound
from falconq_cluster.client.job_info import ListedFlow, ListedJob
from falconq_cluster.client.leased import AsyncLeasedMessage, leased
from falconq_cluster.client.methods import described_as
from falconq_cluster.client.producers.accumulator import OnDelivery, is_failure, log_failures
from falconq_cluster.client.producers.async_producer import AsyncProducer
from falconq_cluster.client.spread import AsyncSpreadProducer, Spread
from falconq_cluster.client.workers import options as of_workers
from falconq_cluster.client.workers.async_worker import AsyncWorker
from falconq_cluster.client.workers.options import Assignment

MEMORY_BYTES_MAX = 32 * 1024 * 1024


def _asks[**P, T](build: Callable[P, Call[T]]) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    """Returns a client method that builds this call and sends it."""

    @described_as(build)
    async def ask(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self.ask(build(*args, **kwargs))

    return ask


def _pulls[**P](
    build: Callable[P, Call[list[Message]]],
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, list[AsyncLeasedMessage]]]:
    """Returns a client method that sends this pull, and gives the messages methods such as `ack`."""

    @described_as(build, returns=list[AsyncLeasedMessage])
    async def pull(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> list[AsyncLeasedMessage]:
        return leased(AsyncLeasedMessage, await self.ask(build(*args, **kwargs)), self.ask)

    return pull


def _drives[**P, T](build: Callable[P, Calls[T]]) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    """Returns a client method that sends several calls, one after the other."""

    @described_as(build)
    async def ask_all(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await drive_async(build(*args, **kwargs), self.ask)

    return ask_all


def _lists[**P, Item](
    build: Callable[P, Call[ListPage[Item]]], kind: type[Item]
) -> Callable[Concatenate[AsyncClient, P], AsyncGenerator[Item]]:
    """Returns a client method that yields the items of one page after the other."""

    @described_as(build, returns=GenericAlias(AsyncGenerator, kind))
    async def items(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> AsyncGenerator[Item]:
        call: Call[ListPage[Item]] | None = build(*args, **kwargs)
        while call is not None:
            page: ListPage[Item] = await self.ask(call)
            for item in page.items:
                yield item
            call = page.following

    return items


def _waits[**P, T](build: Callable[P, Waiting[T]]) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    """Returns a client method that waits for a job."""

    @described_as(build)
    async def wait(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        polls = build(*args, **kwargs).polls(self._timeout_s, self._wait_connections)
        return await drive_async(
            polls, lambda each: self.ask(each) if isinstance(each, Call) else self._transport.ask(*each)
        )

    return wait


def _works[**P, Body = Any](
    build: Callable[P, Assignment[Body]],
) -> Callable[Concatenate[AsyncClient, P], AsyncWorker[Body]]:
    """Returns the client method that creates a worker."""

    @described_as(build, returns=AsyncWorker[Body])
    def worker(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> AsyncWorker[Body]:
        return self._new_worker(build(*args, **kwargs))

    return worker


@with_shared_methods(_asks)
class AsyncClient(BaseClient[AsyncTransport]):
    """A client for a whole cluster, through any of its nodes. `async with` calls `close` at the end."""

    _transport_class = AsyncTransport

    def __init__(
        self,
        urls: str | Sequence[str] = LOCAL,
        *,
        token: Token | None = None,
        ca_file: str | None = None,
        timeout_s: Duration = TIMEOUT_S,
        direct: bool = True,
        max_connections: int = MAX_CONNECTIONS,
        share_requests: bool = True,
    ) -> None:
        """It has the options of `Client`. With `share_requests`, publishes that overlap share a request."""
        super().__init__(
            urls, token=token, ca_file=ca_file, timeout_s=timeout_s, direct=direct, max_connections=max_connections
        )
        # A token function runs in its caller's context, so it may give each caller another token.
        self._may_share = share_requests and not callable(token)

    @classmethod
    def from_env(
        cls,
        *,
        timeout_s: Duration = TIMEOUT_S,
        direct: bool = True,
        max_connections: int = MAX_CONNECTIONS,
        share_requests: bool = True,
    ) -> Self:
        """Returns a client for `FALCONQ_URL`, with `FALCONQ_TOKEN` or `FALCONQ_TOKEN_FILE`, and `FALCONQ_CA_FILE`.

        Raises: ValueError if `FALCONQ_URL` is not set.
        """
        return cls._from_env(
            timeout_s=timeout_s, direct=direct, max_connections=max_connections, share_requests=share_requests
        )

    def _new_worker[Body = Any](self, given: Assignment[Body]) -> AsyncWorker[Body]:
        return AsyncWorker(
            self._transport.ask,
            given.topic,
            given.consumer,
            given.options,
            timeout_s=self._timeout_s,
            handling=given.new_handling(),
            cluster=self._transport.nodes.names,
            transport=self._transport,
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.close()
        except ProblemError as failure:
            if not is_failure(error):
                raise
            log_failures([failure])

    async def close(self) -> None:
        """Flushes this event loop's producers, waits for the publishes that it has begun, and closes all connections.

        Raises: ProblemError if a producer's message failed, as its `flush` would.
        """
        running = asyncio.get_running_loop()
        try:
            await asyncio.sleep(0)  # Tasks that were just created begin their publishes now.
            flushes = [producer.flush() for producer, loop in self._unfinished.copy().items() if loop is running]
            ends = await asyncio.gather(*flushes, return_exceptions=True)
            await self._transport.wait_for_publishes()
        finally:
            await self._transport.close()
        if failures := [end for end in ends if end is not None]:
            log_failures(failures[1:])
            raise failures[0]

    async def ask[T](self, call: Call[T]) -> T:
        """Sends any call and returns its result. Raises: ProblemError."""
        return await self._transport.ask_bounded(call, self._timeout_s, may_share=self._may_share)

    # `BaseClient` lists the other calls. Type checkers would lose the `result_type` or the `message_type` there.
    job = _asks(of_jobs.job)
    unique_job = _asks(of_jobs.unique_job)
    steps = _asks(of_jobs.steps)
    wait = _waits(of_waits.wait)
    publish_and_wait = _waits(of_waits.publish_and_wait)
    wait_for_steps = _waits(of_waits.wait_for_steps)
    worker = _works(of_workers.worker)

    pull = _pulls(of_pulls.pull)
    pull_topics = _pulls(of_pulls.pull_topics)
    jobs = _lists(of_jobs.jobs, ListedJob)
    flows = _lists(of_jobs.flows, ListedFlow)
    retry_jobs = _drives(of_jobs.retry_jobs)
    give_up_jobs = _drives(of_jobs.give_up_jobs)
    cancel_jobs = _drives(of_jobs.cancel_jobs)
    delete_dead_letters = _drives(of_dead_letters.delete_dead_letters)
    retry_flow = _drives(of_jobs.retry_flow)

    async def apply(
        self, source: DeclarationSource, *, dry_run: bool = False, allow_drop: bool = False
    ) -> list[dict[str, Any]]:
        """Makes topics, consumers, schedules and SQS queues match a declaration, as `falconq apply` does.

        `source` is the path of a YAML file, a mapping of the same shape, or a list of those, which are applied as one.
        Values may have units, such as `"2m"` or `"5/s"`, or be a `timedelta`. It returns the changes as
        `falconq apply --json` prints them, and with `dry_run` it makes none. A change of limits that could drop
        unfinished messages now is left out with a warning, and has `leftOut`, unless `allow_drop` is true.

        Raises: ValueError, before anything is changed, for a mistake or a change that the cluster would refuse.
        """
        loop, is_cancelled = asyncio.get_running_loop(), False

        def ask[T](call: Call[T]) -> T:
            if is_cancelled:
                raise asyncio.CancelledError
            return asyncio.run_coroutine_threadsafe(self.ask(call), loop).result()

        try:
            return await asyncio.to_thread(apply_declaration, ask, source, dry_run=dry_run, allow_drop=allow_drop)
        finally:
            is_cancelled = True

    async def consume(
        self,
        topic: str,
        consumer: str | None = None,
        *,
        count: int = 1,
        wait_ms: Duration = 0,
        attempt: str | None = None,
    ) -> Consumed:
        """Returns the next messages and acknowledges them at once, so they are never delivered again."""
        if consumer is None:
            consumer = await self.ask(default_consumer(topic))
        with self._attempts.next(topic, consumer, attempt) as used:
            call = of_messages.consume(topic, consumer, count=count, wait_ms=wait_ms, attempt=used.id)
            return used.answered(await self.ask(call))

    def producer(
        self,
        topic: str,
        *,
        linger_ms: Duration = 5,
        memory_bytes_max: int = MEMORY_BYTES_MAX,
        on_delivery: OnDelivery | None = None,
        exactly_once: bool = True,
        delivery_s: Duration = DELIVERY_S,
    ) -> AsyncProducer:
        """Returns a producer, which publishes messages in batches and retries each batch for at least `delivery_s`."""
        return AsyncProducer(
            self.within(max(self._timeout_s, seconds(delivery_s))).ask,
            topic,
            linger_ms=milliseconds(linger_ms),
            memory_bytes_max=memory_bytes_max,
            on_delivery=on_delivery,
            exactly_once=exactly_once,
            unfinished=self._unfinished,
        )

    def spread_producer(self, spread: Spread, **options: Any) -> AsyncSpreadProducer:
        """Returns a producer that chooses each message's topic by its key. It has the options of `producer`."""
        options["memory_bytes_max"] = max(options.get("memory_bytes_max", MEMORY_BYTES_MAX) // len(spread.topics), 1)
        return AsyncSpreadProducer(spread, lambda topic: self.producer(topic, **options))

    async def stream(
        self,
        topic: str,
        *,
        start: str | datetime | None = None,
        follow: bool = False,
        count: int = PAGE_COUNT,
        header: tuple[str, str] | None = None,
    ) -> AsyncGenerator[StreamPage]:
        """Reads all partitions page by page, without a consumer, and continues at another node when one fails.

        `start` is a page's `offset`, a `datetime`, `latest`, or by default `earliest`. Without `follow`, it ends where
        the topic ended when it began. `header` takes only messages with a header of this name and value.
        Raises: OffsetGone if a message after the position has been removed.
        """
        reading = StreamReading(topic, start, follow=follow, count=count, header=header)
        while not reading.is_over:
            page = await self.ask(reading.next_call())
            if reading.take(page):
                yield page

    async def events(
        self, topic: str, consumer: str | None = None, *, lease_ms: Duration | None = None, shared: bool = False
    ) -> AsyncGenerator[Message]:
        """Yields a consumer's messages as they arrive, and continues at another node when one fails.

        A message is acknowledged soon after the caller requests the next one. The stream ends when another stream
        replaces it or the topic is deleted. On a work queue, `consumer` must be named, since the stream takes its jobs.
        """
        if consumer is None:
            consumer = await self.ask(consumer_of_stream(topic))
        following = Following(topic, consumer, lease_ms=lease_ms, shared=shared)
        try:
            while not following.is_over:
                try:
                    async with self._transport.open(following.connect(), self._timeout_s) as stream:
                        following.connected(stream.response.status)
                        try:
                            async for part in stream.parts(is_resumable=True):
                                for message in following.feed(part):
                                    yield message
                        except ConnectionError:
                            self._transport.nodes.failed(stream.node)
                except (BadRequest, TopicNotFound) as error:
                    following.refused(error)
                await asyncio.sleep(0 if following.is_over else PAUSE_S)
        finally:
            for call in following.last_calls():
                await self.ask(call)

    async def backup(self, *, shard: str | None = None) -> AsyncGenerator[bytes]:
        """Yields the bytes of a backup. Verify the saved file with `falconq backup check`."""
        async with self._transport.open(of_cluster.backup(shard=shard), self._timeout_s) as stream:
            async for part in stream.parts():
                yield part
