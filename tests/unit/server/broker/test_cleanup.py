"""The leader sees to it that the dead are buried, redrives go on, and what nobody uses goes."""

import pytest
from structlog.testing import capture_logs

from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.delivery.dispatcher import Dispatcher
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.upkeep import cleanup as reaping
from falconq_cluster.server.machine.commands.codec import ClientOperation, decode_command, decode_entry
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    DeleteConsumer,
    Expire,
    Redrive,
    Redriven,
    Seek,
    SetConsumer,
    Start,
)
from falconq_cluster.server.machine.commands.deliver import LeasePull, LeaseSettled, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.unit.server.broker.loopback import Loopback, Member, append, settled

NONCE = bytes(16)
MOVED_MAX = MachineLimits().move_count_max
LIMITS = BrokerLimits()


def reaps_of(cluster: Loopback) -> int:
    entries = [entry for _, entry in cluster.committed if entry[0] == 0]
    return sum(isinstance(o, Expire) for entry in entries for o in decode_command(decode_entry(entry)[2]).operations)


def with_messages(count: int, *, deliveries_max: int = 0) -> Loopback:
    cluster = settled("n1", "n2", "n3", leader="n1")
    cluster["n1"].submit(SetTopic(0, "t", 0, is_change=False, given=TopicSettings(deliveries_max=deliveries_max)))
    for _ in range(0, count, 100):
        cluster["n1"].submit(append(*["1"] * min(count, 100)))
    cluster.settle()
    return cluster


def stored(node: Member, topic: str = "t.dead") -> int:
    return sum(sum(status.depth) for status in node.engine.views().partition_status(topic))


def lease(cluster: Loopback, count: int) -> None:
    while count > 0:
        cluster["n2"].submit(LeasePull(0, "t", "c", min(count, 400), 1 << 22, 1000, 0, NONCE, 0))
        cluster.settle()
        count -= 400


def reject(cluster: Loopback, count: int) -> None:
    for first in range(0, count, 400):
        items = [SettleItem(SettleKind.REJECT, 0, n, NONCE) for n in range(first, min(first + 400, count))]
        ask = cluster["n2"].submit(Settle(0, "t", "c", items))
        cluster.settle()
        assert ask.outcome.result == LeaseSettled(len(items), [])


def test_what_died_by_time_alone_is_buried_without_anybody_asking() -> None:
    cluster = with_messages(100, deliveries_max=1)
    lease(cluster, 100)
    cluster.advance(999 + LIMITS.expiry_allowance_ms)
    cluster.advance(1 + LIMITS.expire_interval_ms)
    assert [stored(node) for node in cluster.nodes.values()] == [100, 100, 100]
    assert cluster["n1"].engine.metrics.dead_letter_count == 100
    assert cluster["n2"].engine.metrics.dead_letter_count == 0
    reaps = reaps_of(cluster)
    cluster.advance(10 * LIMITS.expire_interval_ms)
    assert reaps_of(cluster) == reaps == 1


def test_what_had_no_room_is_buried_soon_also_by_the_next_leader() -> None:
    cluster = with_messages(800)
    lease(cluster, 800)
    reject(cluster, 800)
    assert stored(cluster["n1"]) < 800
    cluster.lead.step()
    cluster.elect("n3", kept_count=0)
    cluster.settle()
    cluster.advance(LIMITS.expire_interval_ms + 10 * LIMITS.trim_interval_ms)
    assert [stored(node) for node in cluster.nodes.values()] == [800, 800, 800]


def test_a_redrive_goes_on_until_all_is_back_over_a_change_of_the_leader() -> None:
    cluster = with_messages(3 * MOVED_MAX)
    lease(cluster, 3 * MOVED_MAX)
    reject(cluster, 3 * MOVED_MAX)
    cluster.advance(10 * LIMITS.trim_interval_ms)
    ask = cluster["n2"].submit(Redrive(0, "t", 0))
    cluster.settle()
    assert ask.outcome.result == Redriven("t", "t.dead", 3 * MOVED_MAX)
    cluster.lead.step()
    cluster.elect("n2", kept_count=0)
    cluster.settle()
    cluster.advance(LIMITS.expire_interval_ms + 10 * LIMITS.trim_interval_ms)
    assert [stored(node, "t") for node in cluster.nodes.values()] == [6 * MOVED_MAX] * 3
    assert [stored(node) for node in cluster.nodes.values()] == [0] * 3


