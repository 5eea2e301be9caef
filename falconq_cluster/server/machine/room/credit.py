"""Credit: what a write frees, because it settles or replaces messages.

The leader removes such messages only a moment later, so until then the counters of their topic still include them.
"""

from collections.abc import Callable, Iterable

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import record_ends
from falconq_cluster.server.machine.operations.keeping import makes_room
from falconq_cluster.server.machine.operations.retention import removes_settled
from falconq_cluster.server.machine.room.admission import TOPIC_FULL
from falconq_cluster.server.machine.room.quota_refusals import QUOTA_EXCEEDED
from falconq_cluster.server.machine.room.rule import Claim
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.storage.store import Reader

READ_BYTES_MAX = 2 * 1024 * 1024
"""Beyond this many bytes of record batches, a message counts with the average size of its batch (P12)."""
Settles = tuple[TopicState, str, Iterable[tuple[int, int, bytes]]]
"""The topic, the consumer's name and the leases that a forward acknowledges."""


def with_credit[T](tx: Transaction, settles: Settles, target: str, write: Callable[[], T]) -> T:
    """Makes a forward's write. Finding the credit reads the store, so that is done only if it does not fit without."""
    result, claim = write(), tx.claim
    if is_full(result) and target == settles[0].name:
        tx.claim = claim_of_forward(tx.state, tx.reader, tx.stored, settles, claim)
        result, tx.claim = write(), claim
    return result


def is_full(result: object) -> bool:
    return isinstance(result, Refused) and result.code in (TOPIC_FULL, QUOTA_EXCEEDED)


def claim_of_forward(
    state: State, reader: Reader, read: Callable[[bytes], bytes], settles: Settles, claim: Claim
) -> Claim:
    """Returns the claim with the number and size of the messages that the forward frees by acknowledging them.

    `read` returns the stored record batch of a key.
    """
    topic, name, leases = settles
    consumer, count, size, read_bytes = topic.consumers.get(name), 0, 0, 0
    # With a second consumer, the message may stay for as long as that one likes.
    if consumer is None or len(topic.consumers) > 1 or not (removes_settled(state, topic) or makes_room(state, topic)):
        return claim.freeing(topic.name, 0, 0)
    ends: dict[bytes, list[int]] = {}
    for partition, offset, nonce in dict.fromkeys(leases):
        held = consumer.in_flight.get(partition, offset)
        if held is None or held.row.nonce != nonce:
            continue
        level = topic.partitions[partition].levels[held.row.level]
        if level.is_trimmed(offset):
            continue
        batch = level.batch_of(reader, held.row.batch_offset, offset)
        key, number = keys.batch_key(level.prefix, batch), offset - batch.base
        if key not in ends and batch.record_count > 1 and read_bytes < READ_BYTES_MAX:
            ends[key], read_bytes = [0, *record_ends(read(key))], read_bytes + batch.size
        count += 1
        size += ends[key][number + 1] - ends[key][number] if key in ends else batch.size // batch.record_count
    return claim.freeing(topic.name, count, size)
