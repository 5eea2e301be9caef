"""A consumer that reads a partition again passes its retries, so that it gets a retried message only once (P35).

Rules:
- A consumer that starts before the partition's whole history passes all retries that exist by then, because it gets
  each of their originals.
- After any other seek, it passes the retries that it had finished. It gets the others, because their originals may be
  gone, or lie before the new position.
"""

from collections.abc import Sequence

from falconq_cluster.server.machine.state.levels import PartitionState
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction


def has_retries(partition: PartitionState) -> bool:
    """Whether the partition may still store a retry."""
    return partition.history is not None and partition.history.retried_to > partition.first_offset


def pass_retries(
    tx: Transaction,
    topic: TopicState,
    consumer: ConsumerState,
    finished: dict[int, Sequence[int]] | None = None,
) -> None:
    """Decides which retries a consumer passes, once it has been placed.

    For a seek, `finished` has an offset for each level of each partition with retries. The consumer had finished or
    passed all retries below it.
    """
    for partition in filter(has_retries, topic.partitions):
        assert partition.history is not None
        retried_to = partition.history.retried_to
        gets_originals = _gets_whole_history(topic, consumer, partition)
        for level, cursor in enumerate(consumer.cursors_of(partition)):
            if gets_originals:
                cursor.retries_passed_to = retried_to
            elif finished is not None:
                cursor.retries_passed_to = min(finished[partition.number][level], retried_to)
        tx.cursors_changed(topic, consumer, partition.number)


def _gets_whole_history(topic: TopicState, consumer: ConsumerState, partition: PartitionState) -> bool:
    """Whether the consumer will receive every message that was ever published to the partition.

    An original may have expired, which a retry never does. And the caller of a job with a kept outcome waits for its
    retry, and not for the original.
    """
    if topic.has_expiring or topic.outcomes.message_count:
        return False
    has_gaps = any(level.gap_count for level in partition.levels)
    return not has_gaps and not any(cursor.delivered_count for cursor in consumer.cursors_of(partition))
