"""Builds and checks the operations that set a topic or a consumer.

During an upgrade, a request may give a setting of the next cluster version its default value, because the cluster
already behaves that way. Any other value of such a setting leads to an operation that the cluster refuses.
"""

from collections.abc import Callable

from msgspec.structs import asdict

from falconq_cluster.server.machine.commands.consumers import ConfigureConsumer, SetConsumer
from falconq_cluster.server.machine.commands.topics import ConfigureTopic, SetTopic
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings, LaterTopicSettings
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import DEAD_SUFFIX, NEW_TOPIC, dead_letter_topic


def topic_operation(operation: SetTopic, later: LaterTopicSettings, version: int) -> SetTopic:
    """Returns an operation that also sets `later`, the settings that newer releases added.

    `version` is the cluster's.
    """
    return ConfigureTopic(**asdict(operation), later=later.without_defaults(version))


def consumer_operation(operation: SetConsumer, later: LaterConsumerSettings, version: int) -> SetConsumer:
    """Returns an operation that also sets `later`, the consumer's settings that newer releases added.

    `version` is the cluster's.
    """
    return ConfigureConsumer(**asdict(operation), later=later.without_defaults(version))


def why_not_dead_letter_topic(find: Callable[[str], TopicState | None], topic: str, name: str) -> str | None:
    """Returns why `topic` can't take `name` as its dead-letter topic, or None. A stored setting stays valid."""
    own = find(topic)
    if name in (dead_letter_topic(topic, NEW_TOPIC), own and own.config.dead_letter_topic):
        return None
    if name.endswith(DEAD_SUFFIX) and (owner := find(name.removesuffix(DEAD_SUFFIX))) is not None:
        return f"'deadLetterTopic' is {name!r}, which belongs to the topic {owner.name!r}; choose another name"
    if (found := find(name)) is not None and found.schedules:
        return (
            f"'deadLetterTopic' is {name!r}, a topic with schedules; name a new topic or an existing dead-letter topic"
        )
    return None
