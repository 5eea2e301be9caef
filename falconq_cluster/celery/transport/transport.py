"""The kombu transport: a connection, and the pulls with which its channels wait for messages.

- A control message never waits behind a task. In an event loop each channel has its own pulls, and without one a
  single long poll serves all queues.
- A channel pulls only as many messages as its prefetch limit allows, so the most urgent waiting message is next.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from functools import cache, partial
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from kombu.transport import virtual

from falconq_cluster import __version__
from falconq_cluster.celery.names import TopicNames
from falconq_cluster.celery.secrets import masked
from falconq_cluster.celery.transport.background import Background
from falconq_cluster.celery.transport.channel import DELIVERY, NO_CRASHES, TopicChannel, payload_of
from falconq_cluster.celery.transport.outages import Unavailable, briefly
from falconq_cluster.celery.transport.pacing import Pacing
from falconq_cluster.celery.transport.priorities import by_urgency
from falconq_cluster.celery.transport.session import OF_WORKER, WITHOUT_BUFFER, ConnectionLost, KombuClient, Session
from falconq_cluster.celery.transport.writer import write
from falconq_cluster.client import Message, ProblemError, RejectMessage
from falconq_cluster.client.errors import ConsumerNotFound, TopicNotFound
from falconq_cluster.client.workers.leasing.leases import Source, lease_of
from falconq_cluster.client.workers.leasing.outcomes import Released
from falconq_cluster.tasks.leases import LEASE_MS, LeaseKeeper, Unanswered
from falconq_cluster.tasks.versions import require_supported

require_supported("celery", "kombu")
log = logging.getLogger(__name__)

WAIT_S = 10.0
BACKGROUND_WAIT_S = 1.0
"""This long poll is short, because a worker waits for it when it stops or adds a queue."""
CONTROL_S = 0.5
"""How often the other channels are polled while one channel is at its prefetch limit."""
PULL_S = 5.0
"""After a worker's pull has failed for this long, the worker checks which queues are unavailable, and skips them."""
COUNT_MAX = 100
DEFAULT_PORT = 8080
CONNECT_S = 5
PRIORITY_ORDERS = ("rabbitmq", "redis")
PREFIX_OPTIONS = ("global_keyprefix", "queue_name_prefix")
"""Other transports keep applications apart with these options. Ignoring them would mix the applications' tasks."""

Receivers = dict[Source, tuple[TopicChannel, str]]
"""For each source of a pull, the channel and the queue that receive its messages."""
_UNANSWERED: Unanswered = {}
"""All connections share it, because a worker makes a new connection after a long outage."""


def address_of(connection: Any) -> str:
    """Returns the current URL of a `kombu.Connection`, which keeps only the parts of a URL that it fails over to."""
    name = connection.hostname or "localhost"
    if "://" in name:
        return str(name)
    scheme = "falconqs" if connection.transport_cls == "falconqs" else "falconq"
    token = f":{quote(connection.password, safe='')}@" if connection.password else ""
    return f"{scheme}://{token}{name}:{connection.port or DEFAULT_PORT}"


def virtual_host_of(connection: Any) -> str:
    """Returns the path of the URL, or else the connection's `virtual_host`. The default host is the empty string."""
    path = unquote(urlsplit(address_of(connection)).path)
    return (path or connection.virtual_host or "").strip("/")


def client_of(url: str, options: Mapping[str, Any]) -> KombuClient:
    """Returns a client for `falconq://:TOKEN@host1:port,host2:port//`. Raises `ValueError` for an invalid URL."""
    parts = urlsplit(url)
    credentials, _, hosts = parts.netloc.rpartition("@")
    token = unquote(credentials.rpartition(":")[2]) or options.get("token")
    scheme = "https" if parts.scheme == "falconqs" else "http"
    names = [name if name.rpartition(":")[2].isdigit() else f"{name}:{DEFAULT_PORT}" for name in hosts.split(",")]
    urls = [f"{scheme}://{name}" for name in names if not name.startswith(":")]
    return KombuClient(urls or f"{scheme}://localhost:{DEFAULT_PORT}", token=token, ca_file=options.get("ca_file"))


def session_of(connection: Any) -> Session:
    """Returns a new session for a `kombu.Connection`. Raises `ValueError` for an invalid URL or option."""
    url, options = address_of(connection), connection.transport_options
    for name in PREFIX_OPTIONS:
        if options.get(name):
            text = f"the transport option {name} is not supported; put a prefix in the URL: falconq://host:8080/prefix"
            raise ValueError(text)
    if (order := options.get("priority_order")) not in (None, *PRIORITY_ORDERS):
        raise ValueError(f"the transport option priority_order must be 'rabbitmq' or 'redis', not {order!r}")
    if order is None and "priority_steps" in options:
        _warn_of_priorities()
    timeout_s = options.get("visibility_timeout")
    lease_ms = LEASE_MS if timeout_s is None else float(timeout_s) * 1000
    leases = LeaseKeeper(partial(client_of, url, options), lease_ms, _UNANSWERED)
    client = client_of(url, options)
    for other in connection.alt:
        if other != url and other.startswith("falconq") and urlsplit(other).path == urlsplit(url).path:
            client.fail_over_to(client_of(other, options))
    return Session(client, leases, TopicNames(virtual_host_of(connection)), is_zero_first=order == "redis")


