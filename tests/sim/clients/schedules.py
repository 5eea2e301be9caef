"""Simulated schedules on a fair topic, whose consumer has delivery rates.

The leaders run the schedules. One is never touched, and a few belong to a tenant whose rate is too low for them. In
most runs an operator replaces, pauses, runs and deletes others. In the rest, no edit wakes a new leader. In
some runs the topic has no room for a while.

- Every time of the untouched schedule is published once, or counted as missed. A run that finds no room waits, except
  that a cluster before version 12 counts it as refused.
- It still runs after the faults, and no schedule stays far ahead.
- No leader gives the tenant more runs than its rate allows.
- No schedule publishes twice for one time, and each run keeps its outcome for as long as its schedule says.
- A schedule with `skipIfUnsettled` waits for the steps of its previous run, whose outcome it keeps for a day by
default.
- No second has more deliveries than a rate and its burst allow, in total or for one key.
"""

from collections import Counter, defaultdict, deque
from datetime import datetime
from functools import partial

import msgspec
from msgspec.structs import astuple, replace

from falconq_cluster.server.broker.api.schedules import SCHEDULED_AT, MessageTemplate, OwnerQuotas
from falconq_cluster.server.broker.delivery.polls import ranges_of
from falconq_cluster.server.machine.commands.append import Append, AppendMany, DedupeId, Part
from falconq_cluster.server.machine.commands.consumers import ConsumerSet, ConsumerSettings, SetRatedConsumer
from falconq_cluster.server.machine.commands.deliver import AckAndAppend, Leased, LeasePull
from falconq_cluster.server.machine.commands.schedules import (
    ANY_SCHEDULE,
    DeleteSchedule,
    DeleteScheduleVersion,
    PauseSchedule,
    RunOutcome,
    RunSchedule,
    ScheduleOptions,
    ScheduleOwner,
    ScheduleSet,
    SetKeptSchedule,
    SetOwnedSchedule,
    SetSchedule,
    Timing,
)
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetFairTopic, SetLimitedTopic, TopicSet
from falconq_cluster.server.machine.events import SchedulesRan
from falconq_cluster.server.machine.format.records import iter_records, pack_record
from falconq_cluster.server.machine.operations.leases.pull_and_settle import NONCE_BYTES
from falconq_cluster.server.machine.stored_settings import Quotas, Rate, Retention, Retry, TopicSettings
from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION
from falconq_cluster.server.machine.views.job_states import ENDED
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.clients.ordered import RETURNED_AS
from tests.sim.clients.workers import settlements
from tests.sim.clients.workload import Workload, ignore
from tests.sim.world.time import US_PER_MS, Violation

TOPIC, CONSUMER = "timers", "limited"
DAY_MS = 86_400_000
STEADY, CHANGED, SPLIT = "steady", ("ash", "elm"), "split"
TENANT, OF_TENANT = ScheduleOwner("tenant"), ("tenant-1", "tenant-2", "tenant-3")
TENANT_QUOTAS = OwnerQuotas(Quotas(publishes_per_second=1), (TOPIC,))
EVERY_MS, YEAR_MS = 1000, 365 * 86_400_000
RATE, KEY_RATE = Rate(12, 1000, 4), Rate(5, 1000, 2)
KEYS = ("flood", "flood", "fir", "oak")
FULL_MS, WITH_ROOM_MS = 2000, 5000
"""The mean times for which the topic's quota refuses every message, and for which it has no quota."""


