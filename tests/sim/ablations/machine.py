"""Replacements that disable the rules of the state machine.

All nodes and the replay of the log run with the same replacement, so only an independent model can notice it.
"""

from typing import Any

import msgspec
import pysyncobj.syncobj

from falconq_cluster.server.machine import machine as machine_module
from falconq_cluster.server.machine import transaction
from falconq_cluster.server.machine.commands.deliver import Settle
from falconq_cluster.server.machine.delivery import consumers, outcomes
from falconq_cluster.server.machine.delivery import scheduler as scheduling
from falconq_cluster.server.machine.format.job_rows import Ending
from falconq_cluster.server.machine.operations import append as appending
from falconq_cluster.server.machine.operations.dead_letters import dead_letters as dead_lettering
from falconq_cluster.server.machine.operations.dead_letters import redrive
from falconq_cluster.server.machine.operations.delayed import release as releasing
from falconq_cluster.server.machine.operations.leases import ack_and_append, job_actions
from falconq_cluster.server.machine.operations.leases import pull_and_settle as leasing
from falconq_cluster.server.machine.state.leases_in_flight import InFlight
from falconq_cluster.server.machine.state.names import Named
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.sim.ablations.patches import Patches


def skips_deduplication() -> Patches:
    return [(appending, "first_result", lambda tx, operation, dedupe_id, topic: None)]


def settles_any_lease() -> Patches:
    settle = leasing.settle

    def unguarded(tx: Any, operation: Settle) -> Any:
        topic = tx.state.topics.get(operation.topic)
        consumer = None if topic is None else topic.consumers.get(operation.consumer)
        items = []
        for item in operation.items:
            held = None if consumer is None else consumer.in_flight.get(item.partition, item.offset)
            items.append(item if held is None else msgspec.structs.replace(item, nonce=held.row.nonce))
        return settle(tx, msgspec.structs.replace(operation, items=items))

    return [(machine_module, "settle", unguarded)]


def acknowledges_any_run() -> Patches:
    return [(consumers, "_is_held", lambda tx, topic, run, offset, nonce: True)]


def publishes_results_of_lost_leases() -> Patches:
    return [(ack_and_append, "_lost", lambda tx, operation: None)]


def ends_leases_by_its_own_clock() -> Patches:
    advance = InFlight.advance

    def unguarded(self: InFlight, now_ms: int) -> bool:
        try:
            own_ms = int(pysyncobj.syncobj.monotonicTime() * 1000)
        except AssertionError:  # outside of any node
            own_ms = now_ms
        return advance(self, now_ms - now_ms % 1000 + own_ms % 1000)

    return [(InFlight, "advance", unguarded)]


def keeps_dead_letters_in_flight() -> Patches:
    return [(dead_lettering, "drop_in_flight", lambda tx, topic, consumer, held: None)]


def ignores_weights() -> Patches:
    return [(scheduling, "_take_weighted", scheduling._take_strict)]


def skips_deduplication_of_batches() -> Patches:
    return [(appending, "results_of_repeats", lambda tx, operation, names, digests, topic: {})]


def ignores_overdue_messages() -> Patches:
    return [(scheduling, "_take_overdue", lambda choice: None)]


def loses_due_messages() -> Patches:
    return [(releasing, "store", lambda tx, topic, part, first_id: None)]


def loses_results() -> Patches:
    return [(outcomes, "_store_results", lambda tx, topic, first, results: [Ending.WITH_RESULT] * len(results))]


def does_not_link_redrives() -> Patches:
    return [(redrive, "note_redriven", lambda *_, **__: None)]


def loses_progress() -> Patches:
    return [(leasing, "put_progress", lambda *_: None)]


def lets_cancelled_jobs_run_on() -> Patches:
    return [(job_actions, "add_in_flight", lambda *_: None)]


def writes_in_the_order_of_memory() -> Patches:
    return [(Named, "values", dict.values), (transaction, "SORTED_CHANGES_VERSION", LATEST_VERSION + 2)]
