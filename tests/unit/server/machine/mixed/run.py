"""The mixed model test: one seed applies random entries, which may contain any operations, to two replicas.

- `operations.py` generates each operation of the codec, from the choices in `workload.py`.
- `replicas.py` requires that a twin which restarts at random writes the same rows in the same order.
- `model.py` follows every message, and checks the promises of delivery after each operation.

At the end, every consumer must receive all that it is still owed, and deleting the topics must leave no row behind.
Then `pipeline.py` fills work queues to their limits, and judges that all accepted jobs end.
"""

import random
from collections import Counter
from contextlib import ExitStack
from functools import partial
from typing import get_args
from unittest.mock import patch

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import (
    Append,
    AppendMany,
    AppendManyKept,
    AppendUnique,
    ReleaseDelayed,
)
from falconq_cluster.server.machine.commands.capacity import UseReserve
from falconq_cluster.server.machine.commands.cluster import Form, RaiseVersion, SetClockBack, Tick
from falconq_cluster.server.machine.commands.codec import AnyOperation, ClientOperation
from falconq_cluster.server.machine.commands.consumers import (
    EXPIRE_AFTER_MS,
    ConsumerSettings,
    DeleteConsumer,
    Expire,
    PauseConsumer,
    Redrive,
    RedriveToFailed,
    Seek,
    SetBatchingConsumer,
    SetConsumer,
)
from falconq_cluster.server.machine.commands.deliver import (
    SQS_CONSUMER,
    AckAndAppend,
    CancelJobs,
    ForwardJobs,
    GiveUpJobs,
    Leased,
    LeasedEach,
    LeasePull,
    Pull,
    RetryJobs,
    Settle,
    SettleItem,
    SettleJobs,
    SettleKind,
)
from falconq_cluster.server.machine.commands.directory import Home
from falconq_cluster.server.machine.commands.edit import (
    CancelMessage,
    ChangeMessage,
    RedriveInOrder,
    RedriveMessage,
    RedriveMessageToFailed,
)
from falconq_cluster.server.machine.commands.flows import (
    AdvanceFlows,
    AnswerFlow,
    CancelFlow,
    ForwardFlow,
    ForwardSteps,
)
from falconq_cluster.server.machine.commands.schedules import (
    PauseSchedule,
    RunDueSchedules,
    SetOwnedSchedule,
    SetSchedule,
)
from falconq_cluster.server.machine.commands.sqs import SetQueue
from falconq_cluster.server.machine.commands.topics import (
    ANY_VERSION,
    ApplyRetention,
    DeleteOutcomes,
    DeleteTopic,
    EraseDeleted,
    NeedRoom,
    Purge,
    PurgeWithDelayed,
    RemoveSettled,
    SetFairTopic,
    SetLimitedTopic,
    SetTopic,
)
from falconq_cluster.server.machine.delivery import key_index, key_queues, taken
from falconq_cluster.server.machine.delivery.skipping import Fronts
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import RUN
from falconq_cluster.server.machine.format.pairs import name_of
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations import append, topics
from falconq_cluster.server.machine.operations.cleanup import is_due
from falconq_cluster.server.machine.operations.clock import JUMP_MS_MIN
from falconq_cluster.server.machine.operations.retention import removes_settled
from falconq_cluster.server.machine.state import leases_in_flight, levels, timeline
from falconq_cluster.server.machine.state.invariants import broken
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, REJECT, Quotas, Retention, Retry, TopicSettings
from falconq_cluster.server.machine.versions import (
    FLOW_LIVES_VERSION,
    JOINED_GAPS_VERSION,
    KEPT_MESSAGES_VERSION,
    LATEST_VERSION,
    MOVED_IDS_VERSION,
)
from falconq_cluster.server.machine.views.settled_scan import WAIT_MS
from tests.unit.server.machine.edits import position_of
from tests.unit.server.machine.helpers import problems_of, stray_gaps
from tests.unit.server.machine.mixed import history, keeping
from tests.unit.server.machine.mixed.flows import NEVER_MS, Leader
from tests.unit.server.machine.mixed.operations import (
    GENERATORS,
    NODES,
    forward_of,
    free_early,
    settle_item,
    write_directory,
)
from tests.unit.server.machine.mixed.pipeline import RESERVE_PERCENT, Pipeline
from tests.unit.server.machine.mixed.replicas import Replicas
from tests.unit.server.machine.mixed.workload import Workload
from tests.unit.server.machine.scans import trim_now

OPERATIONS = get_args(AnyOperation)
ENTRY_COUNT = 80
WALK_ROUNDS = 10
"""The leader walks through the largest flow of a run within this many iterations. Each task has a walk of its own."""
SWEEP_PASSES = 3
"""A sweep of outcomes ends within this many passes. With the smallest limits, a pass takes an entry for each row."""
ESSENTIAL = AppendMany, LeasePull, Settle
"""No seed leaves out these operations."""

