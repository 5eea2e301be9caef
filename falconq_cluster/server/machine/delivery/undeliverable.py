"""Undeliverable messages: those that have expired, or were trimmed or cancelled, gaps, and keys without rate.

They stay where they are until they come first in a queue: a cursor's level, a priority's retries, or a ring of keys.
Whoever finds them there skips them, and pays with the steps of `Transaction.skips`.

Rules (P12):
- Skipping takes nothing from a pull's `max`. When the steps run out, the pull leaves that queue and serves the others.
- A key spends only a share of the steps in one turn, and then goes to the end of its ring.
- The leader's Expire skips the rest, and also what no pull has met yet (machine/delivery/skipping.py).
- Before cluster version 10, a dropped retry counts as a delivery, and a pull ends when its steps run out.
"""

from falconq_cluster.server.machine.delivery.consumers import drop_if_expired, drop_if_trimmed
from falconq_cluster.server.machine.delivery.retries import StoredKey, recall
from falconq_cluster.server.machine.format.keys import KEY_HASH_BYTES
from falconq_cluster.server.machine.state.key_holders import is_ranked
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction

ROW_STEPS = 4
"""What writing one row costs from the budget for skipping, in which skipping one record batch costs 1.

For example, a key's row is written even if its turn delivers nothing.
"""
DROP_STEPS = 5
PULL_STEPS_MIN = 16
"""Each pull may spend at least this much on skipping undeliverable messages, even if the entry's budget is used up."""
TURN_SHARE = 8
"""One key's turn may use 1/TURN_SHARE of the entry's remaining budget for skipping undeliverable messages."""


def is_gone(topic: TopicState, held: InFlightMessage, log_time_ms: int) -> bool:
    """Whether a message that waits for redelivery has expired, or was trimmed."""
    level = topic.partitions[held.partition].levels[held.row.level]
    return 0 < held.row.expires_ms <= log_time_ms or level.is_trimmed(held.offset)


def drop_gone(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage, steps_end: int = 0
) -> None:
    """Drops a retry that has expired or was trimmed, together with such retries that follow it in its ordered key."""
    held = recall(tx, topic, consumer, held)
    key = held.row.order_key[:KEY_HASH_BYTES]
    if consumer.retries and is_ranked(held.row.order_key) and len(consumer.in_flight.holders.of(key)) == 1:
        stored = StoredKey(tx, topic, consumer, key)
        while tx.skips.steps_left > steps_end and (each := stored.first()) and is_gone(topic, each, tx.log_time_ms):
            drop_one(tx, topic, consumer, stored.recall(each))
        stored.close()
    drop_one(tx, topic, consumer, held)


def drop_one(tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage) -> None:
    """Drops a message in memory that has expired or was trimmed, and charges the budget for skipping."""
    if not drop_if_trimmed(tx, topic, consumer, held):
        drop_if_expired(tx, topic, consumer, held)
    if tx.skips_apart:
        tx.skips.steps_left -= DROP_STEPS
