"""Copies a topic's stored settings into a scratch state, where changes can be tried on any node of any shard."""

import msgspec

from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.consumers import ConsumerConfig
from falconq_cluster.server.machine.commands.sqs import NO_QUEUE, QueueConfig, SetQueue
from falconq_cluster.server.machine.delivery.consumers import create_consumer
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings, LaterTopicSettings
from falconq_cluster.server.machine.operations.sqs.queues import manage_queue
from falconq_cluster.server.machine.operations.topics import create_topic
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import TopicConfig
from falconq_cluster.server.machine.transaction import Transaction


class TopicCopy(msgspec.Struct, frozen=True, kw_only=True):
    config: TopicConfig
    later: LaterTopicSettings
    queue: QueueConfig | None
    is_dead_letters: bool
    has_held_messages: bool
    """A topic that has held messages can't become a dead-letter topic."""


class ConsumerCopy(msgspec.Struct, frozen=True, kw_only=True):
    config: ConsumerConfig
    later: LaterConsumerSettings
    has_unsettled: bool


class SettingsCopy(msgspec.Struct, frozen=True):
    """The settings of a topic and of one of its consumers. Each is None if it does not exist."""

    version: int
    """The cluster version of the topic's shard."""
    topic: TopicCopy | None = None
    consumer: ConsumerCopy | None = None


def copy_settings(state: State, topic_name: str, consumer_name: str) -> SettingsCopy:
    topic = state.topics.get(topic_name)
    if topic is None:
        return SettingsCopy(state.cluster.version)
    has_appended = any(partition.next_offset for partition in topic.partitions)
    copy = TopicCopy(
        config=topic.config,
        later=topic.later_settings,
        queue=None if topic.sqs is None else topic.sqs.config,
        is_dead_letters=topic.is_dead_letters,
        has_held_messages=has_appended or topic.delayed_count > 0,
    )
    return SettingsCopy(state.cluster.version, copy, _consumer_copy(topic, consumer_name))


def _consumer_copy(topic: TopicState, name: str) -> ConsumerCopy | None:
    consumer = topic.consumers.get(name)
    if consumer is None:
        return None
    has_unsettled = consumer.unsettled_count > 0
    return ConsumerCopy(config=consumer.config, later=consumer.later_settings, has_unsettled=has_unsettled)


def add_topic_copy(tx: Transaction, name: str, copy: TopicCopy) -> None:
    """Adds the topic to a scratch transaction, without its messages and consumers."""
    create_topic(tx, name, copy.config, is_dead_letters=copy.is_dead_letters, later=copy.later)
    if copy.queue is not None:
        manage_queue(tx, SetQueue(NO_DEADLINE, name, NO_QUEUE, copy.queue))
    if copy.has_held_messages:
        tx.state.topics[name].delayed_count = 1  # Unlike an offset, this count needs no stored rows to match it.


def add_consumer_copy(tx: Transaction, topic: TopicState, name: str, copy: ConsumerCopy) -> None:
    """Adds the consumer to a topic of a scratch transaction, without its position."""
    consumer = create_consumer(tx, topic, name)
    consumer.config = copy.config
    consumer.store_later(copy.later)
