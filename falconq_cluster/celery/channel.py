"""Channels: queues, exchanges and messages of AMQP, as topics and consumers.

Rules:
- A lasting queue is a topic of its own, whose workers share one consumer.
- Any other queue that is bound to an exchange is a consumer of the exchange's topic, and takes what its binding
  matches. So broadcasts and replies need no state that processes share.
- The delivery tag of a message is its lease.
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from queue import Empty
from typing import Any

from kombu.exceptions import ChannelError
from kombu.transport import virtual

from falconq_cluster.celery.session import Session
from falconq_cluster.client import Message
from falconq_cluster.client.errors import ConsumerNotFound, Forbidden, TopicNotFound
from falconq_cluster.client.workers.outcomes import RejectMessage, RetryLater
from falconq_cluster.tasks.leases import Place, Released
from falconq_cluster.tasks.queues import PRIORITIES, QUEUE_SETTINGS

CONSUMER = "celery"
"""The consumer of each queue's own topic."""
EXCHANGE_SETTINGS = {"retention": {"ms": 600_000}, "consumerStart": "latest"}
"""Broadcasts and replies are for those who listen."""
SUBSCRIPTION = {"start": "latest", "expireAfterMs": 600_000}
MAILBOX = ".pidbox"
"""How kombu ends the names of exchanges for remote control."""
DELAY_MS_MAX = 31_536_000_000
"""A year, the most that nodes take; a worker keeps a task whose time has not come then."""
NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9._-]")


def name_of(queue: str) -> str:
    """A name for nodes: what they don't take becomes `_`."""
    name = NOT_IN_NAMES.sub("_", queue)[:200]
    return name if name[:1].isalnum() or name[:1] == "_" else f"_{name[:199]}"


def topic_of(exchange: str) -> str:
    """The topic for those who listen to an exchange; never that of a queue with the same name."""
    return name_of(f"{exchange}.exchange")


class QoS(virtual.QoS):
    """What a channel holds, and what becomes of it."""

    def ack(self, delivery_tag: str) -> None:
        super().ack(delivery_tag)  # First, so that a receiver that waits for room finds it.
        self.channel.session.leases.done(delivery_tag)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 (kombu)
        """A requeued message is back at once; from the second time on it waits as the topic's `retry` says."""
        error: Exception = RejectMessage("a worker rejected it")
        if requeue:
            message = self._delivered.get(delivery_tag)
            is_first = message is not None and not message.delivery_info["redelivered"]
            error = RetryLater(0) if is_first else Exception("requeued")
        super().ack(delivery_tag)
        self.channel.session.leases.done(delivery_tag, error)


