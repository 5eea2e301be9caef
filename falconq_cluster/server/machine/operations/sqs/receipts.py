"""Deletes received messages of an SQS queue, or changes how long they stay hidden.

A FIFO queue accepts only the receipt of a running lease, as native settlements do. A standard queue accepts the receipt
of any earlier receive, because Amazon does and slow workers depend on it (P14).
"""

from collections.abc import Sequence

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER, LeaseSettled
from falconq_cluster.server.machine.commands.sqs import (
    DELETE,
    EXPIRED_RECEIPT,
    FOREIGN_RECEIPT,
    HIDDEN_TOO_LONG,
    MESSAGE_GONE,
    Receipt,
)
from falconq_cluster.server.machine.delivery.consumers import acknowledge, add_in_flight, drop_if_trimmed, used
from falconq_cluster.server.machine.delivery.retries import recall, store_idle, unsettled
from falconq_cluster.server.machine.events import InFlightChanged
from falconq_cluster.server.machine.operations.preamble import advance
from falconq_cluster.server.machine.state.leases_in_flight import Phase
from falconq_cluster.server.machine.state.sqs_queues import is_fifo
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import LEASE_MS_MAX
from falconq_cluster.server.machine.transaction import Transaction

_SECOND_MS = 1000
GONE = MESSAGE_GONE, "Message does not exist or is not available for visibility timeout change."
_TOO_LONG = f"Total VisibilityTimeout for the message is beyond the limit [{LEASE_MS_MAX // _SECOND_MS} seconds]"


def settle_receipts(tx: Transaction, topic: TopicState, receipts: Sequence[Receipt]) -> LeaseSettled | Refused:
    """Applies each receipt by itself, in order. The result lists those that failed."""
    if len(receipts) > tx.limits.lease_count_max:
        return Refused("bad_request", f"at most {tx.limits.lease_count_max} receipts can be settled at a time")
    consumer = topic.consumers[SQS_CONSUMER]
    used(tx, topic, consumer)
    advance(tx, topic, consumer)
    failed = []
    for index, receipt in enumerate(receipts):
        if (failure := _settle(tx, topic, consumer, receipt)) is not None:
            failed.append((index, *failure))
    store_idle(tx, topic, consumer)
    return LeaseSettled(len(receipts) - len(failed), failed)


def _settle(tx: Transaction, topic: TopicState, consumer: ConsumerState, receipt: Receipt) -> tuple[str, str] | None:
    """Returns the reason and the explanation if the receipt fails."""
    if receipt.topic_number != topic.receipt_number:
        return FOREIGN_RECEIPT, "The receipt handle is not valid for this queue."
    held = unsettled(tx.key_store.rows, topic, consumer, receipt.partition, receipt.offset)
    if held is not None and not (held.is_stored and is_fifo(topic.name)):
        held = recall(tx, topic, consumer, held)
    if (
        held is None
        or not held.row.acquired_count
        or (not held.is_stored and drop_if_trimmed(tx, topic, consumer, held))
    ):
        return None if receipt.visibility_ms == DELETE else GONE
    row = held.row
    if is_fifo(topic.name) and (held.phase is not Phase.LEASED or row.nonce != receipt.nonce):
        return EXPIRED_RECEIPT, "The receipt handle has expired."
    if receipt.visibility_ms == DELETE:
        acknowledge(tx, topic, consumer, held)
        return None
    if held.phase is Phase.DEAD:
        return GONE
    hidden_ms = 0 if row.received is None else (tx.elapsed_ms - row.received[1]) // _SECOND_MS * _SECOND_MS
    if receipt.visibility_ms < 0 or (receipt.visibility_ms and hidden_ms + receipt.visibility_ms > LEASE_MS_MAX):
        return HIDDEN_TOO_LONG, _TOO_LONG
    changed = replace(row, until_ms=tx.elapsed_ms + receipt.visibility_ms, is_released=False)
    if not row.nonce:
        # This receive was already counted as a failure when it was released. Undo that, because the end of the new
        # lease will count it again.
        changed = replace(changed, nonce=receipt.nonce, failed_count=max(row.failed_count - 1, 0))
    add_in_flight(tx, topic, consumer, (held.partition, held.offset), changed)
    tx.events.append(InFlightChanged(topic.name, consumer.name))
    return None
