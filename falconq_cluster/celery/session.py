"""The state that all channels of one connection share, and the client through which they reach the cluster."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TypeVar

from falconq_cluster.celery.names import TopicNames
from falconq_cluster.celery.outages import Postponed, Unavailable, patience_s
from falconq_cluster.client import Client, ProblemError
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.workers.leases import Source, is_transient
from falconq_cluster.tasks.leases import LeaseKeeper
from falconq_cluster.tasks.queues import Levels

T = TypeVar("T")

OF_WORKER = "falconq_is_of_worker"
"""The attribute that marks a `kombu.Connection` through which a worker consumes."""


class ConnectionLost(ProblemError):
    """An error that a retry may fix. Kombu reconnects after it, and passes every other `ProblemError` to its caller."""

    kind = "unreachable"


class KombuClient(Client):
    """A client that raises transient errors as `ConnectionLost`, because kombu tells errors apart by their class."""

    def ask(self, call: Call[T]) -> T:
        brief_s = patience_s.get()
        try:
            return Client.ask(self if brief_s is None else self.within(brief_s), call)
        except ProblemError as error:
            if is_transient(error) or error.code.status == HTTPStatus.INTERNAL_SERVER_ERROR:
                kind = ConnectionLost if brief_s is None else Unavailable
                raise kind(error.message, code=error.code, details=error.details) from error
            raise


@dataclass(slots=True)
class Session:
    """A client, its leases, and the queues that were declared through it."""

    client: Client
    leases: LeaseKeeper
    names: TopicNames
    durable: set[str] = field(default_factory=set)
    """Queues that stay when nobody uses them. Each has a topic of its own."""
    temporary: set[str] = field(default_factory=set)
    """All other declared queues."""
    exclusive: set[str] = field(default_factory=set)
    """The temporary queues that no other connection uses."""
    permanent: set[Source] = field(default_factory=set)
    """Consumers that this connection has made permanent."""
    subscriptions: dict[str, Source] = field(default_factory=dict)
    """For each queue without a topic of its own, its consumer of an exchange's topic."""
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
