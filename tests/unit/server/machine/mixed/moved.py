"""A run whose topics have a twin that keeps moving between two shards. Both must give the same results.

A result shows only the rows that some operation happens to read, so each finished copy is also compared row by row.
"""

from typing import get_args
from unittest.mock import patch

from msgspec.structs import replace

from falconq_cluster.server.machine.commands import cluster
from falconq_cluster.server.machine.commands.append import ReleaseDelayed
from falconq_cluster.server.machine.commands.base import Refused, TopicRequest
from falconq_cluster.server.machine.commands.consumers import Expire
from falconq_cluster.server.machine.commands.deliver import Leased, Pulled
from falconq_cluster.server.machine.commands.flows import AdvanceFlows
from falconq_cluster.server.machine.commands.imports import FinishImport, ImportOperation
from falconq_cluster.server.machine.commands.schedules import RewindSchedules, RunDueSchedules
from falconq_cluster.server.machine.commands.topics import (
    ApplyRetention,
    ApplyRetentionWithGaps,
    DropOverflow,
    EraseDeleted,
    NeedRoom,
    RemoveSettled,
)
from falconq_cluster.server.machine.delivery import flow_lives
from falconq_cluster.server.machine.format import keys, sqs_messages
from falconq_cluster.server.machine.format.pairs import name_of
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.imports import imports
from falconq_cluster.server.machine.operations.imports.translation import translated_pair
from falconq_cluster.server.machine.state.directory import family_of
from falconq_cluster.server.machine.state.invariants import broken
from falconq_cluster.server.machine.versions import KEPT_MESSAGES_VERSION, LATEST_VERSION
from falconq_cluster.server.machine.views import export
from tests.unit.server.machine.helpers import Node, problems_of
from tests.unit.server.machine.mixed.keeping import has_old_default
from tests.unit.server.machine.mixed.replicas import _without_estimate
from tests.unit.server.machine.mixed.run import FlowRun, Run
from tests.unit.server.machine.mixed.workload import TOPICS
from tests.unit.server.machine.shard_pair import CLOCK_OFFSET_MS, ShardPair

OF_MOVES = get_args(ImportOperation)
"""These operations need a second shard, so only this run makes them."""
_UPKEEP = (
    Expire,
    ApplyRetention,
    RemoveSettled,
    DropOverflow,
    NeedRoom,
    ReleaseDelayed,
    EraseDeleted,
    RunDueSchedules,
    RewindSchedules,
    AdvanceFlows,
)
ERASURES_MAX = 50
FAMILIES = sorted({family_of(name, 0) for name in (*TOPICS, "failed", "billing")})
_OF_SHARDS = {
    *(keys.META, keys.CLUSTER, keys.ORIGIN, keys.TOKEN, keys.DIRECTORY, keys.DIRECTORY_COPY),
    *(keys.ARRIVAL, keys.FENCE, keys.IMPORTS, keys.STAGED, keys.CLOCK, keys.REVOKED, keys.WITHDRAWN),
}
"""These tables stay with their shard. Every other table must move, so a new one is compared without being listed."""
MOVED_TABLES = sorted(table.name for prefix, table in keys.TABLES.items() if prefix not in {*_OF_SHARDS, keys.PARKED})
"""A run counts the copies that had rows of each among its effects. Parked rows exist only during a copy."""


class ComparedPair(ShardPair):
    """A pair of shards that requires each finished copy to have exactly the rows of its source."""

    def _propose(self, operation):
        staging = self.other.machine.state.imports.staging
        super()._propose(operation)
        if isinstance(operation, FinishImport) and not self.other.machine.state.staged:
            expected, copied = _rows_of_topics(self.home, staging.shift_ms), _rows_of_topics(self.other, 0)
            # A deletion that the source has finished meanwhile finds nothing to erase in the copy.
            differing = {key for _, key, _ in expected ^ copied} - {keys.DELETION}
            differing |= {key for _, key, _ in expected - copied}
            assert not differing, f"the copy differs from its source in: {', '.join(map(name_of, sorted(differing)))}"
            self.effects.update({keys.TABLES[key[:1]].name for _, key, _ in expected})