@cache
def _warn_of_priorities() -> None:
    log.warning(
        "The transport option priority_steps is for Redis, where the priority 0 is the most urgent. Here that is 9. "
        "Set the transport option priority_order to 'redis' to keep your order, or to 'rabbitmq' to end this warning."
    )


class Transport(virtual.Transport):
    """The transport of one `kombu.Connection`."""

    Channel = TopicChannel
    can_parse_url = True
    default_port = DEFAULT_PORT
    driver_type = "falconq"
    driver_name = "falconq-cluster"
    connection_errors = (*virtual.Transport.connection_errors, ConnectionLost, OSError)
    channel_errors = (*virtual.Transport.channel_errors, ProblemError)
    # Without these two, kombu also reconnects after a channel error.
    recoverable_connection_errors = connection_errors
    recoverable_channel_errors = ()
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        """`client` is the `kombu.Connection`."""
        super().__init__(client, **kwargs)
        self.session = session_of(client)
        self._is_fair = client.transport_options.get("queue_order_strategy") != "priority"
        self._pulled: deque[tuple[Source, Message, TopicChannel, str]] = deque()
        """Messages that were not delivered yet, each with its source, channel and queue."""
        self._pulled_lock = threading.RLock()
        """A signal handler may enter this lock again."""
        self._background: Background | None = None

    @property
    def is_of_worker(self) -> bool:
        return getattr(self.client, OF_WORKER, False)

    def check(self) -> None:
        """Raises `ConnectionLost` unless a node responds, so that kombu can fail over to another address."""
        self.session.client.cluster()

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:  # noqa: FBT001, FBT002 (kombu)
        """Returns the URL with the token masked."""
        return uri if include_password else masked(uri, mask)

    def establish_connection(self) -> Any:
        """Checks that a node responds. Raises `ProblemError` otherwise."""
        try:
            write(self.session.client.within(self.client.connect_timeout or CONNECT_S).cluster)
        except ProblemError:
            self.session.client.close()  # A proxy's socket stays open, and kombu closes only what it has established.
            raise
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        """Releases the messages that are still held, and waits until the cluster knows every outcome."""
        super().close_connection(connection)
        self.session.left_out.close()
        self.session.unsent.close()
        if self._background is not None:
            self._background.leave_loop()
            self._background.join(self.client.connect_timeout or CONNECT_S)
        self.session.leases.close(self.client.connect_timeout or CONNECT_S)
        self.session.client.close()

    def _collect(self, _connection: Any) -> None:
        """Drops the connection after a failure or a fork, without sending a request.

        A worker's running tasks keep their leases until they end, and its other tasks are released.
        """
        if self.is_of_worker:
            self.session.leases.detach()
        else:
            self.session.leases.abandon()
        self.session.left_out.close()
        self.session.unsent.close()
        if self._background is not None:
            self._background.leave_loop()
        self._callbacks.clear()
        for channel in self.channels:
            channel.detach()
            if self.is_of_worker:
                channel.release_unstarted()
        # A forked process must not take `_pulled_lock`, which a thread of its parent may have held.
        pulled, self._pulled = self._pulled, deque()
        for _, message, _, _ in list(pulled):
            self.session.leases.finish(lease_of(message), Released())
        self.channels.clear()
        self._avail_channels.clear()
        self.session.client.close()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Makes the loop deliver messages and raise the errors of pulls."""
        del connection
        if self._background is not None:
            self._background.leave_loop()
        self._background = Background(loop, on_tick=self._start_pulls)
        may_overlap = getattr(self.client, WITHOUT_BUFFER, False)
        for channel in self.channels:  # The pulls of an earlier loop never report their ends.
            channel.pacing = Pacing(may_overlap=may_overlap)

    def _start_pulls(self) -> None:
        assert self._background is not None
        for channel in self.channels:
            receivers, pacing, now = receivers_of(channel), channel.pacing, time.monotonic()
            if receivers and (count := pacing.count_for(room_of(receivers), now)):
                pacing.began(count)
                pull = partial(self._lease, receivers, count, BACKGROUND_WAIT_S)
                self._background.start(pull, partial(self._deliver_all, pacing, receivers, count, now))

    def _deliver_all(
        self, pacing: Pacing, receivers: Receivers, count: int, began_at: float, received_count: int
    ) -> None:
        assert self._background is not None
        if wait_s := pacing.ended(count, received_count, room_of(receivers), (began_at, time.monotonic())):
            self._background.tick_after(wait_s)
        while self._deliver_next():
            pass

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Delivers one message. Raises `TimeoutError` or `ProblemError` otherwise."""
        del connection
        until = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_next():
            left_s = WAIT_S if until is None else min(until - time.monotonic(), WAIT_S)
            self._pull(max(left_s, 0))
            if not self._pulled and until is not None and time.monotonic() >= until:
                raise TimeoutError("no message arrived in time")

    def _deliver_next(self) -> bool:
        """Delivers the next pulled message, and returns whether there was one."""
        while True:
            with self._pulled_lock:
                try:
                    source, message, channel, queue = self._pulled.popleft()
                except IndexError:
                    return False
            if (payload := self._payload(source, message, channel, queue)) is not None:
                self._callbacks[queue](payload)
                return True

    def release_cancelled(self) -> None:
        """Releases the messages that were pulled for queues that are no longer consumed."""
        with self._pulled_lock:
            pulled, self._pulled = self._pulled, deque()
            for each in pulled:
                self._keep(*each)

    def _keep(self, source: Source, message: Message, channel: TopicChannel, queue: str) -> None:
        if channel.is_consuming(queue):
            self._pulled.append((source, message, channel, queue))
        else:
            self.session.leases.finish(lease_of(message), Released())

    def _payload(self, source: Source, message: Message, channel: TopicChannel, queue: str) -> dict[str, Any] | None:
        """Returns the message in kombu's format. A message that is not for this queue is settled instead."""
        payload = payload_of(message, queue)
        if payload is None:
            self.session.leases.finish(
                lease_of(message), RejectMessage("the message is not for Celery: its 'body' or 'headers' are invalid")
            )
            return None
        if channel.accepts(queue, source, payload):
            payload[DELIVERY] = source, message.crashes or NO_CRASHES, message.is_last_try
            return payload
        self.session.leases.finish(lease_of(message))
        return None

    def _pull(self, wait_s: float) -> None:
        """Waits for messages for the channels that have room, or until a full channel has room again."""
        self.session.has_room.clear()
        is_full = any(channel.is_full for channel in self.channels)
        if receivers := receivers_of(*self.channels):
            self._lease(receivers, room_of(receivers), 0 if is_full else wait_s)
        if not self._pulled and (is_full or not receivers):
            self.session.has_room.wait(min(wait_s, CONTROL_S))

    def _lease(self, receivers: Receivers, count: int, wait_s: float) -> int:
        """Sends one pull, and returns the number of its messages. Any thread may call this."""
        session = self.session
        for channel, queue in receivers.values():
            channel.look_for_tasks(queue)
        try:
            with briefly(PULL_S) if self.is_of_worker else nullcontext():
                sources, is_fair = list(receivers), self._is_fair
                if session.is_zero_first:
                    sources, count = by_urgency(session, sources, count, is_fair=is_fair)
                    is_fair = False
                pulled = session.leases.pull(session.client, sources, count=count, wait_s=wait_s, is_fair=is_fair)
        except ProblemError as error:
            if not all(channel.is_consuming(queue) for channel, queue in receivers.values()):
                return 0  # A queue was cancelled meanwhile, and perhaps deleted. The next pull covers the others.
            if isinstance(error, Unavailable):
                self.check()
                for channel, queue in receivers.values():
                    channel.leave_out_if_unavailable(queue)
                return 0
            if isinstance(error, TopicNotFound | ConsumerNotFound):
                # A new connection declares the queue again.
                raise ConnectionLost(error.message, code=error.code) from error
            raise
        with self._pulled_lock:
            for source, message in pulled:
                self._keep(source, message, *receivers[source])
        return len(pulled)

    def get(self, channel: TopicChannel, queue: str) -> dict[str, Any] | None:
        """Returns the next message of one queue, if there is one now."""
        for source in channel.sources_of(queue):
            self.session.leases.wait_until_settled(source)  # A message that was just requeued must be found.
        while pulled := self.session.leases.pull(self.session.client, channel.sources_of(queue)):
            if (payload := self._payload(*pulled[0], channel, queue)) is not None:
                return payload
        return None


def receivers_of(*channels: TopicChannel) -> Receivers:
    return {
        source: (each, queue) for each in channels for queue in each.open_queues() for source in each.sources_of(queue)
    }


def room_of(receivers: Receivers) -> int:
    """Returns the number of messages that every one of the channels may take."""
    rooms: list[int | None] = [channel.qos.can_consume_max_estimate() for channel, _ in receivers.values()]
    return min([COUNT_MAX, *(room for room in rooms if room)])


def _prepare_worker(sender: Any, **_: Any) -> None:
    if issubclass(sender.app.connection_for_read().get_transport_cls(), Transport):
        from falconq_cluster.celery.worker.steps import prepare  # noqa: PLC0415 (it imports Celery's worker)

        prepare(sender)


with suppress(ImportError):  # Kombu can be used without Celery.
    from celery.signals import before_task_publish, worker_init

    from falconq_cluster.celery.differences import mask_addresses_in_reports
    from falconq_cluster.celery.transport.keys import pass_key_on

    mask_addresses_in_reports()
    before_task_publish.connect(pass_key_on)
    worker_init.connect(_prepare_worker)
