"""The kombu transport: a connection, and the pulls with which its channels wait for messages.

Rules:
- A control message is never behind a task: in an event loop each channel has a long poll of its own, and without one a
  single long poll serves all queues.
- A channel that holds as many messages as it may gets none, and a message is pulled only when somebody takes it next:
  the most urgent one that waits is always next.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Mapping
from functools import partial
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from kombu.transport import virtual

from falconq_cluster import __version__
from falconq_cluster.celery.background import Background
from falconq_cluster.celery.channel import CONSUMER, TopicChannel, payload_of
from falconq_cluster.celery.session import Session
from falconq_cluster.client import Client, Message, ProblemError, RejectMessage
from falconq_cluster.tasks.leases import Leases, Place, Released

LEASE_S = 60.0
"""How long a task of a dead worker waits, unless `visibility_timeout` says it."""
WAIT_S = 10.0
BACKGROUND_WAIT_S = 1.0
"""A queue that a worker adds, and its stop, wait for the pull that is under way."""
CONTROL_S = 0.5
"""How often queues are asked that have room, while others have none."""
COUNT_MAX = 100
DEFAULT_PORT = 8080

Asked = dict[Place, tuple[TopicChannel, str]]
"""Where a pull takes messages from -> the channel and the queue that get them."""


def address_of(connection: Any) -> str:
    """The address that a `kombu.Connection` has now: it takes those apart to which it changes after a failure."""
    name = connection.hostname or "localhost"
    if "://" in name:
        return str(name)
    scheme = "falconqs" if connection.transport_cls == "falconqs" else "falconq"
    token = f":{quote(connection.password, safe='')}@" if connection.password else ""
    return f"{scheme}://{token}{name}:{connection.port or DEFAULT_PORT}"


def client_of(url: str, options: Mapping[str, Any]) -> Client:
    """The client for `falconq://:TOKEN@host1:port,host2:port//`. Raises: ValueError."""
    parts = urlsplit(url)
    credentials, _, hosts = parts.netloc.rpartition("@")
    token = unquote(credentials.rpartition(":")[2]) or options.get("token")
    scheme = "https" if parts.scheme == "falconqs" else "http"
    names = [name if name.rpartition(":")[2].isdigit() else f"{name}:{DEFAULT_PORT}" for name in hosts.split(",")]
    urls = [f"{scheme}://{name}" for name in names if not name.startswith(":")]
    return Client(urls or f"{scheme}://localhost:{DEFAULT_PORT}", token=token, ca_file=options.get("ca_file"))


class Transport(virtual.Transport):
    """Connections of one `kombu.Connection`."""

    Channel = TopicChannel
    can_parse_url = True
    default_port = DEFAULT_PORT
    driver_type = "falconq"
    driver_name = "falconq-cluster"
    connection_errors = (*virtual.Transport.connection_errors, ProblemError, OSError)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        """`client` is the `kombu.Connection`."""
        super().__init__(client, **kwargs)
        options = client.transport_options
        asks = client_of(address_of(client), options)
        leases = Leases(asks, int(options.get("visibility_timeout", LEASE_S) * 1000))
        self.session = Session(asks, leases)
        self._is_listed = options.get("queue_order_strategy") == "priority"
        self._pulled: deque[tuple[Message, TopicChannel, str]] = deque()
        """Messages that were not delivered yet, each with its channel and queue."""
        self._pulled_lock = threading.Lock()
        self._background: Background | None = None

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:  # noqa: FBT001, FBT002 (kombu)
        """The address, with the token masked."""
        head, at, hosts = uri.rpartition("@")
        return uri if include_password or not at else f"{head.partition('://')[0]}://:{mask}@{hosts}"

    def establish_connection(self) -> Any:
        """Asks whether a node answers. Raises: ProblemError."""
        self.session.client.within(self.client.connect_timeout or 5).cluster()
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        """Releases what is held, and waits until nodes know what was done."""
        super().close_connection(connection)
        if self._background is not None:
            self._background.leave_loop()
            self._background.join(self.client.connect_timeout or 5)
        self.session.leases.close(self.client.connect_timeout or 5)
        self.session.client.close()

    def _collect(self, _connection: Any) -> None:
        """After a failure or a fork: asks nobody."""
        self.session.leases.abandon()
        if self._background is not None:
            self._background.leave_loop()
        self._callbacks.clear()  # A pull that is under way releases what it gets.
        self._pulled.clear()
        self.channels.clear()
        self._avail_channels.clear()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """From now on the loop delivers messages, and raises the errors of pulls."""
        del connection
        if self._background is not None:
            self._background.leave_loop()
        self._background = Background(loop, on_tick=self._start_pulls, on_ended=self._deliver_all)

    def _start_pulls(self) -> None:
        assert self._background is not None
        for channel in self.channels:
            if channel not in self._background and (asked := asked_by(channel)):
                self._background.start(channel, partial(self._lease, asked, room_of(asked), BACKGROUND_WAIT_S))

    def _deliver_all(self) -> None:
        while self._deliver_next():
            pass

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Delivers one message. Raises: TimeoutError, ProblemError."""
        del connection
        until = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_next():
            left_s = WAIT_S if until is None else min(until - time.monotonic(), WAIT_S)
            self._pull(max(left_s, 0))
            if not self._pulled and until is not None and time.monotonic() >= until:
                raise TimeoutError("no message came in time")

    def _deliver_next(self) -> bool:
        """Delivers the next message that was pulled; False if there is none."""
        while True:
            with self._pulled_lock:
                if not self._pulled:
                    return False
                message, channel, queue = self._pulled.popleft()
            if (payload := self._payload(message, channel, queue)) is not None:
                self._callbacks[queue](payload)
                return True

    def release_cancelled(self) -> None:
        """Gives back what was pulled for queues that nobody consumes any more."""
        with self._pulled_lock:
            pulled, self._pulled = self._pulled, deque()
            for each in pulled:
                self._keep(*each)

    def _keep(self, message: Message, channel: TopicChannel, queue: str) -> None:
        if queue in self._callbacks:
            self._pulled.append((message, channel, queue))
        else:
            self.session.leases.done(lease_of(message), Released())

    def _payload(self, message: Message, channel: TopicChannel, queue: str) -> dict[str, Any] | None:
        """The message for kombu; None if the queue does not want it, which settles it."""
        payload = payload_of(message)
        if payload is None:
            self.session.leases.done(
                lease_of(message), RejectMessage("this is no message for Celery: its 'body' is no text")
            )
            return None
        if channel.accepts(queue, payload):
            return payload
        self.session.leases.done(lease_of(message))
        return None

    def _pull(self, wait_s: float) -> None:
        """Waits for messages of the queues that may get some, or until others may."""
        self.session.leases.has_room.clear()
        is_full = any(channel.is_full for channel in self.channels)
        if asked := asked_by(*self.channels):
            self._lease(asked, room_of(asked), 0 if is_full else wait_s)
        if not self._pulled and (is_full or not asked):
            self.session.leases.has_room.wait(min(wait_s, CONTROL_S))

    def _lease(self, asked: Asked, count: int, wait_s: float) -> None:
        """One pull; any thread may make it."""
        try:
            messages = self.session.client.pull_topics(
                [f"{place.topic}/{place.consumer}" for place in asked],
                CONSUMER,
                count=count,
                wait_ms=int(wait_s * 1000),
                lease_ms=self.session.leases.lease_ms,
                fair=not self._is_listed,
            )
        except ProblemError:
            if all(queue in self._callbacks for _, queue in asked.values()):
                raise
            return  # A queue was cancelled meanwhile, and perhaps deleted. The next pull asks for the others.
        with self._pulled_lock:
            for message in messages:
                place = Place(message.topic or "", message.consumer or "")
                self.session.leases.hold(lease_of(message), place)
                self._keep(message, *asked[place])

    def get(self, channel: TopicChannel, queue: str) -> dict[str, Any] | None:
        """The next message of one queue, if there is one now."""
        place = channel.place_of(queue)
        self.session.leases.wait_until_settled()  # What was just requeued is there.
        while messages := self.session.client.pull(*place, lease_ms=self.session.leases.lease_ms):
            self.session.leases.hold(lease_of(messages[0]), place)
            if (payload := self._payload(messages[0], channel, queue)) is not None:
                return payload
        return None


def asked_by(*channels: TopicChannel) -> Asked:
    return {channel.place_of(queue): (channel, queue) for channel in channels for queue in channel.open_queues()}


def room_of(asked: Asked) -> int:
    """The number of messages that each of the channels may take."""
    rooms: list[int | None] = [channel.qos.can_consume_max_estimate() for channel, _ in asked.values()]
    return min([COUNT_MAX, *(room for room in rooms if room)])


def lease_of(message: Message) -> str:
    assert message.lease is not None
    return message.lease.id
