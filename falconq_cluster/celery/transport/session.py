"""The state that all channels of one connection share, and the client through which they reach the cluster."""

import copy
import threading
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Any

from falconq_cluster.celery.names import TopicNames
from falconq_cluster.celery.transport.outages import Postponed, Unavailable, accepted_task, patience_s
from falconq_cluster.client import Client, ProblemError
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.workers.leasing.leases import Source, is_transient
from falconq_cluster.tasks.accepted import TaskClient, attempt_s, complete
from falconq_cluster.tasks.leases import LeaseKeeper
from falconq_cluster.tasks.queues import Levels

OF_WORKER = "falconq_is_of_worker"
"""The attribute that marks a `kombu.Connection` through which a worker consumes."""
SCREEN = "falconq_screen"
"""The attribute of such a connection with the function that passes each message on to its consumer's callback."""
WITHOUT_BUFFER = "falconq_is_without_buffer"
"""The attribute that says that this worker prefetches only one task for each of its processes."""


class ConnectionLost(ProblemError):
    """An error that a retry may fix. Kombu reconnects after it, and passes every other `ProblemError` to its caller."""

    kind = "unreachable"


class KombuClient(TaskClient):
    """A client that raises transient errors as `ConnectionLost`, because kombu tells errors apart by their class.

    Inside a worker's task, GET and PUT requests are retried until they succeed. Kombu then sees no error and never
    fails over to another address, so this client does that itself.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._choices = deque([copy.copy(self)])
        """One client for each failover address, with the current one first.

        The copy shares this client's connections.
        """

    def fail_over_to(self, other: KombuClient) -> None:
        """Lets the attempts of a waiting step use the other client's address after this one has failed."""
        self._choices.append(other)

    def ask[T](self, call: Call[T]) -> T:
        if call.method in ("GET", "PUT") and attempt_s.get() is None and (task := accepted_task()) is not None:
            return complete(task, partial(self.ask, call))
        brief_s = patience_s.get()
        try:
            if brief_s is not None:
                return Client.ask(self.within(brief_s), call)
            return super().ask(call) if attempt_s.get() is None else self._attempt(call)
        except ProblemError as error:
            if is_transient(error) or error.code.status == HTTPStatus.INTERNAL_SERVER_ERROR:
                kind = ConnectionLost if brief_s is None else Unavailable
                raise kind(error.message, code=error.code, details=error.details) from error
            raise

    def _attempt[T](self, call: Call[T]) -> T:
        try:
            return TaskClient.ask(self._choices[0], call)
        except ProblemError as error:
            if is_transient(error) and error.code.status != HTTPStatus.TOO_MANY_REQUESTS:
                self._choices.rotate(-1)
            raise

    def close(self) -> None:
        for each in self._choices:
            each.disconnect()  # Waiting for publishes would block a worker's event loop during an outage.


@dataclass(slots=True)
class Session:
    """A client, its leases, and the queues that were declared through it."""

    client: Client
    leases: LeaseKeeper
    names: TopicNames
    is_zero_first: bool = False
    """Whether the priority 0 is the most urgent, as on Redis."""
    durable: set[str] = field(default_factory=set)
    """Queues that stay when nobody uses them. Each has a topic of its own."""
    temporary: set[str] = field(default_factory=set)
    """All other declared queues."""
    exclusive: set[str] = field(default_factory=set)
    """The temporary queues that no other connection uses."""
    subscriptions: dict[str, Source] = field(default_factory=dict)
    """For each queue that is temporary or gets broadcasts, its consumer of an exchange's topic."""
    with_tasks: set[str] = field(default_factory=set)
    """Those of the subscribed queues that are known to have a topic of their own too."""
    levels: dict[str, Levels] = field(default_factory=dict)
    """The priority levels of each topic that was looked up."""
    exchanges: dict[str, str] = field(default_factory=dict)
    """For each topic that stands for an exchange, the name of that exchange."""
    left_out: Postponed = field(default_factory=Postponed)
    """The queues that a worker does not pull from, with the requests that must succeed first."""
    unsent: Postponed = field(default_factory=Postponed)
    """The events and replies that wait for their exchange."""
    has_room: threading.Event = field(default_factory=threading.Event)
    """This is set when a message is settled, so that another one can be pulled."""
