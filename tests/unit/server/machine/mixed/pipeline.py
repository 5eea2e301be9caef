"""The last phase of a seed, which judges that accepted work gets done while every limit stays in force.

The seed draws a few work queues, their limits, and what their handlers do. Publishers fill the queues until they are
refused, and then stop. The workers behave as the real ones do: one whose forward finds no room keeps its lease, and
tries again.

Every accepted job must then end, and only those that were meant to fail may count a failure. The pipeline may stand
still for two reasons, which an operator has to mend: jobs multiply in a circle until the reserve is used up, or dead
letters fill a limit. In the end all room must have returned.

In some seeds one key is paused until the pipeline stands still. The other keys pass it, which must block nothing later.
"""

import random
from collections import Counter
from dataclasses import dataclass, field

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import Appended, AppendedMany, AppendManyKept, DedupeId, Part
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.capacity import Capacity, UseReserve, WithinCapacity
from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Expire, PauseFor, SetConsumer
from falconq_cluster.server.machine.commands.deliver import (
    ForwardJobs,
    Leased,
    LeasePull,
    SettleItem,
    SettleJobs,
    SettleKind,
)
from falconq_cluster.server.machine.commands.directory import Home
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, ConfigureTopic, Purge, RemoveSettled
from falconq_cluster.server.machine.delivery.key_index import has_index_work
from falconq_cluster.server.machine.delivery.rates import PAUSE_GAP_MS
from falconq_cluster.server.machine.format.job_rows import HISTORY_BYTES, OUTCOME_BYTES
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.operations.pauses import FORWARD_PAUSE_MS
from falconq_cluster.server.machine.room.rule import NO_ROOM, OVERRUN_FACTOR_MAX
from falconq_cluster.server.machine.stored_settings import LEASE_MS_MAX, REJECT, Quotas, Retention, TopicSettings
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.unit.server.machine.helpers import problems_of
from tests.unit.server.machine.mixed.flows import Leader
from tests.unit.server.machine.mixed.operations import write_directory
from tests.unit.server.machine.scans import trim_now

FAMILY, CONSUMER = "line", "workers"
RESERVE_PERCENT = 50
JOB_BYTES = 200
KEEP_MS, WINDOW_MS, WEEK_MS = 2000, 1000, 7 * 86_400_000
FAN_OUT_MAX = 3
PAUSED_ROUNDS = 8
"""Publishers go on for this long beside a paused key, so that the other keys can go far beyond the limits."""
HELD_BYTES_MAX = 4 * OUTCOME_BYTES
"""A failed flow holds this much of each job: its outcome, and its result or the ids of its steps."""
HISTORY_BYTES_MAX = HISTORY_BYTES + 50


@dataclass
class Held:
    """A job whose handler has returned, and whose forward has not been accepted yet."""

    lease: tuple[int, int, bytes]
    record: bytes
    forward: AppendManyKept
    hops: int
    """How often its steps will forward again."""

    @property
    def count(self):
        return self.forward.parts[0].count


@dataclass
class Stage:
    """One work queue, with its worker."""

    name: str
    capacity: int
    """Its limit, as a number of jobs."""
    limit: str
    keep_ms: int
    concurrency: int
    failure_rate: float
    targets: list[Stage] = field(default_factory=list, repr=False)
    fan_out: int = 1
    publishes: bool = False
    """Whether its jobs publish their steps and are acknowledged afterwards, as tasks of Celery are."""
    held: list[Held] = field(default_factory=list)
    unfinished: dict[bytes, int] = field(default_factory=dict)
    """By body, how often each accepted job and its steps will still forward."""
    failed_count: int = 0
    letter_count: int = 0
    highest_capacity: int = 0

    def waits_for(self, other, seen=()):
        awaited = [each for each in self.targets if any(held.forward.topic == each.name for held in self.held)]
        return self is other or any(
            each.waits_for(other, (*seen, self.name)) for each in awaited if each.name not in seen
        )

    def reaches(self, other, seen=()):
        return self is other or any(
            each.reaches(other, (*seen, self.name)) for each in self.targets if each.name not in seen
        )


