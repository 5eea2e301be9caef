"""The settings of a topic, as the HTTP API has them.

`SETTINGS` is their only declaration. The validation of PUT and PATCH bodies, the JSON Schema of requests and responses,
and the values that a response shows are all derived from it. machine/later_settings.py says how to add one.

A refused body gets one sentence for each mistake. An unknown setting is a mistake and is never ignored.
"""

import dataclasses
import json
from typing import Any

import msgspec
from msgspec.structs import replace

import falconq_cluster.server.machine.stored_settings as stored
from falconq_cluster.common.errors import FalconQError, bad_field, quoted
from falconq_cluster.server.broker.api.topics import TopicInfo
from falconq_cluster.server.gateway.declarations import NAME_SCHEMA, Schema
from falconq_cluster.server.gateway.parsing import setting_values as values
from falconq_cluster.server.gateway.parsing.bodies import body_text, too_deep
from falconq_cluster.server.gateway.parsing.json_bounds import depth_exceeds
from falconq_cluster.server.gateway.parsing.quotas import QUOTA_MAX, TopicQuotas, quotas_in, shown_quotas
from falconq_cluster.server.gateway.parsing.setting_values import (
    Member,
    Pairs,
    ValueType,
    WrongValueError,
    whole_number,
)
from falconq_cluster.server.gateway.parsing.units import without_units
from falconq_cluster.server.machine.later_settings import LaterTopicSettings, Mistake
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS
from falconq_cluster.server.machine.operations import topics as bounds
from falconq_cluster.server.machine.operations.delayed.waiting import DELAY_MS_MAX
from falconq_cluster.server.machine.operations.lasting_keys import has_own_window
from falconq_cluster.server.machine.operations.topics import config_mistakes
from falconq_cluster.server.machine.operations.work_queues import changed_retention
from falconq_cluster.server.machine.state.names import is_name
from falconq_cluster.server.machine.stored_settings import (
    FACTOR_ONE,
    Quotas,
    Retention,
    Retry,
    Scheduler,
    TopicConfig,
    TopicSettings,
)

SQS_QUEUE = "sqsQueue"
"""This field of a topic is no setting. It is ignored in a body, so that a program can send back what it has read."""
WARNINGS = "warnings"
"""The same holds for this one."""
WORK_QUEUE = "workQueue"
OF_WORK_QUEUE = Retention(acked=True)
"""`read_settings` returns this very object for a work queue whose request has no `retention`."""
_MISTAKES_MAX = 20
_POLICIES = (stored.STRICT, stored.WEIGHTED, stored.AGED)
_NO_LIMIT = ", or be left out for no limit"
_NEW_TOPIC = TopicInfo(topic="", config=stored.NEW_TOPIC, created_ms=0, version=0, index=0)


@dataclasses.dataclass(frozen=True, slots=True)
class Setting(Member):
    """One setting of a topic."""

    attribute: str = dataclasses.field(kw_only=True)
    """Its field in `TopicConfig` or in `LaterTopicSettings`."""

    @property
    def is_in_config(self) -> bool:
        return self.attribute in TopicConfig.__struct_fields__

    @property
    def schema(self) -> Schema:
        return {**self.type.schema, "default": self.shown(_NEW_TOPIC), "description": self.text}

    def shown(self, topic: TopicInfo) -> object:
        """Returns the topic's value as JSON."""
        return self.type.show(getattr(topic.config if self.is_in_config else topic.later, self.attribute))


class _DedupeWindow(Setting):
    """The setting whose stored default counts as no setting, unless somebody has chosen it."""

    __slots__ = ()

    def shown(self, topic: TopicInfo) -> object:
        return topic.config.dedupe_window_ms if has_own_window(topic.config, topic.later) else 0


def _show_scheduler(scheduler: Scheduler) -> dict[str, object]:
    shown: dict[str, object] = {"policy": scheduler.policy}
    if scheduler.policy == stored.WEIGHTED:
        shown["weights"] = dict(scheduler.weights)
    if scheduler.policy == stored.AGED:
        shown["overdueAfterMs"] = dict(scheduler.overdue_after_ms)
    return shown


