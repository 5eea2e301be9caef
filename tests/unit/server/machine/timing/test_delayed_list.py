"""A topic's delayed messages are listed from any id on, without those of other topics and without purged ones."""

from falconq_cluster.server.machine.commands.append import AppendMany, Part
from falconq_cluster.server.machine.commands.topics import PurgeWithDelayed
from falconq_cluster.server.machine.format.records import pack_record
from tests.unit.server.machine.edits import split_id
from tests.unit.server.machine.helpers import Node


def delay(node: Node, topic: str, *bodies: bytes) -> None:
    part = Part(0, 0, len(bodies), b"".join(map(pack_record, bodies)), delay_ms=10**6)
    node.command(AppendMany(0, topic, [part], may_create=True))


def test_the_list_continues_after_any_message() -> None:
    node = Node()
    delay(node, "t", b"0")
    node.command(PurgeWithDelayed(0, "t"))
    delay(node, "t", b"1", b"2", b"3")
    delay(node, "other", b"9")
    delay(node, "t", b"4")
    listed = [view.message for view in node.views.messages.delayed_from("t", 0, 0)]
    assert [each.message for each in listed] == [b"1", b"2", b"3", b"4"]
    for count, message in enumerate(listed, start=1):
        log_index, number = split_id(message.id)
        assert [view.message for view in node.views.messages.delayed_from("t", log_index, number + 1)] == listed[count:]
