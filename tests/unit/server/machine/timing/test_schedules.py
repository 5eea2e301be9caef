"""Schedules in the machine: a planned time is published once, whatever is proposed twice or late."""

import pytest

from falconq_cluster.server.machine.commands.append import Append, Part, ReleaseDelayed
from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.deliver import LeasePull
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage
from falconq_cluster.server.machine.commands.schedules import (
    NO_SCHEDULE,
    DeleteScheduleVersion,
    DueRun,
    PauseSchedule,
    Rewind,
    RewindSchedules,
    RunDueSchedules,
    RunOutcome,
    ScheduleOptions,
    ScheduleOwner,
    ScheduleSet,
    SetOwnedSchedule,
    SetSchedule,
    Timing,
)
from falconq_cluster.server.machine.commands.topics import Purge
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.operations.last_run import CHECKS_MAX
from falconq_cluster.server.machine.stored_settings import TopicConfig
from falconq_cluster.server.machine.versions import LATEST_VERSION, SCHEDULES_VERSION
from tests.unit.server.machine.helpers import node_of_version, problems_of

HOUR_MS = 3_600_000


def set_schedule(node, cron, next_ms):
    return node.result(SetSchedule(0, "t", "s", Timing(cron, "UTC"), ScheduleOptions(), b"m", next_ms, 10))


def test_a_run_that_comes_twice_or_meets_a_new_timing_is_published_once():
    node = node_of_version()
    node.result(Append(0, "t", 0, 0, 1, pack_record(b"0"), may_create=True))
    topic, noon_ms = node.machine.state.topics["t"], node.now_ms + 10
    set_schedule(node, "0 * * * *", noon_ms)
    run = DueRun(
        "t", "s", topic.schedules["s"].version, noon_ms, noon_ms + HOUR_MS, 0, Part(0, 0, 1, pack_record(b"1"))
    )
    for now_ms, count in ((noon_ms - 1, 1), (noon_ms, 2), (noon_ms + 1, 2)):
        node.now_ms = now_ms
        node.result(RunDueSchedules([run]))
        assert topic.retained_count == count
    assert set_schedule(node, "*/30 * * * *", noon_ms).code == "precondition_failed"
    assert topic.schedules["s"].next_ms == noon_ms + HOUR_MS


def node_with_schedule(version=LATEST_VERSION, names=("s",)):
    node = node_of_version(version)
    node.add_topic("t", TopicConfig())
    for name in names:
        options = ScheduleOptions(skips_while_unsettled=True)
        node.result(SetSchedule(0, "t", name, Timing(every_ms=1000), options, b"m", node.now_ms + 1000, 1000))
    return node


def row_of(node, name="s"):
    return node.machine.state.topics["t"].schedules[name]


def due(node, name="s", missed_count=0):
    row = row_of(node, name)
    next_ms = row.next_ms + 1000 * (1 + missed_count)
    return DueRun("t", name, row.version, row.next_ms, next_ms, missed_count, Part(0, 0, 1, pack_record(b"1")))


def run_next(node, missed_count=0):
    """Returns the outcome of the schedule's next run."""
    node.now_ms = max(node.now_ms, row_of(node).next_ms)
    node.result(RunDueSchedules([due(node, missed_count=missed_count)]))
    return row_of(node).last.outcome


@pytest.mark.parametrize("version", [SCHEDULES_VERSION, LATEST_VERSION])
@pytest.mark.parametrize("edit", [{"level": 1}, {"delay_ms": 1500}])
def test_a_run_is_skipped_while_the_last_message_is_unsettled_after_an_edit(version, edit):
    node = node_with_schedule(version)
    assert run_next(node) is RunOutcome.PUBLISHED
    message_id = map(int, row_of(node).last.detail.split("."))
    assert run_next(node) is RunOutcome.SKIPPED
    node.command(*map(RaiseVersion, range(version + 1, LATEST_VERSION + 1)))
    node.result(ChangeMessage(0, "t", *message_id, 0, 0, **edit))
    for _ in range(3):
        assert run_next(node) is RunOutcome.SKIPPED
        node.result(ReleaseDelayed())
    assert node.consume() == ["1"]
    assert run_next(node) is RunOutcome.PUBLISHED


def test_a_message_that_was_moved_and_then_cancelled_holds_no_run_back():
    node = node_with_schedule()
    run_next(node)
    node.result(ChangeMessage(0, "t", *row_of(node).last_id, 0, 0, level=1))
    assert node.result(CancelMessage(0, "t", *row_of(node).last_id)) == Done()
    assert run_next(node) is RunOutcome.PUBLISHED


