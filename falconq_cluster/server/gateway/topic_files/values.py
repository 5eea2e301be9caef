"""Decodes a document one mapping at a time, so that a large one can be read in short steps.

A setting's name decides what its value means, so every scalar becomes text. A number in JSON and the same digits in a
YAML file then mean the same.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from falconq_cluster.common.mappings import as_mapping

SETTINGS_BYTES_MAX = 128 * 1024
"""The settings of one thing are converted in one step. A schedule's message is not converted, and does not count."""
NULL = msgspec.Raw(b"null")

type Members = dict[str, msgspec.Raw]

_decode_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode = msgspec.json.Decoder(float_hook=str).decode


def is_mapping(value: msgspec.Raw) -> bool:
    return bytes(memoryview(value)[:1]) == b"{"


def members_of(value: msgspec.Raw, what: str, example: str) -> Members:
    """Returns the members of a mapping, which may be null. Raises: ValueError for any other value."""
    if is_mapping(value):
        return _decode_members(value)
    return as_mapping(typed_value(value, what), what, example)


def typed_value(value: msgspec.Raw, what: str) -> Any:
    """Returns the value with its scalars as text. Raises: ValueError."""
    _check_size(len(value), what)
    return _as_text(_decode(value))


def typed_settings(members: Mapping[str, msgspec.Raw], what: str) -> dict[str, Any]:
    """Returns the settings with their scalars as text. Raises: ValueError."""
    _check_size(sum(map(len, members)) + sum(map(len, members.values())), what)
    return {name: _as_text(_decode(value)) for name, value in members.items()}


def _check_size(size: int, what: str) -> None:
    if size > SETTINGS_BYTES_MAX:
        raise ValueError(f"{what} has {size} bytes of settings, and the limit is {SETTINGS_BYTES_MAX}")


def _as_text(value: object) -> Any:
    match value:
        case dict():
            return {name: _as_text(each) for name, each in value.items()}
        case list():
            return [_as_text(each) for each in value]
        case bool() | int():
            return str(value).lower()
        case _:
            return value
