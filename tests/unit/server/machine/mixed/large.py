"""A run that grows a large state of a random shape, and judges what the naive model is too slow for.

- No entry, read or step of the leader's scans exceeds its bound (tests/costs.py).
- A pull is empty only if no message is ready for it, or if it says that it was cut short. That can't go on for ever.
- The upkeep ends, and then leaves no two gaps side by side.
- At the end, every message was acknowledged once, unless it has expired or was purged.
"""

import random
from collections import Counter
from types import SimpleNamespace

from falconq_cluster.server.broker.upkeep.retention import LOOKS_MAX
from falconq_cluster.server.machine.commands.append import AppendMany, AppendManyKept, Part
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Expire, Ordering, SetRatedConsumer
from falconq_cluster.server.machine.commands.deliver import LeasePull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, EraseDeleted, Purge, RemoveSettled, SetFairTopic
from falconq_cluster.server.machine.delivery.key_limits import has_key_rates
from falconq_cluster.server.machine.delivery.skipping import Fronts
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.operations.cleanup import is_due
from falconq_cluster.server.machine.state.invariants import broken
from falconq_cluster.server.machine.stored_settings import NO_RATE, Rate, Retention, Retry, TopicSettings
from falconq_cluster.server.machine.versions import JOBS_VERSION, LATEST_VERSION
from falconq_cluster.server.machine.views.retention_scan import RetentionScanner, retention_command
from tests.costs import STEP_COST_MAX, bounded, check_reads, entry_cost_max
from tests.unit.server.machine.helpers import node_of_version, stray_gaps

TOPIC, CONSUMER = "jobs", "workers"
ROUND_COUNT = 12
STORED_MAX = 8_000
HOUR_MS = 3_600_000
NONCE = bytes(16)
STEPS_MAX = 2_000
"""Whatever must end does so within this many entries."""


