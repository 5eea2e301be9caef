"""Validation and JSON Schema of topic settings, for PUT and PATCH.

Rules:
- Every mistake is reported, each in a sentence with the setting, its value and the allowed values.
- An unknown setting is a mistake, never ignored.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from falconq_cluster.errors import FalconQError, bad_field, quoted
from falconq_cluster.gateway.declarations import NAME_SCHEMA, Schema
from falconq_cluster.gateway.parsing.json_bounds import depth_exceeds
from falconq_cluster.gateway.parsing.quotas import TOPIC_QUOTAS_SCHEMA
from falconq_cluster.gateway.parsing.setting_values import (
    Pairs,
    WrongKindError,
    read_consumer_start,
    read_flag,
    read_names,
    read_number,
    read_overflow,
    read_quotas,
    read_retention,
    read_retry,
    read_scheduler,
    read_topic_name,
    shown_json,
)
from falconq_cluster.machine.machine import DEFAULT_LIMITS
from falconq_cluster.machine.operations.topics import (
    DEDUPE_WINDOW_MS_MAX,
    DEDUPE_WINDOW_MS_MIN,
    DELIVERIES_MAX,
    FACTOR_MAX,
    IN_FLIGHT_MAX,
    LEVELS_MAX,
    MAX_WAIT_MS_MAX,
    RETENTION_BYTES_MIN,
    RETENTION_COUNT_MAX,
    RETENTION_MS_MAX,
    RETENTION_MS_MIN,
    WEIGHT_MAX,
    Mistake,
    config_mistakes,
)
from falconq_cluster.machine.settings import (
    AGED,
    CONSUMER_STARTS,
    DROP_OLDEST,
    EARLIEST,
    FACTOR_ONE,
    LEASE_MS_MAX,
    LEASE_MS_MIN,
    OVERFLOWS,
    RETURN_MS_MAX,
    STRICT,
    WEIGHTED,
    Quotas,
    Retry,
    TopicConfig,
    TopicSettings,
    with_settings,
)

_MISTAKES_MAX = 20
QUOTAS = "quotas"
"""The setting that is stored apart, and needs the role `admin`."""


class Setting(NamedTuple):
    """How a setting is read from JSON and described."""

    field: str
    """Name in `TopicSettings`."""
    read: Callable[[object], object]
    """Converts the JSON value; objects arrive as `Pairs`."""
    schema: Schema
    """Its description; machine/operations/topics.py enforces the bounds."""


def _number_setting(field: str, least: int, most: int, text: str) -> Setting:
    default = getattr(TopicConfig(), field)
    schema = {"type": "integer", "minimum": least, "maximum": most, "default": default, "description": text}
    return Setting(field, read_number, schema)


_RETRY_SCHEMA: Schema = {
    "type": "object",
    "properties": {
        "minMs": {
            "type": "integer",
            "minimum": 0,
            "maximum": RETURN_MS_MAX,
            "description": "Delay after the first failure, in ms.",
        },
        "maxMs": {
            "type": "integer",
            "minimum": 0,
            "maximum": RETURN_MS_MAX,
            "description": "Maximum delay, in ms.",
        },
        "factor": {
            "type": "number",
            "minimum": 1,
            "maximum": FACTOR_MAX,
            "description": "Factor by which each delay exceeds the previous one; kept to three decimals.",
        },
    },
    "additionalProperties": False,
    "default": {"minMs": Retry().min_ms, "maxMs": Retry().max_ms, "factor": Retry().factor // FACTOR_ONE},
    "description": "Delay before redelivery after a failed delivery, unless the nack sets one.",
}

SETTINGS: dict[str, Setting] = {
    "partitions": Setting(
        "partitions",
        read_number,
        {
            "type": "integer",
            "minimum": 1,
            "maximum": DEFAULT_LIMITS.partitions_per_topic_max,
            "default": 1,
            "description": "Number of partitions; it can grow but not shrink.",
        },
    ),
    "levels": Setting(
        "levels",
        read_names,
        {
            "type": "array",
            "items": NAME_SCHEMA,
            "minItems": 1,
            "maxItems": LEVELS_MAX,
            "uniqueItems": True,
            "default": ["low", "high"],
            "description": "Priority levels, least to most urgent; levels can only be added at the end.",
        },
    ),
    "scheduler": Setting(
        "scheduler",
        read_scheduler,
        {
            "type": "object",
            "properties": {
                "policy": {"enum": [STRICT, WEIGHTED, AGED], "description": "Scheduling policy."},
                "weights": {
                    "type": "object",
                    "additionalProperties": {"type": "integer", "minimum": 1, "maximum": WEIGHT_MAX},
                    "description": "Level -> relative share of deliveries; default 1; only with `weighted`.",
                },
                "overdueAfterMs": {
                    "type": "object",
                    "additionalProperties": {"type": "integer", "minimum": 1, "maximum": MAX_WAIT_MS_MAX},
                    "description": "Level -> wait in ms after which its messages go first; only with `aged`.",
                },
            },
            "required": ["policy"],
            "additionalProperties": False,
            "default": {"policy": STRICT},
            "description": "How the next level is chosen: by urgency, by weight, or by waiting time.",
        },
    ),
    "leaseMs": _number_setting("lease_ms", LEASE_MS_MIN, LEASE_MS_MAX, "Default lease duration, in ms."),
    "maxInFlight": _number_setting(
        "in_flight_max",
        1,
        IN_FLIGHT_MAX,
        "Maximum of messages in flight per consumer, unless the consumer sets its own.",
    ),
    "maxDeliveries": _number_setting(
        "deliveries_max",
        0,
        DELIVERIES_MAX,
        "Number of failed deliveries after which a message is dead-lettered; 0: never.",
    ),
    "deadLetterTopic": Setting(
        "dead_letter_topic",
        read_topic_name,
        {
            "anyOf": [NAME_SCHEMA, {"const": ""}],
            "default": "",
            "description": "Topic that receives the dead letters; empty: the topic's name with `.dead`.",
        },
    ),
    "retry": Setting("retry", read_retry, _RETRY_SCHEMA),
    "retention": Setting(
        "retention",
        read_retention,
        {
            "type": "object",
            "properties": {
                "ms": {
                    "type": "integer",
                    "minimum": RETENTION_MS_MIN,
                    "maximum": RETENTION_MS_MAX,
                    "description": "Maximum age of a message, in ms.",
                },
                "bytes": {
                    "type": "integer",
                    "minimum": RETENTION_BYTES_MIN,
                    "maximum": RETENTION_COUNT_MAX,
                    "description": "Maximum size of all partitions together, in bytes of messages, keys and headers.",
                },
                "messages": {
                    "type": "integer",
                    "minimum": 1,
                    "maximum": RETENTION_COUNT_MAX,
                    "description": "Maximum number of messages in all partitions together.",
                },
                "acked": {
                    "type": "boolean",
                    "default": False,
                    "description": "Remove messages that every consumer has settled; without consumers, keep all.",
                },
            },
            "additionalProperties": False,
            "default": {},
            "description": "Retention limits; a missing limit means no limit.",
        },
    ),
    "dedupeWindowMs": _number_setting(
        "dedupe_window_ms",
        DEDUPE_WINDOW_MS_MIN,
        DEDUPE_WINDOW_MS_MAX,
        "How long repeats of a publish are recognized, in ms; a change applies to later publishes.",
    ),
    "autoCreateConsumers": Setting(
        "auto_create_consumers",
        read_flag,
        {
            "type": "boolean",
            "default": True,
            "description": "Whether a pull creates a missing consumer; otherwise it is refused.",
        },
    ),
    "consumerStart": Setting(
        "consumer_start",
        read_consumer_start,
        {
            "type": "string",
            "enum": list(CONSUMER_STARTS),
            "default": EARLIEST,
            "description": "Where a consumer starts that a pull creates.",
        },
    ),
    "overflow": Setting(
        "overflow",
        read_overflow,
        {
            "type": "string",
            "enum": list(OVERFLOWS),
            "default": DROP_OLDEST,
            "description": "What a full topic drops: its oldest messages, the new message, or the oldest of the least "
            "urgent level, but never one more urgent than the new message.",
        },
    ),
    QUOTAS: Setting(QUOTAS, read_quotas, TOPIC_QUOTAS_SCHEMA),
}
"""Name in JSON -> setting."""

SETTINGS_SCHEMA: Schema = {
    "title": "TopicSettings",
    "description": "All or some settings of a topic.",
    "type": "object",
    "properties": {name: setting.schema for name, setting in SETTINGS.items()},
    "additionalProperties": False,
}


def read_settings(data: bytes, *, depth_max: int) -> tuple[TopicSettings, Quotas | None]:
    """The settings in a body, and the quotas if there are any. Raises: bad_request, unknown_field."""
    pairs = _read_object(data, depth_max) if data else []
    unknown = [name for name, _ in pairs if name not in SETTINGS]
    mistakes = [
        (quoted(name)[1:-1], f"Setting {quoted(name)} is not known; known here: {', '.join(SETTINGS)}.")
        for name in unknown
    ]
    names = [name for name, _ in pairs]
    mistakes += [
        (name, f"Setting '{name}' is there more than once; give it one value.")
        for name in SETTINGS
        if names.count(name) > 1
    ]
    values: dict[str, object] = {}
    for name, value in dict(pairs).items():
        if name not in SETTINGS:
            continue
        setting = SETTINGS[name]
        try:
            values[setting.field] = setting.read(value)
        except WrongKindError as error:
            mistakes.append((name, f"'{name}' is {shown_json(value)}; {error}."))
    quotas = values.pop(QUOTAS, None)
    assert quotas is None or isinstance(quotas, Quotas)
    settings = msgspec.structs.replace(TopicSettings(), **values)
    config = with_settings(TopicConfig(), settings)
    mistakes += config_mistakes(config, partitions_max=DEFAULT_LIMITS.partitions_per_topic_max)
    if mistakes:
        raise _refusal(mistakes, "unknown_field" if unknown else "bad_request")
    return settings, quotas


def mean_the_same(name: str, one: object, other: object) -> bool:
    """Whether two JSON values of a setting are equal with their defaults filled in; not if one can't be read."""
    if name not in SETTINGS:
        return False
    try:
        first, second = map(SETTINGS[name].read, json.loads(msgspec.json.encode([one, other]), object_pairs_hook=Pairs))
    except WrongKindError:
        return False
    return first == second


