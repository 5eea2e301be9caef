"""What a topic keeps: a message stays until every consumer has finished (settled) it. Nothing here changes the state.

Rules (P15):
- With the overflow `reject`, which is the default, the limits of age and size remove only finished messages. A topic
  without consumers has none, and a topic that is full of unfinished messages refuses publishes (room/admission.py).
- With `retention.acked`, finished messages go at once. Any other topic is a *log*, which keeps them until they reach
  its age limit, or until it is *crowded*, which means that it has used three quarters of a limit of size.
- The leader also has finished messages removed *early*, with `NeedRoom`, when the disks are getting full or
  after their topic has refused a write. Only a log whose retention is forever keeps them even then.
"""

from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import REJECT, Retention
from falconq_cluster.server.machine.versions import KEPT_MESSAGES_VERSION

_FOREVER = Retention()


def keeps_unfinished(state: State, topic: TopicState) -> bool:
    """Whether the topic's limits remove only messages that every consumer has finished."""
    return topic.config.overflow == REJECT and state.cluster.version >= KEPT_MESSAGES_VERSION


def may_free_early(state: State, topic: TopicState) -> bool:
    """Whether the topic is a log that gives up its finished messages when room is needed."""
    retention = topic.config.retention
    is_log = not retention.acked and retention != _FOREVER
    return is_log and bool(topic.consumers) and state.cluster.version >= KEPT_MESSAGES_VERSION


def makes_room(state: State, topic: TopicState) -> bool:
    """Whether the topic is a log that removes finished messages, and no others, to stay within its limits."""
    return keeps_unfinished(state, topic) and may_free_early(state, topic)


def is_crowded(state: State, topic: TopicState) -> bool:
    """Whether the topic is a log that must remove finished messages, because it has used three quarters of a limit.

    The last quarter takes new messages meanwhile. So a write seldom depends on how many of the others are finished,
    which is known only roughly if there are several consumers.
    """
    retention = topic.config.retention
    is_over = (
        0 < 3 * retention.messages < 4 * topic.retained_count
        or 0 < 3 * retention.bytes < 4 * (topic.retained_bytes + topic.outcomes.size_bytes)
        or 0 < 3 * topic.quotas.stored_bytes < 4 * topic.stored_bytes
    )
    return is_over and makes_room(state, topic)
