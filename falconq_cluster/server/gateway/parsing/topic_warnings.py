"""Warns about changes to a topic's settings that are valid, but probably not what the user intended."""

from falconq_cluster.server.broker.api.topics import TopicBefore, TopicInfo, TopicRequest
from falconq_cluster.server.machine.stored_settings import REJECT


def warnings_of(request: TopicRequest, before: TopicBefore, after: TopicInfo) -> list[str]:
    """Returns the warnings about a change. `after` is the topic with the change applied."""
    config, default_priority, warnings = after.config, after.later.default_priority, []
    is_size_named = request.given.retention is not None and (config.retention.bytes or config.retention.messages)
    if after.is_dead_letters and is_size_named and config.overflow == REJECT:
        warnings.append(
            "This size does not limit the dead letters, which count toward the limits of the topic that they came "
            "from. To drop the oldest ones instead, set 'overflow' to drop-oldest."
        )
    if before.has_ordered_consumer and config.levels.index(default_priority or config.levels[0]) > before.default_level:
        warnings.append(
            "Messages without a priority now overtake those that were published before, even with the same key of an "
            "ordered consumer. To keep their order, raise 'defaultPriority' only while none of them waits."
        )
    if 0 < before.ordered_partitions < config.partitions:
        warnings.append(
            "Some keys now go to a new partition, so their next messages may overtake the ones that still wait for a "
            "consumer with the ordering 'partition'. The ordering 'key' keeps each key's order."
        )
    return warnings
