"""Expired and cancelled messages make room before a live one is dropped or refused."""

import pytest

from falconq_cluster.server.machine.commands.append import Appended
from falconq_cluster.server.machine.commands.cluster import RaiseVersion, SetClockBack, Tick
from falconq_cluster.server.machine.commands.consumers import DeleteConsumer
from falconq_cluster.server.machine.events import MessagesExpired
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations import retention
from falconq_cluster.server.machine.state import expiries
from falconq_cluster.server.machine.stored_settings import DROP_LOWEST, DROP_OLDEST, REJECT, Retention
from falconq_cluster.server.machine.versions import EXPIRED_GAPS_VERSION
from falconq_cluster.server.machine.views import settled_scan
from tests.unit.server.machine.delays import expiring
from tests.unit.server.machine.edits import cancel
from tests.unit.server.machine.helpers import node_of_version, problems_of
from tests.unit.server.machine.keyed import Worker, catch_up, keyed_node, put, set_topic
from tests.unit.server.machine.retention import kept, refused, trim
from tests.unit.server.machine.scans import remove_settled_now

NINE = [f"x{number}" for number in range(9)]


def full_node(*, acked=True, overflow=DROP_OLDEST, **settings):
    """Returns a node whose topic is full with one job, and nine messages that expire in 100 ms."""
    node = keyed_node(retention=Retention(messages=10, acked=acked), overflow=overflow, **settings)
    node.command(put("a1"), expiring(*NINE, ttl_ms=100))
    catch_up(node)
    return node


def sweep(node, rounds=3):
    """Does the leader's upkeep, and returns the number of expired messages that it has reported."""
    events = []
    for _ in range(rounds):
        events += node.command(remove_settled_now(node.machine, "t", node.now_ms)).events
        trim(node)
    assert problems_of(node) == []
    return sum(event.count for event in events if isinstance(event, MessagesExpired))


def lost_count(node):
    return sum(node.views.consumers.consumer("t", "c").lost)


@pytest.mark.parametrize("overflow", [DROP_OLDEST, DROP_LOWEST])
@pytest.mark.parametrize("fairness", ["none", "key"])
@pytest.mark.parametrize("acked", [True, False])
def test_expired_messages_go_before_a_live_one(acked, fairness, overflow):
    node = full_node(acked=acked, fairness=fairness, overflow=overflow)
    node.now_ms += 100
    node.command(put("x9"))
    assert sweep(node) == 9
    assert kept(node) == ['"a1"', '"x9"']
    node.reload()
    assert sorted(Worker(node).pull()) == ["a1", "x9"]
    assert lost_count(node) == 0


def test_they_also_go_first_in_a_topic_that_has_no_consumer_yet():
    node = full_node()
    node.now_ms += 100
    node.command(DeleteConsumer(0, "t", "c"), put("a2"))
    sweep(node)
    assert Worker(node).pull() == ["a1", "a2"]


def test_a_cancelled_message_goes_before_a_live_one():
    node = keyed_node(retention=Retention(messages=3, acked=True), overflow=DROP_OLDEST)
    index = node.command(put("a1", "a2", "a3")).index
    sweep(node)
    assert cancel(node, f"{index}.1") == "done"
    node.command(put("a4"))
    sweep(node)
    assert Worker(node).pull() == ["a1", "a3", "a4"]


def test_a_topic_that_rejects_publishes_takes_them_again():
    node = full_node(overflow=REJECT)
    sweep(node)
    node.now_ms += 100
    assert refused(node.result(put("a2"))) == "topic_full"
    sweep(node)
    assert isinstance(node.result(put("a2")), Appended)


def test_only_the_live_excess_is_dropped_and_counts_as_lost():
    node = full_node()
    node.now_ms += 100
    later = [f"b{number}" for number in range(11)]
    node.command(put(*later))
    sweep(node)
    assert lost_count(node) == 2
    assert Worker(node).pull(20) == later[1:]


def test_an_expired_message_stays_while_a_worker_holds_it():
    node = keyed_node(retention=Retention(messages=4), overflow=DROP_OLDEST)
    node.command(put("a1"), expiring("x1", "x2", "x3", ttl_ms=100))
    worker = Worker(node)
    assert worker.pull(2) == ["a1", "x1"]
    node.now_ms += 100
    node.command(Tick())
    sweep(node)
    assert kept(node) == ['"a1"', "x1"]
    worker.ack("x1")
    node.now_ms += settled_scan.WAIT_MS
    node.command(put("a2"))
    sweep(node)
    assert kept(node) == ['"a1"', '"a2"']


def test_a_message_that_a_step_back_has_revived_is_not_removed():
    node = full_node()
    node.step(10_000)
    node.command(Tick())
    removal = remove_settled_now(node.machine, "t", node.now_ms)
    node.command(SetClockBack(0, 10_000))
    worker = Worker(node)
    assert worker.pull() == ["a1", *NINE]
    node.now_ms += 100
    node.command(removal)
    worker.ack(*NINE)
    assert problems_of(node) == []


def test_a_search_that_takes_many_commands_drops_nothing_meanwhile(monkeypatch):
    monkeypatch.setattr(expiries, "SPANS_MAX", 2)
    monkeypatch.setattr(settled_scan, "_CHUNK_COUNT", 10)
    node = keyed_node(
        retention=Retention(messages=40, acked=True), overflow=DROP_OLDEST, limits=MachineLimits(trim_keys_max=8)
    )
    live = [f"a{number}" for number in range(40)]
    for number, name in enumerate(live):
        node.command(put(name), expiring("x", ttl_ms=100 + number))
    node.now_ms += 200
    node.command(Tick())
    sweep(node, rounds=40)
    assert node.machine.state.topics["t"].retained_count == 40
    assert Worker(node).pull(100) == live


@pytest.mark.parametrize("acked", [True, False])
def test_the_limit_comes_first_if_messages_expire_faster_than_they_are_removed(monkeypatch, acked):
    monkeypatch.setattr(retention, "SLACK_COUNT", 50)
    node = keyed_node(
        retention=Retention(messages=20, acked=acked), overflow=DROP_OLDEST, limits=MachineLimits(trim_keys_max=4)
    )
    for _ in range(60):
        node.now_ms += 10
        node.command(*(each for _ in range(10) for each in (put("a"), expiring("x", ttl_ms=1))))
        if acked:
            sweep(node, rounds=1)
        trim(node)
        assert node.machine.state.topics["t"].retained_count <= 20 + 50


def test_messages_from_before_the_upgrade_make_room_too():
    node = node_of_version(EXPIRED_GAPS_VERSION - 1)
    node.command(
        set_topic(retention=Retention(messages=10), overflow=DROP_OLDEST), put("a1"), expiring(*NINE, ttl_ms=100)
    )
    node.now_ms += 100
    node.command(RaiseVersion(EXPIRED_GAPS_VERSION), put("a2"))
    sweep(node)
    assert kept(node) == ['"a1"', '"a2"']
