"""Encodes the values of messages, and reports those that would arrive changed.

Rules:
- A record, such as a model or a dataclass, is decoded again as a worker of its type would decode it, and the result
  should be equal. Otherwise it is sent with a warning, because its JSON may be just what a reader without that type
  expects.
- A masked secret is of no use to any reader, so it is refused.
- A value in a field whose annotation does not name its type, such as a `UUID` in an `Any`, arrives in its JSON form, as
  it does in a dict. That loses nothing but the type, so it is only logged, once.
- A `msgspec.Raw` is checked and then sent byte for byte, so its numbers keep their spelling.
"""

from __future__ import annotations

import json
import math
import warnings
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from enum import Enum, auto
from functools import lru_cache
from typing import Any

import msgspec

from falconq_cluster.client.log import log
from falconq_cluster.client.typed.decoders import Decode, Misfit, decoder_of
from falconq_cluster.client.typed.records import field_names, is_pydantic, is_record

BINARY = (bytes, bytearray, memoryview)

_ALWAYS_VALID = frozenset((str, int, bool, type(None)))
_SEQUENCES = (list, tuple, set, frozenset)
_check_json = msgspec.json.Decoder(msgspec.Raw).decode
_MISSING = object()
_MASK = b'"**********"'
_DEPTH_MAX = 300
"""No node takes a value nested this deep.

The depth is counted here, because Python 3.13.0 can miss its own recursion limit, and then uses up all memory.
"""
_SHOWN_MAX = 1024
_shown: dict[Any, int] = {}
"""The registry of the warnings that were shown. It is bounded, because their texts may name the keys of a dict."""


class RoundTripWarning(UserWarning):
    """A worker with this object's class as its `message_type` would not get an equal object. It is published anyway.

    With `warnings.simplefilter("error", RoundTripWarning)`, publishing raises this instead, and sends nothing.
    """


class _Change(Enum):
    """How a value differs after its round trip."""

    TYPE = auto()
    VALUE = auto()
    SECRET = auto()


def _as_json(value: Any) -> Any:
    """Converts a value that msgspec does not know. Raises: TypeError."""
    if hasattr(type(value), "__pydantic_serializer__"):
        return value.__pydantic_serializer__.to_python(value, mode="json", by_alias=True)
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


encode_json = msgspec.json.Encoder(enc_hook=_as_json).encode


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
        _check_numbers(msgspec.to_builtins(value, enc_hook=_as_json))
    return value


def _with_text_keys(value: Mapping[Any, Any]) -> dict[str, Any]:
    """Converts the keys as `json.dumps` does, and those that it refuses as msgspec does."""

    def text(key: Any) -> str:
        plain = msgspec.to_builtins(key, enc_hook=_as_json)
        if type(plain) not in _ALWAYS_VALID and type(plain) is not float:
            raise TypeError(f"JSON has no key of type {type(key).__name__}; use a string")
        return plain if type(plain) is str else json.dumps(plain)

    converted = {text(key): item for key, item in value.items()}
    if len(converted) < len(value):
        raise ValueError('two keys of a dict are the same in JSON, as 1 and "1" are; use strings')
    return converted


def _check_numbers(plain: object) -> None:
    """Raises: ValueError for NaN and infinity, which would be encoded as null."""
    if isinstance(plain, float):
        if not math.isfinite(plain):
            raise ValueError(f"JSON has no number {plain}; replace it with None or a string")
    elif isinstance(plain, dict | list | tuple):
        for item in plain.values() if isinstance(plain, dict) else plain:
            if type(item) not in _ALWAYS_VALID:
                _check_numbers(item)


def _encode_record(record: Any, *, is_message: bool = False) -> bytes:
    """Returns the JSON of a model, dataclass or struct, and warns if decoding that would give another value.

    A Pydantic dataclass is encoded by Pydantic if it is the whole message, and otherwise by msgspec.
    """
    kind: type = type(record)
    written = _as_json(record) if is_message and is_pydantic(kind) else record
    _check_numbers(msgspec.to_builtins(written, builtin_types=(msgspec.Raw,), enc_hook=_as_json))
    raw = encode_json(written)
    if (decode := own_decoder(kind)) is None:
        return raw
    try:
        decoded = decode(raw)
    except Exception as error:  # noqa: BLE001 (a validator may raise anything)
        reason = error if isinstance(error, Misfit) else f"decoding it raises {type(error).__name__}"
        _warn(kind, f"A typed worker could not decode this {kind.__name__}: {reason}")
        return raw
    if _is_partial_update(record):
        _log_partial_update(kind.__name__)
    for place, change in _differences(record, decoded, kind.__name__):
        if change is _Change.SECRET and _MASK in raw:
            raise ValueError(f"{place} would arrive masked; publish its get_secret_value(), or leave it out")
        if change is _Change.TYPE:
            _log_once(place)
        else:
            _warn(kind, f"A typed worker would get another value in {place}, because its JSON is not read back")
    return raw


