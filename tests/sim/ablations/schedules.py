"""Replacements that disable the rules of schedules."""

from typing import Any

from msgspec.structs import replace

from falconq_cluster.server.broker.schedules.shares import Shares
from falconq_cluster.server.broker.upkeep import schedules as running
from falconq_cluster.server.machine import machine as machine_module
from falconq_cluster.server.machine.commands.schedules import PauseSchedule
from tests.sim.ablations.patches import Patches


def leaves_a_new_leader_asleep() -> Patches:
    return [(running.ScheduleRunner, "resume", lambda self: None)]


def trusts_a_late_resume() -> Patches:
    manage = machine_module.manage_schedule

    def unguarded(tx: Any, operation: Any) -> Any:
        topic = tx.state.topics.get(operation.topic)
        row = None if topic is None else topic.schedules.get(operation.name)
        is_resume = isinstance(operation, PauseSchedule) and not operation.is_paused
        if is_resume and row and row.is_paused and row.version == operation.version:
            topic.schedules[operation.name] = replace(row, next_ms=operation.next_ms)
        return manage(tx, operation)

    return [(machine_module, "manage_schedule", unguarded)]


def ignores_the_rate_of_the_owner() -> Patches:
    return [(Shares, "admits", lambda self, owner, recorded: True)]


def never_rewinds() -> Patches:
    return [(running, "rewind_of", lambda topic, name, row, *, now_ms, limits: None)]
