"""Describes how full a topic is and what it has lost, for responses, metrics and waits."""

from falconq_cluster.server.machine.operations.homes import is_foreign
from falconq_cluster.server.machine.operations.work_queues import dead_letters_of
from falconq_cluster.server.machine.room.admission import fullest
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import REJECT

FULL = 0.99
"""A topic counts as full once it has used this share of a limit, however small its messages are."""


def fill_of(state: State, topic: TopicState) -> float | None:
    """Returns the used fraction of the topic's fullest limit that refuses publishes, or None without such a limit."""
    retention = topic.config.retention
    if not (retention.bytes or retention.messages or topic.quotas.stored_bytes):
        return None  # Fast path: most topics have no limit of size.
    usage = fullest(state, topic)
    return None if usage is None else round(usage.used / usage.most, 4)


def is_full(state: State, topic: TopicState) -> bool:
    """Whether a message of the usual size would be refused. With large messages, that happens well below the limit."""
    if (usage := fullest(state, topic)) is None:
        return False
    usual = usage.backlog / max(topic.retained_count + topic.delayed_count, 1)
    return usage.used >= FULL * usage.most or usage.used + usual > usage.most


def is_within_limits(state: State, name: str) -> bool:
    """Whether this shard has the topic, and it has limits of size of which none would refuse any accepted work."""
    topic = state.topics.get(name)
    if topic is None or topic.config.overflow != REJECT or is_foreign(state, name):
        return False
    return (usage := fullest(state, topic)) is not None and usage.used <= usage.most


def drops_for_size(topic: TopicState) -> bool:
    retention = topic.config.retention
    return topic.config.overflow != REJECT and bool(retention.bytes or retention.messages)


def lost_dead_letter_count(state: State, topic: TopicState) -> int:
    """Returns how many dead letters retention has dropped from the topic's dead-letter topic.

    If `topic` is itself a dead-letter topic, its own losses are counted.
    """
    letters = topic if topic.is_dead_letters else dead_letters_of(state, topic)
    return 0 if letters is None else letters.lost_count
