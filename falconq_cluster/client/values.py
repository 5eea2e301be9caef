"""Converts Python values for requests: JSON, durations and points in time.

Rules:
- A value that JSON would silently turn into something else is refused before anything is sent.
- A `msgspec.Raw` is checked and then sent byte for byte, so its numbers keep their spelling.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, overload
from uuid import UUID

import msgspec

Duration = int | float | timedelta
"""A number in the unit that the argument's name ends with, or a `timedelta`."""
Moment = datetime | str
"""A `datetime` with a time zone, or an RFC 3339 string."""
Key = str | int | UUID
"""A partition key or an idempotency key. A number or a UUID stands for its text."""
BINARY = (bytes, bytearray, memoryview)

_ALWAYS_VALID = frozenset((str, int, bool, type(None)))
_SEQUENCES = (list, tuple, set, frozenset)
_check_json = msgspec.json.Decoder(msgspec.Raw).decode


def is_model(value: object) -> bool:
    """Returns whether Pydantic serializes the value. This needs no import of Pydantic."""
    return hasattr(type(value), "__pydantic_serializer__")


def dump_model(value: Any) -> Any:
    """Returns a Pydantic model as a JSON value, with the aliases that its validation expects. Raises: TypeError."""
    if not is_model(value):
        advice = "publish a JSON value, a dataclass, a msgspec.Struct or a Pydantic model"
        raise TypeError(f"JSON has no {type(value).__name__}; {advice}")
    return value.__pydantic_serializer__.to_python(value, mode="json", by_alias=True)


encode_json = msgspec.json.Encoder(enc_hook=dump_model).encode


def key_text(key: Key | None) -> str | None:
    return str(key) if isinstance(key, int | UUID) else key


def check_json(value: object) -> None:
    """Raises: ValueError for NaN, infinity and an invalid `msgspec.Raw`; TypeError for bytes within a value."""
    if type(value) in _ALWAYS_VALID:
        return
    items: Collection[object] = ()
    if isinstance(value, dict):
        items = value.values()
    elif isinstance(value, float):
        if not math.isfinite(value):
            raise ValueError(f"JSON has no number {value}; replace it with None or a string")
    elif isinstance(value, _SEQUENCES):
        items = value
    elif isinstance(value, msgspec.Raw):
        try:
            _check_json(value)
        except msgspec.DecodeError as error:
            raise ValueError(f"the msgspec.Raw is not one JSON value: {error}") from error
    elif isinstance(value, BINARY):
        raise TypeError("JSON has no bytes; publish them as the whole message, or encode them as a string")
    else:
        # Structs and dataclasses declare their bytes, so a reader can decode them. Unknown types fail when encoded.
        plain = msgspec.to_builtins(value, enc_hook=lambda each: dump_model(each) if is_model(each) else None)
        items = (plain,) if isinstance(plain, dict | list | tuple | float) else ()
    for item in items:
        if type(item) not in _ALWAYS_VALID:
            check_json(item)


@overload
def milliseconds(value: Duration) -> int: ...
@overload
def milliseconds(value: None) -> None: ...
def milliseconds(value: Duration | None) -> int | None:
    """Returns whole milliseconds, rounded up so that a short duration does not become none. Raises: ValueError."""
    if isinstance(value, timedelta):
        value = value / timedelta(milliseconds=1)
    if not isinstance(value, float):
        return value
    if not math.isfinite(value):
        raise ValueError(f"a duration must be finite, not {value}")
    return math.ceil(round(value, 4))  # The inner rounding keeps 1.1 * 1000 at 1100.


def seconds(value: Duration) -> float:
    return value.total_seconds() if isinstance(value, timedelta) else value


def rfc3339(value: Moment | None) -> str | None:
    """Returns the time as nodes read it. Raises: ValueError for a `datetime` without a time zone."""
    if not isinstance(value, datetime):
        return value
    if value.utcoffset() is None:
        raise ValueError(f"the time {value} has no time zone; use datetime.now(UTC) or .astimezone()")
    return value.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def setting(value: Any) -> Any:
    """Converts the times in settings, at any depth. Raises: ValueError, TypeError."""
    if isinstance(value, Mapping):
        return {name: setting(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [setting(each) for each in value]
    if isinstance(value, timedelta):
        return milliseconds(value)
    if isinstance(value, datetime):
        return rfc3339(value)
    check_json(value)
    return int(value) if isinstance(value, float) and value.is_integer() else value