_SCHEDULER = values.record(
    "SchedulerAnswer",
    "How the priority level of the next delivery is chosen.",
    [
        Member(
            "policy",
            dataclasses.replace(values.choice(_POLICIES), schema={"enum": list(_POLICIES)}),
            "Scheduling policy.",
        ),
        Member(
            "weights",
            values.by_level(whole_number(1, bounds.WEIGHT_MAX)),
            "Each level's relative share of deliveries, 1 by default. Only for the policy `weighted`.",
            is_always_shown=False,
        ),
        Member(
            "overdueAfterMs",
            values.by_level(whole_number(1, bounds.MAX_WAIT_MS_MAX)),
            "For each level, the wait in ms after which its messages go first. Only for the policy `aged`.",
            is_always_shown=False,
        ),
    ],
    required=["policy"],
    example='{"policy": "weighted", "weights": {"low": 1, "high": 4}}',
    build=lambda given: Scheduler(given["policy"], given.get("weights", ()), given.get("overdueAfterMs", ())),
    show=_show_scheduler,
)


def _build_retry(given: dict[str, Any]) -> Retry:
    """A missing delay takes its default, moved if necessary so that it does not contradict the other one."""
    default = Retry()
    min_ms = given.get("minMs", min(default.min_ms, given.get("maxMs", default.max_ms)))
    factor = round(given["factor"] * FACTOR_ONE) if "factor" in given else default.factor
    return Retry(min_ms, given.get("maxMs", max(min_ms, default.max_ms)), factor)


def _show_retry(retry: Retry) -> dict[str, object]:
    whole, thousandths = divmod(retry.factor, FACTOR_ONE)
    return {"minMs": retry.min_ms, "maxMs": retry.max_ms, "factor": retry.factor / FACTOR_ONE if thousandths else whole}


_RETRY = values.record(
    "RetryAnswer",
    "The back-off between a failed delivery and the next one.",
    [
        Member("minMs", whole_number(0, DELAY_MS_MAX), "Delay after the first failure, in ms."),
        Member("maxMs", whole_number(0, DELAY_MS_MAX), "Maximum delay, in ms."),
        Member(
            "factor",
            values.number(1, bounds.FACTOR_MAX),
            "Factor by which each delay exceeds the previous one, kept to three decimals.",
        ),
    ],
    example='{"minMs": 1000, "maxMs": 60000, "factor": 2}',
    build=_build_retry,
    show=_show_retry,
)


def _limit(name: str, least: int, most: int, text: str) -> Member:
    return Member(name, whole_number(least, most, hint=_NO_LIMIT), text, is_always_shown=False)


_RETENTION = values.record(
    "RetentionAnswer",
    "The retention limits of a topic. A missing limit means no limit.",
    [
        _limit(
            "ms",
            bounds.RETENTION_MS_MIN,
            bounds.RETENTION_MS_MAX,
            "Maximum age of a finished message, in ms; of any message if `overflow` drops.",
        ),
        _limit(
            "bytes",
            bounds.RETENTION_BYTES_MIN,
            bounds.RETENTION_COUNT_MAX,
            "Maximum size of all partitions together, in bytes of messages, keys and headers.",
        ),
        _limit("messages", 1, bounds.RETENTION_COUNT_MAX, "Maximum number of messages in all partitions together."),
        Member(
            "acked",
            dataclasses.replace(values.FLAG, schema={"type": "boolean", "default": False}),
            "Remove messages that every consumer has settled; a topic without consumers keeps all.",
            is_always_shown=False,
        ),
    ],
    example='{"ms": 86400000, "bytes": 1073741824, "messages": 100000, "acked": true}',
    build=lambda given: Retention(**given),
    show=lambda retention: {name: limit for name, limit in msgspec.structs.asdict(retention).items() if limit},
)


