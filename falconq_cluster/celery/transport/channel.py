"""The kombu channel, which maps AMQP's queues, exchanges and messages to topics and consumers.

- A durable queue is a topic of its own, whose workers share one consumer.
- Any other queue that is bound to an exchange is a consumer of the exchange's topic, and keeps the messages that its
  binding matches. Broadcasts and replies therefore need no state that processes share.
- That topic keeps messages only briefly, so a task that names such a queue goes to the queue's own topic. The first
  task creates it, and the queue is then read from both. A task with any other routing key goes to the exchange's topic,
  because other processes may have bound queues to that key.
- The delivery tag of a message is its lease id.
"""

import json
import re
import time
from base64 import b64decode
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from queue import Empty
from typing import Any

from kombu.exceptions import ChannelError, OperationalError
from kombu.transport import virtual
from kombu.utils import json as kombu_json

from falconq_cluster.celery.beat.runs import SCHEDULE_OPTION, headers_of_run
from falconq_cluster.celery.names import CONSUMER, name_of
from falconq_cluster.celery.transport.outages import KEPT, Action, Unavailable, briefly, patiently
from falconq_cluster.celery.transport.pacing import Pacing
from falconq_cluster.celery.transport.session import SCREEN, ConnectionLost, Session
from falconq_cluster.celery.transport.writer import write
from falconq_cluster.client import Client, Message, ProblemError
from falconq_cluster.client.answers import Crashes
from falconq_cluster.client.calls.building import new_key
from falconq_cluster.client.errors import ConsumerNotFound, Forbidden, KeyReused, TopicNotFound
from falconq_cluster.client.tracebacks import describe
from falconq_cluster.client.workers.leasing.leases import Source
from falconq_cluster.client.workers.leasing.outcomes import Failed, Rejected, Released
from falconq_cluster.tasks.queues import (
    KEY_OPTION,
    PRIORITIES,
    QUEUE_MAY_BE_GONE,
    QUEUE_SETTINGS,
    Levels,
    count_unfinished,
    ensure_queue,
    key_of,
    purge_queue,
)

EXCHANGE_SETTINGS = {
    "levels": QUEUE_SETTINGS["levels"],
    "retention": {"ms": 600_000},
    "overflow": "drop-oldest",
    "consumerStart": "latest",
}
"""Broadcasts and replies are only for the queues that are already listening. `Levels.name` explains the levels."""
SUBSCRIPTION = {"start": "latest", "expireAfterMs": 600_000}
MAILBOX = ".pidbox"
"""The names of kombu's exchanges for remote control end with this."""
DECLARE_S = 3.0
"""A worker waits this long for a queue before it goes on without it."""
EVENT_S = 1.0
"""An event or a reply that takes longer is sent in the background, and so are those that follow it."""
TRANSIENT = 1
"""AMQP's delivery mode for a message that may be lost."""
UNREAD_MS = 14 * 86_400_000
"""The time to live of events and replies, which may stay unread in a topic that keeps every message."""
CALLERS_QUEUE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""The backend `rpc://` names the queue for a program's results with a UUID."""
FAILURE = "falconq_failure"
"""The attribute of a kombu message that tells why and where it failed."""
RECEIVED_AT = "falconq_received_at"
"""This attribute of a message has the monotonic time at which its channel got it."""
OUTCOME = "falconq_outcome"
"""This attribute of a message has what the cluster is told if the message is rejected or requeued."""
DELIVERY = "falconq_delivery"
"""This key of a payload has its source, the evidence of its crashes, and whether this is its last try."""
NO_CRASHES = Crashes()


def note_failure(message: Any, error: BaseException, traceback: str | None = None) -> None:
    """Makes the error the reason that is sent if the message is rejected or requeued."""
    setattr(message, FAILURE, (describe(error), traceback))


class TopicMessage(virtual.Message):
    """A kombu message, with what the cluster knows of its earlier deliveries."""

    channel: Any
    headers: Any
    delivery_tag: str
    source: Source
    crashes: Crashes
    is_last_try: bool

    def __init__(self, payload: Any, channel: Any = None, **options: Any) -> None:
        self.source, self.crashes, self.is_last_try = payload.pop(DELIVERY, (None, NO_CRASHES, False))
        super().__init__(payload, channel, **options)


