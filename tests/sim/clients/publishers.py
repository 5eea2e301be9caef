"""The ledger of all operations that clients submit, and the basic publishers and consumers that every seed has.

A client knows only what a node has told it. Status 504 or a timeout leaves the outcome unknown. Any other error
promises that nothing was applied, and the checks hold the node to that. Messages carry unique markers, by which they
are found on disks and in the log.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, SettleRequest
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.delivery.lease_ids import as_ack_ranges, lease_id
from falconq_cluster.server.broker.proposals.waiters import ProposalResult
from falconq_cluster.server.machine.commands.append import Append, Appended, AppendedKeyed, AppendedMany, Duplicate
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.consumers import ConsumerResult
from falconq_cluster.server.machine.commands.deliver import Leased, LeaseSettled, Pull, Pulled, Range, Settle
from falconq_cluster.server.machine.commands.edit import MessageChanged, RedrivenInOrder
from falconq_cluster.server.machine.commands.schedules import ScheduleSet
from falconq_cluster.server.machine.commands.topics import Purged, TopicSet
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from tests.sim.clients.reads import Reads
from tests.sim.clients.request_path import RequestPath
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.nodes import RunningNode
from tests.sim.world.time import US_PER_MS, Violation

TOPICS = ("orders", "jobs")
TRIMMED_TOPICS = ("fading", "capped", "done", "tenants", "exports")
"""The topics of other workloads that may drop messages, so that a read need not show them."""
GIVE_UP_US = 500 * US_PER_MS
"""A client waits this much longer than its deadline before it gives up."""

NUMBERS_FROM = 10**15
"""Numeric markers are this large so that their digits occur nowhere else."""
OPEN, DONE, REFUSED, UNKNOWN = "open", "done", "refused", "unknown"
Success = (
    ScheduleSet
    | Appended
    | AppendedMany
    | AppendedKeyed
    | Duplicate
    | Pulled
    | Leased
    | LeaseSettled
    | TopicSet
    | ConsumerResult
    | Purged
    | MessageChanged
    | RedrivenInOrder
    | Done
)
"""The results of an operation that succeeded."""


@dataclass(slots=True)
class Request:
    """One operation as its client knows it."""

    marker: bytes
    """Unique bytes inside the operation, or empty if it has none."""
    operation: ClientOperation
    node: str
    state: str = OPEN
    result: Success | None = None
    """This stays None if a pull found nothing."""
    index: int = 0
    id_index: int = 0
    """The first part of the ids of its messages. It is above `index` once a family has moved into the shard."""
    code: str = ""
    """The error code, if the machine refused the operation."""
    messages: list[DeliveredMessage] = field(default_factory=list)
    """The messages that a pull delivered."""


class Ledger:
    """All operations of all clients."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.marker_count = 0

    def next_marker(self, kind: str) -> bytes:
        self.marker_count += 1
        return f"~{kind}{self.marker_count}~".encode()

    def next_number(self) -> bytes:
        self.marker_count += 1
        return f"{NUMBERS_FROM + self.marker_count}".encode()

    def count(self, state: str) -> int:
        return sum(1 for request in self.requests if request.state == state)


