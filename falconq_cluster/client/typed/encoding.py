"""Encodes the values of messages, and refuses those that are of no use to any reader.

Rules:
- NaN, infinity and a masked secret are refused, because JSON would have null or asterisks in their place.
- A Pydantic model is written without its unset fields that are None, as `unset.py` explains.
- A `msgspec.Raw` is checked and then sent byte for byte, so its numbers keep their spelling.
"""

import json
import math
from collections import deque
from collections.abc import Mapping
from typing import Any

import msgspec

from falconq_cluster.client.typed.records import field_values, is_pydantic, is_record
from falconq_cluster.client.typed.unset import builtins_without_unset

BINARY = (bytes, bytearray, memoryview)

_ALWAYS_VALID = frozenset((str, int, bool, type(None)))
_SEQUENCES = (list, tuple, set, frozenset)
_check_json = msgspec.json.Decoder(msgspec.Raw).decode
_MASK = b'"**********"'
_DEPTH_MAX = 300
"""No node takes a value nested this deep."""


def as_json(value: Any) -> Any:
    """Converts a value that msgspec does not know. Raises: TypeError."""
    if hasattr(type(value), "__pydantic_serializer__"):
        return builtins_without_unset(value)
    if hasattr(type(value), "unicode_string"):  # The URLs of Pydantic 2.10 have no serializer.
        return str(value)
    # These are subclasses, such as Django's SafeString and NumPy's float64. They may override the usual conversions.
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    advice = "publish a JSON value, a dataclass, a msgspec.Struct or a model of Pydantic 2"
    raise TypeError(f"JSON has no {type(value).__name__}; {advice}")


encode_json = msgspec.json.Encoder(enc_hook=as_json).encode


def checked(value: Any, depth: int = 0, *, is_message: bool = False) -> Any:
    """Returns what `encode_json` encodes in the value's place.

    Raises: ValueError for NaN, an invalid `msgspec.Raw` and a masked secret; TypeError for bytes; RecursionError for a
    value that contains itself.
    """
    if depth > _DEPTH_MAX:
        raise RecursionError("the value contains itself, or is nested too deeply")
    if isinstance(value, dict):
        result = value
        for key, item in value.items():
            if type(key) is not str:
                return checked(_with_text_keys(value), depth)
            if type(item) not in _ALWAYS_VALID and (new := checked(item, depth + 1)) is not item:
                result = dict(value) if result is value else result
                result[key] = new
        return result
    if type(value) is float and math.isfinite(value):
        return value
    if isinstance(value, _SEQUENCES):
        if _ALWAYS_VALID.issuperset(map(type, value)):
            return value
        return [item if type(item) in _ALWAYS_VALID else checked(item, depth + 1) for item in value]
    if isinstance(value, msgspec.Raw):
        try:
            _check_json(value)
        except msgspec.DecodeError as error:
            raise ValueError(f"the msgspec.Raw is not one JSON value: {error}") from error
    elif isinstance(value, BINARY):
        raise TypeError("JSON has no bytes; publish them as the whole message, or encode them as a string")
    elif is_record(type(value)):
        return msgspec.Raw(_encode_record(value, is_message=is_message))
    elif hasattr(type(value), "get_secret_value"):
        raise ValueError(
            f"a {type(value).__name__} would arrive masked; publish its get_secret_value(), or leave it out"
        )
    elif type(value) not in _ALWAYS_VALID:
        _find_loss(msgspec.to_builtins(value, enc_hook=as_json), type(value).__name__, is_masked=False)
    return value


def _with_text_keys(value: Mapping[Any, Any]) -> dict[str, Any]:
    """Converts the keys as `json.dumps` does, and those that it refuses as msgspec does."""

    def text(key: Any) -> str:
        plain = msgspec.to_builtins(key, enc_hook=as_json)
        if type(plain) not in _ALWAYS_VALID and type(plain) is not float:
            raise TypeError(f"JSON has no key of type {type(key).__name__}; use a string")
        return plain if type(plain) is str else json.dumps(plain)

    converted = {text(key): item for key, item in value.items()}
    if len(converted) < len(value):
        raise ValueError('two keys of a dict are the same in JSON, as 1 and "1" are; use strings')
    return converted


def _encode_record(record: Any, *, is_message: bool) -> bytes:
    """A Pydantic dataclass is encoded by Pydantic if it is the whole message, and otherwise by msgspec."""
    raw = encode_json(as_json(record) if is_message and is_pydantic(type(record)) else record)
    refuse_losses(record, raw)
    return raw


def refuse_losses(value: Any, raw: bytes) -> None:
    """Raises: ValueError if `raw`, which is the value's JSON, stands for a NaN, an infinity or a masked secret."""
    is_masked = _MASK in raw
    if is_masked or b"null" in raw or b"NaN" in raw or b"Infinity" in raw:
        _find_loss(value, type(value).__name__, is_masked=is_masked)


def _find_loss(value: Any, place: str, *, is_masked: bool) -> None:
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"JSON has no number {value}; replace it with None or a string")
    if is_masked and hasattr(type(value), "get_secret_value"):
        raise ValueError(f"{place} would arrive masked; publish its get_secret_value(), or leave it out")
    if is_pydantic(type(value)):  # Its serializers may exclude or replace a field.
        _find_loss(value.__pydantic_serializer__.to_python(value, warnings=False), place, is_masked=is_masked)
    elif is_record(type(value)):
        _find_loss(field_values(value), place, is_masked=is_masked)
    elif isinstance(value, Mapping):
        for name, item in value.items():
            if type(item) not in _ALWAYS_VALID:
                _find_loss(item, f"{place}.{name}", is_masked=is_masked)
    elif isinstance(value, (*_SEQUENCES, deque)):
        for item in value:
            if type(item) not in _ALWAYS_VALID:
                _find_loss(item, f"{place}[]", is_masked=is_masked)
