"""A worker whose process some jobs end, with or without a supervisor that reports it (P32).

In the last phase all jobs must end. A poisonous one must be a dead letter after few starts, and a sound one may be that
only if faults have ended as many of its leases while it ran alone. With a single delivery, any lost lease makes a dead
letter instead, and a job starts again only after a supervisor has reported a crash.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, Settled, SettleRequest
from falconq_cluster.server.broker.api.topics import TopicRequest
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import Retry, TopicSettings
from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.clients.brokers import BrokerClients
from tests.sim.room.judge import messages_from
from tests.sim.room.workers import error_of
from tests.sim.world.time import NOT_CONVERGED, US_PER_MS, US_PER_S, Violation

TOPIC, CONSUMER = "poison", "workers"
JOBS = [b'"%b %d"' % (b"poison" if number in (1, 6) else b"sound", number) for number in range(10)]
LATE_JOBS = [b'"late %d"' % number for number in range(3)]
CRASHES_MAX, LEASE_MS = 2, 1000
STARTS_MAX = 3 + CRASHES_MAX
"""Two leases may be lost beside other jobs, and one more after another job's crash has cleared the suspect."""
WITHIN_US = 120 * US_PER_S


class Poison(BrokerClients):
    """`done_count` is the number of jobs that have succeeded."""

    families = (TOPIC,)
    deadlines_ms = (500,)
    _is_published = _is_draining = _has_stopped = False

    def start(self) -> None:
        self._starts, self._alone, self._reported = Counter[bytes](), Counter[bytes](), Counter[bytes]()
        self._deliveries_max = self._random.choice((1, 2, 20))
        self._set_up()

    def _set_up(self) -> None:
        versions = [host.node.node.machine.state.cluster.version for host in self._cluster.live_hosts()]
        if min(versions, default=0) < OLDEST_SERVED_VERSION:
            self._world.at(200 * US_PER_MS, self._set_up)
            return
        given = TopicSettings(deliveries_max=self._deliveries_max, retry=Retry(0, 0))
        request = partial(
            TopicRequest, topic=TOPIC, is_change=False, given=given, later=LaterTopicSettings(crashes_max=CRASHES_MAX)
        )
        publish = partial(self._publish, "all", JOBS, self._begin)
        self._until_ok(lambda node, ms: node.broker.set_topic(request(deadline_ms=ms)), publish)

    def _publish(self, key: str | None, jobs: list[bytes], then: Callable[[], None]) -> None:
        batch = PublishBatch(TOPIC)
        batch.idempotency_key = key
        for job in jobs:
            batch.add(job)

        async def publish(node, deadline_ms):
            result = await node.broker.publish(batch, deadline_ms=deadline_ms)
            if (error := error_of(result)) is not None:
                raise error

        self._until_ok(publish, then)

    def _begin(self) -> None:
        self._is_published = True
        self._pull_soon()

    def _pull_soon(self) -> None:
        self._world.at((50 if self._is_draining else self._random.randint(200, 2000)) * US_PER_MS, self._pull)

    def _pull(self) -> None:
        if self._is_over and not self._is_draining:
            self._has_stopped = True
            return
        request = partial(PullRequest, topic=TOPIC, consumer=CONSUMER, count=4, lease_ms=LEASE_MS, is_isolating=True)
        self._request(self._any_host(), lambda node, ms: node.broker.pull(request(deadline_ms=ms)), self._pulled)

    def _pull_together(self) -> None:
        """Workers that each want one job share an operation."""
        self._is_published, host = True, self._any_host()
        request = partial(PullRequest, topic=TOPIC, consumer=CONSUMER, count=1, lease_ms=LEASE_MS, is_isolating=True)
        for _ in LATE_JOBS:
            self._request(host, lambda node, ms: node.broker.pull(request(deadline_ms=ms)), self._pulled)

    def _pulled(self, result: Deliveries | FalconQError) -> None:
        if isinstance(result, FalconQError) or not result.count:
            self._pull_soon()
            return
        leases = {each.lease_id: each.message for each in result.messages}
        marks = [each.crashes for each in result.slices for _ in range(each.stored.count)]
        suspect = next((name for name, mark in zip(leases, marks, strict=True) if mark and mark.is_suspect), None)
        if suspect is None:
            self._run(leases)
            return
        self._alone[leases[suspect]] += 1
        actions = [(ActionKind.ALONE if name == suspect else ActionKind.RELEASE, name) for name in leases]

        def announced(settled: Settled | FalconQError) -> None:
            is_held = isinstance(settled, Settled) and not settled.failed
            self._run({suspect: leases[suspect]}) if is_held else self._pull_soon()

        self._settle(actions, announced)

    def _run(self, leases: dict[str, bytes]) -> None:
        self._starts.update(leases.values())
        if not any(b"poison" in job for job in leases.values()):
            self.done_count += len(leases)
            self._settle([(ActionKind.ACK, name) for name in leases], lambda _: self._pull_soon())
        elif self._random.random() < 0.5:
            self._reported.update(leases.values())
            self._settle([(ActionKind.CRASH, name) for name in leases], lambda _: self._pull_soon())
        else:
            self._pull_soon()

    def _settle(self, actions: list[tuple[ActionKind, str]], then: Callable[[Settled | FalconQError], None]) -> None:
        made = [LeaseAction(kind=kind, lease_id=name) for kind, name in actions]
        request = partial(SettleRequest, topic=TOPIC, consumer=CONSUMER, actions=made, has_later_kinds=True)
        self._request(self._any_host(), lambda node, ms: node.broker.settle(request(deadline_ms=ms)), then)

    def run_last_phase(self) -> None:
        self._is_draining = True
        if self._has_stopped:
            self._pull_soon()
        self._drain()
        self._is_published = False
        # A second key could exceed `dedupe_per_topic_max` for the whole window, and duplicates do no harm here.
        self._publish(None, LATE_JOBS, self._pull_together)
        self._drain()
        self._is_draining = False
        dead = {each.message for each in messages_from(self._views(), f"{TOPIC}.dead", 0)}
        for job in JOBS:
            if b"poison" in job and (job not in dead or self._starts[job] > STARTS_MAX):
                raise Violation(f"{job} has started {self._starts[job]} times, and the dead letters are {dead}")
            if self._deliveries_max == 1:
                if self._starts[job] > 1 + self._reported[job]:
                    raise Violation(f"{job} has a single delivery, and has started again after a lost lease")
            elif b"sound" in job and job in dead and self._alone[job] < CRASHES_MAX:
                raise Violation(f"{job} is a dead letter, although it ran alone only {self._alone[job]} times")

    def _drain(self) -> None:
        if not self._world.run(self._world.now_us + WITHIN_US, stop=self._have_all_ended):
            raise Violation(f"{NOT_CONVERGED}: the jobs beside poisonous ones don't end: {self._starts}")

    def _views(self) -> Views:
        machine = max(
            (host.node.node.machine for host in self._cluster.live_hosts()), key=lambda each: each.applied_index
        )
        return Views(machine, machine.reader)

    def _have_all_ended(self) -> bool:
        if not self._is_published or not self._cluster.live_hosts():
            return False
        views = self._views()
        consumer = views.state.topics[TOPIC].consumers.get(CONSUMER) if TOPIC in views.state.topics else None
        return consumer is not None and not consumer.unsettled_count and not sum(views.pending(TOPIC, CONSUMER, -1))
