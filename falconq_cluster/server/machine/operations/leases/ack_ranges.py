"""Acknowledges ranges of messages. Those that share one stored lease (a lease run) cost as much as a single one.

Rules:
- Result and state are those of a `Settle` that acknowledges each message.
"""

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.deliver import (
    AckRanges,
    LeaseRange,
    LeaseSettled,
    Settle,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.delivery.consumers import acknowledge_members
from falconq_cluster.server.machine.events import InFlightChanged
from falconq_cluster.server.machine.operations.leases.pull_and_settle import settle
from falconq_cluster.server.machine.operations.preamble import refused_early
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction


def ack_ranges(tx: Transaction, operation: AckRanges) -> LeaseSettled | Refused:
    """Acknowledges messages that share a stored lease (a lease run) in bulk, and passes all others to `settle`."""
    topic = tx.state.topics.get(operation.topic)
    if topic is None or tx.is_expired(operation.not_after_ms):
        return refused_early(tx, operation.not_after_ms, operation.topic)
    if operation.count > tx.limits.lease_count_max:
        return Refused("bad_request", f"at most {tx.limits.lease_count_max} leases can be settled at a time")
    others = _ack_members(tx, topic, operation)
    if len(others) < operation.count:
        tx.events.append(InFlightChanged(topic.name, operation.consumer))
    result = settle(tx, Settle(operation.not_after_ms, topic.name, operation.consumer, [item for _, item in others]))
    assert isinstance(result, LeaseSettled), "what refuses a settlement as a whole was checked"
    failed = [(others[number][0], code, detail) for number, code, detail in result.failed]
    return LeaseSettled(operation.count - len(failed), failed)


def _ack_members(tx: Transaction, topic: TopicState, operation: AckRanges) -> list[tuple[int, SettleItem]]:
    """Acknowledges the messages that are in lease runs, and returns the others with their indexes in the request."""
    consumer = topic.consumers.get(operation.consumer)
    if consumer is None:
        return list(enumerate(operation.one_by_one().items))
    others: list[tuple[int, SettleItem]] = []
    position = 0
    for wanted in operation.ranges:
        offset, end = wanted.offset, wanted.offset + wanted.count
        while offset < end:
            rest = LeaseRange(wanted.partition, offset, end - offset, wanted.nonce)
            if not (count := acknowledge_members(tx, topic, consumer, rest)):
                others.append((position, SettleItem(SettleKind.ACK, wanted.partition, offset, wanted.nonce)))
                count = 1
            offset += count
            position += count
    return others