class TopicChannel(virtual.Channel):
    """One channel; its queues are declared for the whole connection."""

    QoS = QoS
    supports_fanout = True

    def __init__(self, connection: Any, **kwargs: Any) -> None:
        """`connection` is a `transport.Transport`."""
        # Messages are acknowledged even when their channel is closed, and has no connection any more.
        self.session: Session = connection.session
        super().__init__(connection, **kwargs)

    # Queues and exchanges.

    def _new_queue(self, queue: str, **options: Any) -> None:
        if options.get("exclusive"):
            self.session.exclusive.add(queue)
        elif options.get("durable", True) and not options.get("auto_delete"):
            self.session.lasting.add(queue)
            if self._ensure_topic(name_of(queue), QUEUE_SETTINGS):
                # One that a pull creates is forgotten after a week without workers.
                self.session.client.put_consumer(name_of(queue), CONSUMER)

    def _has_queue(self, queue: str, **_options: Any) -> bool:
        try:
            self.session.client.topic(self.place_of(queue).topic)
        except TopicNotFound:
            return False
        return True

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **options: Any
    ) -> None:
        """Subscribes the queue to the exchange, unless it is a topic of its own."""
        is_fanout = bool(exchange) and self.typeof(exchange).type == "fanout"
        if exchange and (is_fanout or queue not in self.session.lasting):
            self._subscribe(queue, exchange)
        super().queue_bind(queue, exchange, routing_key, arguments, **options)

    def _subscribe(self, queue: str, exchange: str) -> None:
        """From now on the queue gets what is published to the exchange; a repeat misses nothing."""
        place = Place(topic_of(exchange), name_of(queue))
        if self.session.subscriptions.get(queue) == place:
            return
        self._ensure_topic(place.topic, EXCHANGE_SETTINGS)
        self.session.client.put_consumer(*place, SUBSCRIPTION)
        if queue in self.session.exclusive or exchange.endswith(MAILBOX):
            # A process that died may have left a queue of this name, with orders that nobody gives any more.
            self.session.client.seek(*place, "latest")
        self.session.subscriptions[queue] = place

    def _queue_bind(self, *_binding: Any) -> None:
        """The nodes know already."""

    def _ensure_topic(self, topic: str, settings: Mapping[str, Any]) -> bool:
        """Whether the topic was missing, and is created now; one that exists keeps its settings."""
        if topic in self.session.levels:
            return False
        is_new = False
        try:
            found = self.session.client.topic(topic)
        except TopicNotFound:
            found, is_new = self.session.client.put_topic(topic, settings), True
        self.session.levels[topic] = len(found.settings["levels"])
        return is_new

    def place_of(self, queue: str) -> Place:
        return self.session.subscriptions.get(queue) or Place(name_of(queue), CONSUMER)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:  # noqa: FBT001, FBT002 (kombu)
        """Deletes the queue with its messages; whether others use it is not known, so `if_unused` keeps it."""
        place = self.place_of(queue)
        if queue in self.session.subscriptions:
            self.session.client.delete_consumer(*place)
        elif not if_unused and not (if_empty and self._size(queue)):
            self.session.client.delete_topic(place.topic)
            self.session.levels.pop(place.topic, None)
        else:
            return
        self.session.subscriptions.pop(queue, None)
        self.session.lasting.discard(queue)
        self.session.exclusive.discard(queue)
        for binding in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, binding.exchange, binding.routing_key, binding.arguments)

    def _size(self, queue: str) -> int:
        """Messages that wait; not those that are held by workers, and not delayed ones."""
        place = self.place_of(queue)
        try:
            consumer = self.session.client.consumer(*place)
        except ConsumerNotFound:
            return self.session.client.topic(place.topic).stored_count
        except (TopicNotFound, Forbidden):
            return 0  # A publisher need not be allowed to consume, and declares queues as well.
        return consumer.lag_count + consumer.returned

    def _purge(self, queue: str) -> int:
        place = self.place_of(queue)
        count = self._size(queue)  # What nodes drop may also be done, and not removed yet.
        if queue in self.session.subscriptions:
            self.session.client.seek(*place, "latest")
        elif count:
            self.session.client.purge_topic(place.topic)
        return count

    # Publishing.

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any) -> None:
        """Returns when the message is on the disks of a majority."""
        self._inplace_augment_message(message, exchange, routing_key)
        timeout_s = options.get("timeout")
        client = self.session.client.within(timeout_s) if timeout_s else self.session.client
        for topic in self._targets(exchange, routing_key, is_task="task" in message["headers"]):
            levels = self.session.levels.get(topic, 1)
            client.publish(
                topic,
                message,
                priority=self._get_message_priority(message) * levels // PRIORITIES,
                delay_ms=delay_ms_of(message["headers"]),
                ttl_ms=ttl_ms_of(message),
            )

    def _targets(self, exchange: str, routing_key: str, *, is_task: bool) -> list[str]:
        """Topics of the lasting queues that are bound so; else that of the exchange. Raises: ChannelError."""
        if not exchange:
            return [self.place_of(routing_key).topic]
        bound = self._bound(exchange, routing_key)
        if lasting := bound - self.session.subscriptions.keys():
            return [name_of(queue) for queue in sorted(lasting)]
        declared = self.state.exchanges.get(exchange, {})
        kind = declared.get("type", "direct")
        if not bound and declared.get("durable", True) and (kind == "direct" or (kind == "topic" and is_task)):
            # Nobody would ever read it: bindings are known only where they were declared.
            text = (
                f"no queue is bound to the exchange {exchange!r} with {routing_key!r} here; name or declare the queue"
            )
            raise ChannelError(text)
        self._ensure_topic(topic_of(exchange), EXCHANGE_SETTINGS)
        return [topic_of(exchange)]

    def _bound(self, exchange: str, routing_key: str) -> set[str]:
        """Queues of this connection that get such a message."""
        table = self.state.exchanges.get(exchange, {}).get("table", [])
        found: set[str] = self.typeof(exchange).lookup(table, exchange, routing_key, None)
        return found

    def encode_body(self, body: Any, encoding: str | None = None) -> tuple[Any, str]:
        """Leaves text as it is, for people who look at messages."""
        del encoding
        return (body, "utf-8") if isinstance(body, str) else super().encode_body(body, "base64")

    # Consuming.

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,  # noqa: FBT001 (kombu)
        callback: Callable[[Any], Any],
        consumer_tag: str,
        **options: Any,
    ) -> None:
        def take(message: Any) -> Any:
            if no_ack:
                self.session.leases.done(message.delivery_tag)
            return callback(message)

        super().basic_consume(queue, no_ack, take, consumer_tag, **options)

    def basic_cancel(self, consumer_tag: str) -> None:
        super().basic_cancel(consumer_tag)
        if self.connection is not None:  # It is closed otherwise, and has released everything.
            self.connection.release_cancelled()

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:  # noqa: FBT001, FBT002 (kombu)
        message = super().basic_get(queue, no_ack, **options)
        if message is not None and no_ack:
            self.session.leases.done(message.delivery_tag)
        return message

    def _get(self, queue: str, timeout: float | None = None) -> dict[str, Any]:
        del timeout
        payload: dict[str, Any] | None = self.connection.get(self, queue)
        if payload is None:
            raise Empty
        return payload

    def _restore(self, message: Any) -> None:
        """Another worker gets it at once."""
        self.session.leases.done(message.delivery_tag, Released())

    def open_queues(self) -> Iterator[str]:
        """Queues with a consumer, while the channel may hold more messages."""
        return iter(self._active_queues if self.qos.can_consume() else ())

    @property
    def is_full(self) -> bool:
        """Whether it has consumers that get nothing now."""
        return bool(self._active_queues) and not self.qos.can_consume()

    def accepts(self, queue: str, payload: Mapping[str, Any]) -> bool:
        """Whether the queue is named or its binding matches; a topic of its own has nothing else."""
        info = payload["properties"]["delivery_info"]
        is_own = queue not in self.session.subscriptions
        is_named = not info["exchange"] and info["routing_key"] == queue
        return is_own or is_named or queue in self._bound(info["exchange"], info["routing_key"])


