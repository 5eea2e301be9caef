"""The guards of key queues, each replaced by a mistake that the simulation must notice (P16)."""

from collections import Counter
from typing import Any

from falconq_cluster.server.machine.delivery import consumers, key_index, rates, retries, skipping, taken
from falconq_cluster.server.machine.delivery.key_queues import UNLIMITED, KeyQueues
from falconq_cluster.server.machine.delivery.key_turns import KeyTurns
from falconq_cluster.server.machine.delivery.queue import Queue
from falconq_cluster.server.machine.operations import edit, key_limits
from falconq_cluster.server.machine.operations.leases import pull_and_settle
from falconq_cluster.server.machine.state.leases_in_flight import InFlight
from falconq_cluster.server.machine.state.ordering_keys_before_v8 import OrderingKeys
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.ablations.patches import Patches


def keeps_its_turn() -> Patches:
    end_turn = KeyQueues.end_turn

    def unguarded(self: KeyQueues, entry: Any, queue: Any) -> None:
        if not queue.count or not self.room(entry, queue):
            end_turn(self, entry, queue)

    return [(KeyQueues, "end_turn", unguarded)]


def ignores_the_limit() -> Patches:
    room = KeyQueues.room

    def unguarded(self: KeyQueues, entry: Any, queue: Any) -> int:
        return room(self, entry, queue) if self.is_ordered(entry.key) else UNLIMITED

    return [(KeyQueues, "room", unguarded)]


def leaves_a_key_parked() -> Patches:
    return [(consumers, "wake_key", lambda *_: None)]


def redelivers_a_key_out_of_order() -> Patches:
    return [(InFlight, "_hold_back", lambda self, held, is_held_back: None)]


def repeats_taken_messages() -> Patches:
    take, calls = Queue.take, Counter[Queue]()

    def bounded(self: Queue, *arguments: Any) -> int:
        """The wrong counts can make a pull loop for ever, which would hang the test instead of failing the run."""
        calls[self] += 1
        assert calls[self] < 10_000, "a pull never ends"
        return take(self, *arguments)

    return [(Queue, "_untaken_count", lambda self, batch, offset: batch.end - offset), (Queue, "take", bounded)]


def edits_taken_messages() -> Patches:
    return [(edit, "_is_taken", lambda *_: False)]


def trusts_a_run_after_an_edit() -> Patches:
    take_from_level = edit.take_from_level

    def unguarded(tx: Any, topic: Any, *rest: Any, **options: Any) -> bytes:
        record = take_from_level(tx, topic, *rest, **options)
        topic.edited_ms = 0
        return record

    return [(edit, "take_from_level", unguarded)]


def counts_taken_messages_as_lost() -> Patches:
    pass_trimmed = taken._pass_trimmed

    def unguarded(tx: Any, consumer: Any, level: Any, cursor: Any, bits: Any) -> None:
        before = cursor.taken_count
        pass_trimmed(tx, consumer, level, cursor, bits)
        cursor.lost_count = min(cursor.lost_count + before - cursor.taken_count, cursor.delivered_count)

    return [(taken, "_pass_trimmed", unguarded)]


def keeps_a_stale_index() -> Patches:
    return [(key_index, "_is_obsolete", lambda *_: False)]


def overtakes_blocked() -> Patches:
    return [(OrderingKeys, "__contains__", lambda self, key: False)]


def shares_a_key_between_workers() -> Patches:
    choose = pull_and_settle._choose
    return [(pull_and_settle, "_choose", lambda *given, is_for_one_worker: choose(*given, is_for_one_worker=True))]


def retries_without_a_place() -> Patches:
    return [(KeyQueues, "may_retry", lambda *_: True), (KeyQueues, "may_return", lambda *_: True)]


def leaves_a_failed_key_parked() -> Patches:
    return [(retries, "wake_key", lambda *_: None)]


def ignores_own_limits() -> Patches:
    return [(KeyQueues, "limit_of", lambda self, key: self.index.in_flight_max)]


def ignores_own_rates() -> Patches:
    return [(module, "key_rate", lambda rows, topic, key, default: default) for module in (rates, skipping)]


def leaves_a_raised_key_parked() -> Patches:
    return [(key_limits, "wake_key", lambda *_: None)]


def polls_for_retries_without_a_place() -> Patches:
    leasable_count = Views.leasable_count

    def unguarded(self: Views, name: str, consumer: str, level_min: int, elapsed_ms: int) -> int:
        topic = self.state.topics.get(name)
        state = topic and topic.consumers.get(consumer)
        due_count = retries.due_retry_count(state, level_min, elapsed_ms) if state and topic.key_limit_count else 0
        return leasable_count(self, name, consumer, level_min, elapsed_ms) or due_count

    return [(Views, "leasable_count", unguarded)]


def mixes_keys_in_a_batch() -> Patches:
    def charge(self: KeyTurns, key: bytes, count: int) -> None:
        if self.rates is not None:
            self.rates.charge(key, 1 if self.is_batch else count)

    return [(KeyTurns, "charge", charge)]


def counts_each_job_of_a_batch() -> Patches:
    used_count = KeyQueues.used_count

    def unguarded(self: KeyQueues, key: bytes) -> int:
        return max(used_count(self, key), len(self._consumer.in_flight.holders.of(key)))

    return [(KeyQueues, "used_count", unguarded)]
