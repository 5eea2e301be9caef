"""Two replicas that apply the same entries: one keeps running, and its twin restarts whenever it is told to."""

from collections import Counter
from functools import partial
from unittest.mock import patch

from msgspec.structs import replace

from falconq_cluster.server.machine import machine
from falconq_cluster.server.machine.commands.append import AppendedKeyed, AppendManyKept, Duplicate
from falconq_cluster.server.machine.commands.base import Refused, Unsupported
from falconq_cluster.server.machine.commands.capacity import UseReserve, WithinCapacity
from falconq_cluster.server.machine.commands.cluster import Tick
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.deliver import Leased, LeasedEach, Pulled, Settle, SettleKind
from falconq_cluster.server.machine.commands.edit import ChangeMessage, MessageChanged
from falconq_cluster.server.machine.commands.flows import AdvanceFlows, AnswerFlow, CancelFlow, ForwardFlow
from falconq_cluster.server.machine.commands.topics import NeedRoom
from falconq_cluster.server.machine.events import DelayedAdded, InFlightChanged, JobsChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.pairs import name_of
from falconq_cluster.server.machine.operations import flows, forgetting
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import Mover
from falconq_cluster.server.machine.operations.leases import ack_and_append, kept_forward
from falconq_cluster.server.machine.operations.sqs import moves
from tests.costs import bounded, entry_cost_max
from tests.unit.server.machine.helpers import Node
from tests.unit.server.machine.mixed.inner_steps import inner_steps_noted
from tests.unit.server.machine.mixed.model import Model
from tests.unit.server.machine.mixed.outcomes import Move

WAKE_UPS = InFlightChanged, DelayedAdded
"""These events only make a node look for work. A restarted replica may repeat one, but must not miss one."""
OF_FLOWS = AppendManyKept, ForwardFlow, AnswerFlow, CancelFlow
ENTRY_KEYS = 2
"""Each entry also writes its index and its origin."""


class DivergenceError(AssertionError):
    """The twin did something else than the running replica."""


class Replicas:
    def __init__(self, limits):
        self.node, self.twin = Node(limits, version=None), Node(limits, version=None)
        self.model = Model()
        self.effects = Counter()
        """By name, the number of operations that took effect."""
        self.history = []
        """(log index, log time, operation, result) of everything that was applied."""

    def apply(self, *operations, **header):
        """Applies one entry to both replicas, and lets the model follow the running one. Returns the results."""
        upkeep = []
        with (
            patch.object(machine, "_apply_operation", self._followed(machine._apply_operation)),
            patch.object(moves, "lease_pull", self._followed_move(moves.lease_pull)),
            patch.multiple(flows, **self._followed_parts(flows, "act_on_jobs", "cancel_message", "change_message")),
            patch.object(flows, "wake", self._followed_release(flows.wake)),
            patch.multiple(ack_and_append, **self._followed_parts(ack_and_append, "act_on_jobs", "settle")),
            patch.object(kept_forward, "store_many", self._followed_final(kept_forward.store_many)),
            inner_steps_noted(self.model),
            patch.object(forgetting, "forget_outcomes", partial(_noted, upkeep, forgetting.forget_outcomes)),
            patch.object(machine, "index_appended", partial(_noted, upkeep, machine.index_appended)),
            patch.multiple(Mover, **self._followed_mover(Mover.read, Mover.add)),
        ):
            applied = self.node.command(*operations, **header)
        self.model.follow_entry()
        if not upkeep:  # Forgetting and indexing have budgets of their own.
            self._check_keys_written(operations, applied)
        with bounded(self.twin.store, entry_cost_max(operations), operations):  # The model reads the other store too.
            restarted = self.twin.apply(self.node.entries[-1])
        _compare(applied, restarted)
        missed = self.model.outcomes.due_events - {each for each in applied.events if isinstance(each, JobsChanged)}
        assert not missed, f"entry {applied.index} has ended jobs without {missed}"
        self.model.outcomes.due_events.clear()
        self._read_deliveries()
        return applied.results

    def _check_keys_written(self, operations, applied):
        """The origin bounds an entry by the keys that its operations declare (P12)."""
        own = [each for each in operations if not isinstance(each, UseReserve | WithinCapacity)]
        if not own or not all(isinstance(each, OF_FLOWS) for each in own):
            return
        if any(key.startswith(keys.RETRY) and value is not None for key, value in applied.changes):
            return  # Any settlement may also store the consumer's due retries, within `retry_moves_max`.
        partitions = max((topic.config.partitions for topic in self.node.machine.state.topics.values()), default=1)
        declared = sum(sum(each.keys_written(partitions)[:2]) for each in own)
        written = [name_of(key) for key in dict(applied.changes)]
        assert len(written) <= declared + ENTRY_KEYS, f"entry {applied.index} declares {declared} keys for {written}"

    def apply_no_op(self):
        """Applies the entry with which a new leader begins."""
        _compare(self.node.apply(machine.NO_OP), self.twin.apply(machine.NO_OP))

    def _followed(self, apply_operation):
        def followed(tx, operation):
            self.history.append((tx.index, tx.log_time_ms, operation, None))
            row_count, event_count = len(tx.changes), len(tx.events)
            result = apply_operation(tx, operation)
            self.history[-1] = tx.index, tx.log_time_ms, operation, result
            if _took_effect(operation, result, len(tx.changes) > row_count, len(tx.events) > event_count):
                self.effects[type(operation).__name__] += 1
            self.model.follow(tx, operation, result)
            return result

        return followed

    def _followed_parts(self, module, *names):
        """The model follows the operations that flows apply within their own, except a forward's acknowledgement."""

        def followed(apply, tx, operation):
            if isinstance(operation, ChangeMessage):
                if operation is self.history[-1][2]:
                    return apply(tx, operation)  # It is a client's operation, and no part of the leader's.
                final = self.model.topics[operation.topic].jobs[operation.log_index, operation.number]
                self.model.flows.released(tx, final)
                self.effects["released final jobs"] += 1
            result = apply(tx, operation)
            if not isinstance(operation, Settle) or operation.items[0].kind is not SettleKind.ACK:
                self.model.follow(tx, operation, result)
            if isinstance(result, MessageChanged):
                self.model.flows.waiting.pop(final, None)  # It is now a delayed job like any other.
            return result

        return {name: partial(followed, getattr(module, name)) for name in names}

    def _followed_release(self, wake):
        def followed(tx, *arguments):
            wake(tx, *arguments)
            self.effects["released final jobs"] += 1
            self.model.follow(tx, AdvanceFlows([], [], []), None)

        return followed

    def _followed_final(self, store_many):
        def followed(tx, final):
            self.model.flows.finals.append((final, result := store_many(tx, final)))
            return result

        return followed

    def _followed_move(self, lease_pull):
        def followed(tx, pull):
            result = lease_pull(tx, pull)
            self.model.follow_move_task(tx, pull, result)
            return result

        return followed

    def _followed_mover(self, read, add):
        """Tells the model which message becomes which, because dead letters and redrives of a job have one body."""
        last_read = []

        def followed_read(mover, level, base, offset):
            last_read[:] = level.prefix, offset
            return read(mover, level, base, offset)

        def followed_add(mover, topic, partition, level, record, then, only_for=0, *, is_retry=False):
            def note(stored):
                move.stored = stored
                then(stored)

            self.model.outcomes.moves.append(move := Move(*last_read, topic))
            add(mover, topic, partition, level, record, note, only_for, is_retry=is_retry)

        return {"read": followed_read, "add": followed_add}

    def _read_deliveries(self):
        """Reads what the entry delivered from the store, as the broker does once the whole entry is applied."""
        for topic, ranges in self.model.deliveries:
            if self.node.machine.state.topics.get(topic.state.name) is topic.state:
                read = self.node.views.read_ranges(topic.state.name, ranges)
                assert [each.message for each in read] == [each.body for each in topic.at(ranges)]
        self.model.deliveries.clear()