def _refusal(mistakes: list[Mistake], code: str) -> FalconQError:
    reported = mistakes[:_MISTAKES_MAX]
    details: dict[str, object] = {
        "field": reported[0][0],
        "mistakes": [{"field": field, "detail": sentence} for field, sentence in reported],
    }
    return FalconQError(code, " ".join(sentence for _, sentence in reported), details=details)


def _read_object(data: bytes, depth_max: int) -> list[tuple[str, object]]:
    """The (name, value) pairs of the outermost object, including repeated names."""
    example = 'send a JSON object such as {"partitions": 4, "levels": ["low", "high"]}'
    try:
        text = data.decode()
        value = json.loads(text, object_pairs_hook=Pairs)
    except UnicodeDecodeError as error:
        raise FalconQError("bad_request", f"the body is not UTF-8: {error.reason} at byte {error.start}") from error
    except RecursionError as error:
        raise FalconQError("bad_request", f"the body is nested deeper than {depth_max} levels; {example}") from error
    except ValueError as error:
        raise FalconQError("bad_request", f"the body is not valid JSON: {str(error)[:200]}; {example}") from error
    if depth_exceeds(data, depth_max):
        raise FalconQError("bad_request", f"the body is nested deeper than {depth_max} levels; {example}")
    if not isinstance(value, Pairs):
        raise bad_field("body", f"the body is {shown_json(value)}; {example}")
    return list(value)
