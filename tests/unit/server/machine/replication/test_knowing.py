"""Operations that a node does not know: refused as values, on each node alike."""

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from falconq_cluster.server.machine.commands.append import Appended
from falconq_cluster.server.machine.commands.base import Refused, Unsupported
from falconq_cluster.server.machine.commands.codec import (
    Command,
    Header,
    appendable,
    decode_command,
    encode_command,
    encode_entry,
    read_command,
)
from tests.unit.server.machine.helpers import Node, append


def command_of(*operations: object, sequence: int = 1, epoch: int = 0, origin: str = "") -> bytes:
    """A command of operations that may be of any version, by their arrays."""
    return encode_command(Command(origin, epoch, sequence, []))[:-1] + msgspec.msgpack.encode(list(operations))


def test_an_operation_that_is_not_known_is_refused_and_is_no_reason_to_stop():
    node, restarting = Node(), Node(version=None)
    epoch = node.open_origin("n1")
    later = [99, 0, "t", {"what": "nobody knows yet"}]
    commands: list[list[object]] = [[later], [append("a"), later, append("b")], [append("c")]]
    for sequence, operations in enumerate(commands, start=1):
        data = command_of(*operations, sequence=sequence, epoch=epoch, origin="n1")
        applied = node.apply(encode_entry(data, node.now_ms, node.elapsed_ms))
        codes = [result.code if isinstance(result, Refused) else "" for result in applied.results]
        assert codes == ["operation_unknown" if operation is later else "" for operation in operations]
        assert not applied.is_repeat
    for entry in node.entries:
        restarting.reload()
        restarting.apply(entry)
    assert restarting.machine.digest == node.machine.digest
    assert node.consume() == ["a", "b", "c"]


def test_a_known_operation_that_is_not_of_its_shape_is_not_known():
    node = Node()
    data = command_of([1, 0, "t", "not a partition"], [1, 0, "t", -1, -1, 1, b"", True, "more", "of it"])
    first, second = node.apply(encode_entry(data, node.now_ms, node.elapsed_ms)).results
    assert isinstance(first, Refused)
    assert first.code == "operation_unknown"
    assert isinstance(second, Refused), "it is judged by what is known of it"


@given(st.binary(max_size=200))
def test_whatever_a_member_sends_the_leader_appends_what_all_of_its_version_can_apply(data: bytes):
    taken = appendable(data, Header("n1", 5, 6))
    command = decode_command(taken)
    assert (command.origin, command.epoch, command.sequence) == ("n1", 5, 6)
    node = Node()
    node.apply(encode_entry(taken, node.now_ms, node.elapsed_ms))


@given(st.lists(st.one_of(st.integers(0, 1 << 32), st.text(), st.lists(st.integers(0, 60), max_size=9)), max_size=5))
def test_any_operations_in_the_log_are_applied_or_refused(operations: list[object]):
    node = Node()
    applied = node.apply(encode_entry(command_of(*operations, append("a")), node.now_ms, node.elapsed_ms))
    assert len(applied.results) == len(operations) + 1
    assert isinstance(applied.results[-1], Appended)


def test_a_body_that_can_not_be_taken_apart_is_one_operation_that_is_not_known():
    data = command_of()[:-1] + b"\xc1"
    assert read_command(data).operations == [Unsupported()]
