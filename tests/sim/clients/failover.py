"""Judges how long clients wait beside a sick member, while the others are a healthy majority (P30).

The clients begin at the sick member, and leave a node only when it responds with an error. They have no timeout of
their own, so only the node's verdict on itself can end their wait. Real clients also leave a silent node, which
`make partitions` measures.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.publish import PublishBatch, PublishResult
from falconq_cluster.server.broker.api.pulls import PullRequest
from tests.sim.clients.brokers import BrokerCall, BrokerClients, BrokerNode
from tests.sim.faults.sickness import SICKNESSES
from tests.sim.room.workers import error_of
from tests.sim.world.cluster import Host
from tests.sim.world.time import NOT_CONVERGED, US_PER_MS, US_PER_S, Violation

TOPIC = "failover"
WAIT_MS_MAX = 1500
SICK_MS = 4000
PUBLISH_MS, RETRY_MS = 200, 20
POLL_MS = 20_000
WELL_WITHIN_US = 30 * US_PER_S


@dataclass(slots=True)
class Client:
    name: str
    host: Host
    served_us: int
    longest_us: int = 0
    served_count: int = 0
    error_count: int = 0


class Failover(BrokerClients):
    """`done_count` is the number of sicknesses that were judged."""

    families = (TOPIC,)
    deadlines_ms = (POLL_MS + 10_000,)
    _running: tuple[Client, ...] = ()

    def start(self) -> None:
        """These clients work only in the last phase."""

    def run_last_phase(self) -> None:
        hosts = list(self._cluster.hosts.values())
        if len(hosts) < 3 or any(host.is_damaged for host in hosts):
            return  # The others would be no majority, or one of them may still be wiped.
        name = self._random.choice(list(SICKNESSES))
        restore = self._make_all_healthy()
        self.await_health()
        leader = next(host for host in hosts if host.node.node.raft.is_leader)
        sick, runs = leader if self._random.random() < 0.5 else self._random.choice(hosts), self._incarnations()
        self._world.note(sick.name, "falls sick", name)
        clients = self.work_beside(sick, partial(SICKNESSES[name], self._cluster, sick))
        if runs == self._incarnations():  # A shutdown from the time of faults may end only now.
            self.done_count += 1
            for client in clients:
                if client.longest_us > WAIT_MS_MAX * US_PER_MS:
                    text = f"{client.name} waited {client.longest_us // US_PER_MS} ms while {sick.name} had {name}"
                    raise Violation(f"{NOT_CONVERGED}: {text}")
        self.await_health()
        restore()

    def _incarnations(self) -> list[tuple[int, bool]]:
        return [(host.incarnation, host.node is None) for host in self._cluster.hosts.values()]

    def _make_all_healthy(self) -> Callable[[], None]:
        """Removes the slowness that the profile gives every disk and link, and returns what brings it back."""
        hosts, network = self._cluster.hosts, self._cluster.network
        links = [network.link(source, target) for source in hosts for target in hosts if source != target]
        changes = [(link, {"latency_us": 500, "jitter_us": 300, "bytes_per_s": 10**8}) for link in links]
        changes += [(host.speed, {"step_us": 300, "jitter_us": 1500}) for host in hosts.values()]
        before = [(each, name, getattr(each, name)) for each, values in changes for name in values]
        for each, values in changes:
            for name, value in values.items():
                setattr(each, name, value)

        def restore() -> None:
            for each, name, value in before:
                setattr(each, name, value)

        return restore

    def await_health(self) -> None:
        def are_ready() -> bool:
            nodes = [host.node and host.node.node for host in self._cluster.hosts.values()]
            is_calm = all(node and not node.readiness() and not node.driver.core.pace.is_alert for node in nodes)
            return is_calm and any(node.raft.is_leader for node in nodes)

        if not are_ready() and not self._world.run(self._world.now_us + WELL_WITHIN_US, stop=are_ready):
            reasons = {host.name: host.node and host.node.node.readiness() for host in self._cluster.hosts.values()}
            raise Violation(f"{NOT_CONVERGED}: the members don't become ready: {reasons}")

    def work_beside(self, sick: Host, infect: Callable[[], Callable[[], None]], ms: int = SICK_MS) -> list[Client]:
        """Returns a publisher and a waiting worker that began at this member, after the time of its sickness."""
        world = self._world
        healthy = next((host for host in self._cluster.hosts.values() if host is not sick), sick)
        publisher, worker = Client("a publisher", sick, world.now_us), Client("a waiting worker", sick, world.now_us)
        self._running = publisher, worker, Client("another publisher", healthy, world.now_us)
        for client in self._running:
            self._call(client, _pull if client is worker else _publish, 1 if client is worker else PUBLISH_MS)
        if not world.run(world.now_us + WELL_WITHIN_US, stop=lambda: all(each.served_count for each in self._running)):
            raise Violation(f"{NOT_CONVERGED}: a healthy cluster does not serve {self._running}")
        for client in self._running:
            client.served_us, client.longest_us, client.served_count, client.error_count = world.now_us, 0, 0, 0
        cure = infect()
        world.run(world.now_us + ms * US_PER_MS)
        clients, self._running = list(self._running), ()
        for client in clients:
            client.longest_us = max(client.longest_us, world.now_us - client.served_us)
        cure()
        return clients

    def _call(self, client: Client, request: BrokerCall, pause_ms: int) -> None:
        """Makes the client's next request. Its own pauses don't count as waiting."""
        world = self._world
        if not any(client is each for each in self._running):
            return
        if self._cluster.is_paused(client.host):  # The request waits in the socket.
            world.at(US_PER_MS, partial(self._call, client, request, pause_ms))
            return

        def then(result: object) -> None:
            if not any(client is each for each in self._running):
                return
            error = result if isinstance(result, FalconQError) else None
            if isinstance(result, PublishResult):
                error = error_of(result)
            after_ms = pause_ms if error is None else RETRY_MS
            if error is not None:
                hosts = list(self._cluster.hosts.values())
                client.host = hosts[(hosts.index(client.host) + 1) % len(hosts)]
                client.error_count += 1
            elif not isinstance(result, Deliveries) or result.count:
                client.longest_us = max(client.longest_us, world.now_us - client.served_us)
                client.served_us, client.served_count = world.now_us + pause_ms * US_PER_MS, client.served_count + 1
            world.at(after_ms * US_PER_MS, partial(self._call, client, request, pause_ms))

        self._request(client.host, request, then)


async def _publish(node: BrokerNode, deadline_ms: int) -> PublishResult:
    batch = PublishBatch(TOPIC)
    batch.add(b"1")
    return await node.broker.publish(batch, deadline_ms=deadline_ms)


async def _pull(node: BrokerNode, deadline_ms: int) -> Deliveries:
    options = {"count": 100, "wait_ms": POLL_MS, "auto_commit": True}
    return await node.broker.pull(PullRequest(topic=TOPIC, consumer="c", deadline_ms=deadline_ms, **options))
