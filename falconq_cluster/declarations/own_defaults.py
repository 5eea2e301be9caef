"""Creates topics with other defaults than those of the running nodes, as during a rollout of new ones."""

import json
import sys
import tomllib
from collections.abc import Mapping
from typing import Any

import msgspec

from falconq_cluster.client.calls import cluster
from falconq_cluster.client.calls.building import Ask, as_dictionary
from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.declarations.topic_file import DEPTH_MAX
from falconq_cluster.server.broker.api.topics import TopicInfo
from falconq_cluster.server.broker.topic_defaults import TopicDefaults
from falconq_cluster.server.gateway.parsing.topic_settings import SETTINGS, read_settings
from falconq_cluster.server.machine.later_settings import LATER_TOPIC_DEFAULTS
from falconq_cluster.server.machine.stored_settings import NEW_TOPIC, with_settings
from falconq_cluster.server.topic_defaults import read_topic_defaults


def defaults_of_config(text: str) -> TopicDefaults | None:
    """Reads the defaults from a node's TOML file. The cluster checks its own limits. Raises: ValueError."""
    value = tomllib.loads(text).get("topic_defaults", "")
    try:
        typed = value if isinstance(value, str) else json.dumps(value, default=str)
        return read_topic_defaults(typed, partitions_max=sys.maxsize, keep_outcome_ms_max=sys.maxsize)
    except ConfigurationError as error:
        raise ValueError(str(error)) from error


def with_own_defaults(ask: Ask, settings: Mapping[str, Any], defaults: TopicDefaults | None) -> dict[str, Any]:
    """Returns the settings that create a topic as a node with these defaults would, whichever the cluster has.

    They name every setting that either side has a default for, so the node has nothing left to fill in.
    """
    running = ask(as_dictionary(cluster.cluster())).get("topicDefaults", {})
    given, later = read_settings(msgspec.json.encode(settings), depth_max=DEPTH_MAX)
    if defaults is not None:
        given, later = defaults.fill(given, later)
    config = with_settings(NEW_TOPIC, given)
    topic = TopicInfo(
        topic="", config=config, later=LATER_TOPIC_DEFAULTS.updated(later), created_ms=0, version=0, index=0
    )
    names = {*running, *(defaults.shown if defaults else ())}
    return {**settings, **{name: setting.shown(topic) for name, setting in SETTINGS.items() if name in names}}
