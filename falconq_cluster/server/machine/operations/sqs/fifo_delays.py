"""When a message that was sent to a FIFO queue enters it.

The node that proposes a send may lag behind, and can't know which earlier messages are still delayed. So the machine
decides: a message waits for the queue's present delay, and in any case behind all that were sent before it.
"""

from collections.abc import Iterable

from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import FIFO_DELAYS_VERSION

FIFO_KEY_PREFIX = " sqs:"
"""The idempotency key of every send to a FIFO queue begins like this, and no native client's key can."""


def fifo_due_ms(tx: Transaction, topic: TopicState | None, idempotency_keys: Iterable[str]) -> int | None:
    """Returns the due time of the messages with these keys, 0 for at once, or None if they are no FIFO sends."""
    if topic is None or (queue := topic.sqs) is None or tx.state.cluster.version < FIFO_DELAYS_VERSION:
        return None
    if not any(key.startswith(FIFO_KEY_PREFIX) for key in idempotency_keys):
        return None
    if not queue.config.delay_ms and not (queue.held_until_ms and topic.delayed_count):
        return 0
    # Messages enter in the order of their due times, also those that are overdue.
    return max(tx.log_time_ms + max(queue.config.delay_ms, 1), queue.held_until_ms)
