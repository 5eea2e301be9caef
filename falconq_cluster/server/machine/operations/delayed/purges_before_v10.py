"""Repairs topics that a release before 0.4.0 has placed in another shard after a purge of their delayed messages.

A purge leaves a mark (`purged_to`), below which the keys of delayed messages count as purged. It is valid only in the
shard that made it, but such a topic kept it. Messages that were delayed later could then count as purged, and lose the
keys that make them due. Their records are still stored, so the repair writes those keys again.
"""

from falconq_cluster.server.machine.events import DelayedAdded
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DelayedRow, TopicRow
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import PURGE_REPAIR_VERSION


def has_foreign_mark(tx: Transaction, topic: TopicRow | TopicState) -> bool:
    """Whether the topic's `purged_to` stems from another shard: it has another topic's number, or a future id."""
    if not topic.purged_to or tx.state.cluster.version < PURGE_REPAIR_VERSION:
        return False
    first, beyond = (keys.delayed_from(topic.number, index, 0) for index in (0, tx.id_index + 1))
    return not first <= topic.purged_to < beyond


def repair_all(tx: Transaction) -> None:
    """Repairs the damaged topics of a shard whose version has just risen."""
    for topic in tx.state.topics.values():
        if has_foreign_mark(tx, topic):
            repair_delayed(tx, topic)
            tx.put(keys.topic_key(topic.name), topic.row())


def repair_delayed(tx: Transaction, topic: TopicState) -> None:
    """Clears the topic's `purged_to` and writes missing due keys, so that all stored delayed messages are released.

    The caller stores the topic's row.
    """
    topic.purged_to, topic.delayed_count, topic.delayed_bytes = b"", 0, 0
    written = dict(tx.changes)
    for key, value in tx.reader.scan(*keys.topic_range(keys.DELAYED, topic.number)):
        waiting, size = keys.read_delayed_key(key), len(decode_row(value, DelayedRow).records)
        topic.delayed_count += waiting.record_count
        topic.delayed_bytes += size
        if (due_key := keys.due_key(waiting)) not in written and tx.reader.get(due_key) is None:
            tx.changes.append((due_key, keys.due_value(topic.name, size)))
            if tx.state.delays.added(waiting.record_count, due_key):
                tx.events.append(DelayedAdded())
