"""The broker for Dramatiq: each queue is a topic with the consumer `dramatiq`.

Rules:
- Declaring an actor asks no node, so a module of actors can be imported without a cluster.
- Nodes keep delayed messages; there are no delay queues.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import dramatiq
from dramatiq.errors import BrokerConnectionError, DecodeError

from falconq_cluster.client import Client, ProblemError, RejectMessage, UnknownOutcome
from falconq_cluster.client.errors import TopicNotFound
from falconq_cluster.client.workers.async_worker import WAIT_MS, lease_of
from falconq_cluster.tasks.leases import Leases, Place, Released
from falconq_cluster.tasks.queues import LEASE_MS, ensure_queue, message_of, task_of

CONSUMER = "dramatiq"


class DramatiqBroker(dramatiq.Broker):
    """`urls`, `token` and `ca_file` are those of `Client`."""

    def __init__(
        self,
        urls: str | Sequence[str],
        *,
        token: str | Path | None = None,
        ca_file: str | None = None,
        lease_ms: int = LEASE_MS,
        middleware: list[dramatiq.Middleware] | None = None,
    ) -> None:
        super().__init__(middleware)
        self._client = Client(urls, token=token, ca_file=ca_file)
        self._leases = Leases(self._client, lease_ms)
        self._ensured: set[Place] = set()

    def declare_queue(self, queue_name: str) -> None:
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = None
            self.emit_after("declare_queue", queue_name)

    def enqueue(self, message: dramatiq.Message[Any], *, delay: int | None = None) -> dramatiq.Message[Any]:
        """Returns when the message is on the disks of a majority. Raises: BrokerConnectionError, ProblemError."""
        self.emit_before("enqueue", message, delay)
        with _troubles():
            self._client.publish(
                self._place_of(message.queue_name).topic,
                message_of(message.encode()),
                priority=message.options.get("broker_priority"),
                delay_ms=int(delay) if delay else None,
            )
        self.emit_after("enqueue", message, delay)
        return message

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = WAIT_MS) -> dramatiq.Consumer:
        with _troubles():
            place = self._place_of(queue_name)
        return _QueueConsumer(self._client, self._leases, place, prefetch=prefetch, wait_ms=min(timeout, WAIT_MS))

    def flush(self, queue_name: str) -> None:
        with _troubles(), suppress(TopicNotFound):
            self._client.purge_topic(queue_name)

    def flush_all(self) -> None:
        for queue_name in self.queues:
            self.flush(queue_name)

    def close(self) -> None:
        self._leases.close(self._leases.lease_ms / 1000)
        self._client.close()

    def _place_of(self, queue_name: str) -> Place:
        place = Place(queue_name, CONSUMER)
        if place not in self._ensured:
            ensure_queue(self._client, place)
            self._ensured.add(place)
        return place


class _LeasedMessage(dramatiq.MessageProxy):
    def __init__(self, message: dramatiq.Message[Any], lease_id: str, room: threading.Semaphore) -> None:
        super().__init__(message)
        self.lease_id = lease_id
        self.room = room
        """That of its own consumer: after a failure Dramatiq settles it through a new one."""


class _QueueConsumer(dramatiq.Consumer):
    def __init__(self, client: Client, leases: Leases, place: Place, *, prefetch: int, wait_ms: int) -> None:
        self._client, self._leases, self._place = client, leases, place
        self._room = threading.Semaphore(prefetch)
        self._wait_ms = wait_ms

    def __next__(self) -> dramatiq.MessageProxy | None:
        if not self._room.acquire(timeout=self._wait_ms / 1000):
            return None
        with _troubles():
            pulled = self._client.pull(*self._place, wait_ms=self._wait_ms, lease_ms=self._leases.lease_ms)
        for each in pulled:
            self._leases.hold(lease_of(each), self._place)
            try:
                return _LeasedMessage(dramatiq.Message.decode(task_of(each.message)), lease_of(each), self._room)
            except (ValueError, DecodeError) as error:
                self._leases.done(lease_of(each), RejectMessage(str(error)))
        self._room.release()
        return None

    def ack(self, message: dramatiq.MessageProxy) -> None:
        self._settle(message, None)

    def nack(self, message: dramatiq.MessageProxy) -> None:
        self._settle(message, RejectMessage(f"the actor {message.actor_name} failed"))

    def requeue(self, messages: Iterable[dramatiq.MessageProxy]) -> None:
        for message in messages:
            self._settle(message, Released())

    def close(self) -> None:
        self._leases.wait_until_settled()

    def _settle(self, message: dramatiq.MessageProxy, error: BaseException | None) -> None:
        self._leases.done(message.lease_id, error)
        message.room.release()


@contextmanager
def _troubles() -> Iterator[None]:
    try:
        yield
    except ProblemError as error:
        if error.code.is_retryable or isinstance(error, UnknownOutcome):
            raise BrokerConnectionError(str(error)) from error  # type: ignore[no-untyped-call]
        raise
