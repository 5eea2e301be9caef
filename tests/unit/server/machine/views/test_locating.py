"""The search by ids finds what a reader of the whole topic finds."""

import random

import pytest

from falconq_cluster.server.machine.commands.append import AppendMany, Part
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage
from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.stored_settings import TopicSettings
from falconq_cluster.server.machine.views.delivery_state import MessagePosition
from tests.unit.server.machine.edits import position_of, split_id
from tests.unit.server.machine.helpers import Node


@pytest.mark.parametrize("count", [1, 10, 400])
def test_it_agrees_with_a_full_read_among_delayed_moved_and_cancelled_messages(count: int) -> None:
    node, draw, ids = Node(), random.Random(count), []
    node.command(SetTopic(0, "t", 0, is_change=False, given=TopicSettings(partitions=3)))
    for _ in range(150):
        sizes = [draw.choice((1, 1, 5, 40)) for _ in range(draw.randrange(1, 4))]
        parts = [
            Part(number, draw.randrange(2), size, pack_record(b"1") * size, delay_ms=draw.choice((0, 0, 0, 9999)))
            for number, size in enumerate(sizes)
        ]
        node.command(AppendMany(0, "t", parts, may_create=False))
        ids += [(node.machine.applied_index, number) for number in range(sum(sizes) + 1)]
        edited = draw.choice(ids)
        if at := position_of(node.views, "t", *edited):
            place = (0, "t", *edited, at.partition, at.offset)
            node.command(draw.choice((CancelMessage(*place), ChangeMessage(*place, level=1 - at.level))))
    read = [
        each
        for number in range(3)
        for each in node.views.peek("t", partition=number, offset=0, count=10_000, bytes_max=1 << 30)
    ]
    read += [each.message for each in node.views.messages.delayed_from("t", 0, 0)]
    stored = {split_id(each.id): (each.partition, each.offset) for each in read}
    for _ in range(400 // count // 4 + 1):
        wanted = draw.sample(ids, count)
        locator = node.views.locator("t", wanted)
        list(locator.steps())
        found = {each: (at.partition, at.offset) for each, at in locator.found.items()}
        assert found == {each: stored[each] for each in wanted if each in stored}


def test_a_message_is_found_behind_one_that_the_same_entry_has_moved_into_its_level() -> None:
    node = Node()
    node.publish("1")
    moved = ChangeMessage(0, "t", node.machine.applied_index, 0, 0, 0, level=1)
    index = node.command(moved, AppendMany(0, "t", [Part(0, 1, 1, pack_record(b"2"))], may_create=False)).index
    assert position_of(node.views, "t", index, 0) == MessagePosition(0, 1, 2)
