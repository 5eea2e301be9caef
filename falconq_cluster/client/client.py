"""The client for programs without asyncio.

Rules:
- Its methods are those of `AsyncClient`, and what they ask is built in one place, `calls/`.
- It starts no thread; several threads may share it.
"""

from __future__ import annotations

import copy
import random
import time
from collections.abc import Callable, Generator, Sequence
from functools import wraps
from pathlib import Path
from types import TracebackType
from typing import Concatenate, ParamSpec, Self, TypeVar

from falconq_cluster.client.answers import Consumed, Message
from falconq_cluster.client.async_client import DELIVERY_S, LOCAL, TIMEOUT_S
from falconq_cluster.client.attempts import OpenAttempts
from falconq_cluster.client.calls import cluster as of_cluster
from falconq_cluster.client.calls import consumers as of_consumers
from falconq_cluster.client.calls import dead_letters as of_dead_letters
from falconq_cluster.client.calls import messages as of_messages
from falconq_cluster.client.calls import queues as of_queues
from falconq_cluster.client.calls import topics as of_topics
from falconq_cluster.client.calls.queues import LEASES_MAX
from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.connections.nodes import Nodes
from falconq_cluster.client.connections.transport import Transport
from falconq_cluster.client.errors import BadRequest, TopicNotFound
from falconq_cluster.client.event_stream import PAUSE_S, Following
from falconq_cluster.client.producers.accumulator import OnDelivery
from falconq_cluster.client.producers.producer import Producer
from falconq_cluster.client.workers.async_worker import CONCURRENCY, LEASE_MS, STOP_S, WAIT_MS, WorkerOptions
from falconq_cluster.client.workers.worker import Worker

P = ParamSpec("P")
T = TypeVar("T")


