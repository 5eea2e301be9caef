"""Creates topics with other defaults than those of the running nodes, as during a rollout of new ones."""

import sys
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.broker.api.topics import TopicInfo
from falconq_cluster.server.broker.topic_defaults import NO_DEFAULTS, TopicDefaults
from falconq_cluster.server.gateway.parsing.topic_defaults import read_topic_defaults
from falconq_cluster.server.gateway.parsing.topic_settings import SETTINGS, read_settings
from falconq_cluster.server.gateway.topic_files.reading import DEPTH_MAX
from falconq_cluster.server.machine.later_settings import LATER_TOPIC_DEFAULTS
from falconq_cluster.server.machine.stored_settings import NEW_TOPIC, with_settings


def read_own_defaults(text: str, source: str) -> TopicDefaults:
    """Reads a value of the setting `topic_defaults`. The cluster checks its own limits. Raises: ValueError."""
    try:
        defaults = read_topic_defaults(text, partitions_max=sys.maxsize, keep_outcome_ms_max=sys.maxsize)
    except ConfigurationError as error:
        raise ValueError(f"{source}: {error}" if source else str(error)) from error
    return defaults or NO_DEFAULTS


def with_own_defaults(settings: Mapping[str, Any], own: TopicDefaults, running: Collection[str]) -> dict[str, Any]:
    """Returns the settings that create a topic as a node with the defaults `own` would.

    `running` names the settings for which the nodes have defaults. The result has those too, so that a node has nothing
    left to fill in.
    """
    given, later = read_settings(msgspec.json.encode(settings), depth_max=DEPTH_MAX)
    if own is not NO_DEFAULTS:
        given, later = own.fill(given, later)
    config = with_settings(NEW_TOPIC, given)
    topic = TopicInfo(
        topic="", config=config, later=LATER_TOPIC_DEFAULTS.updated(later), created_ms=0, version=0, index=0
    )
    names = {*running, *own.shown}
    return {**settings, **{name: setting.shown(topic) for name, setting in SETTINGS.items() if name in names}}