SMALL_LIMITS = {
    "deletions_max": 3,
    "trim_keys_max": 8,
    "trim_bytes_max": 100,
    "trim_batches_max": 3,
    "trim_seeks_max": 4,
    "move_count_max": 8,
    "move_bytes_max": 300,
    "edit_bytes_max": 200,
    "blocked_max": 3,
    "index_reads_max": 20,
    "index_rows_max": 2,
    "key_steps_max": 3,
    "skip_steps_max": 6,
    "retry_moves_max": 2,
    "attempts_per_consumer_max": 3,
    "attempt_ms": 1000,
    "pull_count_max": 6,
    "held_per_consumer_max": 12,
    "held_max": 30,
    "delayed_per_topic_max": 20,
    "release_keys_max": 10,
    "dedupe_per_topic_max": 30,
}
SMALL_CONSTANTS = [
    (key_queues, "PAGE_BYTES", 2 * RUN.size),
    (taken, "TAKEN_PAGE_BITS", 8),
    (append, "INDEX_AFTER_COUNT", 16),
    (key_index, "INDEX_BACKLOG_MIN", 8),
    (key_index, "RUNS_PER_ROW", 2),
    (key_index, "STALE_RETRIES_MIN", 0),
    (levels, "TAIL_KEPT_COUNT", 2),
    (leases_in_flight, "_SLACK", 0),
    (timeline, "_SLACK", 0),
]
"""With these limits and sizes, a few messages reach what otherwise takes thousands."""


