"""A work queue that thousands of messages pass, while its first job stays leased and others fail or finish late.

- Its publishers keep the unsettled messages below the topic's limit, so none may be dropped.
- Its reads stay within their bound, as every entry and every step of the leader's scans must (tests/costs.py).
- Once the workers have stopped, the leader joins all neighbouring gaps.
"""

from functools import partial

from falconq_cluster.server.broker.delivery.polls import ranges_of
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSet,
    ConsumerSettings,
    Ordering,
    SetBatchingConsumer,
)
from falconq_cluster.server.machine.commands.deliver import (
    Leased,
    LeasePull,
    LeaseSettled,
    Settle,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetFairTopic, TopicSet
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.operations.leases.pull_and_settle import NONCE_BYTES
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, Retention, Retry, TopicSettings
from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION
from falconq_cluster.server.machine.views.topics import Views
from tests.costs import check_reads
from tests.sim.clients.publishers import REFUSED
from tests.sim.clients.workload import Workload, ignore
from tests.sim.world.time import Violation
from tests.unit.server.machine.helpers import stray_gaps

TOPIC, CONSUMER = "busy", "workers"
BATCH_COUNT, UNSETTLED_MAX, PUBLISHED_MAX = 200, 3000, 8000
KEY_COUNT = 20
RECORD_BYTES = len(pack_record(b"1", "00"))
HOUR_MS = 3_600_000


class BusyQueue(Workload):
    """The clients of the busy work queue in one run."""

    families = (TOPIC,)

    def start(self):
        random = self._random
        self._published_count = self._acked_count = 0
        """The first may be too high and the second too low, because some responses are lost."""
        self._has_straggler = False
        ordering, per_key = random.choice(((Ordering.NONE, 1), (Ordering.KEY, 100)))
        retention = Retention(bytes=UNSETTLED_MAX * RECORD_BYTES, acked=True)
        given = TopicSettings(
            in_flight_max=UNSETTLED_MAX,
            deliveries_max=0,
            retry=Retry(500, 2000),
            retention=retention,
            overflow=DROP_OLDEST,
        )
        topic = SetFairTopic(0, TOPIC, ANY_VERSION, False, given, fairness=random.choice(("none", "key")))
        consumer = SetBatchingConsumer(
            0, TOPIC, CONSUMER, ConsumerSettings(ordering=ordering), messages_per_key=per_key
        )
        self._set_up(topic, consumer)

    def _set_up(self, *steps):
        def then(request):
            is_done = isinstance(request.result, TopicSet | ConsumerSet)
            self._soon(partial(self._set_up, *steps[is_done:]), 50)

        if not steps:
            for begin in (self._publish, self._work, self._work):
                self._soon(begin, 10)
        elif self._is_formed():
            self._submit(steps[0], then)
        elif not self._is_over:
            self._soon(partial(self._set_up, *steps), 500)

    def _machines(self):
        return [host.node.node.machine for host in self._cluster.live_hosts()]

    def _is_formed(self):
        return any(machine.cluster.version >= OLDEST_SERVED_VERSION for machine in self._machines())

    def _publish(self):
        def then(request):
            self._published_count -= BATCH_COUNT if request.state == REFUSED else 0
            self._soon(self._publish, 100)

        if self._published_count - self._acked_count + BATCH_COUNT <= UNSETTLED_MAX:
            keys = (f"{self._random.randrange(KEY_COUNT):02}" for _ in range(BATCH_COUNT))
            self._published_count += BATCH_COUNT
            operation = Append(0, TOPIC, 0, 0, BATCH_COUNT, b"".join(pack_record(b"1", key) for key in keys), False, 1)
            self._submit(operation, then if self._published_count < PUBLISHED_MAX else ignore)
        elif not self._is_over:
            self._soon(self._publish, 100)

    def _work(self):
        nonce = self._clients.next_marker("b").ljust(NONCE_BYTES, b".")
        count, lease_ms = (self._random.choice((20, 400)), 2000) if self._has_straggler else (1, HOUR_MS)

        def then(request):
            ranges = ranges_of(request.result) if isinstance(request.result, Leased) else []
            positions = [(each.partition, each.offset + n) for each in ranges for n in range(each.count)]
            if positions and lease_ms == HOUR_MS:
                self._has_straggler = True
            elif positions:
                self._settle(positions, nonce)
            self._soon(self._work, 200)

        self._submit(LeasePull(0, TOPIC, CONSUMER, count, 1_000_000, lease_ms, 0, nonce, 0), then)

    def _settle(self, positions, nonce):
        failing = self._random.choice((0, 0, 0, 0.02, 1))
        kinds = [SettleKind.NACK if self._random.random() < failing else SettleKind.ACK for _ in positions]

        def then(request):
            if isinstance(request.result, LeaseSettled):
                refused_count = sum(kinds[number] is SettleKind.ACK for number, _, _ in request.result.failed)
                self._acked_count += kinds.count(SettleKind.ACK) - refused_count

        items = [SettleItem(kind, *position, nonce, -1) for kind, position in zip(kinds, positions, strict=True)]
        self._submit(Settle(0, TOPIC, CONSUMER, items), then)

    def is_finished(self):
        topics = ((machine, machine.state.topics.get(TOPIC)) for machine in self._machines())
        return not any(topic is not None and stray_gaps(machine, topic) for machine, topic in topics)

    def replayed(self, applied, operations, views):
        topic = views.state.topics.get(TOPIC)
        if topic is not None and CONSUMER in topic.consumers and applied.index % 50 == 0:
            try:
                check_reads(views._machine, TOPIC, CONSUMER, applied.index % (topic.partitions[0].next_offset + 1))
            except AssertionError as error:
                raise Violation(f"after entry {applied.index}: {error}") from error

    def check(self, machine, reader):
        view = Views(machine, reader).consumers.consumer(TOPIC, CONSUMER)
        if view is not None and any(view.lost):
            raise Violation(f"{view.lost} messages were dropped, although at most {UNSETTLED_MAX} were unsettled")
