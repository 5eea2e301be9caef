"""Views of a consumer's key queues: what they could deliver, and which keys have the largest backlog.

A view reads a bounded number of rows, however many keys wait.
"""

from __future__ import annotations

from falconq_cluster.machine.commands.consumers import Ordering
from falconq_cluster.machine.delivery.key_queues import NO_KEY, KeyQueues
from falconq_cluster.machine.format.rows import KeyIndex
from falconq_cluster.machine.state.key_store import KeyStore
from falconq_cluster.machine.state.state import ConsumerState, TopicState
from falconq_cluster.storage.store import Reader


def deliverable_count(
    reader: Reader, topic: TopicState, consumer: ConsumerState, index: KeyIndex, level_min: int
) -> int:
    """Returns at least the number of new messages that the keys could deliver now; 0 if all keys are full."""
    key_count = sum(ring.count for ring in index.rings[level_min:])
    if index.ordering is Ordering.NONE:
        count = key_count * (index.in_flight_max or index.count)
    else:
        count = key_count * consumer.messages_per_key
    if index.ordering is Ordering.KEY and key_count:
        unordered = KeyQueues(KeyStore(reader), topic, consumer, index).entry(NO_KEY)
        count += sum(queue.count for queue in unordered.queues if queue.next_key and queue.level >= level_min)
    for partition in topic.partitions:
        levels = zip(partition.levels[level_min:], consumer.cursors_of(partition)[level_min:], strict=True)
        count += sum(cursor.unindexed_count(level) for level, cursor in levels)
    return count
