"""The record of members that come and go while the cluster serves."""

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.cluster import (
    AddMember,
    CountMember,
    DropMember,
    Form,
    RaiseVersion,
    RemoveMember,
)
from falconq_cluster.server.machine.commands.codec import AnyOperation, Command, Result, decode_command, encode_command
from falconq_cluster.server.machine.format.cluster_rows import ClusterRow, MemberChanges
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.unit.server.machine.helpers import Node

THREE = {"n1": "d1", "n2": "d2", "n3": "d3"}


def formed() -> Node:
    node = Node(version=None)
    node.command(Form("c", THREE), *map(RaiseVersion, range(2, LATEST_VERSION + 1)))
    return node


def add(node: Node, name: str, address: str = "there:1") -> Result:
    return node.result(AddMember(0, name, address))


def refusal(result: Result) -> str:
    assert isinstance(result, Refused)
    return result.code


def test_a_node_that_is_added_is_a_learner_until_it_counts():
    node = formed()
    assert add(node, "n4") == Done()
    row = node.machine.cluster
    assert (row.members, row.changes) == (THREE, MemberChanges(row.record_index, {"n4": "there:1"}))
    node.result(CountMember("n4", "d4"))
    row = node.machine.cluster
    assert row.members == {**THREE, "n4": "d4"}
    assert row.changes == MemberChanges(node.machine.applied_index, {"n4": "there:1"})
    assert row.record_index == node.machine.applied_index


def test_a_repeat_changes_nothing_and_another_address_replaces_the_first():
    node = formed()
    add(node, "n4")
    before = node.machine.cluster
    assert add(node, "n4") == Done()
    assert node.machine.cluster is before
    add(node, "n4", "elsewhere:2")
    assert node.machine.cluster.changes is not None
    assert node.machine.cluster.changes.addresses == {"n4": "elsewhere:2"}


def test_a_member_that_is_to_go_stays_until_it_is_dropped_and_its_disk_never_comes_back():
    node = formed()
    assert node.result(RemoveMember(0, "n3")) == node.result(RemoveMember(0, "n3")) == Done()
    row = node.machine.cluster
    assert (row.members, row.changes and row.changes.leaving, row.retired) == (THREE, ("n3",), ())
    assert refusal(add(node, "n3")) == "already_exists"
    node.result(DropMember("n3"))
    row = node.machine.cluster
    assert (row.members, row.retired) == ({"n1": "d1", "n2": "d2"}, ("d3",))
    assert row.changes == MemberChanges(row.record_index, {})


def test_nobody_removes_a_stranger_or_the_last_member_or_adds_an_eighth():
    node = formed()
    assert refusal(node.result(RemoveMember(0, "n9"))) == "member_not_found"
    node.result(RemoveMember(0, "n1"))
    node.result(RemoveMember(0, "n2"))
    assert refusal(node.result(RemoveMember(0, "n3"))) == "precondition_failed"
    assert [add(node, f"n{number}") for number in range(4, 8)] == [Done()] * 4
    assert refusal(add(node, "n8")) == "overloaded"


def test_what_the_log_said_of_majorities_holds_whatever_was_asked_before():
    node = formed()
    node.result(CountMember("n4", "d4"))
    node.result(DropMember("n2"))
    assert node.machine.cluster.members == {"n1": "d1", "n3": "d3", "n4": "d4"}


def test_their_bytes_are_those_that_they_always_had():
    operations: list[AnyOperation] = [
        AddMember(5, "n4", "h:1"),
        RemoveMember(5, "n3"),
        CountMember("n4", "d4"),
        DropMember("n3"),
    ]
    data = encode_command(Command("", 0, 0, operations))
    assert data[19:].hex() == "94944605a26e34a3683a31934705a26e339348a26e34a264349249a26e33"
    assert decode_command(data).operations == operations
    row = ClusterRow("c", {"n1": "d1"}, 9, (), "", 3, MemberChanges(9, {"n2": "h:1"}, ("n1",)))
    assert encode_row(row).hex() == "0197a16381a26e31a264310990a003930981a26e32a3683a3191a26e31"
    assert decode_row(encode_row(row), ClusterRow) == row
