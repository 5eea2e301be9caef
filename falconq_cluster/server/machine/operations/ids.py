"""Makes this shard's future message ids higher than those that another shard has issued for the same topics (P14)."""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.cluster import RaiseIds
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.operations.preamble import expired
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import RESTORED_ENDS_VERSION

RAISED_INDEX_MAX = 9 * 10**12
"""The log index in message ids can be raised to at most this. An SQS sequence number has 13 digits for that index, so
10^12 further entries still fit."""


def raise_ids(tx: Transaction, operation: RaiseIds) -> Done | Refused:
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    if operation.id_index > RAISED_INDEX_MAX:
        return Refused("precondition_failed", f"ids can't be raised to {operation.id_index}, beyond {RAISED_INDEX_MAX}")
    if operation.id_index > tx.id_index:
        tx.id_index = operation.id_index
        tx.state.imports = replace(tx.state.imports, id_shift=tx.id_index - tx.index)
        tx.put(keys.IMPORTS, tx.state.imports)
    if tx.state.cluster.version >= RESTORED_ENDS_VERSION:
        _note_ends(tx)
    return Done()


def _note_ends(tx: Transaction) -> None:
    """Notes where each log ends, so that its stream can refuse an offset from the lost messages beyond that.

    This entry forms the cluster, so no request waits while it rewrites the row of every log.
    """
    for name in sorted(tx.state.topics):
        topic = tx.state.topics[name]
        if not topic.later.is_work_queue:
            topic.restored_index = tx.id_index
            topic.restored_ends = tuple(each.next_offset for each in topic.partitions)
            tx.topic_changed(topic)
