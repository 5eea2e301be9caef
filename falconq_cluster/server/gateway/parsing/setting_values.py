"""The types that a topic setting can have.

A `ValueType` knows everything about one type of JSON value: its schema in requests, its type in responses, how to
validate it and convert it for the state machine, and how to convert it back. JSON objects arrive as `Pairs`, so that
repeated names can be refused.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Annotated, Any

import msgspec

from falconq_cluster.common.errors import quoted
from falconq_cluster.server.gateway.declarations import Schema, describe


class Pairs(list[tuple[str, object]]):
    """A JSON object as (name, value) pairs. A plain list is an array."""


class WrongValueError(Exception):
    """A value does not fit its type. The message is a sentence for the client."""

    def __init__(self, path: str, value: object, expected: str) -> None:
        super().__init__(f"{quoted(path)} is {shown_json(value)}; it must be {expected}.")


def shown_json(value: object) -> str:
    """Returns a short form of a JSON value for an error message."""
    return "an object" if isinstance(value, Pairs) else quoted(json.dumps(value, default=str))[1:-1]


def _unchanged(value: object) -> object:
    return value


@dataclass(frozen=True, slots=True)
class ValueType:
    """How values of one type are described, read and shown."""

    schema: Schema
    response_type: object
    read: Callable[[object, str], Any]
    """Validates a JSON value and converts it. The second argument is its path in errors. Raises WrongValueError."""
    show: Callable[[Any], object] = _unchanged
    """Converts a stored value back to JSON."""


@dataclass(frozen=True, slots=True)
class Member:
    """A named member of a JSON object."""

    name: str
    type: ValueType
    text: str
    is_always_shown: bool = True

    @property
    def schema(self) -> Schema:
        return {**self.type.schema, "description": self.text}


def response_struct(name: str, text: str, members: Sequence[Member]) -> type[msgspec.Struct]:
    """Builds the struct that describes these members in the OpenAPI document."""
    annotated: Any = Annotated
    fields: list[Any] = [
        (each.name, annotated[each.type.response_type, describe(each.text)])
        + (() if each.is_always_shown else (each.type.schema.get("default", msgspec.UNSET),))
        for each in members
    ]
    return msgspec.defstruct(name, fields, frozen=True, kw_only=True, namespace={"__doc__": text})


def _checked(schema: Schema, response_type: object, expected: str, fits: Callable[[Any], bool]) -> ValueType:
    def read(value: object, path: str) -> object:
        if not fits(value):
            raise WrongValueError(path, value, expected)
        return value

    return ValueType(schema, response_type, read)


def whole_number(least: int, most: int, *, hint: str = "") -> ValueType:
    """A whole number within bounds. 600000.0 counts as whole, as it does in JSON Schema."""

    def read(value: object, path: str) -> int:
        number = int(value) if isinstance(value, float) and value.is_integer() else value
        if type(number) is not int or not least <= number <= most:
            raise WrongValueError(path, value, f"a whole number from {least} to {most}{hint}")
        return number

    return ValueType({"type": "integer", "minimum": least, "maximum": most}, int, read)


def whole_number_or_zero(least: int, most: int) -> ValueType:
    """A whole number within bounds, or 0, which stands for no setting."""
    bounded = whole_number(least, most, hint=", or 0")

    def read(value: object, path: str) -> object:
        return 0 if value == 0 and value is not False else bounded.read(value, path)

    too_small = {"type": "integer", "minimum": 1, "maximum": least - 1}
    return ValueType({**bounded.schema, "minimum": 0, "not": too_small}, int, read)


def number(least: int, most: int) -> ValueType:
    return _checked(
        {"type": "number", "minimum": least, "maximum": most},
        float | int,
        f"a number from {least} to {most}",
        lambda value: type(value) in (int, float) and least <= value <= most,
    )


def choice(choices: Sequence[str]) -> ValueType:
    return _checked(
        {"type": "string", "enum": list(choices)},
        Annotated[str, msgspec.Meta(extra_json_schema={"enum": list(choices)})],
        f"one of {', '.join(choices)}",
        lambda value: value in choices,
    )


def text(schema: Schema, expected: str) -> ValueType:
    """A string. The state machine checks what `schema` says about its content."""
    return _checked(schema, str, expected, lambda value: isinstance(value, str))


FLAG = _checked({"type": "boolean"}, bool, "true or false", lambda value: isinstance(value, bool))


def names(schema: Schema, expected: str) -> ValueType:
    """A list of strings. The state machine checks what `schema` says about its content."""

    def read(value: object, path: str) -> tuple[str, ...]:
        if type(value) is not list or not all(isinstance(name, str) for name in value):
            raise WrongValueError(path, value, expected)
        return tuple(value)

    return ValueType(schema, tuple[str, ...], read, list)


def by_level(item: ValueType) -> ValueType:
    """An object with a whole number for each priority level. It is stored as pairs that are sorted by name."""

    def read(value: object, path: str) -> tuple[tuple[str, int], ...]:
        if not isinstance(value, Pairs) or len(dict(value)) != len(value):
            raise WrongValueError(path, value, "an object that names each level at most once")
        return tuple((level, item.read(each, f"{path}.{level}")) for level, each in sorted(value, key=itemgetter(0)))

    return ValueType({"type": "object", "additionalProperties": item.schema}, dict[str, int], read)


def record(
    name: str,
    text: str,
    members: Sequence[Member],
    *,
    example: str,
    build: Callable[[dict[str, Any]], object],
    show: Callable[[Any], Mapping[str, object]],
    required: Sequence[str] = (),
) -> ValueType:
    """An object with known members. `name` and `text` describe its schema in responses.

    `build` makes the stored value from the members that a request has, and `show` does the reverse.
    """
    known = {member.name: member for member in members}

    def read(value: object, path: str) -> object:
        given = dict(value) if isinstance(value, Pairs) else {}
        if not isinstance(value, Pairs) or len(given) != len(value) or not set(required) <= given.keys() <= set(known):
            raise WrongValueError(path, value, f"an object such as {example}")
        return build({known[key].name: known[key].type.read(each, f"{path}.{key}") for key, each in given.items()})

    properties = {member.name: member.schema for member in members}
    schema: dict[str, object] = {"type": "object", "properties": properties}
    if required:
        schema["required"] = list(required)
    return ValueType(schema | {"additionalProperties": False}, response_struct(name, text, members), read, show)
