"""Simulated SQS clients: they send, receive and settle, and meanwhile change, purge, empty and delete their queues."""

from collections import deque
from itertools import count

from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.deliver import (
    SQS_CONSUMER,
    ZERO_LEASE,
    Leased,
    LeaseEach,
    LeasePullExisting,
)
from falconq_cluster.server.machine.commands.edit import RedriveFromQueue
from falconq_cluster.server.machine.commands.sqs import (
    DELETE,
    NO_QUEUE,
    CancelMove,
    DeleteQueue,
    PurgeQueue,
    QueueConfig,
    Receipt,
    SetQueue,
    SettleReceipts,
    StartLimitedMove,
    StartMove,
    UseGroups,
)
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.stored_settings import LEASE_MS_MAX, RETENTION_DEFAULT_MS
from falconq_cluster.server.machine.transaction import index_of
from falconq_cluster.server.storage.store import StoreClosedError
from tests.sim.clients import workload
from tests.sim.models.sqs import SqsModel
from tests.sim.world.nodes import RunningNode

TARGETS = {"sqs-a": "sqs-b", "sqs-b": "sqs-c", "sqs-c": "", "sqs-a.fifo": "sqs-b.fifo", "sqs-b.fifo": ""}
"""Each queue, and the dead-letter queue that it may have."""
CLIENTS = 4


class Workload:
    """Chooses random operations on the queues. The model test uses it too."""

    def __init__(self, random):
        self._random = random
        self._numbers = count(1)
        self._receipts = {name: deque(maxlen=12) for name in TARGETS}
        self._topics = {name: [] for name in TARGETS}
        """The numbers that each topic was seen with."""

    def operation(self, views):
        """Returns the next operation of a client that has these views. They may be stale, or None."""
        random, state = self._random, State() if views is None else views.state
        name = random.choice(list(TARGETS))
        topic, number, chance = state.topics.get(name), next(self._numbers), random.random()
        if topic is None or chance < 0.05:
            target = TARGETS[name] if random.random() < 0.85 else ""
            visibility_ms, receives_max = random.choice((100, 900)), random.randint(1, 3)
            config = QueueConfig(visibility_ms, 0, RETENTION_DEFAULT_MS, target, receives_max, {}, {})
            return SetQueue(0, name, NO_QUEUE if topic is None or chance < 0.01 else topic.sqs.version, config)
        if topic.number not in self._topics[name]:
            self._topics[name].append(topic.number)
        if chance < 0.25:
            groups = ["g0", "g1", "g2", *([] if name.endswith(".fifo") else [None])]
            records = [pack_record(b'"%d.%d"' % (number, each), random.choice(groups)) for each in range(3)]
            return Append(0, name, 0, 0, len(records), b"".join(records), may_create=False)
        nonces, lease_ms = [b"%14d %d" % (number, each) for each in range(3)], random.choice((0, ZERO_LEASE, 300))
        if chance < 0.32:
            return LeaseEach(0, name, SQS_CONSUMER, lease_ms, 0, False, nonces)
        if chance < 0.68 or not self._receipts[name]:
            # An attempt is refused once its messages have changed, so new ids keep replacing the old ones.
            attempt = random.choice(("", f"a{number // 40}", f"b{number // 40}")) * name.endswith(".fifo")
            most = random.choice((1, 3, 10))
            return LeasePullExisting(0, name, SQS_CONSUMER, most, 1 << 20, lease_ms, 0, nonces[0], 0, attempt=attempt)
        if chance < 0.91:
            timeouts = (DELETE,) * 8 + (0, 0, 0, 500, 500, LEASE_MS_MAX + (0 if chance < 0.7 else 1))
            chosen = random.choices(self._receipts[name], k=random.randint(1, 3))
            return SettleReceipts(0, name, [Receipt(*each, random.choice(timeouts)) for each in chosen])
        if chance < 0.94 and (stored := views.peek(name, partition=0, offset=0, count=100)):
            message = random.choice(stored[-6:])
            return RedriveFromQueue(0, name, *map(int, message.id.split(".")), 0, message.offset)
        if chance < 0.975:
            destination = random.choice(("", "sqs-a.fifo" if name.endswith(".fifo") else "sqs-a"))
            fields = 0, name, str(number % 2), destination, random.choice((0, 100))
            return StartMove(*fields) if number % 3 else StartLimitedMove(*fields, 2)
        rare = (CancelMove(0, name, "0"), UseGroups(0, name), PurgeQueue(0, name), DeleteQueue(0, name))
        return random.choice(rare)

    def learn(self, result, index):
        """Keeps the receipts in the result of an operation that was applied at this log index."""
        for leased in getattr(result, "results", [result]):
            if isinstance(leased, Leased):
                number = max((each for each in self._topics[leased.topic] if index_of(each) <= index), default=0)
                for found in (each.messages for each in leased.ranges):
                    offsets = range(found.offset, found.offset + found.count)
                    self._receipts[leased.topic] += [(number, 0, offset, leased.nonce) for offset in offsets]


class SqsClients(workload.Workload):
    """The SQS clients of one run."""

    pace_ms_min = 30
    families = ("sqs-a", "sqs-b", "sqs-c")

    def start(self):
        self._workload = Workload(self._random)
        for _ in range(CLIENTS):
            self._soon(self._act, 10)

    def _act(self):
        def then(request):
            self._workload.learn(request.result, request.index)
            self._soon(self._act, min(self._pace_ms, 60))

        host = self._any_host()
        views = host.node.node.engine.views() if isinstance(host.node, RunningNode) else None
        try:
            operation = self._workload.operation(views)
        except StoreClosedError:  # A snapshot is replacing the store.
            operation = self._workload.operation(None)
        if isinstance(operation, LeaseEach):
            operation = operation.as_pull(1)  # Only a node's proposer makes one of those.
        self._submit_to(host, operation, then)

    def watching_replay(self):
        self._model = SqsModel(TARGETS)
        return self._model.watching()

    def check(self, machine, reader):
        self.done_count = self._model.counts["received"]