def test_a_redrive_with_a_rate_keeps_it_under_the_next_leader_and_costs_an_entry_for_each_message_at_most() -> None:
    cluster = with_messages(100)
    lease(cluster, 100)
    reject(cluster, 100)
    cluster["n2"].submit(Redrive(0, "t", 0, rate=10))
    cluster.settle()
    cluster.advance(2_000)
    assert 95 - 20 <= stored(cluster["n3"]) <= 100 - 18
    cluster.lead.step()
    cluster.elect("n2", kept_count=0)
    cluster.settle()
    left = stored(cluster["n3"])
    cluster.advance(LIMITS.expire_interval_ms + 2_000)
    most = (LIMITS.expire_interval_ms + 2_000) // 100 + 2
    assert 18 <= left - stored(cluster["n3"]) <= most
    assert reaps_of(cluster) <= 100 - stored(cluster["n3"])
    cluster.advance(10_000)
    assert [stored(node) for node in cluster.nodes.values()] == [0] * 3
    reaps = reaps_of(cluster)
    cluster.advance(10 * LIMITS.expire_interval_ms)
    assert reaps_of(cluster) == reaps


def test_an_abandoned_consumer_goes_and_one_that_waits_for_messages_stays() -> None:
    cluster = with_messages(0)
    for name in ("idle", "waiting"):
        cluster["n1"].submit(SetConsumer(0, "t", name, ConsumerSettings(expire_after_ms=600_000)))
    cluster.settle()
    pulls = Dispatcher(cluster["n2"].engine)
    with capture_logs() as logged:
        for _ in range(31):
            now_ms = cluster.clock.now_ms
            request = PullRequest(
                is_consume=True, topic="t", consumer="waiting", wait_ms=19_000, deadline_ms=now_ms + 19_500
            )
            pulls.pull(request, lambda _answer: None)
            cluster.advance(20_000, grain_ms=1_000)
    views = cluster["n3"].engine.views()
    assert (views.consumer_exists("t", "idle"), views.consumer_exists("t", "waiting")) == (False, True)
    # The leader alone counts it and says so.
    assert [cluster[name].engine.metrics.expired_consumer_count for name in ("n1", "n2", "n3")] == [1, 0, 0]
    (event,) = [event for event in logged if event["event"] == "consumer_expired"]
    assert (event["topic"], event["consumer"], event["idle_ms"] >= 600_000) == ("t", "idle", True)


def test_of_more_consumers_than_one_look_takes_all_that_are_abandoned_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reaping, "LOOKED_AT_MAX", 3)
    cluster = with_messages(0)
    names = [f"c{number}" for number in range(10)]
    for name in names:
        cluster["n1"].submit(SetConsumer(0, "t", name, ConsumerSettings(expire_after_ms=600_000)))
    cluster.settle()
    cluster.advance(610_000 + 10 * LIMITS.expire_interval_ms, grain_ms=1_000)
    views = cluster["n3"].engine.views()
    assert not [name for name in names if views.consumer_exists("t", name)]


def test_a_leader_that_might_take_no_commands_for_a_while_sees_later_what_is_due() -> None:
    cluster = with_messages(0)
    leader = cluster["n1"]
    leader.submit(SetConsumer(0, "t", "idle", ConsumerSettings(expire_after_ms=600_000)))
    cluster.settle()
    leader.may_lead = False
    leader.engine.leadership_changed()
    cluster.advance(2 * LIMITS.expire_interval_ms)
    leader.may_lead = True
    leader.engine.leadership_changed()
    cluster.advance(600_000 + 2 * LIMITS.expire_interval_ms, grain_ms=1_000)
    assert not cluster["n3"].engine.views().consumer_exists("t", "idle")


def test_what_a_deleted_or_moved_consumer_held_is_trimmed() -> None:
    cluster = with_messages(100)
    lease(cluster, 100)
    operations: list[ClientOperation] = [Seek(0, "t", "c", Start()), DeleteConsumer(0, "t", "c")]
    for operation in operations:
        cluster["n1"].submit(operation)
        cluster.settle()
        cluster.advance(10 * LIMITS.trim_interval_ms)
        assert not cluster["n2"].machine.state.deletions
    assert not list(cluster["n2"].store.scan_keys(b"\x30", b"\x31"))
