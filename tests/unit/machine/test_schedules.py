"""Schedules in the machine: a planned time is published once, whatever is proposed twice or late."""

from falconq_cluster.machine.commands.append import Append, Part
from falconq_cluster.machine.commands.schedules import DueRun, RunDueSchedules, ScheduleOptions, SetSchedule, Timing
from falconq_cluster.machine.format.records import pack_record
from tests.unit.machine.helpers import node_of_version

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