def test_a_run_is_skipped_while_a_worker_holds_a_purged_message():
    node = node_with_schedule()
    run_next(node)
    node.result(LeasePull(0, "t", "c", 1, 1 << 20, 1500, 0, bytes(16), 0))
    node.result(Purge(0, "t"))
    assert [run_next(node), run_next(node)] == [RunOutcome.SKIPPED, RunOutcome.PUBLISHED]


@pytest.mark.parametrize(("last_count", "outcome"), [(1, RunOutcome.PUBLISHED), (0, RunOutcome.SKIPPED)])
def test_a_run_asks_many_consumers_in_several_entries(last_count, outcome):
    node = node_with_schedule()
    node.consume(consumer="last")
    run_next(node)
    for number in range(2 * CHECKS_MAX):
        node.consume(consumer=f"c{number}")
    if last_count:
        node.consume(consumer="last")
    due_ms = row_of(node).next_ms
    for _ in range(3):
        assert row_of(node).next_ms == due_ms
        run_next(node)
        node.reload()
    assert (row_of(node).last.outcome, row_of(node).next_ms) == (outcome, due_ms + 1000)


def test_an_entry_leaves_the_runs_that_it_has_no_checks_for():
    names = [f"s{number}" for number in range(CHECKS_MAX)]
    node = node_with_schedule(names=names)
    node.now_ms += 1000
    runs = [due(node, name) for name in names]
    counts = [len(node.command(RunDueSchedules(runs)).events[-1].runs) for _ in range(4)]
    assert max(counts) < len(names) == sum(counts)


def test_a_late_resume_does_not_bring_a_run_back():
    node = node_with_schedule()
    resume = PauseSchedule(0, "t", "s", False, row_of(node).version, row_of(node).next_ms)
    run_next(node)
    node.command(PauseSchedule(0, "t", "s", True, row_of(node).version, 0), resume)
    assert row_of(node).next_ms == resume.next_ms + 1000


def test_a_schedule_remembers_its_planned_times_and_a_rewind_takes_effect_once():
    node = node_with_schedule()
    first_ms = row_of(node).next_ms
    for missed_count in (0, 5, 0, 0):
        run_next(node, missed_count)
    row = row_of(node)
    assert (row.spans, row.streak) == (((first_ms, first_ms + 1000),), (first_ms + 7000, first_ms + 8000))
    rewind = RewindSchedules([Rewind("t", "s", row.version, row.next_ms, row.next_ms - 500, ())])
    node.result(rewind)
    assert row_of(node).next_ms == row.next_ms - 500
    run_next(node)
    node.result(rewind)
    assert row_of(node).next_ms == row.next_ms + 500


def test_an_owner_has_a_share_of_the_schedules_and_adopts_those_without_one():
    node = node_with_schedule()

    def set_as(token, name, *expected):
        fields = Timing(every_ms=1000), ScheduleOptions(), b"m", node.now_ms + 1000, 10, ScheduleOwner(token), 1
        return node.result(SetOwnedSchedule(0, "t", name, *fields, *expected))

    assert set_as("shop", "a") == set_as("mail", "b") == ScheduleSet(is_new=True)
    node.reload()
    assert set_as("shop", "c").code == set_as("shop", "b").code == "quota_exceeded"
    assert set_as("shop", "a") == set_as("shop", "s") == ScheduleSet(is_new=False)
    assert row_of(node).owner == ScheduleOwner("shop")
    assert set_as("shop", "a", NO_SCHEDULE).code == set_as("shop", "a", 1).code == "precondition_failed"
    assert node.result(DeleteScheduleVersion(0, "t", "b", 1)).code == "precondition_failed"
    assert node.result(DeleteScheduleVersion(0, "t", "b", row_of(node, "b").version)) == Done()
    assert set_as("mail", "c") == ScheduleSet(is_new=True)


@pytest.mark.parametrize(
    ("prefix", "problem"),
    [(keys.SCHEDULE_MESSAGE, "the schedule's message is missing"), (keys.SCHEDULE, "its schedule is missing")],
)
def test_verification_finds_half_a_schedule(prefix, problem):
    node = node_with_schedule()
    node.store.write([(keys.schedule_key(prefix, node.machine.state.topics["t"].number, "s"), None)])
    assert problems_of(node) == [problem]
