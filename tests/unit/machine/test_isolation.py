"""One topic can't reach into another, or use up what all share; until version 6 it can, as on older members."""

from __future__ import annotations

import pytest

from falconq_cluster.machine.commands.append import Append, Appended, AppendMany, Part, ReleaseScheduled
from falconq_cluster.machine.commands.cluster import Form, RaiseVersion
from falconq_cluster.machine.commands.consumers import Redrive
from falconq_cluster.machine.commands.edit import CancelMessage
from falconq_cluster.machine.commands.topics import DeleteTopic, EraseDeleted, SetTopic
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.limits import MachineLimits
from falconq_cluster.machine.settings import Quotas, TopicSettings
from falconq_cluster.machine.views.topics import Views
from tests.unit.machine.dead_topics import node_with, stored
from tests.unit.machine.helpers import Node

RECORD = pack_record(b"1" * 80)


def node_at(version: int) -> Node:
    node = node_with(limits=MachineLimits(delayed_max=9, trim_keys_max=4))
    node.command(Form("c", {"n1": "disk"}), *(RaiseVersion(each) for each in range(2, version + 1)))
    return node


def delays(node: Node, count: int = 1, *, ms: int = 1000) -> bool:
    part = Part(0, 0, count, RECORD * count, delay_ms=ms)
    return isinstance(node.result(AppendMany(0, "t", [part], may_create=True)), Appended)


@pytest.mark.parametrize(
    ("version", "its_dead_letters", "target"), [(5, "", "bank"), (6, "", "t"), (6, "t.dead", "bank")]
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


@pytest.mark.parametrize(("version", "has_room"), [(5, True), (6, False)])
def test_delayed_messages_count_as_stored(version: int, *, has_room: bool) -> None:
    node = node_at(version)
    node.machine.state.topics["t"].quotas = Quotas(stored_bytes=100)
    assert delays(node)
    assert delays(node) == has_room


def test_their_bytes_are_right_after_the_rise_a_cancellation_a_restart_and_their_release() -> None:
    def counted() -> int:
        node.reload()
        return Views(node.machine, node.store).stored_bytes(["t"])

    node = node_at(5)
    assert delays(node)
    node.command(RaiseVersion(6))
    assert delays(node, 3)
    assert [value for key, value in node.everything() if key[:1] == keys.DUE] == [b"t", b"t %d" % (3 * len(RECORD))]
    node.result(CancelMessage(0, "t", node.machine.applied_index, 1))
    assert counted() == 2 * len(RECORD)
    node.now_ms += 2000
    node.command(ReleaseScheduled())
    assert counted() == 3 * len(RECORD)


@pytest.mark.parametrize(("version", "has_room"), [(5, False), (6, True)])
def test_a_deleted_topic_leaves_its_room_for_delayed_messages_to_others(version: int, *, has_room: bool) -> None:
    node = node_at(version)
    assert all(delays(node, ms=ms) for ms in [1000, *[10**10] * 8])
    node.result(DeleteTopic(0, "t", 0))
    node.now_ms += 2000
    node.command(ReleaseScheduled())
    for _ in range(12):
        node.command(EraseDeleted())
    node.reload()
    assert delays(node, 9) == has_room
    assert not delays(node, 2)
