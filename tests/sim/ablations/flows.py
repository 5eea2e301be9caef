"""Replacements that disable the rules of flows and their questions."""

from msgspec.structs import replace

from falconq_cluster.server.broker.upkeep.flow_checks import FlowChecks
from falconq_cluster.server.machine.operations import forgetting, forgetting_jobs, questions
from tests.sim.ablations.patches import Patches


def ignores_failures() -> Patches:
    walk = FlowChecks._walk
    return [(FlowChecks, "_walk", lambda self, row, position: walk(self, replace(row, needs_success=False), position))]


def blocks_despite_failures() -> Patches:
    walk = FlowChecks._walk

    def strict_walk(self, row, position):
        return walk(self, row if row.closes_flow else replace(row, needs_success=True), position)

    return [(FlowChecks, "_walk", strict_walk)]


def forgets_open_flows() -> Patches:
    return [(forgetting, "still_kept", lambda *_, **__: (0, 0))]


def forgets_results_of_open_flows() -> Patches:
    return [(forgetting, "_renew_result", lambda *_: 0)]


def never_forgets_questions() -> Patches:
    return [(module, "forget_questions", lambda *arguments: arguments[-1]) for module in (forgetting, forgetting_jobs)]


def loses_early_answers() -> Patches:
    read = questions._read

    def without_early_answer(*arguments):
        row = read(*arguments)
        return row if row.step else replace(row, answer="")

    return [(questions, "_read", without_early_answer)]


def accepts_late_answers() -> Patches:
    wake = questions._wake

    def wake_or_accept(*arguments):
        refusal = wake(*arguments)
        return None if refusal and refusal.details.get("reason") == "timed_out" else refusal

    return [(questions, "_wake", wake_or_accept)]
