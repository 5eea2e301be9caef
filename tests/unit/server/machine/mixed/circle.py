"""A last phase of a seed, which judges that a constant number of live jobs needs constant room.

Each job of a work queue forwards one copy of itself, as a poller does, or names that copy as the final job of one step.
The rounds last many times the jobs' keep time. The queue's size must stay below a bound that does not depend on their
number, and each flow must still count all its steps.
"""

from falconq_cluster.server.broker.jobs.tally import Tally
from falconq_cluster.server.broker.upkeep import flow_trails
from falconq_cluster.server.machine.commands.append import Appended, AppendedMany, AppendManyKept, DedupeId, Part
from falconq_cluster.server.machine.commands.capacity import UseReserve
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, SetConsumer
from falconq_cluster.server.machine.commands.deliver import LeasePull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.directory import Home
from falconq_cluster.server.machine.commands.flows import ForwardFlow, JobRef
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, ConfigureTopic
from falconq_cluster.server.machine.format.flow_rows import Steps
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.stored_settings import REJECT, Retention, TopicSettings
from falconq_cluster.server.machine.views.steps import StepViews, Walk
from tests.unit.server.machine.mixed.flows import Leader
from tests.unit.server.machine.mixed.operations import write_directory
from tests.unit.server.machine.mixed.pipeline import CONSUMER, FAMILY, RESERVE_PERCENT, WINDOW_MS
from tests.unit.server.machine.scans import trim_now

TOPIC = f"{FAMILY}.circle"
ROUND_COUNT, ROUND_MS, KEEP_MS = 60, 500, 100
STEP_BYTES = 300
"""A step takes at most this much room, with its message."""
SLACK_ROUNDS = 8
"""A step that its flow has left behind is forgotten within this many rounds."""


class Circle:
    def __init__(self, run, apply):
        self._apply, self._node, self._workload = apply, run.node, run.workload
        self._leader = Leader(run.node)
        self._job_count, self._has_final_jobs = run.workload.pick(1, 3), run.workload.pick(True, False)
        self._forward_count = 0

    def judge(self):
        directory = self._node.machine.state.directory
        if directory.layout is not None:
            own = directory.copy.number
            self._apply(write_directory(self._workload, own, [Home(0, directory.family_of(TOPIC), own)]))
        given = TopicSettings(retention=Retention(acked=True), overflow=REJECT, dedupe_window_ms=WINDOW_MS)
        self._apply(ConfigureTopic(0, TOPIC, ANY_VERSION, False, given, later=LaterTopicSettings(is_work_queue=True)))
        self._apply(SetConsumer(0, TOPIC, CONSUMER, ConsumerSettings()))
        published = self._apply(*(self._job(b"poll", KEEP_MS) for _ in range(self._job_count)))
        topic, index = self._node.machine.state.topics[TOPIC], self._node.machine.id_index
        most = self._job_count * (2 * flow_trails.ROUNDS_MIN + SLACK_ROUNDS) * STEP_BYTES
        for _ in range(ROUND_COUNT):
            self._work()
            self._upkeep()
            assert topic.stored_bytes <= most, f"{self._job_count} jobs in a circle take {topic.stored_bytes} bytes"
        firsts = [JobRef(TOPIC, topic.receipt_number, index, each.first_id) for each in published]
        total = sum(map(self._step_count, firsts))
        assert total == self._job_count + self._forward_count, f"the circles count {total} steps"

    def _job(self, kind, keep_ms=0):
        serial = self._workload.serial()
        record = pack_record(b"%s %d" % (kind, serial), None, None)
        dedupe_id = DedupeId(str(serial), 0, digest_of((0, record)))
        return AppendManyKept(0, TOPIC, [Part(0, 0, 1, record)], False, (), dedupe_id, keeps_ms=[keep_ms])

    def _work(self):
        (leased,) = self._apply(LeasePull(0, TOPIC, CONSUMER, 5, 1 << 20, 10_000, 0, self._workload.nonce(), 0))
        for message in self._node.views.read_ranges(TOPIC, [each.messages for each in leased.ranges]):
            lease = message.partition, message.offset, leased.nonce
            if message.message.startswith(b"step"):
                self._apply(Settle(0, TOPIC, CONSUMER, [SettleItem(SettleKind.ACK, *lease)]))
                continue
            step, final = (
                (self._job(b"step"), self._job(b"poll")) if self._has_final_jobs else (self._job(b"poll"), None)
            )
            forward = ForwardFlow(0, TOPIC, CONSUMER, [lease], step, {}, final=final)
            _, result = self._apply(UseReserve(RESERVE_PERCENT, TOPIC), forward)
            assert isinstance(result, Appended | AppendedMany), f"a job in a circle is stopped by {result}"
            self._forward_count += 1 + self._has_final_jobs

    def _upkeep(self):
        self._node.now_ms += ROUND_MS
        if advance := self._leader.propose(is_new=False):
            self._apply(advance)
        for _ in range(20):
            trim = trim_now(self._node.machine, [TOPIC], self._node.now_ms)
            if not trim.topics and not trim.scans:
                break
            self._apply(trim)

    def _step_count(self, first):
        tally, walk = Tally(), Walk(Steps.of(first))
        while walk.branch is not None:
            views = StepViews(self._node.views.jobs(self._node.machine.elapsed_ms))
            for seen in views.read(walk):
                tally.add(seen, views)
        return tally.stages[TOPIC].total
