"""Replacements that disable the rules of flows and their questions."""

import dataclasses

from msgspec.structs import replace

from falconq_cluster.server.broker.upkeep.flow_tasks import Closing, Release
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.format.flow_rows import QuestionRow
from falconq_cluster.server.machine.operations import flows, forgetting, forgetting_jobs, questions, unique
from falconq_cluster.server.machine.operations.leases import key_taking
from tests.sim.ablations.patches import Patches


def ignores_failures() -> Patches:
    return [(Release, "_failure_in", lambda _self, _seen: None)]


def blocks_despite_failures() -> Patches:
    def own_failure(_self, seen):
        return dataclasses.replace(seen.branch) if seen.branch.joint is None else None

    return [(Release, "_failure_in", own_failure)]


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

    def wake_or_accept(tx, first, step, answer):
        result = wake(tx, first, step, answer)
        is_late = isinstance(result, Refused) and result.details.get("reason") == "timed_out"
        return QuestionRow(step, answer) if is_late else result

    return [(questions, "_wake", wake_or_accept)]


def holds_no_key() -> Patches:
    return [(module, "holder_of", lambda *_: None) for module in (unique, key_taking)]


def takes_any_body_for_a_repeat() -> Patches:
    return [(module, "digest_of_body", lambda _record: b"any") for module in (unique, key_taking)]


def reports_twice() -> Patches:
    report = flows._report
    return [(flows, "_report", lambda *arguments: report(*arguments) and report(*arguments))]


def never_moves_a_start() -> Patches:
    return [(Closing, "_move_start", lambda _self, verdict: verdict)]