def _rows_of_topics(node, shift_ms):
    """Returns (topic name, key, value) of each row of the node's topics, without the numbers that a move changes."""
    state = node.machine.state
    names = {topic.number: name for name, topic in state.topics.items()}
    erased = {deletion.topic for deletion in state.deletions.values()}
    found = {(name, keys.topic_key(name), None) for name in state.topics if node.store.get(keys.topic_key(name))}
    for key, value in node.everything():
        if key[:1] == keys.DUE:
            waiting = keys.read_due_key(key)
            if node.store.get(keys.delayed_key(waiting)) is None:
                continue  # An erasure leaves a due key that was already reached to the release, so it need not move.
            number, row = waiting.topic, (keys.due_key(waiting._replace(topic=0)), value)
        elif key[:1] == keys.DELETION:
            deletion = state.deletions[keys.read_deletion_key(key)]
            what = deletion.consumer, deletion.generation, keys.with_topic_number(deletion.purged_to, 0)
            number, row = deletion.topic, (keys.DELETION, what)
        elif key[:1] in _OF_SHARDS or key[:1] == keys.TOPIC:
            continue
        else:
            number = keys.read_topic_number(key)
            assert number in names or number in erased, f"{name_of(key)} belongs to no topic, and not to the shard"
            row = translated_pair(key, value, 0, shift_ms)
        if number in names:
            found.add((names[number], *row))
    return found


