"""Lets the durations in all bodies, and the sizes and rates in settings, have units, such as "2m", "10GB" or "5/s".

They are replaced before a body is validated, so all responses have only the plain form.
"""

import json
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any

import msgspec

from falconq_cluster.common.errors import QUOTED_CHARS_MAX, bad_field, quoted
from falconq_cluster.common.units import parse_duration_ms, parse_number, parse_rate, parse_retention, parse_size
from falconq_cluster.server.gateway.parsing.bodies import body_text, refuse_repeats

Schema = dict[str, Any]

UNITS_TEXT = "A duration, size or rate may also be a string with a unit, such as `2m`, `10GB` or `5/s`."
_GROUPS = frozenset({"retention", "retry", "scheduler", "quotas", "rate", "ratePerKey"})
_BY_LEVEL = "overdueAfterMs"

_LISTS_OF_LEASES = frozenset({"nack", "postpone", "extend"})
_ITEMS_MAX = 1000
"""A longer list is refused anyway, so no time is spent on its units."""
_FIELDS_MAX = 200
_LEASE_FIELDS_MAX = 8
"""A valid body, and a valid item of a list of leases, has fewer fields with units, even counting the nested ones."""

_TEXT = {"type": "string", "pattern": "[A-Za-z]"}

_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_list: Callable[[msgspec.Raw], list[Any]] = msgspec.json.Decoder(list[dict[str, msgspec.Raw] | str]).decode


def without_units(data: bytes) -> bytes:
    """Returns the body with plain numbers. A malformed one is left to its reader. Raises: bad_request."""
    text = body_text(data)
    try:
        fields = _decode_fields(text)
        if not (plain := plain_fields(fields)):
            return data
        refuse_repeats(text)
        return msgspec.json.encode({**fields, **plain})
    except ValueError, OverflowError, RecursionError, msgspec.MsgspecError:
        return data


def plain_fields(fields: Mapping[str, msgspec.Raw]) -> dict[str, Any]:
    """Returns those fields that have units, with plain numbers. Raises: bad_request, and errors of malformed JSON."""
    found = _plain_values(fields, _FIELDS_MAX)
    for name in fields:
        if name in _LISTS_OF_LEASES and len(items := _decode_list(fields[name])) <= _ITEMS_MAX:
            plain = [_plain_values(each, _LEASE_FIELDS_MAX) if isinstance(each, dict) else {} for each in items]
            if any(plain):
                found[name] = [each | own if own else each for each, own in zip(items, plain, strict=True)]
    return found


def _plain_values(fields: Mapping[str, msgspec.Raw], count_max: int) -> dict[str, Any]:
    """Converts the fields that have units, unless they are more than `count_max`, with those nested in them."""
    texts = {name: bytes(raw) for name, raw in islice(fields.items(), count_max) if _has_units(name)}
    if len(texts) + sum(text.count(b":") for text in texts.values()) > count_max:
        return {}
    given = {name: json.loads(text) for name, text in texts.items()}
    return {name: plain for name, value in given.items() if (plain := _plain(name, name, value)) != value}


def _plain(path: str, name: str, value: object) -> object:
    if isinstance(value, dict):
        path = path[: QUOTED_CHARS_MAX + 1]  # An error shows no more, and a long name would be copied for each value.
        return {key: _plain(f"{path}.{key}", "ms" if name == _BY_LEVEL else key, each) for key, each in value.items()}
    if not isinstance(value, str) or parse_number(value) is not None:
        return value
    try:
        return value if (parse := _parser_of(name)) is None else parse(value)
    except ValueError as error:
        raise bad_field(path[:QUOTED_CHARS_MAX], f"field {quoted(path)} is not valid: {error}") from error


def _parser_of(name: str) -> Callable[[str], object] | None:
    if name == "ms" or name.endswith("Ms"):
        return parse_duration_ms
    if "bytes" in name.lower():
        return parse_size
    return {"retention": parse_retention, "rate": parse_rate, "ratePerKey": parse_rate}.get(name)


def with_units(body: Schema, named: Mapping[str, Schema]) -> Schema:
    """Returns the schema of a body that allows the strings which `without_units` replaces. It follows references."""
    fields = body["properties"].items()
    return body | {
        "properties": {name: _widened(name, each, named) if _has_units(name) else each for name, each in fields}
    }


def _widened(name: str, field: Schema, named: Mapping[str, Schema]) -> Schema:
    notes = {key: field[key] for key in ("description", "default") if key in field}
    choices = field.get("anyOf") or [{key: each for key, each in field.items() if key not in notes}]
    choices = [_widened_inside(name, each, named) for each in choices] + [_TEXT] * (_parser_of(name) is not None)
    return notes | ({"anyOf": choices} if len(choices) > 1 else choices[0])


def _widened_inside(name: str, choice: Schema, named: Mapping[str, Schema]) -> Schema:
    if "$ref" in choice:
        choice = {key: each for key, each in named[choice["$ref"].rpartition("/")[2]].items() if key != "title"}
    if name == _BY_LEVEL and "additionalProperties" in choice:
        return choice | {"additionalProperties": _widened("ms", choice["additionalProperties"], named)}
    if "properties" in choice:
        return choice | {"properties": {key: _widened(key, each, named) for key, each in choice["properties"].items()}}
    return choice


def _has_units(name: str) -> bool:
    return name in _GROUPS or name.endswith("Ms")