class LargeRun:
    def __init__(self, seed, version=LATEST_VERSION):
        self.seed, self.random, self.node = seed, random.Random(seed), node_of_version(version)
        self.replicas = SimpleNamespace(effects=Counter())
        self.key_count = self.pick(1, 30, 30, 3000)
        self.is_ordered = self.pick(True, False)
        self.key_rate = self.pick(NO_RATE, NO_RATE, NO_RATE, Rate(1, 60_000, self.pick(1, 400)))
        self.keeps_outcomes = version >= JOBS_VERSION and seed // 10 % 2 == 1
        self.expiries = {}
        """By position, the log time at which each unacknowledged message expires, or 0."""
        self.undelivered = set()
        """Those of them that have no time to live, and were never delivered."""
        self.kept = []
        """The positions whose leases a worker still holds."""
        self.stops = set()
        """Where the cursor was when expired messages ahead of it became gaps.

        Passing those settles nothing, so no scan comes back to join them with the gap before the cursor.
        """

    def pick(self, *choices):
        return self.random.choice(choices)

    @property
    def topic(self):
        return self.node.machine.state.topics[TOPIC]

    def run(self):
        actions = {
            self._flood: 3,
            self._work: 5,
            self._wait: 3,
            self._keep_up: 2,
            self._purge: 0.3,
            self.node.reload: 1,
        }
        try:
            self._set_up()
            self._flood()
            for action in self.random.choices(list(actions), list(actions.values()), k=ROUND_COUNT):
                action()
                self._read()
            self._drain()
        except Exception as error:
            error.add_note(f"Repeat: python -m tests.unit.server.machine.mixed {self.seed}")
            raise

    def _apply(self, *operations):
        with bounded(self.node.store, entry_cost_max(operations), operations):
            return self.node.command(*operations).results

    def _set_up(self):
        retention = Retention(acked=self.pick(True, True, False))
        given = TopicSettings(
            self.pick(1, 1, 4), in_flight_max=50_000, deliveries_max=0, retention=retention, retry=Retry(1000, 60_000)
        )
        self._apply(SetFairTopic(0, TOPIC, ANY_VERSION, False, given, fairness=self.pick("none", "key")))
        self._set_consumer(self.key_rate)

    def _set_consumer(self, key_rate):
        given = ConsumerSettings(ordering=Ordering.KEY if self.is_ordered else Ordering.NONE)
        per_key = self.pick(20, 400, 400) if self.is_ordered else 1
        self._apply(SetRatedConsumer(0, TOPIC, CONSUMER, given, messages_per_key=per_key, key_rate=key_rate))

    # What clients do.

    def _flood(self):
        size, ttl_ms, level = self.pick(1, 1, 10, 100), self.pick(0, 0, HOUR_MS), self.pick(0, 0, 1)
        for _ in range(min(self.pick(400, 6000, 6000), STORED_MAX - len(self.expiries)) // 200):
            parts = [self._part(size, level, ttl_ms) for _ in range(200 // size)]
            kept = AppendManyKept(0, TOPIC, parts, may_create=False, keeps_ms=[30_000] * len(parts))
            (appended,) = self._apply(kept if self.keeps_outcomes else AppendMany(0, TOPIC, parts, may_create=False))
            for each in getattr(appended, "places", [appended]):
                positions = [(each.partition, each.base_offset + n) for n in range(each.count)]
                self.expiries |= dict.fromkeys(positions, ttl_ms and self.node.now_ms + ttl_ms)
                self.undelivered.update(() if ttl_ms else positions)

    def _part(self, size, level, ttl_ms):
        partitions = len(self.topic.partitions)
        keys = [self.random.randrange(self.key_count) for _ in range(size)]
        partition = keys[0] % partitions
        records = b"".join(pack_record(b"1", f"{partition}-{key // partitions}") for key in keys)
        return Part(partition, level, size, records, ttl_ms=ttl_ms)

    def _work(self):
        """Lets workers handle messages in one random way, until they get none or have had enough."""
        failing, slow = self.pick((1, 0), (1, 0), (0.5, 0), (0, 0.5), (0, 0.001), (0, 0))
        count, worker_count = self.pick((400, 1), (400, 1), (100, 1), (1, 60))
        for _ in range(self.pick(2, 40, 40)):
            if not (leased := self._pull(count, worker_count)):
                break
            if failing == 1 or self.random.random() < failing:
                self._settle(SettleKind.NACK, leased)
            else:
                self.kept += (kept := {each: None for each in leased if self.random.random() < slow})
                self._settle(SettleKind.ACK, [each for each in leased if each not in kept])

    def _pull(self, count, worker_count=1):
        """Returns the leased positions. Like a node, it repeats a pull that was cut short."""
        pulls = [LeasePull(0, TOPIC, CONSUMER, count, 1 << 20, 12 * HOUR_MS, 0, NONCE, 0)] * worker_count
        for _ in range(STEPS_MAX):
            results = self._apply(*pulls)
            ranges = [each.messages for result in results for each in result.ranges]
            if ranges or not results[-1].is_cut_short:
                break
        else:
            raise AssertionError("pulls are cut short for ever")
        leased = [(each.partition, each.offset + n) for each in ranges for n in range(each.count)]
        is_held_back = self.is_ordered or has_key_rates(self.topic, self.topic.consumers[CONSUMER])
        assert leased or is_held_back or not self.undelivered, "a pull is empty, although a new message waits"
        assert all(self._is_owed(each) for each in leased), "a message was delivered after its end"
        self.undelivered.difference_update(leased)
        return leased

    def _is_owed(self, position):
        return position in self.expiries and not 0 < self.expiries[position] <= self.node.now_ms

    def _settle(self, kind, positions):
        for start in range(0, len(positions), 400):
            some = positions[start : start + 400]
            (result,) = self._apply(Settle(0, TOPIC, CONSUMER, [SettleItem(kind, *each, NONCE, -1) for each in some]))
            assert not result.failed
        for each in positions if kind is SettleKind.ACK else ():
            del self.expiries[each]

    def _wait(self):
        """The shortest wait makes only a part of the retries due."""
        self.node.now_ms += self.pick(700, 700, 60_000, HOUR_MS)

    def _purge(self):
        self._apply(Purge(0, TOPIC))
        self.expiries, self.undelivered, self.kept = {}, set(), []

    def _read(self):
        offset = self.random.randrange(self.topic.partitions[0].next_offset + 1)
        check_reads(self.node.machine, TOPIC, CONSUMER, offset)

    # What the leader does.

    def _keep_up(self):
        """Does all due upkeep. Before it and halfway, the slow workers finish, except for the one that began first."""
        for share in (0, 1):
            count = 1 + (len(self.kept) - 1) // 2 * (1 - share)
            finished, self.kept = self.kept[count:], self.kept[:count]
            self._settle(SettleKind.ACK, finished)
            self.node.now_ms += 1000
            for _ in range(STEPS_MAX):
                if not (due := self._upkeep()):
                    break
                for operation in due:
                    self._apply(operation)
                    if isinstance(operation, RemoveSettled):
                        self._note_stops()
            else:
                raise AssertionError(f"the upkeep never ends: {str(due)[:300]}")
        stray = stray_gaps(self.node.machine, self.topic, self.stops)
        assert not stray, f"{len(stray)} gaps are not joined"
        assert not (problems := broken(self.node.machine.state)), problems

    def _note_stops(self):
        for partition, cursors in self.topic.consumers[CONSUMER].cursors.items():
            self.stops |= {(partition, level, at.next_offset) for level, at in enumerate(cursors) if at.gaps_ahead}

    def _upkeep(self):
        node, topic, state = self.node, self.topic, self.node.machine.state
        scan = RetentionScanner(node.machine, topic, log_time_ms=node.now_ms, elapsed_ms=node.elapsed_ms)
        while not scan.is_done:
            with bounded(node.store, STEP_COST_MAX, "a step of the retention scan"):
                scan.look(LOOKS_MAX)
        consumer, fronts = topic.consumers[CONSUMER], Fronts(state, node.store, node.now_ms, node.elapsed_ms)
        due = [RemoveSettled(scan.settled.found, is_last=False)] * bool(scan.settled.found or scan.settled.has_more)
        due += [retention_command([], [scan.found], scan.gaps)] * bool(scan.found.item_count)
        due += [retention_command([TOPIC], [], [])] * scan.is_over
        due += [EraseDeleted()] * bool(state.deletions)
        is_consumer_due = is_due(state, topic, consumer, node.elapsed_ms) or fronts.need_skipping(topic, consumer)
        return due + [Expire([(TOPIC, CONSUMER)], [])] * is_consumer_due

    def _drain(self):
        self._keep_up()
        self._set_consumer(NO_RATE)
        self._settle(SettleKind.ACK, self.kept)
        self.node.now_ms += 120_000
        while leased := self._pull(400):
            self._settle(SettleKind.ACK, leased)
        assert not (owed := list(filter(self._is_owed, self.expiries))), f"{len(owed)} messages are never delivered"
