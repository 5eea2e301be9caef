"""Simulated workers that go through each node's real dispatcher.

They consume, pull, and pull from two topics at once, with and without waiting. Some give up early, and an operator
deletes their consumers. Each request carries a unique number that the dispatcher copies into its operations, so at the
end every response can be compared with what the log did for that request.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from random import Random

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.pulls import PullRequest, TopicsPullRequest
from falconq_cluster.server.broker.delivery.dispatcher import Dispatcher
from falconq_cluster.server.broker.delivery.polls import ranges_of
from falconq_cluster.server.broker.delivery.topic_pulls import TopicsPull
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.consumers import DeleteConsumer
from falconq_cluster.server.machine.commands.deliver import (
    Leased,
    LeasePull,
    Pull,
    Pulled,
    Settle,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.publishers import Clients
from tests.sim.clients.workload import DEADLINES_MS, Workload, ignore
from tests.sim.replay import unmerged
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS, Violation

POLLED = ("polled-a", "polled-b")
READER, WORKER = "reader", "worker"
"""The consumer of consumes, and that of pulls."""
CONSUME, PULL, TOPICS, SINGLE = "consume", "pull", "topics", "single"
SINGLE_LEASE_MS, SINGLES_TOGETHER = 400, 4
"""Pulls of one message start together and with equal options, so that they share operations. Nonces tell them apart."""
FIRST_NUMBER = 500
"""A request's number is its `lease_ms`, or the `bytes_max` of a consume, so it must be valid as both."""
GIVES_UP = 0.1
DELETE_MS = 700
SILENCE_MS = 500

Taken = list[tuple[str, str, bytes]]
"""The (topic, id, body) of each message."""


@dataclass(slots=True)
class _Request:
    kind: str
    number: int
    is_over: bool = False
    taken: Taken | None = None
    """What the client was told that it took. None means that the outcome is unknown."""
    logged: Taken = field(default_factory=list)
    """What the log delivered for it."""
    consumers: set[tuple[str, str]] = field(default_factory=set)
    """The consumers from which it has pulled."""
    overlooked: Deliveries | None = None
    """Its empty response, if messages were waiting on its node. Only a publish behind its own pull excuses that."""


