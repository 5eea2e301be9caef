"""Users of a log that names no overflow. They judge the rule of what a topic keeps by their own responses.

- Each consumer receives every accepted message, however late it comes, and however long it keeps one unfinished.
- In the last phase, a straggler stays unfinished while several times the topic's limit is published and finished behind
  it. No refusal may last.
- Then the disks are low, and all finished messages must go.
"""

from collections.abc import Callable
from functools import partial
from random import Random

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.consumers import ConsumerRequest
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.publish import PublishBatch, PublishResult
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, SettleRequest
from falconq_cluster.server.broker.api.topics import TopicRequest
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.stored_settings import Quotas, Retention, Retry, TopicSettings
from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.brokers import BrokerCall, BrokerClients
from tests.sim.clients.publishers import Clients
from tests.sim.faults.low_disks import set_disks
from tests.sim.room.workers import error_of
from tests.sim.world.cluster import SimCluster
from tests.sim.world.time import NOT_CONVERGED, US_PER_MS, US_PER_S, Violation

TOPIC = "logs"
CONSUMERS = ("audit", "index")
COUNT_MAX, BYTES_MAX = 8, 1200
PADDINGS = (0, 0, 200)
"""The sizes differ, because a node estimates those of finished messages by the average."""
PASSING_COUNT = 30
"""This many messages pass the straggler, which is more than any limit holds."""
LEASE_MS = 500
WITHIN_US = 30 * US_PER_S