def _noted(calls, function, *arguments):
    calls.append(function)
    return function(*arguments)


def _took_effect(operation, result, has_rows, has_events):
    if isinstance(operation, Tick | WithinCapacity | UseReserve | NeedRoom | Unsupported):
        return True  # These never write anything.
    if isinstance(operation, AdvanceFlows | CancelFlow) and not isinstance(result, Refused):
        return not isinstance(operation, AdvanceFlows) or bool(operation.finished or getattr(operation, "starts", ()))
    if isinstance(result, LeasedEach):
        result = result.results[0]
    if isinstance(result, Pulled | Leased):
        return bool(result.ranges)
    if isinstance(result, Refused | Duplicate):
        return False
    # The leader's own operations always have an event. Some rows of a client's are written at the end of the entry.
    return has_rows or (has_events and isinstance(operation, ClientOperation))


def _compare(running, restarted):
    if running == restarted:
        return
    # The last change holds the digest.
    for what, aspect in (("changes", _changes), ("results", _results), ("events", _events)):
        ours, theirs = aspect(running), aspect(restarted)
        if ours != theirs:
            same_count = next((n for n, pair in enumerate(zip(ours, theirs, strict=False)) if pair[0] != pair[1]), 0)
            raise DivergenceError(
                f"the {what} of entry {running.index} differ after the first {same_count}\n"
                f"running:   {ours[same_count:][:4]}\nrestarted: {theirs[same_count:][:4]}"
            )
    if missed := [event for event in running.events if event not in restarted.events]:
        raise DivergenceError(f"the restarted replica misses {missed} in entry {running.index}")


def _changes(applied):
    return [(name_of(key), value) for key, value in applied.changes]


def _events(applied):
    return [event for event in applied.events if not isinstance(event, WAKE_UPS)]


def _results(applied):
    return [_without_estimate(result) for result in applied.results]


def _without_estimate(result):
    """Removes the advice when to retry a delayed publish, which a running replica may estimate too early."""
    if isinstance(result, AppendedKeyed):
        return replace(result, others={number: _without_estimate(each) for number, each in result.others.items()})
    return replace(result, details={}) if isinstance(result, Refused) and result.code == "delayed_full" else result
