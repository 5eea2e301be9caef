"""Reads a node's setting `topic_defaults`, which has the same settings and spellings as `falconq topic set`."""

import json
import shlex

import msgspec

from falconq_cluster.common.errors import ConfigurationError, FalconQError
from falconq_cluster.common.setting_spellings import converted, settings_of_arguments
from falconq_cluster.server.broker.topic_defaults import TopicDefaults
from falconq_cluster.server.gateway.parsing.topic_settings import read_settings
from falconq_cluster.server.machine.operations.topics import config_mistakes, unknown_level_mistakes

_DEPTH_MAX = 8


def read_topic_defaults(text: str, *, partitions_max: int, keep_outcome_ms_max: int) -> TopicDefaults | None:
    """Reads a JSON object or `name=value` words, and returns None if there are no settings. Raises: ConfigurationError.

    What would make the node refuse every new topic is refused here, at its start.
    """
    try:
        is_json = text.startswith("{")
        shown = converted(json.loads(text)) if is_json else settings_of_arguments(shlex.split(text))
        given, later = read_settings(msgspec.json.encode(shown), depth_max=_DEPTH_MAX)
    except (ValueError, FalconQError) as error:
        raise ConfigurationError(f"topic_defaults: {error}") from error
    except RecursionError as error:
        raise ConfigurationError(f"topic_defaults: it is nested deeper than {_DEPTH_MAX} levels") from error
    defaults = TopicDefaults(given, later, shown)
    config = defaults.row().config
    mistakes = [
        sentence
        for _, sentence in config_mistakes(config, partitions_max=partitions_max) + unknown_level_mistakes(config)
    ]
    if later.default_priority and later.default_priority not in config.levels:
        mistakes.append(f"'defaultPriority' must be one of the levels {', '.join(config.levels)}.")
    if (later.keep_outcome_ms or 0) > keep_outcome_ms_max:
        mistakes.append(f"'keepOutcomeMs' must be at most {keep_outcome_ms_max} (keep_outcome_ms_max).")
    if given.dead_letter_topic:
        mistakes.append("'deadLetterTopic' can't have a default; set it for each topic.")
    if mistakes:
        raise ConfigurationError(f"topic_defaults: {' '.join(mistakes)}")
    return defaults if shown else None
