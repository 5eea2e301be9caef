"""Decides when an unused consumer expires. Nothing here changes the state.

Rules (P15):
- A consumer expires when it was not used for its `expire_after_ms`, by elapsed time, and none of its leases is open.
  It has no expiry unless it was given one.
- In a work queue, no consumer expires while it has unfinished jobs.
"""

from falconq_cluster.server.machine.delivery.consumers import config_of
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState


def is_unused(state: State, consumer: ConsumerState, elapsed_ms: int) -> bool:
    """Whether the consumer was not used for its `expire_after_ms`."""
    after_ms = config_of(state, consumer).expire_after_ms
    return 0 < after_ms <= elapsed_ms - consumer.used_ms and not consumer.in_flight.is_leased_at(elapsed_ms)


def is_abandoned(state: State, topic: TopicState, consumer: ConsumerState, elapsed_ms: int) -> bool:
    """Whether the consumer has expired."""
    if not is_unused(state, consumer, elapsed_ms):
        return False
    return not (topic.later.is_work_queue and has_unfinished(topic, consumer))


def has_unfinished(topic: TopicState, consumer: ConsumerState) -> bool:
    if consumer.unsettled_count or topic.delayed_count:
        return True
    for partition in topic.partitions:
        cursors = consumer.cursors.get(partition.number, [])
        for number, level in enumerate(partition.levels):
            if cursors[number].left_count(level) if number < len(cursors) else level.retained_count:
                return True
    return False
