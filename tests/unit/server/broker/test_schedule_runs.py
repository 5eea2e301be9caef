"""The leader's runs of schedules: after an outage, within tokens' quotas, and when log time jumps."""

from collections import Counter
from datetime import datetime

import msgspec
import pytest

from falconq_cluster.server.broker.api.schedules import SCHEDULED_AT, MessageTemplate, OwnerQuotas
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.schedules.runs import next_run_ms
from falconq_cluster.server.broker.upkeep.schedules import WORK_MAX
from falconq_cluster.server.machine.commands.access import CreateLimitedToken, RevokeToken
from falconq_cluster.server.machine.commands.cluster import SetClockBack
from falconq_cluster.server.machine.commands.schedules import (
    PauseSchedule,
    ScheduleOptions,
    ScheduleOwner,
    SetOwnedSchedule,
    Timing,
)
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic
from falconq_cluster.server.machine.stored_settings import Quotas, Retention, TopicSettings
from tests.unit.server.broker.loopback import settled

EACH_SECOND, HOURLY = Timing(every_ms=1000), Timing("@hourly", "UTC")
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
YEAR_MS = 365 * DAY_MS


class Rig:
    """One node with the topic `t`."""

    def __init__(self, **limits):
        self.cluster = settled("n1", leader="n1", limits=BrokerLimits(**limits))
        self.node = self.cluster["n1"]
        self.apply(SetTopic(0, "t", ANY_VERSION, False, TopicSettings(retention=Retention())))

    def apply(self, *operations):
        for operation in operations:
            self.node.submit(operation)
        self.cluster.settle()

    def set(self, *names, timing=EACH_SECOND, token=None, quotas=None, skips_missed=False, size=0, next_ms=0):
        now_ms, recorded = self.node.log_time_ms(), quotas and OwnerQuotas(quotas, ("t",))
        next_ms, owner = next_ms or next_run_ms(timing, now_ms, anchor_ms=now_ms), token and ScheduleOwner(token)
        for name in names:
            message = msgspec.msgpack.encode(MessageTemplate(f'"{name}"{" " * size}'.encode(), quotas=recorded))
            options = ScheduleOptions(skips_missed)
            self.node.submit(SetOwnedSchedule(0, "t", name, timing, options, message, next_ms, 10**6, owner, 10**6))
        self.cluster.settle()
        return next_ms

    def row(self, name):
        return self.node.machine.state.topics["t"].schedules[name]

    def runs(self):
        """Returns the schedule and the planned time of each message."""
        found = self.node.engine.views().peek("t", partition=0, offset=0, count=10**6, bytes_max=1 << 40)
        times = (datetime.fromisoformat(msgspec.json.decode(each.headers)[SCHEDULED_AT]) for each in found)
        names = (msgspec.json.decode(each.message) for each in found)
        return [(name, round(at.timestamp() * 1000)) for name, at in zip(names, times, strict=True)]

    def pass_seconds(self, seconds, grain_ms=100):
        self.cluster.advance(seconds * 1000, grain_ms=grain_ms)

    def pass_hours(self, hours):
        self.cluster.advance(hours * HOUR_MS, grain_ms=50_000)

    def jump(self, step_ms):
        """Steps log time forward or back."""
        if step_ms > 0:
            self.cluster.ahead_ms += step_ms
        else:
            self.apply(SetClockBack(0, self.node.machine.state.clock.offset_ms - step_ms))
        self.pass_seconds(1, grain_ms=20)


def numbered(count, prefix="s"):
    return [f"{prefix}{number}" for number in range(count)]


@pytest.mark.parametrize("timing", [Timing(every_ms=60_000), Timing("* * * * *", "Pacific/Chatham")])
@pytest.mark.parametrize(("skips_missed", "minutes", "missed_count"), [(True, [3, 4, 5], 3), (False, [0, 3, 4, 5], 2)])
def test_the_runs_that_are_only_a_little_late_are_made_up_after_missed_ones(
    timing, skips_missed, minutes, missed_count
):
    rig = Rig(schedule_late_ms_max=150_000)
    first_ms = rig.set("s", timing=timing, skips_missed=skips_missed)
    rig.cluster.clock.now_ms += first_ms - rig.node.log_time_ms() + 310_000
    rig.cluster.settle()
    assert rig.runs() == [("s", first_ms + 60_000 * minute) for minute in minutes]
    assert rig.row("s").counts == (len(minutes), missed_count, 0, 0)


@pytest.mark.parametrize("timing", [Timing("* * * * *", "Mars/Olympus"), Timing("61 * * * *", "UTC")])
def test_a_time_that_cannot_be_computed_refuses_only_its_schedule(timing):
    rig = Rig()
    rig.set("bad", timing=timing, next_ms=rig.set("good"))
    rig.pass_seconds(3)
    assert [name for name, _ in rig.runs()] == ["good"] * 3
    assert (rig.row("bad").counts, rig.row("bad").last.detail) == ((0, 0, 0, 1), "bad_request")


