"""One topic can't reach into another, or use up what all share; before versions 6 and 7 it can, as on older members."""

from functools import partial

import pytest

from falconq_cluster.server.machine.commands.append import Append, Appended, AppendMany, Part, ReleaseDelayed
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.consumers import Redrive
from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage, MessageChanged
from falconq_cluster.server.machine.commands.topics import DeleteTopic, EraseDeleted, SetTopic
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import Quotas, TopicSettings
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.machine.views.topics import Views
from tests.unit.server.machine.dead_topics import lease, node_with, put, settle, stored
from tests.unit.server.machine.helpers import Node

RECORD = pack_record(b"1" * 80)


def node_at(version: int = LATEST_VERSION) -> Node:
    return node_with(limits=MachineLimits(delayed_max=9, trim_keys_max=4), version=version)


def delays(node: Node, count: int = 1, *, ms: int = 1000) -> bool:
    part = Part(0, 0, count, RECORD * count, delay_ms=ms)
    return isinstance(node.result(AppendMany(0, "t", [part], may_create=True)), Appended)


@pytest.mark.parametrize(
    ("version", "its_dead_letters", "target"),
    [
        (5, "", "bank"),
        (6, "", "t"),
        (6, "t.dead", "bank"),
        (LATEST_VERSION, "", "t"),
        (LATEST_VERSION, "t.dead", "bank"),
    ],
)
def test_a_redrive_follows_a_header_only_to_a_topic_that_shares_the_dead_letters(
    version: int, its_dead_letters: str, target: str
) -> None:
    node = node_at(version)
    node.result(SetTopic(0, "t.dead", 0, is_change=False, given=TopicSettings()))
    node.result(SetTopic(0, "bank", 0, is_change=False, given=TopicSettings(dead_letter_topic=its_dead_letters)))
    forged = pack_record(b"1", None, b'{"falconq-dead-topic":"bank"}')
    node.result(Append(0, "t.dead", 0, 0, 1, forged, may_create=False))
    node.result(Redrive(0, "t", 0))
    assert [name for name in ("t", "bank") if stored(node, name)] == [target]


@pytest.mark.parametrize(("version", "has_room"), [(5, True), (6, False), (LATEST_VERSION, False)])
def test_delayed_messages_count_as_stored(version: int, *, has_room: bool) -> None:
    node = node_at(version)
    node.machine.state.topics["t"].quotas = Quotas(stored_bytes=100)
    assert delays(node)
    assert delays(node) == has_room


def test_their_bytes_are_right_after_the_rise_a_cancellation_a_restart_and_their_release() -> None:
    def counted() -> int:
        node.reload()
        return Views(node.machine, node.store).stored_bytes(["t"])[0]

    node = node_at(5)
    assert delays(node)
    node.command(RaiseVersion(6))
    assert delays(node, 3)
    assert [value for key, value in node.everything() if key[:1] == keys.DUE] == [b"t", b"t %d" % (3 * len(RECORD))]
    node.result(CancelMessage(0, "t", node.machine.applied_index, 1))
    assert counted() == 2 * len(RECORD)
    node.now_ms += 2000
    node.command(ReleaseDelayed())
    assert counted() == 3 * len(RECORD)


@pytest.mark.parametrize(("version", "has_room"), [(5, False), (6, True), (LATEST_VERSION, True)])
def test_a_deleted_topic_leaves_its_room_for_delayed_messages_to_others(version: int, *, has_room: bool) -> None:
    node = node_at(version)
    assert all(delays(node, ms=ms) for ms in [1000, *[10**10] * 8])
    node.result(DeleteTopic(0, "t", 0))
    node.now_ms += 2000
    node.command(ReleaseDelayed())
    for _ in range(12):
        node.command(EraseDeleted())
    node.reload()
    assert delays(node, 9) == has_room
    assert not delays(node, 2)


def reject_all(node: Node) -> None:
    settle(node, SettleKind.REJECT, *(offset for _, offset in lease(node)))
    node.now_ms += 1


