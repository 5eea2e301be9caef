"""Writes a Pydantic model without the unset fields that are None, so that they are unset for its reader too.

Every other default is written, because a reader may have another one, or none.
"""

import copy
from collections import deque
from functools import lru_cache
from operator import is_
from typing import Any, ForwardRef, NamedTuple, TypeVar

from falconq_cluster.client.typed.records import field_names, field_types, field_values, is_pydantic, is_record, parts

_COLLECTIONS = (list, tuple, set, frozenset, deque)
_assign = object.__setattr__


class _Layout(NamedTuple):
    """What must be looked at in each instance of a record's class."""

    nested: tuple[str, ...]
    """The fields that may hold models with unset fields."""
    none_by_default: frozenset[str]
    always_written: frozenset[str]
    """The fields with any other default."""


def json_without_unset(model: Any) -> bytes:
    raw: bytes = model.__pydantic_serializer__.to_json(_marked(model), by_alias=True, exclude_unset=True)
    return raw


def _marked(value: Any) -> Any:
    """Returns the value, or a copy of it in which the unset fields that must be written count as set."""
    kind: Any = type(value)
    if (layout := _layout(kind)) is not None:
        return _marked_record(value, layout)
    if isinstance(value, dict):
        items = [_marked(each) for each in value.values()]
        return value if all(map(is_, items, value.values())) else dict(zip(value, items, strict=True))
    if isinstance(value, _COLLECTIONS):
        items = [_marked(each) for each in value]
        return value if all(map(is_, items, value)) else getattr(kind, "_make", kind)(items)
    return value


def _marked_record(record: Any, layout: _Layout) -> Any:
    if layout.nested:
        values = field_values(record)
        changed = {name: new for name in layout.nested if (new := _marked(old := values.get(name))) is not old}
        record = _replaced(record, changed) if changed else record
    if not (layout.always_written or layout.none_by_default):
        return record
    given = record.__pydantic_fields_set__
    written = given | layout.always_written
    for name in layout.none_by_default:
        if record.__dict__.get(name) is not None:
            written.add(name)
    return record if len(written) == len(given) else _with_fields_set(record, written)


def _replaced(record: Any, changed: dict[str, Any]) -> Any:
    result = copy.copy(record)
    for name, new in changed.items():
        if name in getattr(result, "__dict__", ()):  # The record may be frozen, or check what is assigned.
            vars(result)[name] = new
        else:
            _assign(result, name, new)
    return result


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
    plain = {name for name, hint in hints.items() if not any(map(_may_be_unset, parts(hint)))}
    nested = tuple(name for name in field_names(kind) if name not in plain)
    optional = {name: each for name, each in getattr(kind, "model_fields", {}).items() if not each.is_required()}
    none_by_default = frozenset(name for name, field in optional.items() if field.default is None)
    return _Layout(nested, none_by_default, frozenset(optional) - none_by_default)


def _may_be_unset(part: Any) -> bool:
    """Returns whether this part of a type is a model with optional fields, or may stand for one."""
    if isinstance(part, TypeVar | ForwardRef) or (is_record(part) and not field_types(part)):
        return True
    return is_pydantic(part) and not all(each.is_required() for each in part.__pydantic_fields__.values())