@pytest.mark.parametrize(
    ("quotas", "limits"),
    [
        (Quotas(publishes_per_second=5), {}),
        (Quotas(bytes_per_second=5400), {}),
        (Quotas(), {"token_publishes_per_second": 5}),
    ],
)
def test_runs_beyond_a_tokens_rate_wait_and_take_turns(quotas, limits):
    rig = Rig(**limits)
    rig.set(*numbered(50), token="tenant", quotas=quotas, size=1000)
    rig.set("other")
    rig.pass_seconds(11)
    counts = Counter(name for name, _ in rig.runs())
    assert counts.pop("other") == 11
    assert (len(counts), 50 <= counts.total() <= 58) == (50, True)
    assert not any(rig.row(name).counts[3] for name in counts)


def test_schedules_that_skip_missed_runs_still_publish_while_they_are_always_late():
    rig = Rig(schedule_late_ms_max=2000)
    rig.set(*numbered(20), token="tenant", quotas=Quotas(publishes_per_second=2), skips_missed=True)
    rig.pass_seconds(30)
    assert len(rig.runs()) >= 58


def test_runs_beyond_stored_bytes_are_refused():
    rig = Rig()
    rig.set(*numbered(50), token="tenant", quotas=Quotas(stored_bytes=100_000), size=6000)
    rig.pass_seconds(5)
    assert 94_000 < rig.node.machine.state.topics["t"].retained_bytes <= 100_000
    assert {rig.row(name).last.detail for name in numbered(50)} == {"quota_exceeded"}


def test_a_token_of_the_same_name_brings_its_quotas_and_a_revoked_one_leaves_those_that_were_recorded():
    rig = Rig()
    rig.set(*numbered(30), token="tenant", quotas=Quotas(publishes_per_second=2))
    counts = []
    rotation = CreateLimitedToken(0, "tenant", bytes(32), ("publish:t",), 0, quotas=Quotas(publishes_per_second=10))
    for operation in (rotation, RevokeToken(0, "tenant")):
        rig.apply(operation)
        rig.pass_seconds(2)
        before = len(rig.runs())
        rig.pass_seconds(5)
        counts.append(len(rig.runs()) - before)
    assert counts == [50, 10]


def test_a_token_with_many_due_runs_does_not_make_others_wait():
    rig = Rig()
    rig.set(*numbered(3 * WORK_MAX), token="tenant", quotas=Quotas())
    rig.cluster.clock.now_ms += 1
    rig.set("other", token="other", quotas=Quotas())
    rig.pass_seconds(2, grain_ms=1000)
    assert [name for name, _ in rig.runs()].index("other") == 1


@pytest.mark.parametrize(("timing", "period_ms"), [(HOURLY, HOUR_MS), (Timing("@weekly", "UTC"), 7 * DAY_MS)])
def test_after_a_year_forward_and_back_a_schedule_goes_on_after_the_run_that_it_has_published(timing, period_ms):
    rig = Rig()
    first_ms = rig.set("s", timing=timing)
    rig.jump(YEAR_MS)
    rig.pass_hours(2)
    assert rig.runs()[0] == ("s", first_ms)
    rig.jump(-YEAR_MS - 2 * HOUR_MS)
    assert rig.row("s").next_ms == first_ms + period_ms


def test_after_hours_forward_and_back_each_time_is_published_once():
    rig = Rig()
    first_ms = rig.set("s", timing=HOURLY)
    rig.jump(8 * HOUR_MS)
    rig.pass_hours(2)
    rig.jump(-8 * HOUR_MS)
    rig.node.restart()
    rig.pass_hours(10)
    # The run of hour 1 was due while the clock was wrong, and counts as missed.
    assert [(at_ms - first_ms) // HOUR_MS for _, at_ms in rig.runs()] == [0, 8, 9, 2, 3, 4, 5, 6, 7, 10, 11]


@pytest.mark.parametrize(("hold_hours", "silent_hours"), [(24, 8), (3, 0)])
def test_a_schedule_waits_for_the_times_that_have_run_only_up_to_a_limit(hold_hours, silent_hours):
    rig = Rig(schedule_hold_ms_max=hold_hours * HOUR_MS)
    rig.set("s", timing=HOURLY)
    rig.pass_hours(10)
    rig.jump(-8 * HOUR_MS)
    assert (rig.row("s").next_ms - rig.node.log_time_ms()) // HOUR_MS == silent_hours


def test_all_schedules_that_were_set_a_year_ahead_come_back_also_paused_ones():
    rig = Rig()
    rig.jump(YEAR_MS)
    names = numbered(2 * WORK_MAX)
    rig.set(*names, timing=HOURLY)
    rig.set("interval")
    rig.pass_seconds(3)
    rig.apply(PauseSchedule(0, "t", "s0", True, rig.row("s0").version, 0))
    rig.jump(-YEAR_MS)
    before = len(rig.runs())
    rig.pass_seconds(3)
    assert [name for name, _ in rig.runs()[before:]] == ["interval"] * 3
    assert {rig.row(name).next_ms for name in names} == {next_run_ms(HOURLY, rig.node.log_time_ms())}
