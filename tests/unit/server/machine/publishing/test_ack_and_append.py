"""Messages that are acknowledged together with what came of them: both, or neither."""

import pytest

from falconq_cluster.server.machine.commands.append import Appended, AppendMany, DedupeId, Duplicate, Part
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import Command, Result, decode_command, encode_command
from falconq_cluster.server.machine.commands.consumers import Seek, Start, StartKind
from falconq_cluster.server.machine.commands.deliver import AckAndAppend
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.operations.dedupe import DIGEST_BYTES
from tests.unit.server.machine.helpers import Node, node_at_once
from tests.unit.server.machine.leasing import lease_pull, places

KEY = DedupeId(" of leases", digest=bytes(DIGEST_BYTES))
NONCE = bytes(16)


def forward(node: Node, *offsets: int, nonce: bytes = NONCE, level: int = 0, key: DedupeId | None = KEY) -> Result:
    append = AppendMany(0, "results", [Part(0, level, 1, pack_record(b'"r"'))], True, dedupe_id=key)
    return node.result(AckAndAppend(0, "t", "c", [(0, offset, nonce) for offset in offsets], append))


def results(node: Node) -> int:
    return len(node.views.peek("results", partition=None, offset=0, count=10))


@pytest.fixture
def node() -> Node:
    """With two messages that are leased for a second."""
    node = node_at_once()
    node.publish("1", "2")
    assert places(node.result(lease_pull())) == [(0, 0), (0, 1)]
    return node


def test_both_happen_once_and_a_repeat_gets_the_first_result(node: Node) -> None:
    first = forward(node, 0, 1)
    assert isinstance(first, Appended)
    for _ in range(2):
        again = forward(node, 0, 1)
        assert isinstance(again, Duplicate)
        assert again.first == first
        node.now_ms += 10_000
    assert places(node.result(lease_pull())) == []
    assert results(node) == 1


@pytest.mark.parametrize("key", [KEY, DedupeId(KEY.name, digest=b"d" * DIGEST_BYTES)], ids=["same", "other"])
def test_what_comes_of_a_second_delivery_is_stored_too(node: Node, key: DedupeId) -> None:
    """An event stream goes on after its consumer was moved back, and its leases have the same ids."""
    assert isinstance(forward(node, 0, 1), Appended)
    node.result(Seek(0, "t", "c", Start(StartKind.EARLIEST)))
    assert places(node.result(lease_pull())) == [(0, 0), (0, 1)]
    second = forward(node, 0, 1, key=key)
    assert isinstance(second, Appended)
    assert results(node) == 2
    again = forward(node, 0, 1, key=key)
    assert isinstance(again, Duplicate)
    assert again.first == second


def test_one_lost_lease_keeps_everything_as_it_was(node: Node) -> None:
    lost = [forward(node, 0, 2), forward(node, 0, nonce=b"x" * 16)]
    node.now_ms += 1_001
    lost.append(forward(node, 0))
    assert [answer.code for answer in lost if isinstance(answer, Refused)] == ["lease_lost"] * 3
    assert results(node) == 0
    assert places(node.result(lease_pull())) == [(0, 0), (0, 1)]


def test_a_result_that_is_refused_leaves_the_leases(node: Node) -> None:
    refused = forward(node, 0, 1, level=9)
    assert isinstance(refused, Refused)
    assert refused.code == "unknown_priority"
    assert isinstance(forward(node, 0, 1), Appended)


def test_it_needs_a_key_and_leases(node: Node) -> None:
    for answer in (forward(node, 0, key=None), forward(node)):
        assert isinstance(answer, Refused)
        assert answer.code == "bad_request"


FORWARDED = Command(
    "n1",
    5,
    6,
    [AckAndAppend(1000, "t", "c", [(1, 2, b"n")], AppendMany(0, "r", [Part(0, 1, 1, b"r")], True, (), DedupeId("k")))],
)
FORWARDED_COMMAND = (
    "010200050000000000000006000000000000006e31919620cd03e8a174a16391930102c4016e981e00a1729198"
    "000101c4017200000000c39093a16b00c40000"
)


def test_an_acknowledgement_with_results_has_its_golden_bytes_and_is_read_back():
    assert encode_command(FORWARDED).hex() == FORWARDED_COMMAND
    assert decode_command(bytes.fromhex(FORWARDED_COMMAND)) == FORWARDED
