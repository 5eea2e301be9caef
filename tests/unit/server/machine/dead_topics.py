"""A topic whose messages die, and a look at its dead letters."""

import json
from typing import Any

from falconq_cluster.server.machine.commands.append import Append, Appended
from falconq_cluster.server.machine.commands.consumers import Expire
from falconq_cluster.server.machine.commands.deliver import (
    Leased,
    LeasePull,
    LeaseSettled,
    Settle,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import TopicConfig
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.machine.views.reading import DeliveredMessage
from tests.unit.server.machine.helpers import Node
from tests.unsettled import all_unsettled

NONCE = bytes(16)
LEVELS = ("low", "mid", "high")


def node_with(
    topic: str = "t", limits: MachineLimits | None = None, *, version: int = LATEST_VERSION, **settings: Any
) -> Node:
    node = Node(limits or MachineLimits(), version=version)
    node.add_topic(topic, TopicConfig(levels=LEVELS, **settings))
    return node


def lease(node: Node, count: int = 10, *, consumer: str = "c", topic: str = "t") -> list[tuple[int, int]]:
    result = node.result(LeasePull(0, topic, consumer, count, 1 << 22, 1000, 0, NONCE, 0))
    assert isinstance(result, Leased)
    found = [each.messages for each in result.ranges]
    return [(r.partition, r.offset + n) for r in found for n in range(r.count)]


def settle(
    node: Node, kind: SettleKind, *offsets: int, reason: str = "", consumer: str = "c", topic: str = "t"
) -> LeaseSettled:
    items = [SettleItem(kind, 0, offset, NONCE, reason=reason) for offset in offsets]
    result = node.result(Settle(0, topic, consumer, items))
    assert isinstance(result, LeaseSettled)
    return result


def stored(node: Node, topic: str = "t.dead") -> list[DeliveredMessage]:
    return node.views.peek(topic, partition=None, offset=0, count=1000, bytes_max=1 << 30)


def marks(message: DeliveredMessage) -> dict[str, str]:
    headers: dict[str, str] = json.loads(message.headers or b"{}")
    return headers


def put(node: Node, message: bytes, *, level: int = 0, key: str | None = None, headers: bytes | None = None) -> None:
    record = pack_record(message, key, headers)
    assert isinstance(node.result(Append(0, "t", 0, level, 1, record, may_create=False)), Appended)


def in_hand(node: Node) -> int:
    """Returns the number of delivered messages that are not settled, whether they are leased or wait for a retry."""
    topics = node.machine.state.topics.values()
    return sum(len(all_unsettled(node.views, topic.name, name)) for topic in topics for name in topic.consumers)


def dead_lettered(count: int, limits: MachineLimits | None = None) -> Node:
    node = node_with(limits=limits)
    for n in range(count):
        put(node, str(n).encode(), level=n % 3, key="k", headers=b'{"h":"v"}' if n % 2 else None)
    while lease(node, 200):
        places = [held.offset for held in node.machine.state.topics["t"].consumers["c"].in_flight if held.row.nonce]
        settle(node, SettleKind.REJECT, *sorted(places))
    while node.machine.state.topics["t"].consumers["c"].in_flight.first_dead() is not None:
        node.command(Expire([("t", "c")], []))
    return node