class Run:
    STEPS_MS = 0, 0, 0, 500, 500, 2 * JUMP_MS_MIN

    def __init__(self, seed):
        self.seed = seed
        self.workload = w = Workload(seed)
        limits = {
            name: value for name, value in SMALL_LIMITS.items() if w.often("small limits") and w.pick(True, False)
        }
        self.replicas = w.replicas = Replicas(MachineLimits(**limits))
        self.node, self.model = self.replicas.node, self.replicas.model
        # An operation with the weight 0 occurs only in special runs, so it does not change what the kept seeds draw.
        self.weights = {
            kind: generator.weight * (w.pick(1, 2) if kind in ESSENTIAL else w.pick(0, 1, 1, 4))
            for kind, generator in GENERATORS.items()
            if generator.weight
        }
        self.entry_size_max = w.pick(2, 4, 8, 16)
        self.restart_rate = w.pick(0.03, 0.2, 1)
        self.postponed = []
        """Operations that reach the log late, or a second time."""
        self._lookups = random.Random(seed)

    def run(self):
        """Raises AssertionError, with the seed and the last operations in a note, if a promise is broken."""
        with ExitStack() as stack:
            stack.enter_context(patch.object(topics, "RETENTION_BYTES_MIN", 1))
            for constant in SMALL_CONSTANTS:
                if self.workload.often("small pages"):
                    stack.enter_context(patch.object(*constant))
            try:
                self._set_up()
                for _ in range(ENTRY_COUNT):
                    self._step()
                assert (problems := problems_of(self.node)) == [], problems
                self._look_up(1000)
                self.model.outcomes.check_sizes(self.node)
                self._remove_settled()
                self._pause()
                self._drain()
                self._look_up(1000)
                self._delete_everything()
                self._judge_pipeline()
            except Exception as error:
                last = "\n".join(str(each)[:400] for each in self.replicas.history[-8:])
                error.add_note(
                    f"The last operations:\n{last}\nRepeat: python -m tests.unit.server.machine.mixed {self.seed}"
                )
                raise

    def _apply(self, *operations, **header):
        if self.workload.random.random() < self.restart_rate:
            self.replicas.twin.reload()
        would_sleep = bool(operations) and self._would_sleep(operations[0])
        results = self.replicas.apply(*operations, **header)
        assert not (would_sleep and results and getattr(results[0], "ranges", None)), "a long poll would have slept"
        for result in results:
            for each in result.results if isinstance(result, LeasedEach) else [result]:
                if isinstance(each, Leased) and each.expires_ms:
                    self.workload.remember_leases(each)
        return results

    def _would_sleep(self, pull):
        """Whether the dispatcher would let this pull wait, instead of proposing it."""
        if not isinstance(pull, LeasePull) or pull.attempt or pull.in_flight_max or pull.auto_commit:
            return False
        twin = self.replicas.twin
        return not twin.views.leasable_count(pull.topic, pull.consumer, pull.level_min, self.node.elapsed_ms)

    def _is_supported(self, kind):
        return kind.since <= self.node.machine.cluster.version

    def _generate(self, kind):
        return GENERATORS[kind].generate(self.workload, kind)

    def _form(self):
        w = self.workload
        version = w.pick(
            *[LATEST_VERSION] * 4, LATEST_VERSION - 1, LATEST_VERSION - 2, w.random.randint(1, LATEST_VERSION)
        )
        self._apply(self._generate(Form), *map(RaiseVersion, range(2, version + 1)))

    def _set_up(self):
        w = self.workload
        self._form()
        for name in w.topic_names:
            w.topic = name
            kinds = [SetQueue] * w.often("queues") + [SetFairTopic if self._is_supported(SetFairTopic) else SetTopic]
            kinds += [w.pick(SetConsumer, SetBatchingConsumer) for _ in w.consumer_names]
            for kind in filter(self._is_supported, kinds):
                self._apply(self._generate(kind))

    # The random part.

    def _step(self):
        w = self.workload
        self.node.now_ms += w.pick(0, 1, 1, 10, 10, 100 if w.often("slow clients") else 1)
        if w.seldom("pauses"):
            self.node.now_ms += w.pick(*[300] * 10, 3000, 700_000)
        if w.seldom("changes of leader"):
            self.replicas.apply_no_op()
            self.node.step(w.pick(*self.STEPS_MS))
            self._apply(Tick())  # The generated scans derive elapsed time from the last entry.
        if w.often("reads"):
            self._read()
        self._apply(*self._operations(), **self._header())
        assert not (problems := broken(self.node.machine.state)), problems
        self._look_up(2)

    def _look_up(self, count):
        """Checks the outcomes of this many jobs of each topic, and of some that have just changed."""
        outcomes, machine = self.model.outcomes, self.node.machine
        groups = [(outcomes.changed, 6), *((topic.jobs.values(), count) for topic in self.model.topics.values())]
        jobs = [job for group, most in groups for job in self._lookups.sample(list(group), min(most, len(group)))]
        for node in self._looked_up_nodes():
            outcomes.check(node, jobs, machine.log_time_ms, machine.elapsed_ms)
            for first in list(self.model.flows.firsts)[-count // 2 :]:
                self.model.flows.check(node, first)
            for topic in self.model.topics.values():
                topic.key_limits.check_stored(node)
        outcomes.changed.clear()

    def _looked_up_nodes(self):
        return [self.replicas.twin]

    def _operations(self):
        """Returns the operations of one entry. Most work on the same topic, so that they meet."""
        w, operations = self.workload, []
        kinds = list(filter(self._is_supported, self.weights))
        weights = [self.weights[kind] for kind in kinds]
        size = w.random.randint(1, self.entry_size_max)
        w.change_topic()
        while len(operations) < size:
            if w.seldom("entries with several topics"):
                w.change_topic()
            if self.postponed and w.random.random() < 0.05:
                operation = self.postponed.pop(w.random.randrange(len(self.postponed)))
            elif (operation := self._generate(*w.random.choices(kinds, weights))) is None:
                continue
            elif w.seldom("late operations"):
                self.postponed.append(operation)
                if not isinstance(operation, ClientOperation) or w.pick(True, False):
                    continue
            if not GENERATORS[type(operation)].is_alone:
                if isinstance(operation, AckAndAppend) and self._is_supported(UseReserve):
                    operations.append(UseReserve(RESERVE_PERCENT))  # A node sends no forward without it.
                operations.append(operation)
                continue
            alone = [operation, free_early(w)] if isinstance(operation, NeedRoom) else [operation]
            if not operations:
                return alone
            self._apply(*alone)
        return operations + (self._busy_workers() if w.often("busy workers") else [])

    def _busy_workers(self):
        """Lets each consumer settle all its leases and pull again, so that queues move as they do under load."""
        w, operations = self.workload, []
        for name in w.some(w.consumer_names + [SQS_CONSUMER] * w.is_queue, 5):
            items = [settle_item(w, lease) for lease in w.take_leases(name, takes_all=True)]
            operations += [Settle(0, w.topic, name, items)] if items else []
            operations.append(LeasePull(0, w.topic, name, w.pick(1, 2, 5), 1 << 20, 0, 0, w.nonce(), 0))
        return operations

    def _settle_most(self, name):
        """Pulls for the consumer, and acknowledges all but a few stragglers."""
        w = self.workload
        (leased,) = self._apply(LeasePull(0, w.topic, name, w.pick(5, 30), 1 << 20, 20_000, 0, w.nonce(), 0))
        if isinstance(leased, Leased):
            settle = _acknowledgement(leased)
            self._apply(replace(settle, items=[item for item in settle.items if w.random.random() < 0.9]))

    def _header(self):
        """Returns the origin of a command. A few commands repeat a sequence or skip one, and must change nothing."""
        w = self.workload
        name = w.pick(*NODES)
        origin = self.node.machine.origin(name)
        if origin is None:
            return {}
        return {"origin": name, "epoch": origin.epoch, "sequence": origin.last_sequence + w.pick(*[1] * 30, 0, 2)}

    def _read(self):
        """Reads from the running replica only. Views fill caches and move cursors, which must change no later entry."""
        w, views = self.workload, self.node.views
        topic, consumer = w.topic, w.consumer()
        views.consumers.consumer(topic, consumer)
        views.consumers.keys(topic, consumer, 3)
        views.next_offset(topic, consumer, 0)
        views.next_return_ms(topic, consumer)
        if w.topic_state is not None and consumer in w.topic_state.consumers:
            fronts = Fronts(w.state, self.node.store, self.node.now_ms, self.node.elapsed_ms)
            fronts.need_skipping(w.topic_state, w.topic_state.consumers[consumer])
        views.leasable_count(topic, consumer, 0, self.node.elapsed_ms)

    # The end.

    def _consumers(self):
        topics = self.model.topics
        return [(name, *each) for name, topic in topics.items() for each in topic.consumers.items()]

    def _catch_up(self):
        """Does the leader's upkeep for delays and consumers until nothing is due."""
        state = self.node.machine.state
        for _ in range(1000):
            fronts = Fronts(state, self.node.store, self.node.now_ms, self.node.elapsed_ms)
            due = [
                (topic, name)
                for topic, name, consumer in self._consumers()
                if is_due(state, state.topics[topic], consumer.state, self.node.elapsed_ms)
                or fronts.need_skipping(state.topics[topic], consumer.state)
            ]
            if due:
                self._apply(Expire(due, []))
            elif state.next_release_ms is not None and state.next_release_ms <= self.node.now_ms:
                self._apply(ReleaseDelayed())
            else:
                return
        raise AssertionError("the upkeep never ends")

    def _advance_flows(self):
        """Lets a new leader work on the flows until it finds nothing more. Returns whether it has proposed anything."""
        if self.node.machine.cluster.version < FLOW_LIVES_VERSION:
            return False  # The deadlines release the final jobs.
        leader, has_proposed, idle_count = Leader(self.node), False, 0
        tried = Counter()
        for _ in range(10_000):
            task_count = sum(1 for _ in self.node.views.flow_tasks(keys.FLOW_TASK))
            if not task_count or idle_count > WALK_ROUNDS * task_count:
                return has_proposed
            if (operation := leader.propose(is_new=False)) is None:
                idle_count += 1
            else:
                self._apply(operation)
                # The leader goes on proposing a notice that its topic can't take.
                tried.update(waiting := {each.first for each in getattr(operation, "failures", ())})
                is_repeat = {job for job, _ in operation.finished} == waiting and all(tried[e] > 2 for e in waiting)
                has_proposed, idle_count = (has_proposed, idle_count + 1) if waiting and is_repeat else (True, 0)
        raise AssertionError("the leader's work on flows never ends")

    def _pause(self):
        """In some seeds nobody uses the cluster for a week, or for longer than the default retention."""
        is_safe = self.node.machine.cluster.version >= KEPT_MESSAGES_VERSION
        if self.seed % 4 == 0 or (is_safe and self.seed % 4 == 2):
            self.node.now_ms += keeping.TWO_WEEKS_MS if is_safe else EXPIRE_AFTER_MS
            self._catch_up()
            self._apply(Expire([(topic, name) for topic, name, _ in self._consumers()], []))
            if is_safe:
                self._remove_settled()

    def _remove_settled(self):
        """Does the leader's upkeep for retention, and checks that no topic keeps finished messages for too long."""
        state = self.node.machine.state
        for name, topic in self.model.topics.items():
            history.check_reads(topic, self.node.views)
            if state.cluster.version >= KEPT_MESSAGES_VERSION:
                self._trim(name)
                history.check_reads(topic, self.node.views)
                self._check_log(topic)
            elif removes_settled(state, topic.state):
                self._trim(name)
            if removes_settled(state, topic.state):
                self._check_none_is_settled(topic)
                assert not (stray := stray_gaps(self.node.machine, topic.state)), (
                    f"{name} has gaps that are not joined: {stray}"
                )

    def _trim(self, name, *, is_room_short=False):
        """Proposes retention commands for the topic until the scans find nothing."""
        machine, first = self.node.machine, [NeedRoom([name])] * is_room_short
        trim = partial(trim_now, machine, [name], is_room_short=is_room_short)
        # The random part has dropped some of the operations that its scans returned.
        machine.state.topics[name].forget_settlements()
        for _ in range(1000 + SWEEP_PASSES * len(self.node.everything())):
            if machine.state.topics[name].sweep:
                self.node.now_ms += 1000  # After a purge, a sweep of outcomes repeats for some seconds.
            self._apply(*first, trim(self.node.now_ms))
            was_blocked = not trim(0).scans  # A log is searched for gaps only then.
            operation = self.workload.scan(name, self.node.now_ms + WAIT_MS, is_room_short=is_room_short)
            self._apply(*first, operation)
            if operation == RemoveSettled([], is_last=True) and was_blocked and not self._has_work(trim):
                return
        raise AssertionError(f"the retention of {name} never ends")

    def _has_work(self, trim):
        is_safe = self.node.machine.cluster.version >= KEPT_MESSAGES_VERSION
        return trim(self.node.now_ms if is_safe else 0) != ApplyRetention([])

    def _check_log(self, topic):
        """After the upkeep, the topic is converted, and finished messages take no room that is needed."""
        state, config = topic.state, topic.state.config
        assert (config.overflow != REJECT) == topic.may_drop, f"{state.name} still has the old default"
        assert bool(state.later.is_work_queue) == keeping.is_work_queue(config), f"{state.name} is no work queue"
        if not keeping.is_log(config) or not topic.consumers:
            return
        if not topic.may_drop and keeping.is_crowded(state, keeping.sizes_of(state)):
            self._check_none_is_settled(topic)
        oldest = {(each.partition, each.level): each for each in reversed(topic.retained)}
        for each in oldest.values() if not self.node.machine.state.clock.set_back_ms else ():
            is_old = 0 < config.retention.ms <= self.node.now_ms - each.stamp_ms
            # A consumer needs the other kinds until it has skipped them.
            is_plain = not (each.has_ttl or each.is_cancelled or each.only_for or each.is_retry)
            assert not (is_old and is_plain and self._is_passed(topic, each)), f"{each} is old and finished, and stays"
        if self._lookups.random() < 0.5:
            self._trim(state.name, is_room_short=True)
            self._check_none_is_settled(topic)

    def _is_passed(self, topic, message):
        """Whether the message is finished, and no consumer has merely taken it out of turn."""
        cursors = (each.state.cursors.get(message.partition) for each in topic.consumers.values())
        return keeping.is_finished(topic, message) and all(
            each and message.level < len(each) and each[message.level].next_offset > message.offset for each in cursors
        )

    def _check_none_is_settled(self, topic):
        """No record batch may have only settled messages."""
        name, consumers, needed = topic.state.name, topic.consumers.values(), {}
        replayable = [each.row.ranges for consumer in consumers for each in consumer.state.attempts]
        replayed = {message for ranges in replayable for message in topic.at(ranges)}
        for message in topic.retained:
            level = topic.state.partitions[message.partition].levels[message.level]
            batch = message.partition, level.last_batch(self.node.store, message.offset).base
            is_owed = not keeping.is_finished(topic, message)
            needed[batch] = (
                needed.get(batch)
                or is_owed
                or message in replayed
                or message.is_cancelled
                or message.only_for
                or message.is_retry
            )
        assert all(needed.values()), f"settled batches of {name} are left: {needed}"
        for message in topic.retained if topic.first_version >= MOVED_IDS_VERSION else ():
            found = position_of(self.node.views, name, *message.id)
            is_found = found is not None and found.offset == message.offset
            assert message.is_cancelled or is_found, f"{message} is not found by its id"

    def _drain(self):
        """Lets every consumer receive and acknowledge all that it is owed."""
        w, state = self.workload, self.node.machine.state
        directory = state.directory
        self.restart_rate = min(self.restart_rate, 0.1)
        # A flow stays open while one of its steps is in another shard, so the families of deleted topics return too.
        families = dict.fromkeys(map(directory.family_of, [*self.model.topics, *w.topic_names]))
        if directory.layout is not None:
            own = directory.copy.number
            self._apply(write_directory(w, own, [Home(0, family, own) for family in families]))
        self._apply(*(PauseConsumer(0, topic, name, is_paused=False) for topic, name, _ in self._consumers()))
        self.node.now_ms += state.clock.offset_ms  # A late operation can name a due time from before a step back.
        self._catch_up()  # No final job is released while a reset of the clock still moves delayed messages.
        idle_count, acks = 0, []
        while self._owed() or (self._advance_flows() and self._owed()):
            if not acks:
                self.node.now_ms += 40_000
                self._catch_up()
            pulls = [LeasePull(0, *owed, 50, 1 << 20, 1000, 0, w.nonce(), 50) for owed in self._owed()]
            held_count = state.held_count.value
            results = self._apply(*acks, *pulls)
            acks = [_acknowledgement(each) for each in results if isinstance(each, Leased) and each.ranges]
            idle_count = 0 if acks or state.held_count.value != held_count else idle_count + 1
            assert idle_count < 100, f"these messages are never delivered: {self._owed()}"
        self._catch_up()
        if state.cluster.version >= FLOW_LIVES_VERSION:
            self.model.check_no_flow_hangs()
        assert (problems := problems_of(self.node)) == [], problems
        for topic, name, consumer in self._consumers():
            self._check_counts(self.model.topics[topic], name, consumer)

    def _check_counts(self, topic, name, consumer):
        """Compares the view of a drained consumer with the model. Messages that it skips may count or not."""
        view = self.node.views.consumers.consumer(topic.state.name, name)
        doubtful_count = sum(
            each.is_cancelled or each.has_ttl or each.is_retry or not each.is_for(name)
            for each in topic.messages.values()
        )
        gap_count = sum(each.is_in_gap for each in topic.messages.values())
        assert sum(view.lag) <= doubtful_count + gap_count
        doubtful_count += gap_count if consumer.first_version < JOINED_GAPS_VERSION else 0
        # Messages that version 7 has blocked stay in memory after a purge or their expiry, until a pull drops them.
        left = [topic.messages[each.partition, each.offset] for each in consumer.state.in_flight if each.row.is_blocked]
        assert view.leased_count == 0
        assert view.returned_count == sum(each.is_trimmed or each.is_expired(self.node.now_ms) for each in left)
        assert consumer.lost_count <= sum(view.lost) + view.returned_count <= consumer.lost_count + doubtful_count

    def _owed(self):
        """Returns the messages that consumers have yet to settle, by (topic, consumer)."""
        owed = {}
        for topic, name, consumer in self._consumers():
            messages = [each for each in consumer.waiting if not each.is_expired(self.node.now_ms)]
            delayed = [each for each in self.model.topics[topic].delayed.values() if each.due_ms != NEVER_MS]
            if messages := [*consumer.in_flight, *messages, *delayed]:
                owed[topic, name] = messages
        return owed

    def _judge_pipeline(self):
        # The phase needs no second shard, so it does without the way in which `MovedRun` applies entries.
        self.pipeline = Pipeline(self, partial(Run._apply, self))
        self.pipeline.judge()

    def _delete_everything(self):
        state = self.node.machine.state
        for name in list(self.model.topics):
            self._apply(DeleteTopic(0, name, ANY_VERSION))
        self.node.now_ms += 10_000
        self._catch_up()
        for _ in range(5000):
            if state.deletions:
                self._apply(EraseDeleted())
        assert [name_of(key) for key in self.node.store.scan_keys(keys.TOPIC, b"\xff")] == []
        assert state.held_count.value == state.attempt_count.value == state.delays.count == len(state.dedupe) == 0


class StragglerRun(Run):
    """A run on one topic with `retention.acked`, whose workers settle most messages and keep a few."""

    def _set_up(self):
        w = self.workload
        self._apply(self._generate(Form), *map(RaiseVersion, range(2, LATEST_VERSION + 1)))
        w.topic_names, w.topic = ["orders"], "orders"
        w.consumer_names = w.consumer_names[: w.pick(1, 2)]
        given = TopicSettings(
            w.pick(1, 2),
            retention=Retention(0, w.pick(0, 0, 1500), w.pick(0, 0, 40, 10_000), acked=True),
            overflow=DROP_OLDEST,
        )
        self._apply(SetFairTopic(0, w.topic, ANY_VERSION, False, given, fairness=w.pick("none", "key")))
        others = Seek, SetConsumer, DeleteConsumer, CancelMessage, ChangeMessage, Pull, Expire, ReleaseDelayed
        self.weights = {AppendMany: 4, Append: 4, RemoveSettled: 4, ApplyRetention: 2, Settle: 1, LeasePull: 1}
        self.weights |= {kind: w.pick(0, 0.1, 0.4) for kind in others}

    def _busy_workers(self):
        return []

    def _step(self):
        super()._step()
        for name in self.workload.consumer_names:
            self._settle_most(name)


class KeepingRun(Run):
    """A run on logs that name no overflow, with slow consumers and stragglers. Half of them begin at version 13."""

    def _set_up(self):
        w = self.workload
        version = w.pick(KEPT_MESSAGES_VERSION - 1, LATEST_VERSION)
        self._apply(self._generate(Form), *map(RaiseVersion, range(2, version + 1)))
        w.topic_names, w.consumer_names = w.topic_names[:2], w.consumer_names[: w.pick(1, 2, 2)]
        limits = Retention(1000), Retention(messages=20), Retention(bytes=1500), Retention(1000, messages=100)
        for name in w.topic_names:
            retention, quotas = w.pick(None, None, *limits), Quotas(stored_bytes=w.pick(0, 0, 1500))
            given = TopicSettings(w.pick(1, 2), deliveries_max=w.pick(0, 2), retry=Retry(0, 0), retention=retention)
            self._apply(SetLimitedTopic(0, name, ANY_VERSION, False, given, quotas=quotas))
            self._apply(*(SetConsumer(0, name, each, ConsumerSettings()) for each in w.consumer_names[1:]))
        self.weights = {kind: weight / 30 for kind, weight in self.weights.items()}
        self.weights |= {AppendMany: 4, Append: 4, ApplyRetention: 2, RemoveSettled: 2, NeedRoom: w.pick(0, 0.3, 1)}
        self.weights |= {Settle: 1, LeasePull: 1, Expire: 0.5, RaiseVersion: 0.1}

    def _busy_workers(self):
        return []

    def _step(self):
        self.node.now_ms += 30
        super()._step()
        w = self.workload
        for name in w.consumer_names:
            if w.often(f"pulls of {name}"):
                self._settle_most(name)

    def _remove_settled(self):
        for version in range(self.node.machine.cluster.version, LATEST_VERSION):
            self._apply(RaiseVersion(version + 1))
        super()._remove_settled()


class ExpiringRun(Run):
    """A run on one full topic with few pulls, so that most of its messages expire before a consumer reaches them."""

    def _set_up(self):
        w = self.workload
        self._apply(self._generate(Form), *map(RaiseVersion, range(2, LATEST_VERSION + 1)))
        w.topic_names, w.topic = ["orders"], "orders"
        w.consumer_names = w.consumer_names[:2]
        w.set_rate("times to live", w.pick(0.5, 0.9))
        limit = w.pick({"messages": 20}, {"messages": 100}, {"bytes": 1500})
        given = TopicSettings(
            w.pick(1, 2), retention=Retention(acked=w.pick(True, False), **limit), overflow=DROP_OLDEST
        )
        self._apply(SetFairTopic(0, w.topic, ANY_VERSION, False, given, fairness=w.pick("none", "key", "key")))
        others = Seek, SetConsumer, DeleteConsumer, ChangeMessage, Pull, ReleaseDelayed, SetClockBack, AppendManyKept
        self.weights = {AppendMany: 6, RemoveSettled: 4, ApplyRetention: 1, Settle: 1, Expire: 1, CancelMessage: 1}
        self.weights |= {LeasePull: w.pick(0.2, 1), **{kind: w.pick(0, 0.1, 0.4) for kind in others}}

    def _busy_workers(self):
        return []

    def _step(self):
        self.node.now_ms += 30
        super()._step()


class ScheduleRun(Run):
    """A run on one topic whose messages all come from schedules, and are edited, leased and removed."""

    def _set_up(self):
        w = self.workload
        w.topic_names, w.consumer_names = w.topic_names[:1], w.consumer_names[:2]
        super()._set_up()
        self.weights = {kind: weight / 30 for kind, weight in self.weights.items() if kind not in ESSENTIAL}
        self.weights |= {RunDueSchedules: 8, PauseSchedule: 2, SetSchedule: 1, SetOwnedSchedule: 1, ChangeMessage: 2}
        self.weights |= {LeasePull: w.pick(0.5, 2), Settle: 2, ReleaseDelayed: 1, ApplyRetention: 0.5, Purge: 0.2}

    def _step(self):
        self.node.now_ms += 30
        super()._step()


class OutcomeRun(Run):
    """A run whose jobs mostly have their outcomes kept, and often die and return. In the end all is forgotten."""

    def _form(self):
        self._apply(self._generate(Form), *map(RaiseVersion, range(2, LATEST_VERSION + 1)))

    def _set_up(self):
        super()._set_up()
        self.weights = {kind: weight / 4 for kind, weight in self.weights.items()}
        self.weights |= {AppendManyKept: 4, LeasePull: 8, SettleJobs: 6, GiveUpJobs: 2, RetryJobs: 1}
        self.weights |= {CancelJobs: 1, ForwardJobs: 1, DeleteOutcomes: self.workload.pick(0, 0, 0.2)}
        self.weights |= dict.fromkeys(
            (Redrive, RedriveToFailed, RedriveInOrder, RedriveMessage, RedriveMessageToFailed), 0.7
        )
        self.weights |= {ApplyRetention: 1.5, RemoveSettled: 1, Expire: 1, CancelMessage: 1, ReleaseDelayed: 0.5}
        self.weights |= {kind: self.workload.pick(0, 0.4) for kind in (Seek, DeleteConsumer, PurgeWithDelayed)}

    def _delete_everything(self):
        state, machine = self.node.machine.state, self.node.machine
        for _ in range(50):
            self.node.now_ms += 86_400_000
            self._catch_up()
            for name in list(self.model.topics):
                self._apply(PurgeWithDelayed(0, name))
            self._advance_flows()
            for _ in range(1000):
                due = trim_now(machine, state.topics.sorted_names, self.node.now_ms)
                if not (state.deletions or due.topics or due.scans):
                    break
                self._apply(EraseDeleted() if state.deletions else due)
            self._look_up(20)
            if not (left := [name_of(key) for key, _ in self.node.everything() if key[:1] in keys.OF_OUTCOMES]):
                break
        assert left == [], f"these outcomes are never forgotten: {left}"
        if state.cluster.version >= FLOW_LIVES_VERSION:
            assert not list(self.node.views.flow_tasks(keys.FLOW_TASK)), "the leader still has tasks of flows"
            self.model.outcomes.check_sizes(self.node)
            counted = {name: topic.outcomes.size_bytes for name, topic in state.topics.items()}
            assert not any(counted.values()), f"forgotten outcomes still count: {counted}"
        assert (problems := problems_of(self.node)) == [], problems
        super()._delete_everything()


class FlowRun(OutcomeRun):
    """A run whose jobs forward steps with final jobs and ask questions, and whose flows are cancelled."""

    WORK_SHARE = 0.4

    def _set_up(self):
        super()._set_up()
        self.workload.set_rate("dead letters", 0.9)
        self.weights |= {AppendManyKept: 1, AppendMany: 0, ForwardSteps: 8, AdvanceFlows: 6, ReleaseDelayed: 2}
        self.weights |= {CancelFlow: self.workload.pick(0, 1, 4), CancelJobs: 0.3}
        self.weights |= {kind: self.workload.pick(0, 1) for kind in (Seek, DeleteOutcomes)}
        if ForwardFlow in GENERATORS:
            self.weights |= {ForwardSteps: 1, ForwardFlow: 8, AnswerFlow: 6}
            self.workload.set_rate("questions", self.workload.pick(0, 0.5, 1))

    def _step(self):
        """Workers keep up beside the random operations, because a flow ends only when each of its steps has."""
        super()._step()
        if self.workload.random.random() < self.WORK_SHARE:
            self._work()
        if advance := self._generate(AdvanceFlows):
            self._apply(advance)

    def _work(self):
        w = self.workload
        results = self._apply(*(LeasePull(0, *owed, 50, 1 << 20, 1000, 0, w.nonce(), 0) for owed in self._owed()))
        for leased in (each for each in results if isinstance(each, Leased) and each.ranges):
            w.topic, acks = leased.topic, _acknowledgement(leased)
            if w.pick(True, False, False):
                item = acks.items.pop()
                kind = ForwardFlow if self._is_supported(ForwardFlow) else ForwardSteps
                forward = forward_of(w, leased.consumer, [(item.partition, item.offset, item.nonce)], kind)
                self._apply(UseReserve(RESERVE_PERCENT, leased.topic, is_awaited=w.pick(True, False)), forward)
            self._apply(SettleJobs(0, acks.topic, acks.consumer, acks.items, [b"1"] * len(acks.items), {}))


class UpgradedFlowRun(FlowRun):
    """A `FlowRun` that begins at cluster version 13, and leaves it while flows are open."""

    def _form(self):
        self._apply(self._generate(Form), *map(RaiseVersion, range(2, FLOW_LIVES_VERSION)))
        self._steps_left = self.workload.pick(10, 25, 40)

    def _set_up(self):
        super()._set_up()
        self.weights[RaiseVersion] = 0

    def _step(self):
        super()._step()
        self._steps_left -= 1
        if not self._steps_left:
            self._apply(*map(RaiseVersion, range(FLOW_LIVES_VERSION, LATEST_VERSION + 1)))


class UniqueRun(OutcomeRun):
    """A run in which unique jobs replace each other while the older ones wait, run, fail, die and return."""

    def _set_up(self):
        w = self.workload
        w.topic_names = w.topic_names[:1]
        super()._set_up()
        self.weights |= {AppendUnique: 30, AppendManyKept: 0.3, AppendMany: 0, ReleaseDelayed: 2, ChangeMessage: 1}


def _acknowledgement(leased):
    ranges = [each.messages for each in leased.ranges]
    positions = [(each.partition, each.offset + n) for each in ranges for n in range(each.count)]
    return Settle(0, leased.topic, leased.consumer, [SettleItem(SettleKind.ACK, *at, leased.nonce) for at in positions])