def _read_quotas(value: object, path: str) -> Quotas:
    known = TopicQuotas.__struct_encode_fields__
    if not isinstance(value, Pairs) or len(dict(value).keys() & known) != len(value):
        raise WrongValueError(path, value, f"an object with some of {', '.join(known)}")
    quota = whole_number(1, QUOTA_MAX, hint=_NO_LIMIT)
    return quotas_in(msgspec.convert({name: quota.read(most, f"{path}.{name}") for name, most in value}, TopicQuotas))


_QUOTAS = ValueType(
    msgspec.json.schema_components([TopicQuotas])[1][TopicQuotas.__name__],
    TopicQuotas,
    _read_quotas,
    lambda quotas: msgspec.to_builtins(shown_quotas(quotas, TopicQuotas)),
)


def _later_number(attribute: str) -> ValueType:
    """Returns the type of a number whose range the machine declares."""
    limits = LaterTopicSettings.declared()[attribute].bounds
    assert limits is not None
    return whole_number(*limits)


_DECLARED = (
    Setting(
        "partitions",
        whole_number(1, DEFAULT_LIMITS.partitions_per_topic_max, hint=" (partitions_per_topic_max)"),
        "Number of partitions. It can grow but not shrink.",
        attribute="partitions",
    ),
    Setting(
        "levels",
        values.names(
            {"type": "array", "items": NAME_SCHEMA, "minItems": 1, "maxItems": bounds.LEVELS_MAX, "uniqueItems": True},
            "a list of names, from least to most urgent",
        ),
        "Priority levels, from least to most urgent. Levels can only be added at the end.",
        attribute="levels",
    ),
    Setting(
        "defaultPriority",
        values.text({"anyOf": [NAME_SCHEMA, {"const": ""}]}, "the name of a level, or empty for the least urgent"),
        "The level of messages that are published without a priority; empty for the least urgent.",
        is_always_shown=False,
        attribute="default_priority",
    ),
    Setting(
        "scheduler",
        _SCHEDULER,
        "How the level of the next delivery is chosen: by urgency, by weight, or by waiting time.",
        attribute="scheduler",
    ),
    Setting(
        "leaseMs",
        whole_number(stored.LEASE_MS_MIN, stored.LEASE_MS_MAX),
        "Default lease duration, in ms.",
        attribute="lease_ms",
    ),
    Setting(
        "maxInFlight",
        whole_number(1, stored.IN_FLIGHT_MAX),
        "Maximum number of messages in flight per consumer, unless the consumer sets its own.",
        attribute="in_flight_max",
    ),
    Setting(
        "fairness",
        values.choice(stored.FAIRNESS_POLICIES),
        "With `key`, the values of `partitionKey` that have waiting messages take turns within each priority.",
        attribute="fairness",
    ),
    Setting(
        "maxInFlightPerKey",
        _later_number("in_flight_per_key_max"),
        "Maximum number of running messages per consumer of each `partitionKey` without its own limit; 0 means none.",
        attribute="in_flight_per_key_max",
    ),
    Setting(
        "maxDeliveries",
        whole_number(0, bounds.DELIVERIES_MAX),
        "Number of failed deliveries after which a message is dead-lettered; 0 means never.",
        attribute="deliveries_max",
    ),
    Setting(
        "maxCrashes",
        _later_number("crashes_max"),
        "A job is dead-lettered once it has ended its worker's process this often while it ran alone. The default is "
        "3. There is no such limit if this or `maxDeliveries` is 0.",
        is_always_shown=False,
        attribute="crashes_max",
    ),
    Setting(
        "deadLetterTopic",
        values.text({"anyOf": [NAME_SCHEMA, {"const": ""}]}, "the name of a topic, or empty for the default"),
        "Topic that receives the dead letters. By default it has this topic's name followed by `.dead`.",
        attribute="dead_letter_topic",
    ),
    Setting(
        "retry",
        _RETRY,
        "Delay before redelivery after a failed delivery, unless the nack sets one.",
        attribute="retry",
    ),
    Setting(
        WORK_QUEUE,
        values.FLAG,
        "Whether it is a work queue, which removes finished jobs at once. This is short for `retention.acked` with the "
        "`overflow` `reject`. Turning it off makes a work queue keep its finished jobs for 14 days.",
        is_always_shown=False,
        attribute="is_work_queue",
    ),
    Setting(
        "retention",
        _RETENTION,
        "Retention limits. A missing limit means no limit. A work queue keeps `acked` if only sizes are named.",
        attribute="retention",
    ),
    Setting(
        "overflow",
        values.choice(stored.OVERFLOWS),
        "With `reject`, the limits remove only messages that every consumer has finished, and a full topic refuses "
        "publishes. The others also drop unfinished messages: the oldest ones, or the oldest of the least urgent "
        "level, but never one more urgent than the new message.",
        attribute="overflow",
    ),
    Setting(
        "keepOutcomeMs",
        _later_number("keep_outcome_ms"),
        "How long the outcome of a job is kept if its publish names no `keepOutcomeMs`, in ms; 0 means not at all.",
        is_always_shown=False,
        attribute="keep_outcome_ms",
    ),
    _DedupeWindow(
        "dedupeWindowMs",
        values.whole_number_or_zero(bounds.DEDUPE_WINDOW_MS_MIN, bounds.DEDUPE_WINDOW_MS_MAX),
        "How long a repeated publish is recognized as a duplicate, in ms. With 0, that is a day for an idempotency key "
        "that a program has chosen, and five minutes otherwise. A change applies to later publishes.",
        attribute="dedupe_window_ms",
    ),
    Setting(
        "autoCreateConsumers",
        values.FLAG,
        "Whether a pull creates a missing consumer. In a work queue it creates only the first one, and `default` even "
        "if this is off.",
        attribute="auto_create_consumers",
    ),
    Setting(
        "consumerStart",
        values.choice(stored.CONSUMER_STARTS),
        "Where a consumer starts if a pull creates it.",
        attribute="consumer_start",
    ),
    Setting("quotas", _QUOTAS, "The topic's quotas. A missing quota means no limit.", attribute="quotas"),
)
SETTINGS = {setting.name: setting for setting in _DECLARED}
NAMES = tuple(SETTINGS)
SETTINGS_SCHEMA: Schema = {
    "title": "TopicSettings",
    "description": "All or some settings of a topic.",
    "type": "object",
    "properties": {name: setting.schema for name, setting in SETTINGS.items()},
    "additionalProperties": False,
}
NamedSettings: Any = values.response_struct(
    "NamedSettings", "", [Member("topic", values.text({}, ""), "Topic name."), *_DECLARED]
)
"""The base class of `TopicAnswer`: a struct with the topic's name and one field for each setting."""


