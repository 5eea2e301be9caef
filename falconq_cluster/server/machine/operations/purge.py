"""Purging: an operator removes all messages of a topic, finished or not. Retention erases them later (P12)."""

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.topics import Purge, Purged, PurgeWithDelayed
from falconq_cluster.server.machine.events import TopicPurged
from falconq_cluster.server.machine.operations.consumers import refusal_of_deletion
from falconq_cluster.server.machine.operations.delayed.waiting import purge_delayed
from falconq_cluster.server.machine.operations.preamble import expired
from falconq_cluster.server.machine.operations.retention import forget_tombstones
from falconq_cluster.server.machine.state.history import note_purge
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import HISTORY_VERSION


def purge(tx: Transaction, operation: Purge) -> Purged | Refused:
    """Removes all messages of the topic at once, at the cost of one row for each partition."""
    topic = tx.state.topics.get(operation.topic)
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    if topic is None:
        return Refused("topic_not_found", f"there is no topic {operation.topic[:200]!r}")
    count, size = topic.retained_count, topic.retained_bytes
    if isinstance(operation, PurgeWithDelayed) and topic.delayed_count:
        if refusal := refusal_of_deletion(tx):
            return refusal
        count, size = count + topic.delayed_count, size + topic.delayed_bytes
        purge_delayed(tx, topic)
    for partition in topic.partitions:
        if any(level.retained_count for level in partition.levels):
            if tx.state.cluster.version >= HISTORY_VERSION:
                note_purge(partition, tx.log_time_ms)
            for level in partition.levels:
                level.purge(partition.next_offset)
            tx.partition_changed(topic, partition)
    topic.retained_count = topic.retained_bytes = 0
    if topic.outcomes.message_count and tx.keeps_facts:
        topic.purged_ms = tx.log_time_ms
        tx.topic_changed(topic)
    forget_tombstones(tx, topic, topic.tombstone_count)
    tx.state.watch(topic)
    if count:
        tx.events.append(TopicPurged(topic.name, count, size))
    return Purged(count)
