"""Builds the operations that set a topic or a consumer.

During an upgrade, a request may give a setting of the next cluster version its default value, because the cluster
already behaves that way. Any other value of such a setting leads to an operation that the cluster refuses.
"""

from __future__ import annotations

from msgspec.structs import asdict

from falconq_cluster.server.machine.commands.consumers import ConfigureConsumer, SetConsumer
from falconq_cluster.server.machine.commands.topics import ConfigureTopic, SetTopic
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings, LaterTopicSettings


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
