"""Lets the settings of topics, consumers and schedules have units, such as "2m", "10GB" or "5/s".

They are replaced before a body is validated, so its schema and all responses have only the plain form.
"""

from __future__ import annotations

import json

import msgspec

from falconq_cluster.errors import QUOTED_CHARS_MAX, bad_field, quoted
from falconq_cluster.gateway.parsing.bodies import body_text, refuse_repeats
from falconq_cluster.units import parse_duration_ms, parse_number, parse_rate, parse_retention, parse_size

UNITS_TEXT = "A duration, size or rate may also be a string with a unit, such as `2m`, `10GB` or `5/s`."
_GROUPS = frozenset({"retention", "retry", "scheduler", "quotas", "rate", "ratePerKey"})
_BY_LEVEL = frozenset({"overdueAfterMs", "maxWaitMs"})

_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def without_units(data: bytes) -> bytes:
    """Returns the body with plain numbers. A malformed one is left to its reader. Raises: bad_request."""
    text = body_text(data)
    try:
        fields = _decode_fields(text)
        given = {name: json.loads(bytes(raw)) for name, raw in fields.items() if name in _GROUPS or name.endswith("Ms")}
        plain = {name: _plain(name, name, value) for name, value in given.items()}
        if plain == given:
            return data
        refuse_repeats(text)
        return msgspec.json.encode({**fields, **plain})
    except (ValueError, OverflowError, RecursionError, msgspec.MsgspecError):
        return data


def _plain(path: str, name: str, value: object) -> object:
    if isinstance(value, dict):
        return {key: _plain(f"{path}.{key}", "ms" if name in _BY_LEVEL else key, each) for key, each in value.items()}
    if not isinstance(value, str) or parse_number(value) is not None:
        return value
    try:
        if name == "ms" or name.endswith("Ms"):
            return parse_duration_ms(value)
        if "bytes" in name.lower():
            return parse_size(value)
        if name == "retention":
            return parse_retention(value)
        return parse_rate(value) if name in ("rate", "ratePerKey") else value
    except ValueError as error:
        raise bad_field(path[:QUOTED_CHARS_MAX], f"field {quoted(path)} is not valid: {error}") from error
