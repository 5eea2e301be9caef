"""A purge removes delayed messages at once when it is asked to, and their keys leave the store in bounded steps."""

import random

import pytest

from falconq_cluster.server.machine.commands.append import AppendMany, Part, ReleaseDelayed
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage
from falconq_cluster.server.machine.commands.topics import DeleteTopic, EraseDeleted, Purge, Purged, PurgeWithDelayed
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from tests.unit.server.machine.helpers import Node, node_of_version, problems_of

PURGE = PurgeWithDelayed(0, "t")


def delayed(*messages, topic="t", delay_ms=1000):
    parts = [Part(0, 0, 1, pack_record(message.encode()), delay_ms=delay_ms) for message in messages]
    return AppendMany(0, topic, parts, may_create=True)


def delayed_keys(node):
    return list(node.store.scan_keys(keys.DUE, keys.prefix_end(keys.DELAYED)))


def released(node, topic="t"):
    node.now_ms += 1000
    while node.machine.state.delays.count:
        node.result(ReleaseDelayed())
    return node.consume(1000, topic=topic)


def test_delayed_messages_stay_unless_the_purge_asks_for_them():
    node = node_of_version()
    node.publish("now")
    node.result(delayed("later"))
    assert node.result(Purge(0, "t")) == Purged(1)
    assert released(node) == ["later"]


@pytest.mark.parametrize("restarts", [False, True])
def test_only_what_was_delayed_before_the_purge_in_its_topic_is_removed(restarts):
    node = node_of_version()
    node.publish("now")
    node.command(delayed("a", "b"), delayed("other", topic="u"))
    assert node.command(delayed("c"), PURGE, delayed("after")).results[1] == Purged(4)
    if restarts:
        node.reload()
    assert node.machine.state.topics["t"].delayed_count == 1
    assert (released(node), released(node, "u")) == (["after"], ["other"])
    node.result(EraseDeleted())
    assert delayed_keys(node) == problems_of(node) == []


def test_a_purged_message_cannot_be_changed_or_cancelled():
    node = node_of_version()
    index = node.command(delayed("a")).index
    node.result(PURGE)
    for operation in (ChangeMessage(0, "t", index, 0, delay_ms=0), CancelMessage(0, "t", index, 0)):
        assert node.result(operation).code == "message_not_found"


def test_the_keys_are_erased_in_bounded_steps_long_before_they_are_due():
    node = node_of_version(limits=MachineLimits(trim_keys_max=20))
    node.result(delayed(*map(str, range(100))))
    assert len(node.command(PURGE).changes) == 3
    while node.machine.state.deletions:
        assert len(node.command(EraseDeleted()).changes) <= 21
        assert problems_of(node) == []
    assert (delayed_keys(node), node.machine.state.delays.count) == ([], 0)


def test_a_purge_changes_nothing_while_too_many_deletions_wait():
    node = node_of_version(limits=MachineLimits(deletions_max=1))
    node.command(delayed("a"), PURGE, delayed("b"))
    node.publish("now")
    assert node.result(PURGE).code == "overloaded"
    assert released(node) == ["now", "b"]


@pytest.mark.parametrize("seed", range(10))
def test_counts_and_keys_stay_right_on_a_node_that_restarts_and_on_one_that_does_not(seed):
    chance, limits = random.Random(seed), MachineLimits(trim_keys_max=12, release_keys_max=10)
    node, restarting = node_of_version(limits=limits), Node(limits, version=None)
    for _ in range(150):
        node.now_ms += chance.choice((0, 0, 300))
        choices = (delayed("a", "b", "c"), PURGE, DeleteTopic(0, "t", 0), EraseDeleted(), ReleaseDelayed())
        node.result(*chance.choices(choices, (5, 3, 1, 2, 2)))
        assert problems_of(node) == []
    for entry in node.entries:
        restarting.reload()
        restarting.apply(entry)
    assert restarting.everything() == node.everything()
    due = node.store.scan_keys(keys.DUE, keys.DELAYED)
    assert node.machine.state.delays.count == restarting.machine.state.delays.count == len(list(due))
