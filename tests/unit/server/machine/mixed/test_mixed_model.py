"""A few seeds of the mixed model test, and proof that it can fail. `.ci/run whole-model` runs many more."""

import sys
from unittest import mock

import pytest

from falconq_cluster.server.machine import machine
from falconq_cluster.server.machine.delivery import consumers, outcomes
from falconq_cluster.server.machine.operations import consumers as managing
from falconq_cluster.server.machine.operations import flows, old_defaults
from falconq_cluster.server.machine.operations.dead_letters import redrive
from falconq_cluster.server.machine.operations.leases import job_actions
from falconq_cluster.server.machine.room.rule import NEW_WORK, Claim
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.sim.ablations.ablations import guard_disabled
from tests.unit.server.machine.mixed.large import LargeRun
from tests.unit.server.machine.mixed.limited import KeyLimitRun, MovedKeyLimitRun, UpgradedKeyLimitRun
from tests.unit.server.machine.mixed.moved import OF_MOVES, MovedFlowRun, MovedRun
from tests.unit.server.machine.mixed.operations import GENERATORS
from tests.unit.server.machine.mixed.replicas import DivergenceError
from tests.unit.server.machine.mixed.run import (
    OPERATIONS,
    ExpiringRun,
    FlowRun,
    KeepingRun,
    OutcomeRun,
    Run,
    ScheduleRun,
    StragglerRun,
    UniqueRun,
    UpgradedFlowRun,
)
from tests.unit.server.machine.mixed.timed import TimedRun
from tests.unit.server.machine.mixed.whole_flows import MovedWholeFlowRun, UpgradedWholeFlowRun, WholeFlowRun

SEARCHED_SEEDS = range(1, 201)
KEEPING_SEEDS = range(2, 600, 10)

KEPT_SEEDS = (458379566, 458379624)
"""They reach a move task whose pull only drops messages, and a dropped index whose ring holds an empty key."""
LATER_TAGS = {63, *range(151, 256)}
"""The operations with these tags came after the kept seeds, and would change what those draw."""


@pytest.fixture(autouse=True)
def generators_in_order():
    """A generator that a test has removed would return as the last one, and change what later seeds draw."""
    with mock.patch.dict(GENERATORS):
        yield


@pytest.fixture
def version_13(monkeypatch):
    """Lets a seed draw what it drew while cluster version 13 was the latest."""
    for kind in OPERATIONS:
        if kind.since > 13:
            monkeypatch.delitem(GENERATORS, kind, raising=False)
    for module in ("run", "operations"):
        monkeypatch.setattr(f"tests.unit.server.machine.mixed.{module}.LATEST_VERSION", 13)
    monkeypatch.setattr(LargeRun.__init__, "__defaults__", (13,))


def run_until_a_seed_fails(kind=Run):
    for seed in SEARCHED_SEEDS:
        kind(seed).run()


def test_every_operation_of_the_codec_has_a_generator():
    assert {*GENERATORS, *OF_MOVES} == set(OPERATIONS)


@pytest.mark.parametrize("seed", range(1, 9))
def test_a_restarting_twin_writes_the_same_rows_and_every_promise_holds(seed):
    Run(seed).run()


@pytest.mark.slow
def test_the_removal_of_settled_messages_ends_in_a_batch_that_is_partly_trimmed():
    FlowRun(314).run()


@pytest.mark.slow
def test_a_leased_dead_letter_that_was_deleted_begins_no_flow():
    FlowRun(664).run()


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), [(FlowRun, 1828323774), (UniqueRun, 1828323898), (UniqueRun, 1828323978)])
@pytest.mark.usefixtures("version_13")
def test_a_unique_job_is_followed_beyond_a_deleted_consumer_or_topic_and_through_a_move_task(kind, seed):
    kind(seed).run()


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), [(FlowRun, 1828400024), (Run, 1828400112)])
@pytest.mark.usefixtures("version_13")
def test_a_lookup_is_right_while_jobs_are_being_forgotten_and_after_a_reset_of_the_clock(kind, seed):
    kind(seed).run()


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), [(FlowRun, 1920300144), (Run, 1920300202)])
@pytest.mark.usefixtures("version_13")
def test_a_lookup_is_right_beside_a_planted_consumer_and_after_a_second_redrive_of_one_letter(kind, seed):
    kind(seed).run()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        pytest.param(ScheduleRun, 77530377, id="a schedule's leased message is redriven"),
        pytest.param(FlowRun, 77530434, id="a final job prolongs a dead job before its redrive"),
        pytest.param(FlowRun, 77531754, id="a job is replayed after its outcome was deleted"),
        pytest.param(Run, 77532376, id="a unique job is moved to a topic that has its key"),
        pytest.param(LargeRun, 77531743, id="messages expire on both sides of a cursor"),
    ],
)
@pytest.mark.usefixtures("version_13")
def test_the_model_agrees_where_rare_features_meet(kind, seed):
    kind(seed).run()