_DEFAULTS = {name: setting.shown(_NEW_TOPIC) for name, setting in SETTINGS.items()}


def shown_settings(topic: TopicInfo) -> dict[str, object]:
    """Returns the settings as JSON values, with the full name of the dead-letter topic."""
    config = replace(topic.config, dead_letter_topic=stored.dead_letter_topic(topic.topic, topic.config))
    topic = replace(topic, config=config)
    shown = {name: setting.shown(topic) for name, setting in SETTINGS.items()}
    return {name: value for name, value in shown.items() if SETTINGS[name].is_always_shown or value != _DEFAULTS[name]}


def read_settings(data: bytes, *, depth_max: int) -> tuple[TopicSettings, LaterTopicSettings]:
    """Returns the settings that a body names. Raises: bad_request, unknown_field."""
    pairs = _read_object(without_units(data), depth_max) if data else []
    names = [name for name, _ in pairs]
    mistakes = [
        (quoted(name)[1:-1], f"Setting {quoted(name)} is not known; the settings are {', '.join(NAMES)}.")
        for name in names
        if name not in (*NAMES, SQS_QUEUE, WARNINGS)
    ]
    code = "unknown_field" if mistakes else "bad_request"
    mistakes += [
        (name, f"Setting '{name}' appears more than once; give it one value.")
        for name in NAMES
        if names.count(name) > 1
    ]
    in_config: dict[str, Any] = {}
    others: dict[str, Any] = {}
    for name, value in dict(pairs).items():
        if (setting := SETTINGS.get(name)) is not None:
            try:
                (in_config if setting.is_in_config else others)[setting.attribute] = setting.type.read(value, name)
            except WrongValueError as error:
                mistakes.append((name, str(error)))
    if (priority := others.get("default_priority")) and not is_name(priority):
        mistakes.append(("defaultPriority", f"{quoted(priority)} can't be the name of a level."))
    if (window_ms := in_config.get("dedupe_window_ms")) is not None:
        in_config["dedupe_window_ms"] = window_ms or stored.DEDUPE_WINDOW_MS
        others["has_default_window_by_choice"] = window_ms == stored.DEDUPE_WINDOW_MS
    retention = dict(pairs).get("retention")
    ends_acked = isinstance(retention, Pairs) and dict(retention).get("acked") is False
    # A program that reads all settings, changes one and sends them back means its change, and not the word beside it.
    is_copy = all(name in names for name, setting in SETTINGS.items() if setting.is_always_shown)
    is_overruled = is_copy and (ends_acked or in_config.get("overflow") != stored.REJECT)
    if others.get("is_work_queue"):
        mistakes += [] if is_overruled else _make_work_queue(in_config, ends_acked=ends_acked)
    elif ends_acked:
        others["is_work_queue"] = False
    mistakes += config_mistakes(TopicConfig(**in_config), partitions_max=DEFAULT_LIMITS.partitions_per_topic_max)
    if mistakes:
        raise _refusal(mistakes, code)
    return TopicSettings(**in_config), LaterTopicSettings(**others)


