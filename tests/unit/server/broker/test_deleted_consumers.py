"""A poll that has waited never brings back its deleted consumer."""

import pytest

from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    DeleteConsumer,
    SetConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import Pull
from tests.unit.server.broker.consume_rig import Consumer
from tests.unit.server.broker.loopback import append
from tests.unit.server.broker.topics_rig import Rig, Worker

POLLS = {
    "pull": lambda rig: rig.pull("n2", wait_ms=5_000),
    "consume": lambda rig: Consumer(rig.pulls["n2"], wait_ms=5_000),
    "topics": lambda rig: rig.ask("t", "u", wait_ms=5_000),
}


def race(kind):
    """Wakes a poll at the follower, and deletes its consumer at the leader before the poll's pull gets there."""
    rig = Rig()
    for topic in ("t", "u"):
        rig.put(topic, '"old"')
    Consumer(rig.pulls["n1"])
    Consumer(rig.pulls["n1"], topic="u")
    rig.cluster.settle()
    poll = POLLS[kind](rig)
    rig.cluster.settle()
    assert not poll.answers
    leader = rig.cluster["n1"]
    leader.submit(append('"new"'))
    rig.cluster.turn()
    leader.submit(DeleteConsumer(0, "t", "c"))
    leader.step()
    rig.cluster.settle()
    return rig, poll


@pytest.mark.parametrize("kind", POLLS)
def test_a_woken_poll_gets_nothing_if_its_consumer_is_deleted_first(kind):
    rig, poll = race(kind)
    assert not rig.cluster["n1"].engine.views().consumer_exists("t", "c")
    rig.cluster.advance(5_100)
    assert poll.got == []
    assert not rig.cluster["n1"].engine.views().consumer_exists("t", "c")
    POLLS[kind](rig)  # A new request may create the consumer.
    rig.cluster.settle()
    assert rig.cluster["n1"].engine.views().consumer_exists("t", "c")


@pytest.mark.parametrize("kind", POLLS)
def test_a_waiting_poll_wakes_if_one_entry_deletes_its_consumer_and_creates_it_again(kind):
    rig, _ = race(kind)
    leader = rig.cluster["n1"]
    leader.submit(SetConsumer(0, "t", "c", ConsumerSettings(Start(StartKind.LATEST))))
    rig.cluster.settle()
    poll = POLLS[kind](rig)
    rig.cluster.settle()
    assert not poll.answers
    leader.submit(DeleteConsumer(0, "t", "c"))
    leader.submit(Pull(0, "t", "c", -1, 1, 1 << 20, ""))
    rig.cluster.settle()
    assert poll.got


def test_a_pull_from_several_topics_does_not_bring_back_a_consumer_that_it_has_pulled_from():
    rig = Rig("t", "u")
    leader, follower = rig.cluster["n1"], rig.cluster["n2"]
    for topic in ("t", "u"):
        rig.put(topic, '"new"')
    metrics = follower.engine.metrics
    empty_count = metrics.pull_empty_count
    Worker(rig, "n1", ("t",), 1, 0, is_fair=False)
    leader.step()
    late = Worker(rig, "n2", ("t", "u"), 1, 5_000, is_fair=False)
    while metrics.pull_empty_count == empty_count:  # Until its pull from t has come too late.
        assert rig.cluster.turn()
    Worker(rig, "n1", ("u",), 1, 0, is_fair=False)
    leader.submit(DeleteConsumer(0, "t", "c"))
    leader.step()
    rig.cluster.advance(5_100)
    assert late.got == []
    assert not leader.engine.views().consumer_exists("t", "c")