@pytest.mark.parametrize(("version", "left"), [(6, []), (7, [b'"foreign"']), (LATEST_VERSION, [b'"foreign"'])])
def test_a_topic_with_the_name_of_deleted_dead_letters_keeps_its_messages(version: int, left: list[bytes]) -> None:
    node = node_at(version)
    node.result(SetTopic(0, "t", 0, is_change=True, given=TopicSettings(dead_letter_topic="jobs")))
    node.result(DeleteTopic(0, "jobs", 0))
    node.result(SetTopic(0, "jobs", 0, is_change=False, given=TopicSettings()))
    put(node, b"1")
    reject_all(node)
    node.publish('"foreign"', topic="jobs")
    node.reload()
    assert len(stored(node, "t.dead")) == len(left)
    node.result(Redrive(0, "t", 0))
    assert [each.message for each in stored(node, "jobs")] == left


@pytest.mark.parametrize(("version", "changed_count"), [(6, 10), (7, 2), (LATEST_VERSION, 2)])
def test_changes_of_a_message_stay_within_the_quota(version: int, changed_count: int) -> None:
    node = node_at(version)
    node.machine.state.topics["t"].quotas = Quotas(stored_bytes=3 * len(RECORD))
    node.result(Append(0, "t", 0, 0, 1, RECORD, may_create=False))
    change = partial(ChangeMessage, 0, "t", node.machine.applied_index, 0, partition=0, offset=0)
    results = [node.result(change(level=1 + number % 2)) for number in range(10)]
    assert all(isinstance(each, MessageChanged) for each in results[:changed_count])
    assert node.machine.state.topics["t"].retained_bytes == (1 + changed_count) * len(RECORD)


@pytest.mark.parametrize(("version", "left_count"), [(6, 0), (7, 3), (LATEST_VERSION, 4)])
def test_a_redrive_ends_at_the_quota_and_leaves_the_other_dead_letters(version: int, left_count: int) -> None:
    """At the latest version, a redriven copy is larger, because a header holds its job's id."""
    node = node_at(version)
    node.result(Append(0, "t", 0, 0, 5, RECORD * 5, may_create=False))
    reject_all(node)
    topic = node.machine.state.topics["t"]
    topic.quotas = Quotas(stored_bytes=8 * len(RECORD))
    node.result(Redrive(0, "t", 0))
    assert (len(stored(node)), len(stored(node, "t"))) == (left_count, 10 - left_count)
    assert not node.machine.state.topics["t.dead"].redrive_left
    topic.quotas = Quotas(stored_bytes=topic.retained_bytes)
    assert isinstance(node.result(Redrive(0, "t", 0)), Refused) == bool(left_count)


def test_dead_letters_count_once_for_those_who_publish_to_their_topic() -> None:
    node = node_at()
    put(node, b"1")
    reject_all(node)
    both = sum(topic.retained_bytes + topic.outcomes.size_bytes for topic in node.machine.state.topics.values())
    assert [Views(node.machine, node.store).stored_bytes([pattern])[0] for pattern in ("t", "t*")] == [both, both]


@pytest.mark.parametrize("size", [10, 5000])
def test_nodes_that_store_another_last_byte_have_another_hash(size: int) -> None:
    nodes = node_at(), node_at(), node_at()
    for node, last in zip(nodes, (b"1", b"1", b"2"), strict=True):
        put(node, b"1" * size + last)
    assert nodes[0].machine.digest == nodes[1].machine.digest != nodes[2].machine.digest


def test_a_change_counts_the_size_of_its_message_and_not_the_average_of_its_batch() -> None:
    node, records = node_at(), pack_record(b"1" * 5000) + 99 * pack_record(b"1")
    node.machine.state.topics["t"].quotas = Quotas(stored_bytes=len(records) + 1000)
    node.result(Append(0, "t", 0, 0, 100, records, may_create=False))
    change = partial(ChangeMessage, 0, "t", node.machine.applied_index, partition=0, level=1)
    assert [type(node.result(change(number, offset=number))) for number in (0, 1)] == [Refused, MessageChanged]
