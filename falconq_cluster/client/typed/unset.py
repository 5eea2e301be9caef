"""Writes a Pydantic model without its unset fields, so that they are unset for its reader too.

An unset field is written all the same if the reader could not restore its value:
- Its default comes from a factory, as an id or a time does, unless that only makes an empty collection.
- Its default was changed in place, as by `order.lines.append(line)`.
- Its default holds a model with such a field.
- It is a tag, which is a `Literal` of one value. Readers choose a class by it.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Mapping
from functools import lru_cache
from operator import is_
from typing import Any, ForwardRef, NamedTuple, TypeVar

from falconq_cluster.client.typed.comparing import EMPTY_FACTORIES, is_equal
from falconq_cluster.client.typed.records import (
    class_of,
    field_names,
    field_types,
    field_values,
    is_pydantic,
    is_record,
    literals,
    parts,
)

_COLLECTIONS = (list, tuple, set, frozenset, deque)
_NO_DEFAULT = object()


class _Layout(NamedTuple):
    """What must be looked at in each instance of a record's class."""

    nested: tuple[str, ...]
    """The fields that may hold models with unset fields."""
    optional: frozenset[str]
    """The fields that may be unset."""
    defaults: Mapping[str, Any]
    """The value that a reader gives each field that may be left out."""


def json_without_unset(model: Any, *, with_defaults: frozenset[type]) -> bytes:
    """Models of the classes `with_defaults` leave out only the unset fields that are None."""
    raw: bytes = model.__pydantic_serializer__.to_json(_marked(model, with_defaults), by_alias=True, exclude_unset=True)
    return raw


def _marked(value: Any, with_defaults: frozenset[type]) -> Any:
    """Returns the value, or a copy of it in which the unset fields that must be written count as set."""
    kind: Any = type(value)
    if (layout := _layout(kind)) is not None:
        return _marked_record(value, layout, with_defaults)
    if isinstance(value, dict):
        items = [_marked(each, with_defaults) for each in value.values()]
        return value if all(map(is_, items, value.values())) else dict(zip(value, items, strict=True))
    if isinstance(value, _COLLECTIONS):
        items = [_marked(each, with_defaults) for each in value]
        return value if all(map(is_, items, value)) else getattr(kind, "_make", kind)(items)
    return value


def _marked_record(record: Any, layout: _Layout, with_defaults: frozenset[type]) -> Any:
    changed = {}
    if layout.nested:
        values = field_values(record)
        for name in layout.nested:
            old = values.get(name)
            if (new := _marked(old, with_defaults)) is not old:
                changed[name] = new
    written = []
    if layout.optional:
        writes_defaults = bool(with_defaults) and class_of(type(record)) in with_defaults
        for name in layout.optional - record.__pydantic_fields_set__:
            value, default = record.__dict__.get(name), layout.defaults.get(name, _NO_DEFAULT)
            is_default = name not in changed and (value is default or is_equal(value, default))
            if not is_default or (writes_defaults and value is not None):
                written.append(name)
    if not (changed or written):
        return record
    marked = copy.copy(record)
    for name, new in changed.items():
        if name in getattr(marked, "__dict__", ()):  # The record may be frozen, or check what is assigned.
            vars(marked)[name] = new
        else:
            object.__setattr__(marked, name, new)
    if written:
        marked.__pydantic_fields_set__.update(written)
    return marked


@lru_cache(maxsize=1024)
def _layout(kind: Any) -> _Layout | None:
    """Returns None for a class that is not a record."""
    if not is_record(kind):
        return None
    hints = field_types(kind)
    plain = {name for name, hint in hints.items() if not any(map(_may_be_unset, parts(hint)))}
    nested = tuple(name for name in field_names(kind) if name not in plain)
    optional = {name: each for name, each in getattr(kind, "model_fields", {}).items() if not each.is_required()}
    tags = {name for name, values in literals(kind).items() if len(values) == 1}
    defaults = {name: _constant_default(field) for name, field in optional.items() if name not in tags}
    return _Layout(nested, frozenset(optional), defaults)


def _constant_default(field: Any) -> Any:
    if field.default_factory is None:
        return field.default
    return field.default_factory() if field.default_factory in EMPTY_FACTORIES else _NO_DEFAULT


def _may_be_unset(part: Any) -> bool:
    """Returns whether this part of a type is a model with optional fields, or may stand for one."""
    if isinstance(part, TypeVar | ForwardRef) or (is_record(part) and not field_types(part)):
        return True
    return is_pydantic(part) and not all(each.is_required() for each in part.__pydantic_fields__.values())
