"""Chooses the operation that sets a topic or a consumer.

From cluster version 12 on, one operation sets a topic and one sets a consumer. A cluster that is still being upgraded
needs the oldest operation that can carry the settings. A request may give a newer setting its default value, because
the cluster already behaves that way. Any other value of such a setting leads to an operation that the cluster refuses.
"""

from __future__ import annotations

from msgspec.structs import asdict, replace

from falconq_cluster.machine.commands.consumers import (
    ConfigureConsumer,
    SetBatchingConsumer,
    SetConsumer,
    SetRatedConsumer,
)
from falconq_cluster.machine.commands.topics import (
    ConfigureTopic,
    SetFairTopic,
    SetLimitedTopic,
    SetTopic,
    SetTopicWithDefault,
)
from falconq_cluster.machine.later_settings import LaterConsumerSettings, LaterTopicSettings
from falconq_cluster.machine.versions import LATER_SETTINGS_VERSION, WORK_QUEUES_VERSION


def topic_operation(operation: SetTopic, later: LaterTopicSettings, version: int) -> SetTopic:
    """Returns an operation that also sets `later`, the settings that newer releases added.

    `version` is the cluster's.
    """
    if version < WORK_QUEUES_VERSION:
        # Older clusters don't know this flag, and get only the settings that a work queue implies.
        later = replace(later, is_work_queue=None)
    later = later.without_defaults(version)
    if max(version, later.since) < LATER_SETTINGS_VERSION:
        return _topic_before_v12(operation, later)
    return ConfigureTopic(**asdict(operation), later=later)


def consumer_operation(operation: SetConsumer, later: LaterConsumerSettings, version: int) -> SetConsumer:
    """Returns an operation that also sets `later`, the consumer's settings that newer releases added.

    `version` is the cluster's.
    """
    later = later.without_defaults(version)
    if max(version, later.since) < LATER_SETTINGS_VERSION:
        return _consumer_before_v12(operation, later)
    return ConfigureConsumer(**asdict(operation), later=later)


def _topic_before_v12(operation: SetTopic, later: LaterTopicSettings) -> SetTopic:
    kinds = SetTopic, SetLimitedTopic, SetFairTopic, SetTopicWithDefault
    return next(kind for kind in kinds if kind.since >= later.since)(**asdict(operation), **later.named)


def _consumer_before_v12(operation: SetConsumer, later: LaterConsumerSettings) -> SetConsumer:
    kinds = SetConsumer, SetBatchingConsumer, SetRatedConsumer
    return next(kind for kind in kinds if kind.since >= later.since)(**asdict(operation), **later.named)
