"""The topic settings that came after cluster version 1, and so are not part of the frozen `TopicConfig`.

This is the only place in the broker that names them. A new one gets a field, a value in `of`, and an operation.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import asdict

from falconq_cluster.machine.commands.topics import (
    SetFairTopic,
    SetLimitedTopic,
    SetTopic,
    SetTopicWithDefault,
    TopicSet,
)
from falconq_cluster.machine.stored_settings import BY_KEY, NO_QUOTAS, UNFAIR, Quotas, Retention
from falconq_cluster.machine.views.topics import TopicView


class TopicBefore(msgspec.Struct, frozen=True, gc=False):
    """What a change of a topic's settings is compared with."""

    retention: Retention
    default_level: int = 0
    has_ordered_consumer: bool = False


class LaterSettings(msgspec.Struct, frozen=True, gc=False):
    """A topic has a value for each of these. In a request, None leaves a setting as it is."""

    quotas: Quotas | None = None
    fairness: str | None = None
    in_flight_per_key_max: int | None = None
    default_priority: str | None = None

    @staticmethod
    def of(topic: TopicView | TopicSet) -> LaterSettings:
        fairness = topic.fairness
        return LaterSettings(topic.quotas, fairness.policy, fairness.in_flight_per_key_max, topic.default_priority)

    def added_to(self, operation: SetTopic, version: int) -> SetTopic:
        """Returns the oldest operation that sets these as well. `version` is the cluster's."""
        # A cluster that is still being upgraded has the defaults anyway, so a request may name those.
        fields = asdict(operation) | asdict(self)
        priority = fields.pop("default_priority")
        if priority or (priority is not None and version >= SetTopicWithDefault.since):
            return SetTopicWithDefault(**fields, default_priority=priority)
        is_named = (self.fairness, self.in_flight_per_key_max) != (None, None) and version >= SetFairTopic.since
        if is_named or self.fairness == BY_KEY or self.in_flight_per_key_max:
            return SetFairTopic(**fields)
        return operation if self.quotas is None else SetLimitedTopic.of(operation, self.quotas)


UNCHANGED = LaterSettings()
DEFAULTS = LaterSettings(NO_QUOTAS, UNFAIR, 0, "")
