"""Work queues: topics that remove finished jobs at once, and drop no unfinished one.

Rules (P15):
- "Work queue" is short for `retention.acked` with the overflow `reject`. The stored flag follows those two settings.
- A new retention replaces all limits, as on any topic. One that has only sizes keeps `acked`.
- A pull creates only its first consumer (delivery/consumers.py), and no consumer expires while it has unfinished jobs.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import (
    NEW_TOPIC,
    REJECT,
    Retention,
    TopicConfig,
    TopicSettings,
    dead_letter_topic,
)


def for_work_queue(given: TopicSettings) -> TopicSettings:
    """Returns a request's settings, adjusted for a topic that is currently a work queue."""
    if given.retention is None or given.overflow not in (None, REJECT):
        return given
    return replace(given, retention=changed_retention(given.retention))


def changed_retention(given: Retention) -> Retention:
    """Returns a work queue's new retention. It keeps `acked`, unless an age limit says how long finished jobs stay."""
    return replace(given, acked=True) if (given.bytes or given.messages) and not given.ms else given


def retention_of_log(retention: Retention) -> Retention:
    """Returns the retention of a work queue that is to keep its finished jobs, which then have an age limit."""
    return replace(retention, ms=retention.ms or NEW_TOPIC.retention.ms, acked=False)


def suits_work_queue(config: TopicConfig) -> bool:
    return config.retention.acked and config.overflow == REJECT


def dead_letters_of(state: State, topic: TopicState) -> TopicState | None:
    """Returns the topic's dead-letter topic, if that exists."""
    found = None if topic.is_dead_letters else state.topics.get(dead_letter_topic(topic.name, topic.config))
    return found if found is not None and found.is_dead_letters else None
