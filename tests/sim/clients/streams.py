"""Clients of event streams, which connect through any node, read, disconnect, and resume elsewhere.

One consumer has exclusive streams that replace each other, and the other has shared streams. A client resumes from the
last delivery that it has seen, from an earlier one, or from none.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Protocol

from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.deliver import (
    Leased,
    LeasePull,
    OpenStream,
    Settle,
    SettleItem,
    SettleKind,
    StreamKind,
    StreamOpened,
)
from falconq_cluster.server.machine.operations.stream import LINEAGE_BYTES
from tests.sim.clients.publishers import Clients, Request
from tests.sim.clients.workers import NONCE_BYTES
from tests.sim.world.cluster import Host, SimCluster

FEED, CROWD = "feed", "crowd"
"""The consumer of exclusive streams, and that of shared streams."""
CLIENTS = 2
"""The number of clients of each consumer."""
LEASE_MS = 1500
DIES, IS_BLIND, IS_BEHIND = 0.12, 0.15, 0.15
"""The probabilities that a client disconnects after a pull, and resumes from no delivery or from an earlier one."""
AWAY_MS = 600
EXTENDS, ACKS = 0.25, 0.1


class SubmitTo(Protocol):
    """Submits an operation to a node."""

    def __call__(
        self, host: Host, operation: ClientOperation, then: Callable[[Request], None], marker: bytes = b""
    ) -> None: ...


@dataclass(slots=True)
class _Client:
    topic: str
    consumer: str
    kind: StreamKind
    host: Host
    marker: bytes = b""
    nonce: bytes = b""
    """The stream's nonce, which contains the marker."""
    seen_nonce: bytes = b""
    """The nonce of the stream that delivered `seen`."""
    line: bytes = b""
    """The common prefix of the nonces of exclusive streams that have resumed each other."""
    seen: int = 0
    """The number of the last delivery that it has seen."""


class Streams:
    """The stream clients of one topic."""

    def __init__(
        self,
        soon: Callable[[Callable[[], None], int], None],
        submit_to: SubmitTo,
        markers: Clients,
        cluster: SimCluster,
        random: Random,
    ) -> None:
        self._soon, self._submit_to, self._markers = soon, submit_to, markers
        self._cluster, self._random = cluster, random

    def start(self, topic: str) -> None:
        for consumer, kind in ((FEED, StreamKind.ALONE), (CROWD, StreamKind.SHARED)):
            for _ in range(CLIENTS):
                client = _Client(topic, consumer, kind, self._any_host())
                self._soon(partial(self._connect, client), AWAY_MS)

    def _any_host(self) -> Host:
        return self._random.choice(list(self._cluster.hosts.values()))

    def _connect(self, client: _Client) -> None:
        random = self._random
        client.host = self._any_host()
        client.marker = self._markers.next_marker("s")
        number = client.seen
        if random.random() < IS_BLIND:
            number, client.line = 0, b""
        elif random.random() < IS_BEHIND:
            number = max(number - random.randrange(4), 0)
        acked_nonce = client.seen_nonce if number else b""
        if client.kind is StreamKind.ALONE:
            acked_nonce = client.line
            client.line = client.line or client.marker.rjust(LINEAGE_BYTES, b".")[-LINEAGE_BYTES:]
        client.nonce = client.line + client.marker.ljust(NONCE_BYTES - len(client.line), b".")
        operation = OpenStream(
            not_after_ms=0,
            topic=client.topic,
            consumer=client.consumer,
            nonce=client.nonce,
            stream=client.kind,
            acked_number=number,
            acked_nonce=acked_nonce,
        )

        def then(request: Request) -> None:
            if isinstance(request.result, StreamOpened) and not request.result.is_replaced:
                self._pull(client)
            else:
                # The stream may be open anyway. If the consumer was created again, the delivery number is useless.
                if request.code == "bad_request" or isinstance(request.result, StreamOpened):
                    client.seen, client.line = 0, b""
                self._soon(partial(self._connect, client), AWAY_MS // 2)

        self._submit_to(client.host, operation, then, client.marker)

    def _pull(self, client: _Client) -> None:
        random = self._random
        operation = LeasePull(
            not_after_ms=0,
            topic=client.topic,
            consumer=client.consumer,
            count_max=random.choice((2, 5, 20)),
            bytes_max=1_000_000,
            lease_ms=LEASE_MS,
            level_min=0,
            nonce=client.nonce,
            in_flight_max=random.choice((0, 0, 10)),
            stream=client.kind,
        )

        def then(request: Request) -> None:
            leased = request.result
            if isinstance(leased, Leased) and leased.ranges:
                self._read(client, leased)
            if isinstance(leased, Leased) and random.random() >= DIES:
                self._soon(partial(self._pull, client), 200)
            else:
                self._soon(partial(self._connect, client), AWAY_MS)

        self._submit_to(client.host, operation, then, client.marker)

    def _read(self, client: _Client, leased: Leased) -> None:
        """Receives a random prefix of the deliveries, and sometimes extends or acknowledges their leases."""
        random = self._random
        places = [
            (found.messages.partition, found.messages.offset + number)
            for found in leased.ranges
            for number in range(found.messages.count)
        ]
        client.seen, client.seen_nonce = leased.first_number + random.randrange(len(places)), client.nonce
        kind = random.random()
        if kind < EXTENDS:
            items = [SettleItem(SettleKind.EXTEND, *place, leased.nonce, LEASE_MS) for place in places]
        elif kind < EXTENDS + ACKS:
            items = [SettleItem(SettleKind.ACK, *places[0], leased.nonce)]
        else:
            return
        self._submit_to(self._any_host(), Settle(0, client.topic, client.consumer, items), _ignore)


def _ignore(_request: Request) -> None:
    """Discards a response. The model checks the outcome in the log."""
