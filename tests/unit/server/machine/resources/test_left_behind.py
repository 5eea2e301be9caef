"""The dead letters of a deleted topic stay stored, and belong to no later topic of its name."""

import pytest
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.consumers import Expire, Redrive, RedriveToFailed
from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.commands.edit import CancelMessage, RedriveMessage
from falconq_cluster.server.machine.commands.topics import (
    ANY_VERSION,
    ConfigureTopic,
    DeleteTopic,
    DeleteTopicWithLetters,
    Purge,
    SetTopic,
)
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, REJECT, Retention, TopicConfig, TopicSettings
from falconq_cluster.server.machine.views.history import Retries
from tests.unit.server.machine.dead_topics import LEVELS, lease, node_with, put, settle, stored
from tests.unit.server.machine.helpers import Node, problems_of
from tests.unit.server.machine.retention import refused

DELETE = DeleteTopic(0, "t", ANY_VERSION)


def kill(node, *messages):
    for message in messages:
        put(node, message)
    settle(node, SettleKind.REJECT, *(offset for _, offset in lease(node)))


def reborn(version=15, **settings):
    """Returns a node whose topic `t` has left two dead letters, and whose new `t` has one of its own."""
    node = node_with(version=version, **settings)
    kill(node, b'"old 1"', b'"old 2"')
    node.command(DELETE)
    node.command(RaiseVersion(15))
    node.add_topic("t", TopicConfig(levels=LEVELS, **settings))
    assert dead_count(node) == 0
    kill(node, b'"new"')
    node.reload()
    return node


def dead_count(node):
    return node.views.topic("t").dead_letter_count


def bodies(node, topic):
    return [each.message for each in stored(node, topic)]


def edit_of(kind, topic, letter):
    log_index, number = map(int, letter.id.split("."))
    return kind(0, topic, log_index, number, letter.partition, letter.offset)


@pytest.mark.parametrize("kind", [Redrive, RedriveToFailed])
@pytest.mark.parametrize(("version", "holder"), [(15, ""), (15, "graves"), (14, "")])
def test_a_successor_counts_and_redrives_only_its_own_dead_letters(kind, version, holder):
    node = reborn(version, dead_letter_topic=holder)
    for _ in range(2):
        assert dead_count(node) == 1
        node.now_ms += 1
        assert node.result(kind(0, "t", 0, 0)).count == 1
        node.command(Expire([], [holder or "t.dead"]))
        assert (dead_count(node), bodies(node, holder or "t.dead")) == (0, [b'"old 1"', b'"old 2"'])
        assert set(bodies(node, "t")) == {b'"new"'}
        settle(node, SettleKind.REJECT, *(offset for _, offset in lease(node)))
    assert problems_of(node) == []


def test_a_letter_that_was_left_behind_cannot_be_redriven_by_its_id():
    node = reborn()
    old, _, new = stored(node)
    assert refused(node.result(edit_of(RedriveMessage, "t", old))) == "message_not_found"
    assert node.result(edit_of(RedriveMessage, "t", new)).count == 1
    assert (dead_count(node), len(stored(node))) == (0, 2)


def test_the_count_stays_right_whichever_letters_are_deleted():
    node = reborn()
    kill(node, b'"newer"')
    old, _, new, _ = stored(node)
    assert (node.result(edit_of(CancelMessage, "t.dead", old)), dead_count(node)) == (Done(), 2)
    assert (node.result(edit_of(CancelMessage, "t.dead", new)), dead_count(node)) == (Done(), 1)
    node.result(Purge(0, "t.dead"))
    kill(node, b'"newest"')
    assert dead_count(node) == 1


def test_letters_that_were_left_behind_take_none_of_the_successors_room():
    node = reborn(retention=Retention(messages=3, acked=True), overflow=REJECT)
    put(node, b"2")
    put(node, b"3")


def test_a_dead_letter_topic_goes_with_its_topic_unless_another_topic_uses_it():
    node, deletion = node_with(dead_letter_topic="graves"), DeleteTopicWithLetters(0, "t", ANY_VERSION, "graves")
    kill(node, b"1")
    node.add_topic("other", TopicConfig(dead_letter_topic="graves"))
    assert refused(node.result(deletion)) == "precondition_failed"
    node.command(replace(DELETE, topic="other"))
    assert refused(node.result(replace(deletion, dead_letter_topic="t.dead"))) == "precondition_failed"
    assert sorted(node.machine.state.topics) == ["graves", "t"]
    assert (node.result(deletion), len(node.machine.state.topics)) == (Done(), 0)
    assert problems_of(node) == []


def test_the_dead_letter_topic_of_an_upgraded_work_queue_drops_nothing_once_it_gets_a_limit():
    node, given = Node(version=13), TopicSettings(retention=Retention(acked=True), overflow=REJECT, levels=LEVELS)
    node.result(ConfigureTopic(0, "t", ANY_VERSION, False, given, later=LaterTopicSettings(is_work_queue=True)))
    kill(node, b"1")
    assert node.machine.state.topics["t.dead"].config.overflow == DROP_OLDEST
    node.command(RaiseVersion(14), RaiseVersion(15))
    limit = TopicSettings(retention=Retention(messages=1))
    assert node.result(SetTopic(0, "t.dead", ANY_VERSION, True, limit)).config.overflow == REJECT


@pytest.mark.parametrize("retries", [Retries.NONE, Retries.WITHOUT_ORIGINAL])
def test_a_letter_of_a_deleted_topic_is_a_new_message_in_the_topic_that_redrives_it(retries):
    node = node_with(dead_letter_topic="graves")
    node.add_topic("other", TopicConfig(levels=LEVELS, dead_letter_topic="graves"))
    node.publish('"foreign"', topic="other")
    settle(node, SettleKind.REJECT, *(offset for _, offset in lease(node, topic="other")), topic="other")
    node.command(DeleteTopic(0, "other", ANY_VERSION))
    assert lease(node) == []
    assert node.result(RedriveToFailed(0, "t", 0, 0)).count == 1
    shown = node.views.peek("t", partition=0, offset=0, count=9, retries=retries)
    assert [each.message for each in shown] == [b'"foreign"']