class Schedules(Workload):
    """The clients of the topic with schedules and rates in one run."""

    families = (TOPIC,)
    pace_ms_min = 200

    def start(self):
        self._first_ms = self._stopped_ms = 0
        self._is_working = False
        self._has_operator = self._random.random() < 0.6
        self._keeps_ms = {}
        self._last_split = None
        self._tenant_runs = defaultdict(list)
        """The elapsed times of the tenant's runs, by term."""
        self._deliveries = defaultdict(deque)
        """The elapsed times of the last second's deliveries, by key, and under None for all keys."""
        given = TopicSettings(deliveries_max=0, retry=Retry(0, 0), retention=Retention())
        self._set_up(
            lambda: SetFairTopic(0, TOPIC, ANY_VERSION, is_change=False, given=given, fairness="key"),
            lambda: SetRatedConsumer(0, TOPIC, CONSUMER, ConsumerSettings(), rate=RATE, key_rate=KEY_RATE),
            lambda: self._set(STEADY, Timing(every_ms=EVERY_MS), ScheduleOptions()),
            *(partial(self._set_for_tenant, name) for name in OF_TENANT),
        )

    def _set_up(self, *steps):
        if not steps:
            return
        if len(steps) == len(OF_TENANT) and not self._is_working:
            self._is_working = True
            for begin in (self._publish, self._work, self._work, *[self._operate] * self._has_operator):
                self._soon(begin, 10)
            self._soon(self._set_split, 10)
            if self._random.random() < 0.4:
                self._soon(partial(self._change_room, is_full=True), WITH_ROOM_MS)

        def then(request):
            is_done = isinstance(request.result, TopicSet | ConsumerSet | ScheduleSet)
            self._soon(partial(self._set_up, *steps[is_done:]), 50)

        self._submit(steps[0](), then)

    def _latest(self):
        """Returns the machine that has applied most, or None while all nodes are down."""
        machines = [host.node.node.machine for host in self._cluster.live_hosts()]
        return max(machines, key=lambda machine: machine.applied_index, default=None)

    def _rows(self):
        machine = self._latest()
        return {} if machine is None or TOPIC not in machine.state.topics else machine.state.topics[TOPIC].schedules

    def _soon_ms(self):
        times = [host.node.node.raft.log_time_ms() for host in self._cluster.live_hosts()]
        return max(times, default=0) + EVERY_MS

    def _set(self, name, timing, options, quotas=None):
        # Each version has another message, because a new timing may bring a time back.
        body = STEADY.encode() if name == STEADY else self._clients.next_marker("s")
        message = msgspec.msgpack.encode(MessageTemplate(b'"%b"' % body, partition_key=name, quotas=quotas))
        return SetSchedule(0, TOPIC, name, timing, options, message, self._soon_ms(), 10)

    def _set_for_tenant(self, name):
        plain = self._set(name, Timing(every_ms=EVERY_MS), ScheduleOptions(name == OF_TENANT[0]), TENANT_QUOTAS)
        return SetOwnedSchedule(*astuple(plain), TENANT, len(OF_TENANT))

    def _set_split(self):
        """Sets the schedule whose runs are forwarded as steps, once the cluster has formed."""
        if (machine := self._latest()) is not None and machine.cluster.version >= OLDEST_SERVED_VERSION:
            plain = self._set(SPLIT, Timing(every_ms=EVERY_MS), ScheduleOptions(skips_while_unsettled=True))
            self._submit(SetKeptSchedule(*astuple(plain), None, 10, keep_ms=YEAR_MS), ignore)
        if SPLIT not in self._rows():
            self._soon(self._set_split, 500)

    def _forward_split(self, leased):
        """Has the last run of that schedule forward a slow step. Returns whether the pull has leased that run."""
        row = self._rows().get(SPLIT)
        offset = row.last_message[2] if row and row.last_message else -1
        if not any(0 <= offset - each.messages.offset < each.messages.count for each in leased.ranges):
            return False
        marker = self._clients.next_marker("f")
        part, key = Part(0, 0, 1, pack_record(b'"%b"' % marker, SPLIT), 1500), DedupeId(marker.decode(), 0, bytes(16))
        step = AppendMany(0, TOPIC, [part], False, (), key)
        self._submit(AckAndAppend(0, TOPIC, CONSUMER, [(0, offset, leased.nonce)], step), ignore)
        return True

    def _publish(self):
        marker, count = self._clients.next_marker("r"), self._random.randint(1, 4)
        records = b"".join(pack_record(b'"%b"' % marker, self._random.choice(KEYS)) for _ in range(count))
        operation = Append(0, TOPIC, 0, 0, count, records, False, routed_by=1)
        self._submit(operation, lambda _request: self._soon(self._publish, self._pace_ms), marker)

    def _work(self):
        nonce = self._clients.next_marker("l").ljust(NONCE_BYTES, b".")
        operation = LeasePull(0, TOPIC, CONSUMER, self._random.choice((1, 8)), 1_000_000, 500, 0, nonce, 0, False)

        def then(request):
            if isinstance(request.result, Leased) and not self._forward_split(request.result):
                for after_ms, settle in settlements(self._random, request.result, operation.lease_ms, RETURNED_AS):
                    self._world.at(int(after_ms * US_PER_MS), partial(self._submit, settle, ignore))
            self._soon(self._work, self._pace_ms)

        self._submit(operation, then)

    def _change_room(self, *, is_full):
        again = partial(self._soon, partial(self._change_room, is_full=not is_full))
        self._submit(_set_quota(int(is_full)), lambda _request: again(FULL_MS if is_full else WITH_ROOM_MS))

    def _operate(self):
        random = self._random
        name = random.choice(CHANGED)
        timing = random.choice((Timing(every_ms=EVERY_MS), Timing(every_ms=1500), Timing("* * * * *", "Asia/Tokyo")))
        plain = self._set(name, timing, ScheduleOptions(random.random() < 0.5, random.random() < 0.5))
        row, operations = self._rows().get(name), [plain]
        if self._latest() is not None and self._latest().cluster.version >= OLDEST_SERVED_VERSION:
            # A next run that is a year ahead was computed just before the clock was set back.
            ahead = replace(plain, next_ms=plain.next_ms + random.choice((0, YEAR_MS)))
            expected = ANY_SCHEDULE if row is None else row.version
            operations.append(SetOwnedSchedule(*astuple(ahead), ScheduleOwner("operator"), 10, expected))
            operations.append(SetKeptSchedule(*astuple(operations[-1]), keep_ms=random.choice((500, YEAR_MS))))
        if row is not None:
            operations += [
                PauseSchedule(0, TOPIC, name, not row.is_paused, row.version, self._soon_ms()),
                RunSchedule(0, TOPIC, name, row.version, Part(0, 0, 1, pack_record(b'"now"', name)), 1),
                DeleteSchedule(0, TOPIC, name),
                DeleteScheduleVersion(0, TOPIC, name, row.version),
            ]
            if random.random() < 0.5 and row.next_ms <= self._soon_ms():
                late = PauseSchedule(0, TOPIC, name, False, row.version, row.next_ms)
                self._world.at((EVERY_MS + 100) * US_PER_MS, partial(self._resume_late, late))
        self._submit(random.choice(operations), lambda _request: self._soon(self._operate, 300))

    def _resume_late(self, resume):
        """The resume was computed before the last run, and arrives after somebody's pause."""
        self._submit(replace(resume, is_paused=True), lambda _request: self._submit(resume, ignore))

    def stop(self):
        super().stop()
        self._stopped_ms = self._soon_ms() - EVERY_MS
        self._pause_all()

    def _pause_all(self):
        """Lets the log come to rest, so that the nodes can be compared. A pause would wake the leader, so it waits."""
        rows, far_ms = self._rows(), self._soon_ms() + YEAR_MS // 2
        if rows and self._latest().state.topics[TOPIC].quotas.stored_bytes:
            self._clients.submit(self._any_host(), _set_quota(0), b"", 1000, ignore)
        if STEADY in rows and (rows[STEADY].is_paused or rows[STEADY].next_ms > self._stopped_ms):
            for name, row in rows.items():
                if not row.is_paused and row.next_ms < far_ms:
                    pause = PauseSchedule(0, TOPIC, name, True, row.version, 0)
                    self._clients.submit(self._any_host(), pause, b"", 1000, ignore)
        self._world.at(300 * US_PER_MS, self._pause_all)

    def is_finished(self):
        return all(row.is_paused for row in self._rows().values())

    def replayed(self, applied, operations, views):
        topic = views.state.topics.get(TOPIC)
        ran = {name for event in applied.events if isinstance(event, SchedulesRan) for _, name, _, _ in event.runs}
        for _ in ran.intersection(OF_TENANT):
            self._ran_for_tenant(applied)
        if SPLIT in ran:
            self._check_overlap(applied, views)
        for name in ran.intersection(CHANGED):
            self._check_keeping(applied, views, name)
        for operation, result in zip(operations, applied.results, strict=True):
            if isinstance(result, ScheduleSet) and operation.topic == TOPIC:
                self._keeps_ms[operation.name] = getattr(operation, "keep_ms", 0)
                if result.is_new and operation.name == STEADY:
                    self._first_ms = operation.next_ms
            elif isinstance(result, Leased) and getattr(operation, "topic", "") == TOPIC and result.ranges:
                at_ms = topic.consumers[CONSUMER].rates.usage.at_ms
                for stored in (each for parts in views.read_slices(TOPIC, ranges_of(result)) for each in parts):
                    for record in iter_records(stored.records):
                        self._delivered(None, RATE, at_ms)
                        self._delivered(record.key, KEY_RATE, at_ms)

    def _check_overlap(self, applied, views):
        row = views.state.topics[TOPIC].schedules[SPLIT]
        if row.last is None or row.last.outcome is not RunOutcome.PUBLISHED:
            return
        before, self._last_split = self._last_split, row.last_id
        jobs = views.jobs(applied.elapsed_ms)
        if before not in (None, self._last_split) and (run := jobs.follow(TOPIC, *before, None)).together.forwarded:
            steps = run.together.forwarded.steps
            if (step := jobs.follow(TOPIC, steps.log_index, steps.number, None).together).status not in ENDED:
                raise Violation(f"a run of {SPLIT} was published beside {step}")

    def _check_keeping(self, applied, views, name):
        row = views.state.topics[TOPIC].schedules[name]
        last_id = row.last_id
        if last_id and last_id[0] == applied.index + views.state.imports.id_shift:
            job = views.jobs(applied.elapsed_ms).follow(TOPIC, *last_id, None)
            keep_ms = self._keeps_ms[name] or (DAY_MS if row.options.skips_while_unsettled else 0)
            if (0 if job is None else job.keep_ms) != keep_ms:
                raise Violation(f"{name} keeps outcomes for {keep_ms} ms, and its run is {job}")

    def _ran_for_tenant(self, applied):
        """Its rate of one in a second allows a burst of one, and a run whenever something is left."""
        times_ms = self._tenant_runs[applied.term]
        times_ms.append(applied.elapsed_ms)
        if any(count > 2 + (times_ms[-1] - at_ms + 100) // 1000 for count, at_ms in enumerate(reversed(times_ms), 1)):
            raise Violation(f"the tenant's runs at {times_ms} exceed its rate")

    def _delivered(self, key, rate, at_ms):
        window = self._deliveries[key]
        window.append(at_ms)
        while window[0] < at_ms - rate.per_ms:
            window.popleft()
        if len(window) > rate.messages + rate.burst:
            raise Violation(f"{len(window)} deliveries of key {key!r} within a second exceed {rate}")

    def check(self, machine, reader):
        topic = machine.state.topics.get(TOPIC)
        if topic is None or STEADY not in topic.schedules:
            return
        runs, views, offset = Counter(), Views(machine, reader), 0
        while slices := views.peek_slices(TOPIC, partition=0, offset=offset, count=500):
            offset = slices[-1].offset + slices[-1].count
            for record in (each for stored in slices for each in iter_records(stored.records) if each.headers):
                at = datetime.fromisoformat(msgspec.json.decode(record.headers)[SCHEDULED_AT])
                runs[bytes(record.message).decode().strip('"'), round(at.timestamp() * 1000)] += 1
        if repeated := [run for run, count in runs.items() if count > 1]:
            raise Violation(f"these runs were published twice: {repeated}")
        row, steady = topic.schedules[STEADY], {at_ms for body, at_ms in runs if body == STEADY}
        due = range(self._first_ms, row.next_ms, EVERY_MS)
        published_count, missed_count, *_ = row.counts
        is_counted = len(steady) == published_count == len(due) - missed_count
        if not is_counted or not all(at_ms in due for at_ms in steady):
            raise Violation(f"the runs {sorted(steady)} and the counts of {row} don't fit the times {due}")
        self.done_count = len(steady)


def _set_quota(stored_bytes):
    return SetLimitedTopic(0, TOPIC, ANY_VERSION, True, TopicSettings(), quotas=Quotas(stored_bytes=stored_bytes))
