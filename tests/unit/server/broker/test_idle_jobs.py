"""A pull that waits on an idle queue shares the log entry of the publish that serves it."""

import pytest

from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, PauseConsumer, SetConsumer
from tests.unit.server.broker import topics_rig
from tests.unit.server.broker.lease_rig import Rig
from tests.unit.server.broker.loopback import append


@pytest.fixture
def rig():
    rig = Rig()
    rig.publish('"first"')
    assert rig.pull().got == ['"first"']
    return rig


def publish_at(rig, node, *messages, **options):
    ask = rig.cluster[node].submit(append(*messages, **options))
    rig.cluster.settle()
    return ask.outcome.index


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_a_waiting_pull_is_served_by_the_entry_of_the_publish(rig, node):
    worker = rig.pull(node, wait_ms=20_000, pull_id="p")
    index = publish_at(rig, node, '"job"')
    assert (worker.got, worker.answer.index) == (['"job"'], index)


def test_a_pull_that_follows_a_publish_costs_the_leader_no_further_step(rig):
    leader, worker = rig.cluster["n1"], rig.pull(wait_ms=20_000, pull_id="p")
    leader.submit(append('"job"'))
    assert (leader.step(), leader.wants_step) == (1, False)
    rig.cluster.settle()
    assert worker.got == ['"job"']


def test_a_pull_that_its_client_cannot_retry_waits_until_the_publish_is_applied(rig):
    worker = rig.pull(wait_ms=20_000)
    index = publish_at(rig, "n1", '"job"')
    assert (worker.got, worker.answer.index) == (['"job"'], index + 1)


def test_such_a_pull_does_not_follow_a_batch_behind_another_pull(rig):
    first, second = rig.pull(wait_ms=20_000, pull_id="p"), rig.pull(wait_ms=20_000)
    index = publish_at(rig, "n1", "1", "2")
    assert [(each.got, each.answer.index) for each in (first, second)] == [(["1"], index), (["2"], index + 1)]


@pytest.mark.parametrize(
    ("of_consumer", "of_pull", "entries"), [(0, 29_999, 1), (3_000, None, 1), (3_000, 30_000, 0), (60_000, None, 0)]
)
def test_a_pull_shares_the_entry_only_with_at_least_the_default_lease(rig, of_consumer, of_pull, entries):
    """A shorter lease could end while the disk stalls in the publish's sync."""
    rig.cluster["n1"].submit(SetConsumer(0, "t", "c", ConsumerSettings(lease_ms=of_consumer)))
    rig.cluster.settle()
    worker = rig.pull(wait_ms=20_000, pull_id="p", lease_ms=of_pull)
    index = publish_at(rig, "n1", '"job"')
    assert (worker.got, worker.answer.index) == (['"job"'], index + entries)


def test_only_as_many_pulls_are_proposed_as_the_publish_can_serve(rig):
    workers, before = [rig.pull(count=2, wait_ms=20_000, pull_id=f"p{n}") for n in range(5)], rig.pull_count()
    publish_at(rig, "n1", "1", "2", "3")
    assert [each.got for each in workers if each.answers] == [["1", "2"], ["3"]]
    assert rig.pull_count() == before + 2


def test_a_pull_that_gets_nothing_goes_on_waiting_and_follows_no_further_publish(rig):
    worker = rig.pull(wait_ms=20_000, pull_id="p")
    rig.cluster["n1"].submit(PauseConsumer(0, "t", "c", is_paused=True))
    rig.cluster.settle()
    before = rig.pull_count()
    for number in range(5):
        publish_at(rig, "n1", str(number))
    assert (worker.answers, rig.pull_count()) == ([], before + 1)
    rig.cluster["n1"].submit(PauseConsumer(0, "t", "c", is_paused=False))
    rig.cluster.settle()
    assert worker.got == ["0"]


def test_a_pull_from_several_topics_shares_the_entry_and_keeps_their_order():
    rig = topics_rig.Rig("a", "b")
    worker = rig.ask("a", "b", wait_ms=20_000)
    rig.cluster["n2"].submit(append('"late"', topic="b"))
    first = rig.cluster["n2"].submit(append('"first"', topic="a"))
    rig.cluster.settle()
    assert worker.got == [("a", '"first"')]
    assert worker.answers[0][0].index == first.outcome.index
