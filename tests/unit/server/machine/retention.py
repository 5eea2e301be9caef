"""Builds topics with a retention, and reads what it has kept."""

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import Result
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull
from falconq_cluster.server.machine.commands.topics import SetTopic, TopicSet
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, Retention, TopicSettings
from tests.unit.server.machine.helpers import Node
from tests.unit.server.machine.scans import is_due, trim_now


def topic(
    node: Node,
    retention: Retention,
    overflow: str = DROP_OLDEST,
    *,
    partitions: int = 1,
    levels: tuple[str, ...] = ("low", "high"),
) -> None:
    given = TopicSettings(partitions, levels, retention=retention, overflow=overflow)
    assert isinstance(node.result(SetTopic(0, "t", 0, is_change=False, given=given)), TopicSet)


def trim(node: Node) -> int:
    """How many commands it takes until nothing is due."""
    count = 0
    while is_due(node.machine, "t", node.now_ms):
        node.command(trim_now(node.machine, ["t"], node.now_ms))
        count += 1
        assert count < 10_000
    return count


def kept(node: Node, partition: int | None = None) -> list[str]:
    found = node.views.peek("t", partition=partition, offset=0, count=100_000, bytes_max=1 << 40)
    return [message.message.decode() for message in found]


def stored(node: Node) -> list[int]:
    """Base offsets of the batches that are in the store."""
    return sorted(keys.read_batch_key(key).base for key in node.store.scan_keys(keys.BATCH, b"\x21"))


def refused(result: Result) -> str:
    assert isinstance(result, Refused), result
    return result.code


def lease(node: Node, count: int, nonce: int = 1) -> list[int]:
    operation = LeasePull(0, "t", "c", count, 1 << 20, 30_000, 0, nonce.to_bytes(16, "big"), 0)
    (result,) = node.command(operation).results
    assert isinstance(result, Leased)
    found = [leased.messages for leased in result.ranges]
    return [offset for each in found for offset in range(each.offset, each.offset + each.count)]