class Pipeline:
    def __init__(self, run, apply):
        self.run, self.node, self.state = run, run.node, run.node.machine.state
        self._commit, self._leader = apply, Leader(run.node)
        self.random = random.Random(f"pipeline {run.seed}")
        self.counts = Counter()
        """How often a publish was refused, a forward waited, and an operator had to step in."""
        self._firsts, self._flows, self._failed_firsts = {}, {}, set()
        """The first job of each step, the stage of each job by its first one, and the first jobs of failed flows."""
        pick = self.pick
        self.stages = [
            Stage(
                f"{FAMILY}.{number}",
                capacity=pick(3, 6),
                limit=pick("messages", "bytes", "storedBytes"),
                keep_ms=pick(0, KEEP_MS),
                concurrency=pick(1, 3, 10),
                failure_rate=pick(0, 0, 0.2),
            )
            for number in range(pick(1, 2, 2, 3))
        ]
        for number, stage in enumerate(self.stages):
            stage.targets = [pick(*self.stages[number : number + 2]), *pick([], [], [pick(*self.stages)])]
            stage.fan_out, stage.publishes = pick(1, 1, FAN_OUT_MAX), pick(False, False, True)
        self.quotas = Quotas(remembered_keys=pick(0, 0, 5), in_flight=pick(0, 0, 4))
        self.capacity = WithinCapacity(Capacity(held_max=pick(0, 0, 4), dedupe_per_topic_max=pick(0, 0, 5)))
        self.paused = pick(None, None, pick(*self.stages))
        """The stage in which the first of the keys is paused."""
        self.keys = [f"key{number}" for number in range(pick(2, 30))] if self.paused else [None]

    def pick(self, *choices):
        return self.random.choice(choices)

    def _apply(self, *operations, claim=None):
        prefix = [self.capacity, claim] if claim else [self.capacity]
        return self._commit(*prefix, *operations)[len(prefix) :]

    def judge(self):
        self._set_up()
        self._fill()
        self._pause(WEEK_MS)
        if all(each is stage or not each.reaches(stage) for stage in self.stages for each in stage.targets):
            # No reserve covers a lower limit, so only the credit or the mark lets a job write to its own topic then.
            for stage in (each for each in self.stages if each.limit == "messages"):
                stage.capacity = self.pick(1, stage.capacity)
                self._configure(stage)
        for _ in range(PAUSED_ROUNDS if self.paused else 1):
            self._work()
            self._fill()
        idle_count = 0
        while any(stage.unfinished for stage in self.stages):
            idle_count = 0 if self._work() else idle_count + 1
            self._upkeep(KEEP_MS if idle_count else 10, is_thorough=idle_count > 0)
            if idle_count > 4:
                self._step_in()
                idle_count = 0
        self._check_end()

    def _set_up(self):
        if newer := range(self.state.cluster.version + 1, LATEST_VERSION + 1):
            self._commit(*map(RaiseVersion, newer))
        if (directory := self.state.directory).layout is not None:
            own, families = directory.copy.number, {directory.family_of(each.name): None for each in self.stages}
            self._commit(write_directory(self.run.workload, own, [Home(0, family, own) for family in families]))
        for stage in self.stages:
            self._configure(stage)

    def _pause(self, duration_ms):
        if self.paused:
            self._commit(SetConsumer(0, self.paused.name, CONSUMER, ConsumerSettings()))
            (result,) = self._commit(PauseFor(0, self.paused.name, CONSUMER, self.keys[0], duration_ms, ""))
            assert not isinstance(result, Refused), result

    def _configure(self, stage):
        stage.highest_capacity = max(stage.highest_capacity, stage.capacity)
        size = stage.capacity * JOB_BYTES
        retention = Retention(0, size * (stage.limit == "bytes"), stage.capacity * (stage.limit == "messages"), True)
        given = TopicSettings(retention=retention, overflow=REJECT, dedupe_window_ms=WINDOW_MS)
        quotas = replace(self.quotas, stored_bytes=size * (stage.limit == "storedBytes"))
        later = LaterTopicSettings(quotas, is_work_queue=True, keep_outcome_ms=stage.keep_ms)
        later = replace(later, fairness="key") if any(self.keys) else later
        (result,) = self._commit(ConfigureTopic(0, stage.name, ANY_VERSION, False, given, later=later))
        assert not isinstance(result, Refused), result

    def _batch(self, stage, count, keep_ms):
        """Returns an append of new jobs, which all have the same size."""
        key = self.pick(*self.keys) if any(self.keys) else None
        size = JOB_BYTES - len(pack_record(b"", key, None))
        bodies = [b"%-*d" % (size, self.run.workload.serial()) for _ in range(count)]
        records = b"".join(pack_record(body, key, None) for body in bodies)
        dedupe_id = DedupeId(bodies[0].decode().strip(), 0, digest_of((0, records)))
        return AppendManyKept(0, stage.name, [Part(0, 0, count, records)], False, (), dedupe_id, keeps_ms=[keep_ms])

    def _accepted(self, stage, append, hops):
        records = append.parts[0].records
        for start in range(0, len(records), JOB_BYTES):
            stage.unfinished[records[start : start + JOB_BYTES]] = hops
        # One write of any size passes below the limit, and one more at the mark.
        most = stage.highest_capacity * (100 + RESERVE_PERCENT) // 100 + 2 * FAN_OUT_MAX
        most += OVERRUN_FACTOR_MAX * stage.highest_capacity if any(self.keys) else 0
        assert len(stage.unfinished) <= most, f"{stage} has grown beyond its reserve"

    def _fill(self):
        for stage in self.stages:
            appends = [self._batch(stage, count, stage.keep_ms) for count in (stage.capacity - 1 or 1, 1, 1)]
            for append, result in zip(appends, self._apply(*appends), strict=True):
                if isinstance(result, Refused):
                    assert result.code in NO_ROOM or result.code == "body_too_large", result
                    self.counts["refused publishes"] += 1
                else:
                    self._accepted(stage, append, hops=self.pick(1, 1, 2))

    def _work(self):
        """Lets each worker pull and settle once, and returns whether anything has moved."""
        return sum(
            self._pull(stage) + self._forward(stage) for stage in self.random.sample(self.stages, len(self.stages))
        )

    def _pull(self, stage):
        # A job that waits for room in its own topic leaves its slot to the jobs behind it.
        free_count = stage.concurrency - sum(stage.publishes or held.forward.topic != stage.name for held in stage.held)
        if free_count < 1 or len(stage.held) == len(stage.unfinished):
            return 0
        is_awaited = any(held.forward.topic == stage.name for each in self.stages for held in each.held)
        pull = LeasePull(0, stage.name, CONSUMER, free_count, 1 << 20, LEASE_MS_MAX, 0, self.run.workload.nonce(), 0)
        (leased,) = self._apply(pull, claim=UseReserve(RESERVE_PERCENT) if is_awaited else None)
        if not isinstance(leased, Leased):
            return 0
        items, messages = [], self.node.views.read_ranges(stage.name, [each.messages for each in leased.ranges])
        for message in messages:
            lease = message.partition, message.offset, leased.nonce
            record = pack_record(message.message, message.key, None)
            hops = stage.unfinished[record]
            if self.random.random() < stage.failure_rate:
                items.append(SettleItem(SettleKind.REJECT, *lease, reason="bad"))
                stage.failed_count, stage.letter_count = stage.failed_count + 1, stage.letter_count + 1
                self._failed_firsts.add(self._firsts.get(record, record))
            elif hops:
                target = self.pick(*stage.targets)
                stage.held.append(Held(lease, record, self._batch(target, self.pick(1, stage.fan_out), 0), hops - 1))
                continue
            else:
                items.append(SettleItem(SettleKind.ACK, *lease))
            del stage.unfinished[record]
        if items:
            results = [b'"done"' if item.kind is SettleKind.ACK else b"" for item in items]
            (settled,) = self._apply(SettleJobs(0, stage.name, CONSUMER, items, results, {}))
            assert not settled.failed, settled
        return len(messages)

    def _forward(self, stage):
        count = len(stage.held)
        for target in (each for each in self.stages if any(held.forward.topic == each.name for held in stage.held)):
            jobs = [held for held in stage.held if held.forward.topic == target.name]
            writes = [
                held.forward
                if stage.publishes
                else ForwardJobs(0, stage.name, CONSUMER, [held.lease], held.forward, {})
                for held in jobs
            ]
            claim = UseReserve(RESERVE_PERCENT, stage.name, target.waits_for(stage), consumer=CONSUMER)
            results = self._apply(*writes, claim=claim)
            for held, result in zip(jobs, results, strict=True):
                self._forwarded(stage, held, result)
        return count - len(stage.held)

    def _forwarded(self, stage, held, result):
        if not isinstance(result, Appended | AppendedMany):
            assert result.code in NO_ROOM, result
            self.counts["waiting forwards"] += 1
            return
        if stage.publishes:
            ack = SettleJobs(0, stage.name, CONSUMER, [SettleItem(SettleKind.ACK, *held.lease)], [b""], {})
            assert not self._commit(ack)[0].failed
        elif stage.keep_ms or held.record in self._firsts:
            first, records = self._firsts.get(held.record, held.record), held.forward.parts[0].records
            self._firsts |= {records[start : start + JOB_BYTES]: first for start in range(0, len(records), JOB_BYTES)}
            self._flows.setdefault(first, [stage.name]).extend([held.forward.topic] * held.count)
        stage.held.remove(held)
        del stage.unfinished[held.record]
        self._accepted(self._stage(held.forward.topic), held.forward, held.hops)

    def _stage(self, name):
        return next(each for each in self.stages if each.name == name)

    def _upkeep(self, passed_ms, *, is_thorough):
        """Does the leader's work, or only a part of it if the leader is slow."""
        self.node.now_ms += passed_ms
        for _ in range(200 if is_thorough else 1):
            names, operations = self.state.topics.sorted_names, []
            if (trim := trim_now(self.node.machine, names, self.node.now_ms)).topics or trim.scans:
                operations.append(trim)
            if due := [(each.name, CONSUMER) for each in self.stages if self._needs_expire(each)]:
                operations.append(Expire(due, []))
            if advance := self._leader.propose(is_new=False):
                operations.append(advance)
            for operation in operations:
                self._commit(operation)
            for stage in (each for each in self.stages if each.held and is_thorough):
                if (removal := self.run.workload.scan(stage.name, self.node.now_ms)) != RemoveSettled([], is_last=True):
                    operations += self._commit(removal)
            if not operations:
                return

    def _needs_expire(self, stage):
        topic = self.state.topics[stage.name]
        has_index = any(has_index_work(self.state, topic, each) for each in topic.consumers.values())
        return has_index or self._letter_count(stage) < stage.letter_count

    def _letter_count(self, stage):
        letters = self.state.topics.get(f"{stage.name}.dead")
        return 0 if letters is None else letters.retained_count

    def _step_in(self):
        """Mends what an operator would be told to mend. Any other standstill is a fault."""
        if self.paused:
            self._pause(0)
            self.paused = None
            self._upkeep(FORWARD_PAUSE_MS + PAUSE_GAP_MS, is_thorough=True)
            return
        waits = [(stage, held, self._stage(held.forward.topic)) for stage in self.stages for held in stage.held]
        circles = [each for each in waits if each[2].reaches(each[0])]
        has_multiplied = any(each.fan_out > 1 for stage, _, _ in circles for each in self.stages if each.reaches(stage))
        for stage, held, target in waits:
            topic, letters = self.state.topics[target.name], self.state.topics.get(f"{target.name}.dead")
            if target.limit == "messages":
                jobs, dead = len(target.unfinished), target.letter_count
            else:
                jobs = len(target.unfinished) * (1 + OUTCOME_BYTES / JOB_BYTES)
                dead = (topic.outcomes.size_bytes + (letters.retained_bytes if letters else 0)) / JOB_BYTES
            # Dead letters hold up the topic's own jobs only once they take four times its limit.
            is_blocked = jobs + dead > target.capacity if stage is not target else dead > 4 * target.capacity
            is_in_reserve = jobs + held.count * (1 + OUTCOME_BYTES / JOB_BYTES) > target.capacity * 1.25
            is_growing = (
                held.count > 1 if stage is target and not stage.publishes else has_multiplied and target.reaches(stage)
            )
            if target.letter_count and is_blocked:
                self._delete_letters(target)
            elif is_growing and is_in_reserve:
                target.capacity = 2 * target.capacity + len(target.unfinished)
                self._configure(target)
            else:
                continue
            self.counts["standstills"] += 1
            return
        raise AssertionError(f"accepted jobs never end: {self.stages}")

    def _delete_letters(self, stage):
        assert self._letter_count(stage) == stage.letter_count, f"dead letters of {stage} have vanished"
        self._commit(Purge(0, f"{stage.name}.dead"))
        stage.letter_count = 0

    def _check_end(self):
        # An outcome's time begins when its message has been removed and its flow is over. The timers of a flow that has
        # lasted for a week are set for days.
        for passed_ms in (KEEP_MS, KEEP_MS, KEEP_MS, WEEK_MS if self._flows else 0):
            self._upkeep(passed_ms, is_thorough=True)
        held = Counter(name for first in self._failed_firsts for name in self._flows.get(first, ()))
        for stage in self.stages:
            topic = self.state.topics[stage.name]
            failed_count = topic.consumers[CONSUMER].failed_count if topic.consumers else 0
            assert failed_count == stage.failed_count, f"sound jobs of {stage} have failed"
            own_bytes = stage.failed_count * (OUTCOME_BYTES + HISTORY_BYTES_MAX)
            own_bytes += held[stage.name] * HELD_BYTES_MAX
            assert topic.stored_bytes <= own_bytes, f"finished jobs of {stage} still take room"
        if dead := [stage for stage in self.stages if stage.failed_count]:
            for stage in dead:
                self._delete_letters(stage)
            for _ in range(6 if held else 2):
                self._upkeep(86_400_000, is_thorough=True)
        assert not any(topic.stored_bytes for topic in self.state.topics.values()), "not all room has returned"
        assert (problems := problems_of(self.node)) == [], problems