class Clients:
    """Submits the operations of all workloads, and runs the basic publishers and consumers."""

    def __init__(self, cluster: SimCluster, durable: Callable[[bytes, int, Host], None]) -> None:
        """`durable` checks that a majority of disks has the marker that a host has acknowledged at a log index."""
        self.ledger = Ledger()
        self.reads = Reads(cluster)
        self.durable = durable
        self.families = list(TOPICS)
        """The families of all topics that are used through shard 0 alone."""
        self._cluster = cluster
        self._world = cluster.world
        self._is_over = False
        self._paths: dict[RunningNode, RequestPath] = {}
        self.brokers: dict[RunningNode, Broker] = {}
        """The workloads that need a whole broker share one for each process."""

    def start(self) -> None:
        for number in range(self._cluster.profile.publishers):
            self._soon(lambda: self._publish_again(self._any_host()), 10 * (number + 1))
        for number in range(self._cluster.profile.consumers):
            self._soon(partial(self._consume_again, f"c{number}"), 10 * (number + 1))

    def stop(self) -> None:
        self._is_over = True

    def next_marker(self, kind: str) -> bytes:
        """Returns bytes that occur only in one operation and its retries."""
        return self.ledger.next_marker(kind)

    def next_number(self) -> bytes:
        """Returns a marker that is a number, and larger than all earlier ones."""
        return self.ledger.next_number()

    def submit(
        self, host: Host, operation: ClientOperation, marker: bytes, deadline_ms: int, then: Callable[[Request], None]
    ) -> None:
        """Submits an operation to a node. `then` is called once, after the response or the timeout."""
        request = Request(marker, operation, host.name)
        self.ledger.requests.append(request)

        def end(state: str) -> None:
            if request.state == OPEN:
                request.state = state
                self._world.note("client", state, f"{_name(request)} at {request.node} {request.index or ''}")
                then(request)

        def done(outcome: ProposalResult | None) -> None:
            if request.state != OPEN:
                return
            try:
                state = self._take(host, request, outcome)
            except Exception as error:
                message = (
                    f"{_name(request)} at {request.node} failed with {error!r} when it was answered with {outcome}"
                )
                raise Violation(message) from error
            end(state)

        def submit() -> None:
            node = host.node
            assert isinstance(node, RunningNode)
            self._world.note("client", "asks", f"{_name(request)} at {host.name}")
            try:
                deadline = node.node.engine.clock.monotonic_ms() + deadline_ms
                sent = _shortened(operation)
                self.path_of(node).submit(sent, deadline, done)
            except FalconQError as error:
                _check_refusal(error)
                self._world.at(0, lambda: end(REFUSED))

        if not self._cluster.run_as(host, submit):
            # A node that refuses the connection has applied nothing.
            self._world.at(US_PER_MS, lambda: end(REFUSED))
        self._world.at(deadline_ms * US_PER_MS + GIVE_UP_US, lambda: end(UNKNOWN))

    def path_of(self, node: RunningNode) -> RequestPath:
        if node not in self._paths:
            self._paths[node] = RequestPath(node.node.engine)
        return self._paths[node]

    def _take(self, host: Host, request: Request, outcome: ProposalResult | None) -> str:
        """Records the outcome in the loop iteration in which the node reports it, and returns the request's state."""
        if outcome is None:
            return DONE
        result = outcome.result
        if isinstance(result, FalconQError):
            return UNKNOWN if result.code.status == 504 else REFUSED
        if isinstance(result, Refused):
            request.code = result.code
            return REFUSED
        if not isinstance(result, Success):
            raise Violation(f"{_name(request)} is answered with {result}")
        request.result, request.index = result, outcome.index
        node = host.node
        assert isinstance(node, RunningNode)
        request.id_index = outcome.index + node.node.engine.views().state.imports.id_shift
        if isinstance(result, Pulled | Leased):
            request.messages = node.node.engine.views().read_ranges(result.topic, ranges_of(result))
        self.reads.acknowledged(
            request.index, result, b"" if request.operation.topic in TRIMMED_TOPICS else request.marker
        )
        if request.marker:
            self.durable(request.marker, request.index, host)
        return DONE

    # Publishers.

    def _publish_again(self, host: Host) -> None:
        if self._is_over:
            return
        if self._world.happens(0.2):
            host = self._any_host()

        def then(request: Request) -> None:
            next_host = host if request.state == DONE else self._any_host()
            self._soon(lambda: self._publish_again(next_host), self._cluster.profile.publish_interval_ms)

        self.publish(host, then)

    def publish(self, host: Host, then: Callable[[Request], None], *, deadline_ms: int | None = None) -> None:
        """Publishes one message through the node."""
        marker = self.ledger.next_marker("m")
        self.submit(host, self.new_append(marker), marker, deadline_ms or self._deadline_ms(), then)

    def new_append(self, marker: bytes) -> Append:
        """Returns the append of one message to a basic topic."""
        random = self._world.random
        filler = b"x" * random.randrange(self._cluster.profile.message_bytes_max)
        return Append(
            not_after_ms=0,
            topic=random.choice(TOPICS),
            partition=0,
            level=random.randrange(2),
            count=1,
            records=pack_record(b'"' + marker + filler + b'"'),
            may_create=True,
        )

    # Consumers.

    def _consume_again(self, name: str) -> None:
        if self._is_over:
            return
        attempt = self.ledger.next_marker("a") if self._world.happens(0.5) else b""
        self._consume(name, self._world.random.choice(TOPICS), attempt, tries=self._world.random.randrange(1, 6))

    def _consume(self, name: str, topic: str, attempt: bytes, *, tries: int) -> None:
        def then(request: Request) -> None:
            if attempt and request.state != DONE and tries > 1 and not self._is_over:
                self._soon(lambda: self._consume(name, topic, attempt, tries=tries - 1), 100)
            else:
                self._soon(lambda: self._consume_again(name), 2 * self._cluster.profile.publish_interval_ms)

        self.consume(self._any_host(), name, topic, attempt, then)

    def consume(self, host: Host, name: str, topic: str, attempt: bytes, then: Callable[[Request], None]) -> None:
        """Pulls through the node, without leases."""
        operation = Pull(
            not_after_ms=0,
            topic=topic,
            consumer=name,
            partition=-1,
            count_max=self._world.random.choice((1, 3, 10, 100)),
            bytes_max=1_000_000,
            attempt=attempt.decode(),
        )
        self.submit(host, operation, attempt, self._deadline_ms(), then)

    # Random choices.

    def _soon(self, call: Callable[[], None], mean_ms: int) -> None:
        self._world.at(int(self._world.random.expovariate(1 / mean_ms) * US_PER_MS), call)

    def _deadline_ms(self) -> int:
        return self._world.random.choice((300, 1000, 3000, 10_000))

    def _any_host(self) -> Host:
        return self._world.random.choice(list(self._cluster.hosts.values()))


def ranges_of(result: Pulled | Leased) -> list[Range]:
    """Returns the delivered ranges in order."""
    return result.ranges if isinstance(result, Pulled) else [found.messages for found in result.ranges]


def _shortened(operation: ClientOperation) -> ClientOperation:
    """Converts acknowledgements to ranges where the broker would do so."""
    if type(operation) is not Settle:
        return operation
    actions = [
        LeaseAction(kind=ActionKind(item.kind), lease_id=lease_id(item.partition, item.offset, item.nonce))
        for item in operation.items
    ]
    request = SettleRequest(topic=operation.topic, consumer=operation.consumer, actions=actions, deadline_ms=0)
    return as_ack_ranges(request) or operation


def _check_refusal(error: FalconQError) -> None:
    if error.code.status == 504:
        raise Violation(f"a refusal at the door leaves the outcome open: {error.message}")


def _name(request: Request) -> str:
    operation = request.operation
    if isinstance(operation, Append):
        return f"publish {request.marker.decode()}"
    if not isinstance(operation, Pull):
        return f"{type(operation).__name__} {operation.topic} {request.marker.decode()}"
    return f"pull {operation.consumer} of {operation.topic} {request.marker.decode()}"