class Pollers(Workload):
    """All such workers of one run."""

    pace_ms_min = 30
    families = POLLED

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._dispatchers: dict[RunningNode, Dispatcher] = {}
        self._requests: dict[int, _Request] = {}
        self._by_nonce: dict[bytes, _Request] = {}
        self._existing: set[tuple[str, str]] = set()
        """The consumers that exist before the next entry of the replay."""

    def start(self) -> None:
        for topic in POLLED:
            self._soon(partial(self._publish, topic), 10)
        for kind in (CONSUME, PULL, TOPICS, SINGLE) * 2:
            self._soon(partial(self._poll, kind), 50)
        self._soon(self._delete, DELETE_MS)

    def _publish(self, topic: str) -> None:
        marker = self._clients.next_marker("m")
        operation = Append(0, topic, 0, self._random.randrange(2), 1, pack_record(b'"%b"' % marker), may_create=True)
        self._submit(operation, lambda _request: self._soon(partial(self._publish, topic), 4 * self._pace_ms), marker)

    def _delete(self) -> None:
        operation = DeleteConsumer(0, self._random.choice(POLLED), self._random.choice((READER, WORKER)))
        self._submit(operation, lambda _request: self._soon(self._delete, DELETE_MS))

    def _poll(self, kind: str) -> None:
        if self._is_over:
            return
        host = self._any_host()
        wait_ms = self._random.choice((0, 300, 2000))
        within_ms = wait_ms + self._random.choice(DEADLINES_MS)
        first = FIRST_NUMBER + len(self._requests)
        # Only the first request of a group starts the next group.
        group = [_Request(kind, first + n, is_over=n > 0) for n in range(SINGLES_TOGETHER if kind == SINGLE else 1)]
        self._requests |= {request.number: request for request in group}

        def begin() -> None:
            for request in group:
                self._begin(host, request, wait_ms, within_ms)

        if self._cluster.run_as(host, begin):
            self._world.at((within_ms + SILENCE_MS) * US_PER_MS, partial(self._end, group[0]))
        else:
            self._end(group[0])

    def _begin(self, host: Host, request: _Request, wait_ms: int, within_ms: int) -> None:
        node, random = host.node, self._random
        assert isinstance(node, RunningNode)
        engine = node.node.engine
        if node not in self._dispatchers:
            self._dispatchers[node] = Dispatcher(engine)
            # A budget of one byte lets only one pull run at a time.
            self._dispatchers[node].responses.bytes_max = random.choice((1, 1 << 28, 1 << 28))
        dispatcher, is_consume = self._dispatchers[node], request.kind == CONSUME
        options = PullRequest(
            topic=random.choice(POLLED),
            consumer=READER if is_consume else WORKER,
            count=random.choice((1, 3, 50)),
            wait_ms=wait_ms,
            is_consume=is_consume,
            bytes_max=request.number if is_consume else None,
            lease_ms=request.number,
            deadline_ms=engine.clock.monotonic_ms() + within_ms,
        )
        done = partial(self._done, request, dispatcher)
        if request.kind == TOPICS:
            consumers = [(topic, WORKER) for topic in POLLED]
            both = TopicsPullRequest(consumers=consumers, is_fair=True, options=options)
            cancel = TopicsPull(dispatcher, engine, both, done).cancel
        elif request.kind == SINGLE:
            poll = dispatcher.pull(replace(options, count=1, lease_ms=SINGLE_LEASE_MS), done)
            self._by_nonce[poll.nonce], cancel = request, poll.cancel
        else:
            cancel = dispatcher.pull(options, done).cancel
        if random.random() < GIVES_UP:
            engine.clock.call_later(random.randrange(wait_ms + 20), cancel)

    def _done(
        self, request: _Request, dispatcher: Dispatcher, result: Deliveries | Sequence[Deliveries] | FalconQError
    ) -> None:
        self._world.note("poller", request.kind, f"{request.number} gets {type(result).__name__}")
        if isinstance(result, FalconQError):
            request.taken = None if result.code.status == 504 else []
        else:
            parts = [result] if isinstance(result, Deliveries) else result
            request.taken = [(part.topic, each.id, each.message) for part in parts for each in part.messages]
            for part in parts:
                self._acknowledge(part)
            if request.kind == CONSUME and not request.taken:
                request.overlooked = parts[0] if _has_overlooked(dispatcher, parts[0]) else None
        self._end(request)

    def _end(self, request: _Request) -> None:
        if not request.is_over:
            request.is_over = True
            self._soon(partial(self._poll, request.kind), self._pace_ms)

    def _acknowledge(self, part: Deliveries) -> None:
        items = [
            SettleItem(SettleKind.ACK, 0, each.stored.offset + index, each.nonce)
            for each in part.slices
            for index in range(each.stored.count if each.expires_ms else 0)
        ]
        if items:
            self._soon(partial(self._submit, Settle(0, part.topic, WORKER, items), ignore), 20)

    def check(self, machine: Machine, reader: Reader) -> None:
        """Compares every response with the log. Raises: Violation."""
        for request in self._requests.values():
            if (empty := request.overlooked) is not None:
                raise Violation(f"a consume of {empty.topic} came back empty, with {empty.pending} waiting on its node")
            taken, logged = request.taken, request.logged
            # The outcome for one of several topics may be unknown, while the messages of another one are returned.
            if taken is not None and taken != logged and not (request.kind == TOPICS and set(taken) <= set(logged)):
                raise Violation(f"{request.kind} {request.number} got {taken}, and the log delivered {logged} for it")
        for host in self._cluster.hosts.values():
            dispatcher = self._dispatchers.get(host.node) if isinstance(host.node, RunningNode) else None
            if dispatcher is not None and not dispatcher._outstanding:
                held = dispatcher.responses.reserved_bytes, dispatcher.responses.unread_bytes, dispatcher._read_count
                if any(held):
                    raise Violation(f"{host.name} has no pull outstanding, and still holds room: {held}")
        self.done_count = sum(len(request.taken or ()) for request in self._requests.values())

    def replayed(self, applied: Applied, operations: Sequence[AnyOperation], views: Views) -> None:
        outcomes = list(unmerged(operations, applied.results))
        for position, (operation, result) in enumerate(outcomes):
            if not isinstance(operation, Pull | LeasePull) or operation.topic not in POLLED:
                continue
            request = self._request_of(operation)
            consumer = operation.topic, operation.consumer
            if type(operation) in (Pull, LeasePull) and consumer in request.consumers - self._existing:
                raise Violation(f"entry {applied.index} creates {consumer} again for {request.kind} {request.number}")
            if request.overlooked is not None and request.overlooked.index == applied.index:
                later = (each for each, _ in outcomes[position:] if isinstance(each, Append))
                if any(each.topic == operation.topic for each in later):
                    request.overlooked = None
            if isinstance(result, Pulled | Leased):
                messages = views.read_ranges(operation.topic, ranges_of(result))
                request.logged += [(operation.topic, each.id, each.message) for each in messages]
                request.consumers.add(consumer)
        self._existing = {each for each in product(POLLED, (READER, WORKER)) if views.consumer_exists(*each)}

    def _request_of(self, operation: Pull | LeasePull) -> _Request:
        if isinstance(operation, Pull):
            return self._requests[operation.bytes_max]
        return self._by_nonce.get(operation.nonce) or self._requests[operation.lease_ms]


def _has_overlooked(dispatcher: Dispatcher, empty: Deliveries) -> bool:
    """Whether the node of an empty consume has messages for it that no pull is about to take."""
    consumer = empty.topic, READER
    is_due = consumer in dispatcher._outstanding or consumer in dispatcher._to_wake
    exists = dispatcher._engine.views().consumer_exists(*consumer)
    return any((empty.pending or {}).values()) and not is_due and exists