def _asks(build: Callable[P, Call[T]]) -> Callable[Concatenate[Client, P], T]:
    """The method that makes this call."""

    @wraps(build)
    def ask(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self.ask(build(*args, **kwargs))

    return ask


class Client:
    """All that a cluster can be asked, through any of its nodes; `with` closes its connections."""

    def __init__(
        self,
        urls: str | Sequence[str] = LOCAL,
        *,
        token: str | Path | None = None,
        ca_file: str | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        """`urls`: some or all nodes, as a list or with commas. `timeout_s`: for each call with all its retries.

        `token`: an access token, if the cluster wants one, or the path of a file with it, which is read for each
        request. `ca_file`: certificates that sign those of the nodes.
        """
        nodes = Nodes(urls, now=time.monotonic, chance=random.random)
        self._transport = Transport(nodes, Credentials(token, ca_file))
        self._timeout_s = timeout_s
        self._attempts = OpenAttempts()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections that are not in use."""
        self._transport.close()

    def within(self, timeout_s: float) -> Self:
        """The same client with another deadline for its calls."""
        other = copy.copy(self)
        other._timeout_s = timeout_s  # noqa: SLF001 (of its own class)
        return other

    def ask(self, call: Call[T]) -> T:
        """The result of any call. Raises: ProblemError."""
        return self._transport.ask(call, self._timeout_s)

    publish = _asks(of_messages.publish)
    publish_batch = _asks(of_messages.publish_batch)
    publish_bytes = _asks(of_messages.publish_bytes)
    peek = _asks(of_messages.peek)
    replay = _asks(of_messages.replay)
    message = _asks(of_messages.message)
    change_message = _asks(of_messages.change_message)
    cancel_message = _asks(of_messages.cancel_message)

    pull = _asks(of_queues.pull)
    pull_topics = _asks(of_queues.pull_topics)
    settle = _asks(of_queues.settle)
    forward = _asks(of_messages.forward)

    topics = _asks(of_topics.topics)
    topic = _asks(of_topics.topic)
    put_topic = _asks(of_topics.put_topic)
    delete_topic = _asks(of_topics.delete_topic)
    purge_topic = _asks(of_topics.purge_topic)

    dead_letters = _asks(of_dead_letters.dead_letters)
    redrive = _asks(of_dead_letters.redrive)

    consumers = _asks(of_consumers.consumers)
    consumer = _asks(of_consumers.consumer)
    put_consumer = _asks(of_consumers.put_consumer)
    delete_consumer = _asks(of_consumers.delete_consumer)
    seek = _asks(of_consumers.seek)
    pause = _asks(of_consumers.pause)
    resume = _asks(of_consumers.resume)

    cluster = _asks(of_cluster.cluster)
    move_leader = _asks(of_cluster.move_leader)
    add_member = _asks(of_cluster.add_member)
    remove_member = _asks(of_cluster.remove_member)
    tokens = _asks(of_cluster.tokens)
    create_token = _asks(of_cluster.create_token)
    revoke_token = _asks(of_cluster.revoke_token)

    def consume(
        self, topic: str, consumer: str, *, count: int = 1, wait_ms: int = 0, attempt: str | None = None
    ) -> Consumed:
        """Takes the next messages for good: what the caller does not finish is not delivered again."""
        with self._attempts.next(topic, consumer, attempt) as used:
            call = of_messages.consume(topic, consumer, count=count, wait_ms=wait_ms, attempt=used.id)
            return used.answered(self.ask(call))

    def producer(
        self,
        topic: str,
        *,
        linger_ms: int = 5,
        on_delivery: OnDelivery | None = None,
        exactly_once: bool = True,
        delivery_s: float = DELIVERY_S,
    ) -> Producer:
        """Publishes many messages in few requests, and tries each for at least `delivery_s`; see docs/client.md."""

        def ask(call: Call[T]) -> T:
            return self._transport.ask(call, max(self._timeout_s, delivery_s))

        return Producer(ask, topic, linger_ms=linger_ms, on_delivery=on_delivery, exactly_once=exactly_once)

    def worker(
        self,
        topic: str,
        consumer: str,
        *,
        concurrency: int = CONCURRENCY,
        lease_ms: int = LEASE_MS,
        wait_ms: int = WAIT_MS,
        stop_s: float = STOP_S,
        pull_max: int = LEASES_MAX,
    ) -> Worker:
        """Runs a function for each message of a consumer, `concurrency` at a time.

        Others get a message `lease_ms` after this process died. A node holds a pull for `wait_ms` when there is
        nothing. After a stop, handlers may go on for `stop_s`. One pull asks for at most `pull_max` messages; with a
        higher `concurrency`, several are under way at a time.
        """
        options = WorkerOptions(
            concurrency=concurrency, lease_ms=lease_ms, wait_ms=wait_ms, stop_s=stop_s, pull_max=pull_max
        )
        return Worker(
            [node.url for node in self._transport.nodes.all], topic, consumer, options, self._transport.credentials
        )

    def events(
        self, topic: str, consumer: str, *, lease_ms: int | None = None, shared: bool = False
    ) -> Generator[Message, None, None]:
        """Yields a consumer's messages as they come, over any failures of nodes.

        A message is acknowledged when the next one is asked for, soon after. It ends when another stream takes its
        place, or the topic is deleted.
        """
        following = Following(topic, consumer, lease_ms=lease_ms, shared=shared)
        try:
            while not following.is_over:
                try:
                    with self._transport.open(following.connect(), self._timeout_s) as stream:
                        following.connected(stream.response.status)
                        try:
                            for part in stream.parts():
                                yield from following.feed(part)
                        except ConnectionError:
                            self._transport.nodes.failed(stream.node)
                except (BadRequest, TopicNotFound) as error:
                    following.refused(error)
                time.sleep(0 if following.is_over else PAUSE_S)
        finally:
            for done in following.take_unsettled():
                self.settle(topic, consumer, ack=done)

    def backup(self) -> Generator[bytes, None, None]:
        """Yields all that a node shows, for `falconq backup check` and `falconq node restore`."""
        with self._transport.open(of_cluster.backup(), self._timeout_s) as stream:
            yield from stream.parts()
