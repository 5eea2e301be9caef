"""A quiet leader stores elapsed time while something waits for it, and otherwise writes nothing."""

import pytest

from falconq_cluster.server.broker.upkeep.ticks import CHECK_MS, INTERVAL_MS_MAX, INTERVAL_MS_MIN, LOOKED_AT_MAX, Ticks
from falconq_cluster.server.machine.commands.append import DedupeId
from falconq_cluster.server.machine.commands.cluster import Tick
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Expire, SetConsumer, SetRatedConsumer
from falconq_cluster.server.machine.commands.deliver import LeasePull, SettleKind
from falconq_cluster.server.machine.stored_settings import Rate
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.machine.helpers import append
from tests.unit.server.machine.keyed import NONCE, Worker, keyed_node, put

WAIT_MS = 120_000


class Leader:
    """A machine with two messages, and the part of consensus that `Ticks` uses."""

    is_leader, term = True, 1

    def __init__(self):
        self.node, self.clock = keyed_node(), ManualClock()
        self.node.command(put("a1", "a2"))
        self.worker = Worker(self.node)
        self.ticks = Ticks(raft=self, machine=lambda: self.node.machine, clock=self.clock)
        self.ticks.consider()
        self.tick_count = 0

    def elapsed_ms(self):
        return self.node.elapsed_ms

    def request_step(self):
        self.clock.call_later(0, self._step)

    def _step(self):
        for _ in self.ticks.take():
            self.node.command(Tick())
            self.tick_count += 1

    def wait(self, ms):
        """Returns the most time that a crash would have lost meanwhile."""
        lost_ms = 0
        for _ in range(ms // CHECK_MS):
            self.node.now_ms += CHECK_MS
            lost_ms = max(lost_ms, self.node.elapsed_ms - self.node.machine.elapsed_ms)
            self.clock.now_ms += CHECK_MS
            self.clock.run_due()
        return lost_ms


def lease(leader):
    leader.node.command(LeasePull(0, "t", "c", 1, 1000, WAIT_MS, 0, NONCE, 0))


def postponed(leader):
    leader.worker.settle(SettleKind.RELEASE, *leader.worker.pull(1), ms=WAIT_MS)


def stored_retry_behind_a_ready_one(leader):
    for name, ms in zip(leader.worker.pull(2), (0, WAIT_MS), strict=True):
        leader.worker.settle(SettleKind.NACK, name, ms=ms)
    leader.node.command(Expire([("t", "c")], []))
    assert leader.node.machine.state.topics["t"].consumers["c"].retry_count == 2


def rate(leader, name="rate"):
    leader.node.command(SetRatedConsumer(0, "t", "c", ConsumerSettings(), **{name: Rate(1, WAIT_MS)}))
    assert leader.worker.pull(auto_commit=True) == ["a1"]


def lease_behind_many_consumers(leader):
    leader.node.command(*(SetConsumer(0, "t", f"b{n}", ConsumerSettings()) for n in range(LOOKED_AT_MAX // 4)))
    for number in range(LOOKED_AT_MAX):
        leader.node.command(append("1", topic=f"s{number}"))
    lease(leader)


@pytest.mark.parametrize(
    "begin", [lease, postponed, stored_retry_behind_a_ready_one, rate, lease_behind_many_consumers]
)
def test_a_crash_loses_a_tenth_of_a_wait_at_most_and_ticks_end_with_the_wait(begin):
    leader = Leader()
    begin(leader)
    assert leader.wait(10_000) <= INTERVAL_MS_MIN + CHECK_MS
    assert leader.wait(WAIT_MS - 10_000) <= WAIT_MS // 10 + CHECK_MS
    leader.wait(WAIT_MS // 5)
    count = leader.tick_count
    assert count < 35
    leader.wait(5 * INTERVAL_MS_MAX)
    assert leader.tick_count == count


def test_the_rate_of_a_key_is_a_wait():
    leader = Leader()
    rate(leader, "key_rate")
    assert leader.wait(WAIT_MS) <= WAIT_MS // 10 + CHECK_MS


def test_an_idempotency_window_and_the_expiry_of_a_consumer_are_waits():
    for operation in (
        append("1", dedupe_id=DedupeId("key", 0)),
        SetConsumer(0, "t", "c", ConsumerSettings(expire_after_ms=10 * INTERVAL_MS_MAX)),
    ):
        leader = Leader()
        leader.node.command(operation)
        assert leader.wait(4 * INTERVAL_MS_MAX) == INTERVAL_MS_MAX


def test_without_a_wait_the_leader_writes_only_when_it_stops():
    leader = Leader()
    leader.worker.ack(*leader.worker.pull(1))
    leader.wait(10 * INTERVAL_MS_MAX)
    assert leader.tick_count == 0
    assert leader.ticks.before_stop()
    leader.wait(CHECK_MS)
    assert leader.tick_count == 1