class QoS(virtual.QoS):
    """Tracks the messages that a channel holds, and settles them."""

    @property
    def held_count(self) -> int:
        return len(self._delivered) - len(self._dirty)

    def append(self, message: Any, delivery_tag: str) -> None:
        setattr(message, RECEIVED_AT, time.monotonic())
        super().append(message, delivery_tag)

    def note_start(self, delivery_tag: str) -> None:
        if (received_at := getattr(self._delivered.get(delivery_tag), RECEIVED_AT, None)) is not None:
            self.channel.session.leases.note_start(delivery_tag, received_at)

    def ack(self, delivery_tag: str) -> None:
        self.settle(delivery_tag, None)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 (kombu)
        """A requeued message is redelivered at once the first time, and then as the topic's `retry` says."""
        message = self._delivered.get(delivery_tag)
        if (outcome := getattr(message, OUTCOME, None)) is not None:
            self.settle(delivery_tag, outcome)
            return
        failure, traceback = getattr(message, FAILURE, (None, None))
        if not requeue:
            self.settle(delivery_tag, Rejected("a worker rejected it" + (f": {failure}" if failure else ""), traceback))
            return
        is_first = message is not None and not message.delivery_info["redelivered"]
        self.settle(
            delivery_tag,
            Failed(failure or "a worker requeued it", delay_s=0 if is_first else None, traceback=traceback),
        )

    def settle(self, delivery_tag: str, error: BaseException | None) -> None:
        session = self.channel.session
        # Report the outcome before freeing the prefetch slot, so that the next pull can include the acknowledgement.
        session.leases.finish(delivery_tag, error)
        if (received_at := getattr(self._delivered.get(delivery_tag), RECEIVED_AT, None)) is not None:
            self.channel.pacing.settled(time.monotonic() - received_at)
        super().ack(delivery_tag)
        if (suspect := self.channel.suspect) is not None and suspect.message.delivery_tag == delivery_tag:
            self.channel.suspect = None
        session.has_room.set()