@pytest.mark.usefixtures("version_13")
def test_one_operation_may_lease_a_job_in_one_round_and_its_replacement_in_the_next():
    UniqueRun(92000008).run()


@pytest.mark.parametrize("seed", KEPT_SEEDS)
@pytest.mark.usefixtures("version_13")
def test_a_kept_seed_passes_with_the_operations_that_it_had(monkeypatch, seed):
    for kind in OPERATIONS:
        if kind.__struct_config__.tag in LATER_TAGS:
            monkeypatch.delitem(GENERATORS, kind, raising=False)
    Run(seed).run()


@pytest.mark.slow
@pytest.mark.rule("P25")
@pytest.mark.parametrize("seed", [9, 19])
def test_every_job_is_looked_up_with_its_outcome_and_is_forgotten_in_the_end(seed):
    OutcomeRun(seed).run()


@pytest.mark.slow
@pytest.mark.rule("P25")
@pytest.mark.parametrize(
    ("module", "hook", "seed", "finding"),
    [
        (consumers, "note_acked", 9, "ended jobs without|is skipped for"),
        (outcomes, "announce", 9, "ended jobs without"),
        (redrive, "note_redriven", 9, "ended jobs without|is dead for"),
        (managing, "note_start", 79, "is unknown for|and not .*skipped|is skipped for .*, and was abandoned"),
        (job_actions, "reschedule", 119, "still waits"),
    ],
)
def test_the_model_notices_an_outcome_that_is_not_recorded(monkeypatch, module, hook, seed, finding):
    """`seed` finds it at once today. After a change of the generators, a later one does."""
    monkeypatch.setattr(module, hook, lambda *_, **__: 0)
    with pytest.raises(AssertionError, match=finding):
        list(map(OutcomeRun.run, map(OutcomeRun, range(seed, 600, 10))))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
def test_a_family_that_moves_between_shards_behaves_like_an_unmoved_twin(seed):
    run = MovedRun(seed)
    run.run()
    assert run.replicas.effects["FinishImport"] > 2


@pytest.mark.slow
def test_schedules_whose_messages_are_edited_and_leased_agree_with_the_model():
    runs = [ScheduleRun(seed) for seed in range(1, 4)]
    for run in runs:
        run.run()
    assert sum(run.replicas.effects["RunDueSchedules"] for run in runs) > 20


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 191, 781])
def test_a_full_topic_with_expiring_messages_drops_only_its_live_excess(seed):
    ExpiringRun(seed).run()


@pytest.mark.slow
@pytest.mark.rule("P15")
@pytest.mark.parametrize("seed", KEEPING_SEEDS[:4])
def test_a_log_keeps_unfinished_messages_and_gives_up_finished_ones_for_age_or_room(seed):
    KeepingRun(seed).run()


@pytest.mark.slow
@pytest.mark.rule("P15")
@pytest.mark.parametrize(
    ("guard", "runs", "finding"),
    [
        ("P15-age", KeepingRun, "has lost the unfinished"),
        ("P15-early", KeepingRun, "has lost the unfinished|were dropped, although"),
        ("P15-young", KeepingRun, "needs no room, and has lost the young"),
        ("P15-low-disks", KeepingRun, "settled batches of .* are left"),
        ("P15-straggler", KeepingRun, "settled batches of .* are left"),
        ("P15-consumers", Run, "a pull has added a consumer"),
    ],
)
def test_the_model_notices_a_missing_part_of_the_rule_of_what_a_topic_keeps(guard, runs, finding):
    with guard_disabled(guard), pytest.raises(AssertionError, match=finding):
        list(map(runs.run, map(runs, KEEPING_SEEDS)))


@pytest.mark.slow
@pytest.mark.rule("P15")
def test_the_model_notices_a_topic_that_keeps_the_old_default(monkeypatch):
    monkeypatch.setattr(old_defaults, "safe_config", lambda state, topic: topic.config)
    with pytest.raises(AssertionError, match=r"still has the old default|has lost the unfinished"):
        list(map(KeepingRun.run, map(KeepingRun, KEEPING_SEEDS)))


