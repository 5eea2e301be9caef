"""Builds lease pulls and settlements for the tests of the machine."""

from falconq_cluster.server.machine.commands.codec import Result
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, LeaseSettled, Settle, SettleItem
from falconq_cluster.server.machine.commands.deliver import SettleKind as Kind
from tests.unit.server.machine.helpers import Node

Item = tuple[int, int]


def lease_pull(
    count: int = 10,
    *,
    lease_ms: int = 1000,
    level_min: int = 0,
    nonce: bytes = bytes(16),
    in_flight_max: int = 100,
    bytes_max: int = 1 << 20,
    consumer: str = "c",
    auto_commit: bool = False,
) -> LeasePull:
    return LeasePull(0, "t", consumer, count, bytes_max, lease_ms, level_min, nonce, in_flight_max, auto_commit)


def places(result: Result) -> list[Item]:
    assert isinstance(result, Leased), result
    return [
        (found.messages.partition, found.messages.offset + place)
        for found in result.ranges
        for place in range(found.messages.count)
    ]


def settle(node: Node, kind: Kind, *wanted: Item, nonce: bytes = bytes(16), ms: int = 0, priority: int = -1) -> int:
    """How many items took effect."""
    result = node.result(Settle(0, "t", "c", [SettleItem(kind, *place, nonce, ms, priority) for place in wanted]))
    assert isinstance(result, LeaseSettled)
    assert result.ok_count + len(result.failed) == len(wanted)
    return result.ok_count