def _warn(kind: type, problem: str) -> None:
    """The warning belongs to the record's module, so that a filter can name it."""
    if len(_shown) > _SHOWN_MAX:
        _shown.clear()
    advice = "If this JSON is what you mean, publish a dict, such as that of model_dump or dataclasses.asdict"
    warnings.warn_explicit(f"{problem}. {advice}.", RoundTripWarning, kind.__module__, 0, kind.__module__, _shown)


@lru_cache(maxsize=1024)
def own_decoder(kind: type) -> Decode | None:
    """Returns the decoder that a worker with this `message_type` would use, or None if no worker can have it."""
    try:
        return decoder_of(kind)
    except TypeError:
        return None


@lru_cache(maxsize=1024)
def _log_once(place: str) -> None:
    log.warning("%s arrives as another type than it is published with, because its annotation does not say it.", place)


def _is_partial_update(record: Any) -> bool:
    """Returns whether this is a Pydantic model whose fields all default to None, and that leaves some of them unset."""
    given, kind = getattr(record, "__pydantic_fields_set__", None), record.__class__
    return given is not None and 0 < len(given) < _count_if_all_optional(kind)


@lru_cache(maxsize=1024)
def _count_if_all_optional(kind: Any) -> int:
    fields = kind.model_fields.values()
    return len(fields) if all(each.default is None for each in fields) else 0


@lru_cache(maxsize=1024)
def _log_partial_update(name: str) -> None:
    advice = 'If it is a partial update, publish its model_dump(mode="json", exclude_unset=True)'
    log.warning("The unset fields of %s arrive as set to None. %s.", name, advice)


def _differences(sent: Any, got: Any, place: str) -> Iterator[tuple[str, _Change]]:
    """Yields each place at which the values differ, and how."""
    if _is_equal(sent, got):
        return
    if isinstance(sent, float):
        _check_numbers(sent)  # Pydantic has written it as null.
    if is_record(type(sent)) and type(got) is type(sent):
        # Private attributes are no part of a message.
        for name in (*field_names(type(sent)), "__pydantic_extra__"):
            yield from _differences(getattr(sent, name, _MISSING), getattr(got, name, _MISSING), f"{place}.{name}")
    elif is_record(type(sent)):
        _encode_record(sent)
        is_whole = isinstance(got, dict | list) and len(got) >= _written_count(sent)
        yield place, _Change.TYPE if is_whole else _Change.VALUE
    elif _is_container(sent) and _is_container(got):
        if len(sent) != len(got) or isinstance(sent, Mapping) != isinstance(got, Mapping):
            yield place, _Change.VALUE
            return
        if type(sent) is not type(got):
            yield place, _Change.TYPE
        for pair in zip(_items(sent), _items(got), strict=True):
            yield from _differences(*pair, f"{place}[]")
    elif hasattr(sent, "get_secret_value"):
        yield place, _Change.SECRET
    elif type(sent) is type(got) or got is _MISSING or sent is _MISSING:
        yield place, _Change.VALUE
    else:
        yield place, _Change.TYPE if type(got) is str or _has_same_json(sent, got) else _Change.VALUE


def _written_count(record: Any) -> int:
    plain = msgspec.json.decode(encode_json(record))
    return len(plain) if isinstance(plain, dict | list) else 0


def _is_container(value: object) -> bool:
    return isinstance(value, (Mapping, deque, *_SEQUENCES))


def _items(container: Collection[Any]) -> Collection[Any]:
    return [each for pair in container.items() for each in pair] if isinstance(container, Mapping) else container


def _is_equal(sent: Any, got: Any) -> bool:
    """Values that can't be compared, such as NumPy's arrays, count as equal if their types are."""
    try:
        if sent == got or (sent != sent and got != got):  # noqa: PLR0124 (only a NaN differs from itself)
            return True
    except (ValueError, TypeError):
        return type(sent) is type(got) and not (is_record(type(sent)) or _is_container(sent))
    if isinstance(sent, datetime) and isinstance(got, datetime) and sent.tzinfo and got.tzinfo:
        return sent.timestamp() == got.timestamp()  # `==` fails across zones in the hour that DST repeats.
    kind: Any = type(sent)
    if hasattr(kind, "unicode_string"):  # Equal URLs of Pydantic 2.10 may compare as different.
        return kind is type(got) and str(sent) == str(got)
    is_opaque = kind.__eq__ is object.__eq__ and not is_record(kind) and not isinstance(sent, Enum)
    return kind is type(got) and (is_opaque or isinstance(sent, msgspec.Raw))


def _has_same_json(sent: object, got: object) -> bool:
    try:
        return encode_json(sent) == encode_json(got)
    except TypeError:
        return False