def _make_work_queue(in_config: dict[str, Any], *, ends_acked: bool) -> list[Mistake]:
    """Adds the settings that a work queue needs."""
    if (overflow := in_config.setdefault("overflow", stored.REJECT)) != stored.REJECT:
        return [("overflow", f"'overflow' is {overflow!r}, but a work queue drops no job; leave out one of the two.")]
    if ends_acked:
        return [("retention", "'retention.acked' is false, but a work queue needs it; leave out one of the two.")]
    in_config["retention"] = replace(in_config["retention"], acked=True) if "retention" in in_config else OF_WORK_QUEUE
    return []


def retention_of_work_queue(given: dict[str, Any]) -> object:
    """Returns the `retention` that a node reports for a work queue after a request has set it to `given`.

    The argument and the result have the JSON form of the HTTP API, and the argument must be valid.
    """
    if given.get("acked") is False:
        return given
    return _RETENTION.show(changed_retention(Retention(**given)))


def mean_the_same(name: str, one: object, other: object) -> bool:
    """Returns whether two JSON values of a setting are valid, and equal once their defaults are filled in."""
    if name not in SETTINGS:
        return False
    first, second = json.loads(msgspec.json.encode([one, other]), object_pairs_hook=Pairs)
    try:
        return bool(SETTINGS[name].type.read(first, name) == SETTINGS[name].type.read(second, name))
    except WrongValueError:
        return False


def _refusal(mistakes: list[Mistake], code: str) -> FalconQError:
    reported = mistakes[:_MISTAKES_MAX]
    details: dict[str, object] = {
        "field": reported[0][0],
        "mistakes": [{"field": name, "detail": sentence} for name, sentence in reported],
    }
    return FalconQError(code, " ".join(sentence for _, sentence in reported), details=details)


def _read_object(data: bytes, depth_max: int) -> Pairs:
    example = 'send a JSON object such as {"partitions": 4, "levels": ["low", "high"]}'
    text = body_text(data)
    if depth_exceeds(text.encode(), depth_max):
        raise too_deep(depth_max)
    try:
        value = json.loads(text, object_pairs_hook=Pairs)
    except RecursionError as error:
        raise too_deep(depth_max) from error
    except ValueError as error:
        raise FalconQError("bad_request", f"the body is not valid JSON: {str(error)[:200]}; {example}") from error
    if not isinstance(value, Pairs):
        raise bad_field("body", f"the body is {values.shown_json(value)}; {example}")
    return value