class Logs(BrokerClients):
    """A publisher and two consumers, of which one starts late."""

    families = (TOPIC,)
    pace_ms_min = 200

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._accepted: list[bytes] = []
        self._acked: dict[str, set[bytes]] = {name: set() for name in CONSUMERS}
        """The messages whose acknowledgements each consumer has sent."""
        self._straggler = b""
        """The message that the first consumer does not finish."""
        self._is_ready = self._is_working = False

    def start(self) -> None:
        if self._version() < OLDEST_SERVED_VERSION:
            self._world.at(200 * US_PER_MS, self.start)
            return
        random = self._random
        count, size, quota = random.choice(((COUNT_MAX, 0, 0), (0, BYTES_MAX, 0), (0, 0, BYTES_MAX), (0, 0, 0)))
        retention = Retention(random.choice((1000, 3_600_000)), size, count)
        given = TopicSettings(random.choice((1, 2)), deliveries_max=0, retry=Retry(0, 0), retention=retention)
        later = LaterTopicSettings(Quotas(stored_bytes=quota))
        request = partial(TopicRequest, topic=TOPIC, is_change=False, given=given, later=later)
        self._set_up(lambda node, ms: node.broker.set_topic(request(deadline_ms=ms)), *map(_set_consumer, CONSUMERS))

    def _set_up(self, *requests: BrokerCall) -> None:
        if requests:
            self._until_ok(requests[0], partial(self._set_up, *requests[1:]))
            return
        self._is_ready = True
        self._publish_during_faults()
        for name, late_ms in zip(self._random.sample(CONSUMERS, 2), (100, 4000), strict=True):
            self._soon(partial(self._work_during_faults, name), late_ms)

    def is_finished(self) -> bool:
        return self._is_ready

    def _publish_during_faults(self) -> None:
        if not self._is_over:
            self._publish(self._new_body(), lambda: self._soon(self._publish_during_faults, self._pace_ms))

    def _work_during_faults(self, name: str) -> None:
        if not self._is_over:
            self._work(name, lambda: self._soon(partial(self._work_during_faults, name), self._pace_ms))

    def _work_to_the_end(self, name: str) -> None:
        if self._is_working:
            self._work(name, lambda: self._soon(partial(self._work_to_the_end, name), 50))

    def _new_body(self) -> bytes:
        return b'"%b%b"' % (self._clients.next_marker("g"), b"." * self._random.choice(PADDINGS))

    def _publish(self, body: bytes, then: Callable[[], None]) -> None:
        batch = PublishBatch(TOPIC, may_create=False)
        batch.add(body)

        def published(result: PublishResult | FalconQError) -> None:
            if error_of(result) is None:
                self._accepted.append(body)
            then()

        self._request(self._any_host(), lambda node, ms: node.broker.publish(batch, deadline_ms=ms), published)

    def _work(self, name: str, then: Callable[[], None]) -> None:
        def pulled(result: Deliveries | FalconQError) -> None:
            messages = result.messages if isinstance(result, Deliveries) else []
            messages = [each for each in messages if (name, each.message) != (CONSUMERS[0], self._straggler)]
            messages = [each for each in messages if self._is_over or self._random.random() < 0.8]
            self._acked[name].update(each.message for each in messages)
            if actions := [LeaseAction(kind=ActionKind.ACK, lease_id=each.lease_id) for each in messages]:
                settle = partial(SettleRequest, topic=TOPIC, consumer=name, actions=actions)
                self._request(self._any_host(), lambda node, ms: node.broker.settle(settle(deadline_ms=ms)))
            then()

        pull = partial(PullRequest, topic=TOPIC, consumer=name, count=20 if self._is_over else 4, lease_ms=LEASE_MS)
        self._request(self._any_host(), lambda node, ms: node.broker.pull(pull(deadline_ms=ms)), pulled)

    def run_last_phase(self) -> None:
        self._is_working = True
        for name in CONSUMERS:
            self._work_to_the_end(name)
        self._straggler = self._new_body()
        for body in (self._straggler, *(self._new_body() for _ in range(PASSING_COUNT))):
            self._publish_until_accepted(body)
            self._await("finished messages make room for a publish", lambda body=body: body in self._accepted)
        set_disks(self._cluster, is_low=True)
        self._await("finished messages make room on low disks", self._has_only_stragglers)
        set_disks(self._cluster, is_low=False)
        self._await("the nodes know that their disks have room", self._have_disks_room)
        self._straggler = b""
        self._await("the consumers finish all messages", self._is_drained)
        self._is_working = False

    def _publish_until_accepted(self, body: bytes) -> None:
        if body not in self._accepted:
            self._publish(body, lambda: self._soon(partial(self._publish_until_accepted, body), 100))

    def _await(self, what: str, is_true: Callable[[], bool]) -> None:
        until_us = self._world.now_us + WITHIN_US
        while not is_true():
            if self._world.now_us >= until_us:
                topic = self._machine().state.topics[TOPIC]
                text = f"{TOPIC} has {topic.retained_count} messages under {topic.config.retention} and {topic.quotas}"
                raise Violation(f"{NOT_CONVERGED}: {what}, within {WITHIN_US // US_PER_S} s: {text}")
            self._world.run(self._world.now_us + 20 * US_PER_MS)

    def _machine(self) -> Machine | None:
        """Returns the machine of the node that has applied most."""
        machines = (host.node.node.machine for host in self._cluster.live_hosts())
        return max(machines, key=lambda machine: machine.applied_index, default=None)

    def _version(self) -> int:
        return 0 if (machine := self._machine()) is None else machine.cluster.version

    def _views(self) -> Views | None:
        machine = self._machine()
        return Views(machine, machine.reader) if machine and TOPIC in machine.state.topics else None

    def _has_only_stragglers(self) -> bool:
        """A retry of the straggler's publish may have stored it again."""
        views = self._views()
        stored = views.peek(TOPIC, partition=None, offset=0, count=1000) if views else None
        return stored is not None and all(each.message == self._straggler for each in stored)

    def _have_disks_room(self) -> bool:
        return not any(host.node.node.raft.disks_low() for host in self._cluster.live_hosts())

    def _is_drained(self) -> bool:
        views = self._views()
        return views is not None and not any(
            views.state.topics[TOPIC].consumers[name].unsettled_count or any(views.pending(TOPIC, name))
            for name in CONSUMERS
        )

    def check(self, machine: Machine, reader: Reader) -> None:
        for name, acked in self._acked.items():
            if lost := [body for body in self._accepted if body not in acked]:
                raise Violation(f"{name} of {TOPIC} never finished {len(lost)} accepted messages, first {lost[0]!r}")
        self.done_count = len(self._accepted)


def _set_consumer(name: str) -> BrokerCall:
    request = partial(ConsumerRequest, topic=TOPIC, consumer=name, given=ConsumerSettings())
    return lambda node, deadline_ms: node.broker.set_consumer(request(deadline_ms=deadline_ms))
