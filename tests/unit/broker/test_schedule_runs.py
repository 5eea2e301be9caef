"""The leader's runs of schedules: after an outage, within tokens' quotas, and when log time jumps."""

from collections import Counter
from datetime import datetime

import msgspec
import pytest

from falconq_cluster.broker.api.schedules import SCHEDULED_AT, OwnerQuotas, ScheduledMessage
from falconq_cluster.broker.limits import BrokerLimits
from falconq_cluster.broker.schedules.runs import next_run_ms
from falconq_cluster.broker.upkeep.schedules import WORK_MAX
from falconq_cluster.machine.commands.access import CreateLimitedToken, RevokeToken
from falconq_cluster.machine.commands.schedules import ScheduleOptions, ScheduleOwner, SetOwnedSchedule, Timing
from falconq_cluster.machine.commands.topics import ANY_VERSION, SetTopic
from falconq_cluster.machine.stored_settings import Quotas, Retention, TopicSettings
from tests.unit.broker.loopback import settled

EACH_SECOND = Timing(every_ms=1000)


class Rig:
    """One node with the topic `t`."""

    def __init__(self, **limits):
        self.cluster = settled("n1", leader="n1", limits=BrokerLimits(**limits))
        self.cluster.raise_to_latest()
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
            message = msgspec.msgpack.encode(ScheduledMessage(f'"{name}"{" " * size}'.encode(), quotas=recorded))
            options = ScheduleOptions(skips_missed)
            self.node.submit(SetOwnedSchedule(0, "t", name, timing, options, message, next_ms, 10**6, owner, 10**6))
        self.cluster.settle()
        return next_ms

    def row(self, name):
        return self.node.machine.state.topics["t"].schedules[name]

    def runs(self):
        """Returns the schedule and the planned time of each message."""
        found = self.node.proposals.views().peek("t", partition=0, offset=0, count=10**6, bytes_max=1 << 40)
        times = (datetime.fromisoformat(msgspec.json.decode(each.headers)[SCHEDULED_AT]) for each in found)
        names = (msgspec.json.decode(each.message) for each in found)
        return [(name, round(at.timestamp() * 1000)) for name, at in zip(names, times, strict=True)]

    def pass_seconds(self, seconds, grain_ms=100):
        self.cluster.advance(seconds * 1000, grain_ms=grain_ms)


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
