"""The first steps that operations on a topic share: the early refusal, and the end of a consumer's expired leases."""

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.events import InFlightChanged
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction


def expired(tx: Transaction, not_after_ms: int) -> Refused:
    """Returns the refusal of an operation whose deadline has passed."""
    return Refused(
        "expired", f"the request's deadline {not_after_ms} passed before {tx.log_time_ms}, so nothing was done"
    )


def refused_early(tx: Transaction, not_after_ms: int, topic: str) -> Refused:
    """Returns the refusal of an operation whose deadline has passed, or whose topic is missing."""
    if tx.is_expired(not_after_ms):
        return expired(tx, not_after_ms)
    return Refused("topic_not_found", f"there is no topic {topic[:200]!r}")


def advance(tx: Transaction, topic: TopicState, consumer: ConsumerState) -> None:
    """Ends the consumer's expired leases, and announces messages that became ready."""
    if consumer.in_flight.advance(tx.elapsed_ms):
        tx.events.append(InFlightChanged(topic.name, consumer.name))