class TopicChannel(virtual.Channel):
    """A channel. The queues that it declares are known to the whole connection."""

    QoS = QoS
    Message = TopicMessage
    connection: Any
    supports_fanout = True

    def __init__(self, connection: Any, **kwargs: Any) -> None:
        """`connection` is a `transport.Transport`."""
        # Messages are acknowledged even after their channel is closed and has no connection.
        self.session: Session = connection.session
        self.is_stopping = False
        self.suspect: Any = None
        """The `worker.crashes.Suspect` that runs alone, or waits to do so."""
        self.pacing = Pacing()
        self._looks_at: dict[str, float] = {}
        super().__init__(connection, **kwargs)

    @property
    def state(self) -> Any:
        """Kombu keeps using a channel after it has reconnected during a declaration. This error makes it start over."""
        if self.connection is None:
            raise ConnectionLost("the channel's connection was closed")
        return self.connection.state

    def detach(self) -> None:
        """Separates the channel from a connection that was lost, without sending a request."""
        self._consumers.clear()
        self.connection = None

    def release_unstarted(self) -> None:
        """Releases the messages that a worker forgets when it has lost its connection."""
        for message in list(self.qos._delivered.values()):  # noqa: SLF001 (a channel and its QoS belong together)
            self._restore(message)

    # Queues and exchanges.

    def _new_queue(self, queue: str, **options: Any) -> None:
        session = self.session
        if options.get("exclusive"):
            session.exclusive.add(queue)
        if options.get("exclusive") or options.get("auto_delete") or not options.get("durable", True):
            session.temporary.add(queue)
        elif queue not in session.durable:
            self._prepare(queue, partial(self._create, queue))
            session.durable.add(queue)

    def _prepare(self, queue: str, action: Action) -> None:
        """Runs a setup request for a queue. A worker does not pull from the queue until the request has succeeded."""
        if not self.connection.is_of_worker:
            write(action)
        elif not self.session.left_out.run(queue, action, DECLARE_S):
            self.connection.check()

    def _create(self, queue: str) -> None:
        names = self.session.names
        self._ensure_queue(names.topic_of(queue), QUEUE_SETTINGS)

    def leave_out_if_unavailable(self, queue: str) -> None:
        def probe() -> None:
            with suppress(TopicNotFound, Forbidden):
                for source in self.sources_of(queue):
                    self.session.client.topic(source.topic)

        self.session.left_out.run(queue, probe, DECLARE_S)

    def _has_queue(self, queue: str, **_options: Any) -> bool:
        try:
            self.session.client.topic(self.sources_of(queue)[0].topic)
        except TopicNotFound:
            return False
        return True

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **options: Any
    ) -> None:
        """Subscribes the queue to the exchange, unless the queue has a topic of its own."""
        is_fanout = bool(exchange) and self.typeof(exchange).type == "fanout"
        if exchange and (is_fanout or queue not in self.session.durable):
            self._prepare(queue, partial(self._subscribe, queue, exchange))
        super().queue_bind(queue, exchange, routing_key, arguments, **options)

    def _subscribe(self, queue: str, exchange: str) -> None:
        """Makes the queue receive what is published to the exchange. Subscribing again misses no message."""
        source = Source(self._exchange_topic(exchange), name_of(queue))
        if self.session.subscriptions.get(queue) == source:
            return
        # Otherwise, creating the consumer would recreate a deleted topic with the wrong settings.
        self._look_up_again(source.topic)
        self.session.client.put_consumer(*source, SUBSCRIPTION)
        if queue in self.session.exclusive or exchange.endswith(MAILBOX):
            # A dead process may have left a queue of this name, with commands that are out of date.
            self.session.client.seek(*source, "latest")
        self.session.subscriptions[queue] = source

    def _queue_bind(self, *_binding: Any) -> None:
        """Does nothing, because `queue_bind` has already sent the necessary requests."""

    def _ensure_queue(self, topic: str, settings: Mapping[str, Any] = QUEUE_SETTINGS) -> None:
        """Looks up the levels of a queue's own topic, which is created if it is missing."""
        if topic not in self.session.levels:
            found = ensure_queue(self.session.client, Source(topic, CONSUMER), settings)
            self.session.levels[topic] = Levels.of(found)

    def _exchange_topic(self, exchange: str) -> str:
        """Returns the topic of an exchange, which is created if it is missing. A queue of that name has another one."""
        session, name = self.session, f"{exchange}.exchange"
        topic = session.names.topic_of(name)
        if topic not in session.levels:
            session.exchanges[topic] = exchange
            try:
                found = session.client.topic(topic)
            except TopicNotFound:
                found = session.client.put_topic(topic, EXCHANGE_SETTINGS)
            session.levels[topic] = Levels.of(found)
        return topic

    def _own_source(self, queue: str) -> Source:
        return Source(self.session.names.topic_of(queue), CONSUMER)

    def sources_of(self, queue: str) -> list[Source]:
        """Returns the queue's subscription if it has one, and then its own topic as far as that is known to exist."""
        if (subscription := self.session.subscriptions.get(queue)) is None:
            return [self._own_source(queue)]
        return [subscription, self._own_source(queue)] if queue in self.session.with_tasks else [subscription]

    def look_for_tasks(self, queue: str) -> None:
        """Learns whether a task has given this subscribed queue a topic of its own. It asks once a second."""
        session = self.session
        is_open = queue in session.subscriptions and queue not in session.with_tasks and not queue.endswith(MAILBOX)
        if is_open and time.monotonic() >= self._looks_at.get(queue, 0):
            with suppress(TopicNotFound, Forbidden, Unavailable), briefly(EVENT_S):
                session.client.topic(self._own_source(queue).topic)
                session.with_tasks.add(queue)
            self._looks_at[queue] = time.monotonic() + EVENT_S

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:  # noqa: FBT001, FBT002 (kombu)
        """Deletes the queue with its messages. `if_unused` always keeps its topic, whose other users are unknown."""
        session, sources = self.session, self.sources_of(queue)
        if queue in session.temporary and session.left_out.cancel(queue):
            sources = []  # If its consumer exists, it expires.
        for source in sources:
            if source == session.subscriptions.get(queue):
                session.leases.wait_until_settled(source)  # An acknowledgement would find no consumer.
                session.client.delete_consumer(*source)
            elif not if_unused and not (if_empty and count_unfinished(session.client, source, with_leased=True)):
                session.client.delete_topic(source.topic)
                session.levels.pop(source.topic, None)
            elif queue not in session.subscriptions:
                return
        session.subscriptions.pop(queue, None)
        for queues in (session.durable, session.temporary, session.exclusive, session.with_tasks):
            queues.discard(queue)
        for binding in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, binding.exchange, binding.routing_key, binding.arguments)

    def _size(self, queue: str) -> int:
        """Returns the number of waiting messages, without leased and delayed ones. A worker may get 0 instead."""
        with suppress(Unavailable), briefly(DECLARE_S) if self.connection.is_of_worker else nullcontext():
            if queue not in self.session.left_out:
                self.look_for_tasks(queue)
                return sum(map(self._count_waiting, self.sources_of(queue)))
        return 0

    def _count_waiting(self, source: Source) -> int:
        try:
            consumer = self.session.client.consumer(*source)
        except ConsumerNotFound:
            return self.session.client.topic(source.topic).stored_count
        except TopicNotFound, Forbidden:
            return 0  # A publisher declares queues too, and may lack the role `consume`.
        return consumer.lag_count + consumer.returned

    def _purge(self, queue: str) -> int:
        """Returns the number of waiting and delayed messages. The cluster's own count includes acknowledged ones."""
        client, count = self.session.client, 0
        try:
            self.look_for_tasks(queue)
            for source in self.sources_of(queue):
                if source == self.session.subscriptions.get(queue):
                    count += self._count_waiting(source)
                    client.seek(*source, "latest")
                    continue
                with suppress(Forbidden):  # Counting needs the role `consume`, and purging does not.
                    count += count_unfinished(client, source, with_leased=False)
                purge_queue(client, source.topic)
            return count
        except ProblemError as error:
            # `celery purge` takes a channel error for an empty queue, and reports success.
            raise OperationalError(f"the queue {queue!r} could not be purged: {error}") from error

    # Publishing.

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any) -> None:
        """Returns once a majority of nodes has the message on disk. Events and replies to commands don't wait."""
        self._inplace_augment_message(message, exchange, routing_key)
        timeout_s = options.get("timeout")
        client = self.session.client.within(timeout_s) if timeout_s else self.session.client
        headers = message["headers"]
        if (key := key_of(message["properties"])) is not None:
            headers[KEY_OPTION] = message["properties"][KEY_OPTION] = key  # A retry keeps only the headers.
        # Kombu's JSON keeps the types of dates, UUIDs, decimals and bytes, as it does with other brokers.
        encoded = message | {"headers": json.loads(kombu_json.dumps(headers))}
        # The channel may be closed by the time that the message is sent, so its bindings are read now.
        declared = self.state.exchanges.get(exchange, {})
        kind, queues = declared.get("type", "direct"), self._bound(exchange, routing_key) if exchange else {routing_key}
        is_task = "task" in headers and kind != "fanout"
        names_queue = is_task and kind == "direct" and routing_key in queues
        keys = defaultdict[str, str](new_key)

        def send() -> None:
            for topic in self._targets(exchange, queues, names_queue=names_queue):
                patiently(partial(self._publish, client, encoded, message, topic, keys[topic]))

        if is_dispensable(message, exchange):
            self.session.unsent.run(exchange, send, EVENT_S)
        elif not queues and declared.get("durable", True) and (kind == "direct" or (kind == "topic" and is_task)):
            # Nobody would ever read the message, because bindings are known only where they were declared.
            text = f"no queue is bound to the exchange {exchange!r} with {routing_key!r} here"
            raise ChannelError(f"{text}; name or declare the queue")
        else:
            write(send)

    def _publish(self, client: Client, encoded: dict[str, Any], message: dict[str, Any], topic: str, key: str) -> None:
        """Publishes the message to the topic, with `key` as the idempotency key.

        A retry publishes no duplicate. It computes a shorter delay, so the node may refuse it with `KeyReused`, which
        means that an earlier attempt has succeeded.
        """
        headers, priority = message["headers"], self._get_message_priority(message)
        send: Callable[..., object]
        if (collect := message["properties"].get(SCHEDULE_OPTION)) is not None:
            self._look_up_again(topic)  # A schedule would create its topic with the wrong settings.
            send = partial(collect, message=encoded)
        else:
            send = partial(client.publish, message=encoded, delay_ms=delay_ms_of(headers), idempotency_key=key)
        publish = partial(send, topic, ttl_ms=ttl_ms_of(message), partition_key=key_of(headers))
        with suppress(KeyReused):
            try:
                publish(priority=self._level(topic, priority))
            except QUEUE_MAY_BE_GONE:
                self._look_up_again(topic)
                publish(priority=self._level(topic, priority))

    def _look_up_again(self, topic: str) -> None:
        """Creates a topic again that was deleted, and learns the levels that it has now."""
        self.session.levels.pop(topic, None)
        if (exchange := self.session.exchanges.get(topic)) is None:
            self._ensure_queue(topic)
        else:
            self._exchange_topic(exchange)

    def _level(self, topic: str, priority: int) -> str | int | None:
        """Spreads Celery's ten priorities over the levels of the topic. kombu turns no priority into 0."""
        is_zero_first = self.session.is_zero_first
        if not (priority or is_zero_first):
            return (self.session.levels.get(topic) or Levels()).name(None)
        self._ensure_queue(topic)
        levels, urgency = self.session.levels[topic], PRIORITIES - 1 - priority if is_zero_first else priority
        return levels.name(urgency * len(levels.names) // PRIORITIES)

    def _targets(self, exchange: str, queues: set[str], *, names_queue: bool) -> list[str]:
        """Returns the topics of those of these queues that get the message in their own, or else the exchange's."""
        session = self.session
        if names_queue:
            for queue in queues & session.subscriptions.keys() - session.with_tasks:
                self._create(queue)
                session.with_tasks.add(queue)
        elif not exchange:
            return [self.sources_of(queue)[0].topic for queue in queues]
        else:  # A temporary queue whose subscription is postponed is not in `subscriptions` yet.
            queues = queues - session.subscriptions.keys() - session.temporary
        return [session.names.topic_of(queue) for queue in sorted(queues)] or [self._exchange_topic(exchange)]

    def _bound(self, exchange: str, routing_key: str) -> set[str]:
        """Returns the queues of this connection whose bindings match."""
        table = self.state.exchanges.get(exchange, {}).get("table", [])
        found: set[str] = self.typeof(exchange).lookup(table, exchange, routing_key, None)
        return found

    def encode_body(self, body: Any, encoding: str | None = None) -> tuple[Any, str]:
        """Leaves text readable for people who inspect the topic."""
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
        if (screen := getattr(self.connection.client, SCREEN, None)) is not None:
            self.session.leases.promise_isolation()

        def take(message: Any) -> Any:
            if no_ack:
                self.session.leases.finish(message.delivery_tag)
            elif screen is not None:
                return screen(callback, message)
            return callback(message)

        self._prepare(queue, partial(self.look_for_tasks, queue))
        super().basic_consume(queue, no_ack, take, consumer_tag, **options)

    def basic_cancel(self, consumer_tag: str) -> None:
        super().basic_cancel(consumer_tag)
        if self.connection is not None:  # A closed channel has already released everything.
            self.connection.release_cancelled()

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:  # noqa: FBT001, FBT002 (kombu)
        self.look_for_tasks(queue)
        message = super().basic_get(queue, no_ack, **options)
        if message is not None and no_ack:
            self.session.leases.finish(message.delivery_tag)
        return message

    def _get(self, queue: str, timeout: float | None = None) -> dict[str, Any]:
        del timeout
        payload: dict[str, Any] | None = self.connection.get(self, queue)
        if payload is None:
            raise Empty
        return payload

    def release(self, delivery_tag: str) -> None:
        """Hands a delivered message to another worker at once."""
        self.qos.settle(delivery_tag, Released())

    def _restore(self, message: Any) -> None:
        if self.connection is not None or not getattr(message, KEPT, False):
            self.session.leases.finish(message.delivery_tag, Released())

    def stop_consuming(self) -> None:
        """Pulls nothing more, and releases what was pulled but not delivered. A signal handler may call this."""
        self.is_stopping = True
        if (suspect := self.suspect) is not None:
            self.session.leases.withdraw_alone(suspect.message.source, suspect.message.delivery_tag)
        if self.connection is not None:
            self.connection.release_cancelled()

    def is_consuming(self, queue: str) -> bool:
        return queue in self._active_queues and not self.is_stopping and self.connection is not None

    def shared_sources(self) -> list[Source]:
        """Returns the sources of the queues that it consumes, if there are several."""
        queues = self._active_queues if len(self._active_queues) > 1 else ()
        return [source for queue in queues for source in self.sources_of(queue)]

    def open_queues(self) -> Iterator[str]:
        """Returns the available queues with a consumer, unless the channel has reached its prefetch limit."""
        queues = self._active_queues if not self.is_full and not self.is_stopping else ()
        return (queue for queue in queues if queue not in self.session.left_out)

    @property
    def is_full(self) -> bool:
        """Whether the channel has consumers and has reached its prefetch limit, or holds a suspect."""
        return bool(self._active_queues) and (self.suspect is not None or not self.qos.can_consume())

    def accepts(self, queue: str, source: Source, payload: Mapping[str, Any]) -> bool:
        """Returns whether the message is for this queue. Every message in a queue's own topic is."""
        info = payload["properties"]["delivery_info"]
        is_own = source != self.session.subscriptions.get(queue)
        is_named = not info["exchange"] and info["routing_key"] == queue
        return is_own or is_named or queue in self._bound(info["exchange"], info["routing_key"])


def is_dispensable(message: Mapping[str, Any], exchange: str) -> bool:
    """Returns whether the message is one of Celery's events, or a worker's reply to a command."""
    is_event = message["headers"].keys() == {"hostname"} and message["properties"].get("delivery_mode") == TRANSIENT
    return bool(exchange) and (is_event or (exchange.startswith("reply.") and exchange.endswith(MAILBOX)))


def delay_ms_of(headers: Mapping[str, Any]) -> int | None:
    """Returns how long the cluster delays a task with an `eta`, which `countdown` also sets."""
    eta = headers.get("eta")
    with suppress(ValueError):
        eta = datetime.fromisoformat(eta) if isinstance(eta, str) else eta
    if not isinstance(eta, datetime) or eta.tzinfo is None:
        return None  # Only the worker knows the time zone, so it holds the task until it is due.
    delay_ms = int((eta - datetime.now(UTC)).total_seconds() * 1000)
    return delay_ms if delay_ms > 0 else None


def ttl_ms_of(message: Mapping[str, Any]) -> int | None:
    """Returns the message's time to live, or None if it has none.

    A task with `expires` gets none: its caller would wait forever unless a worker receives it and marks it as revoked.
    """
    if "task" in message["headers"] and message["headers"].get("expires"):
        return None
    properties = message["properties"]
    exchange, routing_key = (properties["delivery_info"][name] or "" for name in ("exchange", "routing_key"))
    is_reply = not exchange and properties.get("correlation_id") and CALLERS_QUEUE.fullmatch(routing_key)
    may_stay_unread = "task" not in message["headers"] and (is_reply or is_dispensable(message, exchange))
    return int(properties.get("expiration") or 0) or (UNREAD_MS if may_stay_unread else None)


def payload_of(message: Message, queue: str) -> dict[str, Any] | None:
    """Returns the message in kombu's format, or None if it has another one, since any HTTP client can publish."""
    found = message.message
    body = found.get("body") if isinstance(found, dict) else None
    if not isinstance(body, str) or message.lease is None:
        return None
    properties = _object(found, "properties")
    try:
        if properties.get("body_encoding") == "base64":
            body = b64decode(body, validate=True)
        headers = kombu_json.loads(json.dumps(_object(found, "headers")))
    except ValueError, TypeError, ArithmeticError, AttributeError:
        return None
    if not isinstance(headers, dict):
        return None
    if message.partition_key is not None and "task" in headers:
        headers.setdefault(KEY_OPTION, message.partition_key)  # The retries of an HTTP client's task need it too.
    if "task" in headers and "id" not in headers:
        headers |= headers_of_run(message, queue)
        properties = {**properties, "correlation_id": headers["id"]}
    info = {"exchange": "", "routing_key": queue, **_object(properties, "delivery_info")}
    own = {
        "body_encoding": "utf-8",
        "delivery_info": {**info, "redelivered": message.delivery_count > 1},
        "delivery_tag": message.lease.id,
    }
    return {
        "body": body,
        "content-type": found.get("content-type", "application/json"),
        "content-encoding": found.get("content-encoding", "utf-8"),
        "headers": headers,
        "properties": properties | own,
    }


def _object(value: Mapping[str, Any], name: str) -> dict[str, Any]:
    found = value.get(name)
    return found if isinstance(found, dict) else {}
