"""JSON values of topic settings, converted to those of the machine.

Rules:
- Objects arrive as `Pairs`, so that repeated names are seen.
- A value of the wrong kind is refused with a sentence that says what is expected; the machine judges the bounds.
"""

from __future__ import annotations

import json
from operator import itemgetter

import msgspec

from falconq_cluster.errors import quoted
from falconq_cluster.gateway.parsing.quotas import TopicQuotas, quotas_in
from falconq_cluster.machine.operations.topics import FACTOR_MAX
from falconq_cluster.machine.settings import CONSUMER_STARTS, FACTOR_ONE, OVERFLOWS, Quotas, Retention, Retry, Scheduler

_RETENTION_FIELDS = Retention.__struct_fields__


class Pairs(list[tuple[str, object]]):
    """A JSON object; a plain list is an array."""


def shown_json(value: object) -> str:
    if isinstance(value, Pairs):
        return "an object"
    return quoted(json.dumps(value, default=str))[1:-1]


class WrongKindError(Exception):
    """The value has the wrong type; the text says what is expected."""


def read_number(value: object) -> int:
    if type(value) is not int:
        raise WrongKindError("it is a whole number")
    return value


def read_names(value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or type(value) is Pairs or not all(isinstance(name, str) for name in value):
        raise WrongKindError("it is a list of names, least to most urgent")
    return tuple(value)


def read_scheduler(value: object) -> Scheduler:
    wanted = 'it is an object such as {"policy": "weighted", "weights": {"low": 1, "high": 4}}'
    if not isinstance(value, Pairs):
        raise WrongKindError(wanted)
    fields = dict(value)
    by_level = [fields.get(name, Pairs()) for name in ("weights", "overdueAfterMs")]
    if (
        len(fields) != len(value)
        or not fields.keys() <= {"policy", "weights", "overdueAfterMs"}
        or not isinstance(fields.get("policy"), str)
        or not all(isinstance(pairs, Pairs) and len(dict(pairs)) == len(pairs) for pairs in by_level)
    ):
        raise WrongKindError(wanted)
    weights, limits = by_level
    return Scheduler(str(fields["policy"]), _by_level("weight", weights), _by_level("overdueAfterMs", limits))


def _by_level(what: str, pairs: object) -> tuple[tuple[str, int], ...]:
    assert isinstance(pairs, Pairs)  # The caller has checked.
    numbers: list[tuple[str, int]] = []
    for level, number in sorted(pairs, key=itemgetter(0)):
        if type(number) is not int:
            raise WrongKindError(f"the {what} of {quoted(level)} is {shown_json(number)}; it is a whole number")
        numbers.append((level, number))
    return tuple(numbers)


def read_topic_name(value: object) -> str:
    if not isinstance(value, str):
        raise WrongKindError("it is the name of a topic, or empty for the topic's own with '.dead'")
    return value


def read_retry(value: object) -> Retry:
    wanted = 'it is an object such as {"minMs": 1000, "maxMs": 60000, "factor": 2}'
    if not isinstance(value, Pairs):
        raise WrongKindError(wanted)
    fields, default = dict(value), Retry()
    factor = fields.get("factor", default.factor // FACTOR_ONE)
    if len(fields) != len(value) or not fields.keys() <= {"minMs", "maxMs", "factor"}:
        raise WrongKindError(wanted)
    if (type(factor) is not int and type(factor) is not float) or not 1 <= factor <= FACTOR_MAX:
        raise WrongKindError(f"its 'factor' is a number from 1 to {FACTOR_MAX}")
    min_ms, max_ms = fields.get("minMs", default.min_ms), fields.get("maxMs", default.max_ms)
    if type(min_ms) is not int or type(max_ms) is not int:
        raise WrongKindError(wanted)
    # A default gives way to the limit that is set.
    if "minMs" not in fields:
        min_ms = min(min_ms, max_ms)
    elif "maxMs" not in fields:
        max_ms = max(min_ms, max_ms)
    return Retry(min_ms, max_ms, round(factor * FACTOR_ONE))


def read_retention(value: object) -> Retention:
    wanted = 'it is an object such as {"ms": 86400000, "bytes": 1073741824, "messages": 100000, "acked": true}'
    fields = dict(value) if isinstance(value, Pairs) else {}
    if not isinstance(value, Pairs) or len(fields) != len(value) or not fields.keys() <= set(_RETENTION_FIELDS):
        raise WrongKindError(wanted)
    for name, given in fields.items():
        if name == "acked":
            if not isinstance(given, bool):
                raise WrongKindError(f"'acked' is {shown_json(given)}; it is true or false")
        elif type(given) is not int or given < 1:
            raise WrongKindError(f"'{name}' is {shown_json(given)}; it is a whole number, or left out for no limit")
    return msgspec.structs.replace(Retention(), **fields)


def read_quotas(value: object) -> Quotas:
    wanted = f"it is an object with some of {', '.join(TopicQuotas.__struct_encode_fields__)}, each a number from 1 on"
    if not isinstance(value, Pairs) or len(dict(value)) != len(value):
        raise WrongKindError(wanted)
    try:
        return quotas_in(msgspec.convert(dict(value), TopicQuotas))
    except msgspec.ValidationError as error:
        raise WrongKindError(wanted) from error


def read_overflow(value: object) -> str:
    if not isinstance(value, str):
        raise WrongKindError(f"it is one of {', '.join(OVERFLOWS)}")
    return value


def read_flag(value: object) -> bool:
    if not isinstance(value, bool):
        raise WrongKindError("it is true or false")
    return value


def read_consumer_start(value: object) -> str:
    if not isinstance(value, str):
        raise WrongKindError(f"it is one of {', '.join(CONSUMER_STARTS)}")
    return value