def delay_ms_of(headers: Mapping[str, Any]) -> int | None:
    """How long nodes keep a task with an `eta`, which `countdown` sets as well."""
    eta = headers.get("eta")
    with suppress(ValueError):
        eta = datetime.fromisoformat(eta) if isinstance(eta, str) else eta
    if not isinstance(eta, datetime) or eta.tzinfo is None:
        return None  # Whose time it is only the worker knows, who keeps the task until then.
    delay_ms = int((eta - datetime.now(UTC)).total_seconds() * 1000)
    return min(delay_ms, DELAY_MS_MAX) if delay_ms > 0 else None


def ttl_ms_of(message: Mapping[str, Any]) -> int | None:
    """None for a task: a worker marks an expired one as revoked, and without that its caller would wait for ever."""
    if "task" in message["headers"] and message["headers"].get("expires"):
        return None
    return int(message["properties"].get("expiration") or 0) or None


def payload_of(message: Message) -> dict[str, Any] | None:
    """The message as kombu knows it; None if it is none of kombu's. Any HTTP client may have published it."""
    found = message.message
    body = found.get("body") if isinstance(found, dict) else None
    if not isinstance(body, str) or message.lease is None:
        return None
    properties = _object(found, "properties")
    if properties.get("body_encoding") == "base64":
        try:
            body = b64decode(body, validate=True)
        except ValueError:
            return None
    info = {"exchange": "", "routing_key": message.topic, **_object(properties, "delivery_info")}
    own = {
        "body_encoding": "utf-8",
        "delivery_info": {**info, "redelivered": message.delivery_count > 1},
        "delivery_tag": message.lease.id,
    }
    return {
        "body": body,
        "content-type": found.get("content-type", "application/json"),
        "content-encoding": found.get("content-encoding", "utf-8"),
        "headers": _object(found, "headers"),
        "properties": properties | own,
    }


def _object(value: Mapping[str, Any], name: str) -> dict[str, Any]:
    found = value.get(name)
    return found if isinstance(found, dict) else {}
