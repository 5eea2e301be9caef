"""What a pull does differently for the consumer of an SQS queue.

As on Amazon, a message that was received too often moves to the dead-letter queue only when a pull would deliver it
again. Until then its receipt still deletes it, and a changed redrive policy applies to it.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.deliver import DEAD_PER_ENTRY_MAX, Leased, LeasedRange
from falconq_cluster.server.machine.delivery.consumers import add_in_flight
from falconq_cluster.server.machine.delivery.failures import count_failures
from falconq_cluster.server.machine.delivery.queue import Taken
from falconq_cluster.server.machine.delivery.repeated_pulls import remember
from falconq_cluster.server.machine.delivery.retries import recall, unsettled
from falconq_cluster.server.machine.events import InFlightChanged, LeftUndone
from falconq_cluster.server.machine.format.consumer_rows import AttemptRow
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import (
    TOO_OFTEN,
    DeadLettering,
    dead_letter_queue,
)
from falconq_cluster.server.machine.operations.dedupe import KEY_REUSED
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction

_CHANGED = "The receiveRequestAttemptId is not valid anymore since the receive call is not retryable."


def dead_letter_exhausted(tx: Transaction, topic: TopicState, consumer: ConsumerState, taken: Taken) -> bool:
    """Removes from `taken` the messages that were received too often. Returns whether any has left the queue.

    An entry moves only a few of them itself (P12). The others are marked dead, and the leader moves them next.
    """
    if topic.sqs is None or not taken.returned or dead_letter_queue(tx.state, topic, consumer) is None:
        return False
    dead_lettering, has_moved = DeadLettering(tx, topic, consumer), False
    for position, row in list(taken.returned.items()):
        failed_count = row.failed_count + (1 if row.nonce else 0)
        if failed_count < topic.sqs.config.receives_max:
            continue
        del taken.returned[position]
        count_failures(tx, topic, consumer, 1 if row.nonce else 0)
        taken.ranges = [found for found in taken.ranges if (found.partition, found.offset) != position]
        dead = replace(row, nonce=b"", until_ms=tx.elapsed_ms, failed_count=failed_count, reason=TOO_OFTEN, number=0)
        add_in_flight(tx, topic, consumer, position, dead)
        held = consumer.in_flight.get(*position)
        if held is not None and tx.limits.move_count_max - tx.move_count_left < DEAD_PER_ENTRY_MAX:
            has_moved |= dead_lettering.take(held, is_first_free=True)
    dead_lettering.close()
    if consumer.in_flight.first_dead() is not None:
        tx.events.append(LeftUndone(((topic.name, consumer.name),), ()))
    return has_moved


def receive_again(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, attempt: AttemptRow, lease_ms: int
) -> Leased | Refused | None:
    """Returns the same messages for a retried receive (an attempt), and hides them for another `lease_ms`.

    It is refused if one of the messages has changed. Returns None if the attempt received no messages.
    """
    messages: list[InFlightMessage] = []
    ranges = []
    for found, counts in zip(attempt.ranges, attempt.counts, strict=False):
        for offset in range(found.offset, found.offset + found.count):
            held = unsettled(tx.key_store.rows, topic, consumer, found.partition, offset)
            if held is None or not held.row.nonce or held.row.received is None:
                return Refused(KEY_REUSED, _CHANGED)
            is_trimmed = topic.partitions[found.partition].levels[found.level].is_trimmed(offset)
            if is_trimmed or (held.row.until_ms, held.row.acquired_count) != (attempt.leased_until_ms, counts[1]):
                return Refused(KEY_REUSED, _CHANGED)
            messages.append(held)
        ranges.append(LeasedRange(found, *counts, messages[-1].row.first_ms))
    if not messages:
        return None
    until_ms = tx.elapsed_ms + lease_ms
    for each in messages:
        # The message may be in memory already: before cluster version 10, `recall` loads all stored messages of a FIFO
        # group at once.
        held = consumer.in_flight.get(each.partition, each.offset) or recall(tx, topic, consumer, each)
        add_in_flight(tx, topic, consumer, (held.partition, held.offset), replace(held.row, until_ms=until_ms))
    remember(tx, topic, consumer, (attempt.attempt, ""), Taken(attempt.ranges), attempt.counts, until_ms)
    tx.events.append(InFlightChanged(topic.name, consumer.name))
    return Leased(topic.name, consumer.name, ranges, messages[0].row.nonce, tx.log_time_ms + lease_ms)
