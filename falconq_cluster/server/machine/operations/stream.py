"""Event streams: numbered deliveries, which a reconnecting stream acknowledges up to a number (P20).

Rules:
- Delivery numbers rise over all streams of a consumer.
- A stream can resume on any node, with the number n of the last delivery that its client has seen. That acknowledges
  the earlier stream's messages up to n, and releases the rest. Without a number, all are released.
- An exclusive stream replaces the one before, which receives nothing from then on.
- Streams that resume one another form a *lineage*, and their nonces share a prefix. Once another client's stream has
  replaced a lineage, it can't resume. An attempt to do so still acknowledges the messages that its client has seen,
  even if they were redelivered meanwhile.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.deliver import OpenStream, StreamKind, StreamOpened
from falconq_cluster.server.machine.delivery.consumers import (
    acknowledge,
    add_in_flight,
    create_pulled,
    refusal_of_pulled,
    used,
)
from falconq_cluster.server.machine.delivery.facts import note_try
from falconq_cluster.server.machine.events import InFlightChanged, StreamReplaced
from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import CANCELLED
from falconq_cluster.server.machine.operations.leases.pull_and_settle import NONCE_BYTES
from falconq_cluster.server.machine.operations.preamble import advance, refused_early
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage, Phase
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import OWN_LINEAGE_VERSION

LINEAGE_BYTES = 8
"""First bytes of an exclusive stream's nonce, which it shares with the stream that it resumes."""


def open_stream(tx: Transaction, operation: OpenStream) -> StreamOpened | Refused:
    """Settles the messages of earlier streams; from now on, messages may be delivered to this one.

    One operation settles a bounded number; the proposer repeats it until the result says that it is done.
    """
    topic = tx.state.topics.get(operation.topic)
    if topic is None or tx.is_expired(operation.not_after_ms):
        return refused_early(tx, operation.not_after_ms, operation.topic)
    consumer = topic.consumers.get(operation.consumer)
    refusal = _refusal(tx, operation, topic, consumer)
    if refusal is not None:
        return refusal
    if consumer is None and len(operation.acked_nonce) == LINEAGE_BYTES:
        # Its consumer was deleted, which ends a stream for good.
        return StreamOpened(topic.name, operation.consumer, is_done=True, is_replaced=True)
    if consumer is None:
        consumer = create_pulled(tx, topic, operation.consumer)
    used(tx, topic, consumer)
    advance(tx, topic, consumer)
    if _is_replaced(consumer, operation):
        return _acknowledge_replaced(tx, topic, consumer, operation)
    if operation.stream is StreamKind.ALONE and consumer.stream != operation.nonce:
        consumer.stream = operation.nonce
        tx.consumer_changed(topic, consumer)
        tx.events.append(StreamReplaced(topic.name, consumer.name, operation.nonce))
    left = _unsettled(consumer, operation)
    for held in left[: tx.limits.lease_count_max]:
        if _was_seen(tx, held.row, operation):
            acknowledge(tx, topic, consumer, held)
        else:
            _release(tx, topic, consumer, held, operation)
    if left:
        advance(tx, topic, consumer)
        tx.events.append(InFlightChanged(topic.name, consumer.name))
    return StreamOpened(topic.name, consumer.name, len(left) <= tx.limits.lease_count_max)


def _was_seen(tx: Transaction, row: InFlightRow, operation: OpenStream) -> bool:
    """Whether the resuming client has seen the delivery.

    Comparing delivery numbers is not enough, because concurrent streams of a consumer share one sequence of numbers.
    The delivery must also have gone to this client's stream.
    """
    is_of_another = bool(row.nonce) and not row.nonce.startswith(operation.acked_nonce)
    if is_of_another and tx.state.cluster.version >= OWN_LINEAGE_VERSION:
        return False
    return row.number <= operation.acked_number


def _is_replaced(consumer: ConsumerState, operation: OpenStream) -> bool:
    """Whether the stream tries to resume an exclusive stream that another client's stream has replaced meanwhile."""
    if operation.stream is not StreamKind.ALONE or len(operation.acked_nonce) != LINEAGE_BYTES:
        return False
    return bool(consumer.stream) and consumer.stream[:LINEAGE_BYTES] != operation.acked_nonce


def _acknowledge_replaced(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, operation: OpenStream
) -> StreamOpened:
    """Acknowledges the messages that a replaced stream's client has seen, even if another stream has them now."""
    seen = sorted(
        (number, held.partition, held.offset)
        for held in consumer.in_flight
        for lineage, number in (held.row.stream_before or _delivered(held.row),)
        if lineage == operation.acked_nonce and 0 < number <= operation.acked_number
    )
    for _, partition, offset in seen[: tx.limits.lease_count_max]:
        held = consumer.in_flight.get(partition, offset)
        assert held is not None
        acknowledge(tx, topic, consumer, held)
    is_done = len(seen) <= tx.limits.lease_count_max
    return StreamOpened(topic.name, consumer.name, is_done, is_replaced=True)


def _refusal(
    tx: Transaction, operation: OpenStream, topic: TopicState, consumer: ConsumerState | None
) -> Refused | None:
    if len(operation.nonce) != NONCE_BYTES or operation.stream is StreamKind.NONE:
        return Refused("bad_request", f"a stream needs a kind and a nonce of {NONCE_BYTES} bytes")
    delivery_count = 0 if consumer is None else consumer.delivery_number
    if operation.acked_number > delivery_count:
        text = f"consumer {operation.consumer!r} has had {delivery_count} stream deliveries, so there is no event"
        return Refused("bad_request", f"{text} {operation.acked_number}; connect without Last-Event-ID")
    return None if consumer is not None else refusal_of_pulled(tx, topic, operation.consumer)


def _unsettled(consumer: ConsumerState, operation: OpenStream) -> list[InFlightMessage]:
    """Messages in flight of the streams that this one replaces, in the order of their numbers."""
    found = consumer.in_flight.numbered()
    if operation.stream is StreamKind.ALONE:
        return [held for held in found if held.row.nonce != operation.nonce]
    return [held for held in found if held.row.nonce == operation.acked_nonce]


def _release(
    tx: Transaction, topic: TopicState, consumer: ConsumerState, held: InFlightMessage, operation: OpenStream
) -> None:
    """Releases a message of an earlier stream, so that it is delivered again.

    If that stream was another client's, the row remembers the delivery, because that client may still reconnect and
    acknowledge it.
    """
    before = _delivered(held.row)
    # A resuming client has just reported that it has not seen the message, so the delivery need not be remembered.
    is_resumed = before[0] == operation.nonce[:LINEAGE_BYTES] or operation.stream is StreamKind.SHARED
    row = replace(held.row, number=0, stream_before=None if is_resumed else before)
    if held.phase is Phase.LEASED:
        # Not a failed delivery: redeliver immediately without counting it.
        row = replace(row, nonce=b"", until_ms=tx.elapsed_ms, is_released=tx.puts_released_first)
        if row.is_cancelled:
            row = replace(row, failed_count=held.row.try_count, reason=CANCELLED, stream_before=None)
        else:
            note_try(tx, topic, consumer.name, (held.partition, held.offset, 1), row.failed_count, None)
    add_in_flight(tx, topic, consumer, (held.partition, held.offset), row)


def _delivered(row: InFlightRow) -> tuple[bytes, int]:
    """Returns the prefix of the stream's nonce (its lineage) and the delivery's number, which is 0 without a stream."""
    return row.nonce[:LINEAGE_BYTES], row.number
