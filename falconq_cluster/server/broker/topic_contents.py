"""Counts what a topic holds, so that its deletion can say what goes and what stays."""

from falconq_cluster.server.broker.api.topics import TopicDeletion
from falconq_cluster.server.machine.operations.work_queues import dead_letters_of
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.stored_settings import NEW_TOPIC, dead_letter_topic


def contents_of(state: State, name: str) -> TopicDeletion:
    """Returns what a deletion would find in the topic now. A missing topic has nothing."""
    topic = state.topics.get(name)
    letters = None if topic is None else dead_letters_of(state, topic)
    return TopicDeletion(
        message_count=0 if topic is None else topic.retained_count - topic.tombstone_count + topic.delayed_count,
        consumer_count=0 if topic is None else len(topic.consumers),
        schedule_count=0 if topic is None else len(topic.schedules),
        dead_letter_count=0 if letters is None else letters.retained_count - letters.tombstone_count,
        dead_letter_topic=dead_letter_topic(name, NEW_TOPIC if topic is None else topic.config),
    )
