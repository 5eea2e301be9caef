"""Writes a Pydantic model without the unset fields that are None, so that they are unset for its reader too.

Every other default is written, because a reader may have another one, or none.

Pydantic can only leave out all unset fields, or none. So the unset fields that must be written are first *marked* as
set, in copies of the models that have them. The caller's models never change, and a model without such a field is not
copied.
"""

import copy
from collections import deque
from contextlib import suppress
from functools import lru_cache, partial
from operator import is_
from typing import Any, ForwardRef, NamedTuple, TypeVar

import msgspec

from falconq_cluster.client.typed.records import (
    field_names,
    field_types,
    field_values,
    is_record,
    parts,
    pydantic_fields,
)

_COLLECTIONS = (list, tuple, set, frozenset, deque)
_assign = object.__setattr__


class _Layout(NamedTuple):
    """What must be looked at in each instance of a record's class."""

    nested: tuple[str, ...]
    """The fields whose types declare models with defaults."""
    none_by_default: frozenset[str]
    always_written: frozenset[str]
    """The fields with any other default."""


def json_without_unset(model: Any) -> bytes:
    """Returns the JSON of a model whose types declare all models in it, as a queue's round trip demands."""
    raw: bytes = model.__pydantic_serializer__.to_json(_marked(model), by_alias=True, exclude_unset=True)
    return raw


def builtins_without_unset(model: Any) -> Any:
    """Returns the JSON value of any model, also of one that is published without a round trip.

    Marking misses a model in a field of the type `Any`, or one that a computed field builds, so Pydantic would leave
    out all its defaults. That is why only nulls are taken out of the whole JSON here.
    """
    dump = partial(model.__pydantic_serializer__.to_python, mode="json", by_alias=True)
    whole = dump(model)
    if b"null" in msgspec.json.encode(whole):
        with suppress(ValueError):  # A model's own serializer may insist on all fields. The nulls then stay.
            _remove_nulls(whole, kept=dump(_marked(model), exclude_unset=True))
    return whole


def _remove_nulls(whole: Any, kept: Any) -> None:
    """Removes each null field from a JSON value that is missing in `kept`."""
    if whole == kept:
        return
    if isinstance(whole, list) and isinstance(kept, list):
        for item, kept_item in zip(whole, kept, strict=False):
            _remove_nulls(item, kept_item)
    elif isinstance(whole, dict) and isinstance(kept, dict):
        for name, value in list(whole.items()):
            if name not in kept and value is None:
                del whole[name]
            elif name in kept and isinstance(value, dict | list):
                _remove_nulls(value, kept[name])


def _marked(value: Any) -> Any:
    """Returns the value, or a copy of it in which the unset fields that must be written count as set."""
    kind: Any = type(value)
    layout = _layout(kind)
    if layout is not None:
        record = _with_nested_marked(value, layout.nested) if layout.nested else value
        return _with_defaults_marked(record, layout)
    if isinstance(value, dict):
        items = [_marked(each) for each in value.values()]
        is_unchanged = all(map(is_, items, value.values()))
        return value if is_unchanged else dict(zip(value, items, strict=True))
    if isinstance(value, _COLLECTIONS):
        items = [_marked(each) for each in value]
        is_unchanged = all(map(is_, items, value))
        build = getattr(kind, "_make", kind)  # A `NamedTuple` has its own way to take a list.
        return value if is_unchanged else build(items)
    return value


def _with_nested_marked(record: Any, names: tuple[str, ...]) -> Any:
    values = field_values(record)
    result = record
    for name in names:
        value = values.get(name)
        marked = _marked(value)
        if marked is value:
            continue
        if result is record:
            result = copy.copy(record)
        _force_field(result, name, marked)
    return result


def _force_field(record: Any, name: str, value: Any) -> None:
    """Sets a field, although the record may be frozen, or check what is assigned."""
    if name in getattr(record, "__dict__", ()):
        vars(record)[name] = value
    else:
        _assign(record, name, value)


def _with_defaults_marked(record: Any, layout: _Layout) -> Any:
    if not layout.always_written and not layout.none_by_default:
        return record
    given = record.__pydantic_fields_set__
    written = given | layout.always_written
    for name in layout.none_by_default:
        if record.__dict__.get(name) is not None:
            written.add(name)
    if len(written) == len(given):
        return record
    return _with_fields_set(record, written)


def _with_fields_set(model: Any, names: set[str]) -> Any:
    """Returns a model that shares this one's values. It takes far less time than `copy.copy`."""
    result = object.__new__(type(model))
    _assign(result, "__dict__", model.__dict__)
    _assign(result, "__pydantic_fields_set__", names)
    if not model.__pydantic_root_model__:
        _assign(result, "__pydantic_extra__", model.__pydantic_extra__)
        _assign(result, "__pydantic_private__", model.__pydantic_private__)
    return result


@lru_cache(maxsize=1024)
def _layout(kind: Any) -> _Layout | None:
    """Returns None for a class that is not a record."""
    if not is_record(kind):
        return None
    hints = field_types(kind)
    plain = {name for name, hint in hints.items() if not any(map(_may_have_defaults, parts(hint)))}
    nested = tuple(name for name in field_names(kind) if name not in plain)
    # Of all records, only a model remembers which of its fields are set.
    fields = getattr(kind, "model_fields", {})
    optional = frozenset(name for name, field in fields.items() if not field.is_required())
    none_by_default = frozenset(name for name in optional if fields[name].default is None)
    return _Layout(nested, none_by_default, always_written=optional - none_by_default)


def _may_have_defaults(part: Any) -> bool:
    """Returns whether this part of a type is a model with defaults, or may stand for one."""
    if isinstance(part, TypeVar | ForwardRef):
        return True
    if is_record(part) and not field_types(part):  # It is a base class, or its annotations can't be resolved.
        return True
    return not all(field.is_required() for field in pydantic_fields(part).values())