@pytest.mark.slow
@pytest.mark.rule("P15")
def test_a_family_from_an_older_shard_is_converted_like_a_twin_that_was_upgraded_in_place():
    for seed in range(3, 100, 3):
        run = MovedRun(seed)
        run.run()
        if run.replicas.effects["arrivals with the old default"]:
            return
    pytest.fail("no topic with the old default has arrived in a newer shard")


@pytest.mark.slow
@pytest.mark.rule("P16")
@pytest.mark.parametrize(("kind", "seed"), [(KeyLimitRun, 4), (UpgradedKeyLimitRun, 12), (MovedKeyLimitRun, 1)])
def test_keys_keep_their_own_limits_also_after_an_upgrade_or_a_move(kind, seed):
    run = kind(seed)
    run.run()
    assert run.replicas.effects["LimitKey"]
    assert run.replicas.effects["polls that sleep beside a backlog"]


@pytest.mark.slow
@pytest.mark.rule("P16")
@pytest.mark.parametrize(
    ("guard", "finding"),
    [
        ("P16-retry", "exceeds its key's limit"),
        ("P16-failed", "sleeps beside|never delivered"),
        ("P16-limit", "exceeds its key's limit|sleeps beside"),
        ("P16-rate", "was delivered at|sleeps beside"),
        ("P16-spin", "spins"),
        ("P16-batch", "a batch has several keys"),
        ("P16-places", "sleeps beside"),
    ],
)
def test_the_model_notices_a_missing_part_of_the_rules_of_limits_and_batches(guard, finding):
    with guard_disabled(guard), pytest.raises(AssertionError, match=finding):
        list(map(KeyLimitRun.run, map(KeyLimitRun, SEARCHED_SEEDS)))


@pytest.mark.parametrize("seed", range(1, 4))
def test_a_kept_job_begins_when_its_worker_says(seed):
    run = TimedRun(seed)
    run.run()
    assert run.replicas.effects["ReportRuns"]


def test_a_seed_repeats_exactly():
    first, second = Run(1), Run(1)
    first.run()
    second.run()
    assert first.node.entries == second.node.entries


@pytest.mark.slow
def test_the_twin_notices_rows_that_are_written_in_the_order_of_memory():
    with guard_disabled("P18-order"), pytest.raises(DivergenceError):
        run_until_a_seed_fails()


def test_the_model_notices_a_late_resume_that_brings_a_run_back():
    with (
        guard_disabled("schedule-resume"),
        pytest.raises(AssertionError, match=r"brought a run back|took effect twice"),
    ):
        run_until_a_seed_fails(ScheduleRun)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("repair", "runs", "seeds", "finding"),
    [
        ("OVERFLOW_VERSION", StragglerRun, range(5, 300, 10), "were dropped, although only"),
        ("EXACT_SIZES_VERSION", StragglerRun, range(5, 300, 10), "bytes, and counts"),
        ("JOINED_GAPS_VERSION", StragglerRun, range(5, 300, 10), "gaps that are not joined"),
        ("EXPIRED_GAPS_VERSION", ExpiringRun, range(1, 300, 10), "were dropped, although only"),
        ("KEPT_CONSUMERS_VERSION", Run, range(4, 300, 4), "successor would repeat"),
        ("SINGLE_RECALL_VERSION", LargeRun, range(3, 300, 10), "exceed the bound"),
        ("OWN_TIMES_VERSION", Run, SEARCHED_SEEDS, "still take room"),
        ("IDLE_CONSUMERS_VERSION", Run, range(8, 300, 4), "has lost its backlog"),
        ("NAMED_EXPIRY_VERSION", KeepingRun, KEEPING_SEEDS, "was given no expiry"),
    ],
)
def test_the_fixed_seeds_notice_a_repair_that_is_undone(request, monkeypatch, repair, runs, seeds, finding):
    if repair in ("KEPT_CONSUMERS_VERSION", "IDLE_CONSUMERS_VERSION"):  # Later versions have no default expiry.
        request.getfixturevalue("version_13")
    for name, module in list(sys.modules.items()):
        if name.startswith("falconq_cluster.") and hasattr(module, repair):
            monkeypatch.setattr(module, repair, LATEST_VERSION + 1)
    with pytest.raises(AssertionError, match=finding):
        list(map(runs.run, map(runs, seeds)))