class MovedRun(Run):
    STEPS_MS = 0, 0, 500
    """Each shard remembers its own large jumps, so after one the twins would differ."""

    def __init__(self, seed):
        super().__init__(seed)
        # Limits that all topics of a shard share would be reached at different times.
        self.node.limits = self.replicas.twin.limits = MachineLimits()
        self.node.reload()
        self.replicas.twin.reload()
        self._first_version = KEPT_MESSAGES_VERSION - 1 if seed % 3 == 0 else LATEST_VERSION
        """An older one stays until the family arrives in a newer shard, and the unmoved twin is upgraded then."""
        self.pair = ComparedPair(FAMILIES, version=self._first_version)
        self.weights = {kind: n for kind, n in self.weights.items() if issubclass(kind, (TopicRequest, *_UPKEEP))}

    def run(self):
        message_id = sqs_messages.message_id

        def in_any_shard(seed, native_id):
            """A queue's ids name the group that created it, and that is sometimes the other shard."""
            return message_id(seed.rpartition(" ")[2], native_id)

        with (
            patch.object(export, "PAGE_ROWS_MAX", self.workload.pick(5, 40, 800)),
            patch.object(imports, "LOADED_ROWS_MAX", self.workload.pick(1, 60, 800)),
            patch.object(imports, "PRELOADED_ROWS_MAX", (8, 2_000)[self.seed % 2]),
            patch.object(imports, "DISCARDED_MAX", self.workload.pick(1, 200)),
            patch.object(sqs_messages, "message_id", in_any_shard),
            # The shards' clocks differ, so rounding would let the twins forget a flow at different moments.
            patch.object(flow_lives, "_next_multiple", lambda time_ms, period_ms: time_ms + max(period_ms, 1)),
        ):
            super().run()
        self.replicas.effects += self.pair.effects

    def _form(self):
        self.replicas.apply(
            cluster.Form("cluster", {"n1": "d1"}), *map(cluster.RaiseVersion, range(2, self._first_version + 1))
        )
        self._align()

    def _header(self):
        return {}

    def _looked_up_nodes(self):
        return [self.replicas.twin, self.pair.home]

    def _align(self):
        """Gives both twins the same time and the same next id."""
        for node, offset_ms in zip(self.pair.nodes, (0, CLOCK_OFFSET_MS), strict=True):
            node.now_ms, node.stepped_ms = self.node.now_ms, self.node.stepped_ms + offset_ms
        home = self.pair.home
        while self.node.machine.id_index < home.machine.id_index:
            self.replicas.apply(cluster.Tick())
        while home.machine.id_index < self.node.machine.id_index:
            home.command(cluster.Tick())

    def _apply(self, *operations, **header):
        self._align()
        home = self.pair.home
        mirrored = [self._renumbered(operation, home) for operation in operations]
        results = super()._apply(*operations, **header)
        theirs = home.command(*mirrored).results
        assert list(map(_comparable, theirs)) == list(map(_comparable, results)), f"{theirs} differ from {results}"
        for result in results:
            if isinstance(result, Pulled | Leased) and self._outlives_entry(result.topic):
                ranges = [getattr(each, "messages", each) for each in result.ranges]
                assert home.views.read_ranges(result.topic, ranges) == self.node.views.read_ranges(result.topic, ranges)
        return results

    def _outlives_entry(self, name):
        topic = self.node.machine.state.topics.get(name)
        return topic is not None and topic.number >> 20 < self.node.machine.id_index

    def _renumbered(self, operation, home):
        """The leader's scans name topics by their numbers, which a move changes."""
        numbers = {topic.receipt_number: topic.number for topic in home.machine.state.topics.values()}
        if isinstance(operation, ApplyRetention):
            scans = tuple(replace(scan, number=numbers.get(scan.number, 0)) for scan in operation.scans)
            operation = replace(operation, scans=scans)
        if isinstance(operation, ApplyRetentionWithGaps | RemoveSettled):
            levels = [replace(each, topic_number=numbers.get(each.topic_number, 0)) for each in operation.levels]
            operation = replace(operation, levels=levels)
        for each in operation.levels if isinstance(operation, RemoveSettled) else ():
            renumbered = [(keys.with_topic_number(key, each.topic_number), bits) for key, bits in each.batches]
            operation.levels[operation.levels.index(each)] = replace(each, batches=renumbered)
        return operation

    def _step(self):
        super()._step()
        self._align()
        w, pair = self.workload, self.pair
        if w.random.random() < self.restart_rate:
            pair.other.reload()
        pair.other.command(w.pick(ReleaseDelayed(), EraseDeleted()))
        if pair.home.export is None:
            if w.random.random() < self.restart_rate:
                pair.home.reload()
            if self._first_version < LATEST_VERSION and w.pick(True, False):
                pair.other.command(*_raises(pair.other))
            pair.begin()
        elif w.random.random() < 0.8:
            pair.copy_page()
        else:
            self._end_move()
        assert [problem for node in pair.nodes for problem in broken(node.machine.state)] == []

    def _end_move(self):
        """Takes no time, because a pause would lengthen the leases of the moved twin alone."""
        steps = [self.pair.fence, self.pair.finish_copy, self.pair.switch]
        steps = steps[: self.workload.pick(0, 1, 2, 3, 3, 3, 3, 3)]
        for step in steps if len(steps) == 3 else [*steps, self.pair.abort]:
            step()
        if self.pair.home.machine.cluster.version > self.node.machine.cluster.version:
            self.replicas.apply(*_raises(self.node))
            self.pair.other.command(*_raises(self.pair.other))
            configs = (topic.config for topic in self.pair.home.machine.state.topics.values())
            self.replicas.effects["arrivals with the old default"] += sum(map(has_old_default, configs))
        problems = [problem for node in self.pair.nodes for problem in problems_of(node)]
        assert problems == [], problems

    def _delete_everything(self):
        self.pair.abort()
        super()._delete_everything()
        for node in self.pair.nodes:
            node.now_ms += 10**7
            for operation in [ReleaseDelayed()] * 10 + [EraseDeleted()] * 200:
                node.command(operation)
            state = node.machine.state
            assert [name_of(key) for key in node.store.scan_keys(keys.TOPIC, b"\xff")] == []
            assert (state.delays.count, len(state.arrivals), state.fenced) == (0, 0, {})
            replica = Node(version=None)
            for entry in node.entries:
                replica.apply(entry)
            assert replica.machine.digest == node.machine.digest, "a replica that never restarted differs"


class MovedFlowRun(MovedRun, FlowRun):
    """A `FlowRun` whose families keep moving, with their open flows and questions."""

    def _apply(self, *operations, **header):
        """Finishes each erasure, which ends purged jobs. A shard's copies that were moved away take turns with it."""
        results = super()._apply(*operations, **header)
        for _ in range(ERASURES_MAX if operations == (EraseDeleted(),) else 0):
            if self.node.machine.state.deletions or self.pair.home.machine.state.deletions:
                super()._apply(EraseDeleted())
        return results


def _raises(node):
    return map(cluster.RaiseVersion, range(node.machine.cluster.version + 1, LATEST_VERSION + 1))


def _comparable(result):
    """A refusal may count what all topics of the shard have."""
    return result.code if isinstance(result, Refused) else _without_estimate(result)