@pytest.mark.slow
@pytest.mark.rule("P29")
@pytest.mark.parametrize(
    ("undone", "seed"),
    [(lambda *_, **__: NEW_WORK, 1), (lambda percent, source, _, **__: Claim(percent, source), 27)],
    ids=["all", "circles"],
)
def test_the_fixed_seeds_notice_a_job_that_needs_room_before_it_frees_any(monkeypatch, undone, seed):
    """`seed` finds it at once today. After a change of the generators, a later one does."""
    monkeypatch.setattr(machine, "Claim", undone)
    with pytest.raises(AssertionError, match="accepted jobs never end"):
        list(map(Run.run, map(Run, range(seed, 300))))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, 13])
def test_no_step_exceeds_its_bound_in_a_large_state(seed):
    LargeRun(seed).run()


@pytest.mark.slow
@pytest.mark.usefixtures("version_13")
def test_gaps_are_joined_after_a_cursor_has_caught_up_with_its_taken_messages():
    LargeRun(1325502743).run()


@pytest.mark.slow
@pytest.mark.rule("P33")
@pytest.mark.parametrize(("kind", "seed"), [(FlowRun, 44), (UpgradedFlowRun, 172), (MovedFlowRun, 34)])
def test_flows_with_questions_end_and_are_forgotten_also_after_an_upgrade_or_a_move(kind, seed):
    run = kind(seed)
    run.run()
    assert run.replicas.effects["released final jobs"]
    assert run.replicas.effects["AnswerFlow"]


@pytest.mark.slow
@pytest.mark.rule("P33")
@pytest.mark.parametrize(
    ("guard", "finding"),
    [
        ("P33-failures", "starts after the failure"),
        ("P33-despite", "waits for ever|is skipped for"),
        ("P33-kept", "is unknown for|with the result None"),
        ("P33-results", "with the result None"),
        ("P33-questions", "the first job of its flow is forgotten|never forgotten: .*question"),
        ("P33-early", "has replaced the answer|still wait, although"),
        ("P33-late", "after its step had stopped waiting"),
    ],
)
def test_the_model_notices_a_missing_part_of_the_rules_of_flows(guard, finding):
    with guard_disabled(guard), pytest.raises(AssertionError, match=finding):
        list(map(FlowRun.run, map(FlowRun, range(4, 400, 10))))


@pytest.mark.slow
@pytest.mark.rule("P28")
@pytest.mark.parametrize(("kind", "seed"), [(WholeFlowRun, 2), (UpgradedWholeFlowRun, 1), (MovedWholeFlowRun, 3)])
def test_a_key_has_one_flow_also_after_an_upgrade_or_a_move(kind, seed):
    run = kind(seed)
    run.run()
    assert run.replicas.effects["jobs behind a flow"]


@pytest.mark.slow
@pytest.mark.rule("P28")
@pytest.mark.rule("P33")
@pytest.mark.parametrize(
    ("guard", "finding"),
    [
        ("P28-held", "hold one key|does not wait for"),
        ("P28-repeat", "was dropped for the question|has absorbed"),
        ("P33-notice", "comes twice for one failure"),
        ("P33-start", "jobs in a circle take"),
    ],
)
def test_the_model_notices_a_missing_part_of_the_rules_of_whole_flows(guard, finding):
    with guard_disabled(guard), pytest.raises(AssertionError, match=finding):
        list(map(WholeFlowRun.run, map(WholeFlowRun, range(1, 60))))


@pytest.mark.slow
@pytest.mark.rule("P33")
def test_the_model_notices_a_deadline_that_outlasts_the_upgrade(monkeypatch):
    monkeypatch.setattr(flows, "NEVER_MS", 1000)
    with pytest.raises(AssertionError, match="is stored as"):
        list(map(UpgradedFlowRun.run, map(UpgradedFlowRun, range(124, 600, 10))))


@pytest.mark.slow
@pytest.mark.rule("P33")
@pytest.mark.parametrize(
    ("guard", "verdict", "seed", "finding"),
    [
        ("operations.leases.outdated._in_cancelled_flows", (), 24, "after the cancellation of its flow"),
        ("operations.forgetting.in_open_flows", (0, 0), 304, "with the result None"),
        ("delivery.outcomes.is_awaited", False, 74, "with the result None"),
    ],
)
def test_the_model_notices_a_flow_that_loses_a_result_or_its_cancellation(
    request, monkeypatch, guard, verdict, seed, finding
):
    """`seed` finds it at once today. After a change of the generators, a later one does."""
    if guard.endswith("in_open_flows"):  # Later versions read the flow's phase.
        request.getfixturevalue("version_13")
    monkeypatch.setattr(f"falconq_cluster.server.machine.{guard}", lambda *_, **__: verdict)
    with pytest.raises(AssertionError, match=finding):
        list(map(FlowRun.run, map(FlowRun, range(seed, 900, 10))))
