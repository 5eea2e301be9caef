"""Compares a value with what its reader would get, and names the first field that differs.

The two must be equal, and their records must have the same classes. A value may also be given in a plainer form than
its type declares, as long as all of it arrives: a tuple for a list, a dict for a record, or the text of a `UUID`.
A value has no plainer form if Pydantic has validated it, or if its union allows it as it is, as `Decimal | str` does.
Pydantic's private attributes are no part of a message.
"""

import dataclasses
from collections import deque
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from datetime import datetime
from enum import Enum
from functools import lru_cache
from typing import Any, TypeVar

import msgspec

from falconq_cluster.client.typed.aliases import renamer_of, written_names
from falconq_cluster.client.typed.decoders import Misfit
from falconq_cluster.client.typed.encoding import encode_json
from falconq_cluster.client.typed.records import (
    class_of,
    field_types,
    field_values,
    is_pydantic,
    is_record,
    members,
    parts,
)

_EMPTY_FACTORIES = (dict, list, tuple, set, frozenset, deque)
_COLLECTIONS = (list, tuple, deque, AbstractSet)
_JSON_SCALARS = frozenset((str, int, float, bool, type(None)))
_KEY_CHARS_MAX = 40
_MISSING = object()

_Exact = frozenset[Any]
"""The classes of the texts and numbers that may not stand for a value of another class in some place."""


class Comparison:
    """Compares values of one type."""

    def __init__(self, kind: Any) -> None:
        records = list(filter(is_record, map(class_of, parts(kind))))
        # If an alias hides a field from its reader, a factory such as `date.today` may make an equal value by chance.
        may_redraw = any(map(_factory_fields, records)) and renamer_of(kind) is not None
        self._trusts_equality = all(map(_compares_all_fields, records)) and not may_redraw
        self._exact = _in_unions(kind)

    def check(self, sent: Any, got: Any) -> None:
        """Raises: Misfit, whose text names the place and quotes no value."""
        self._check(sent, got, "", self._exact)

    def _check(self, sent: Any, got: Any, place: str, exact: _Exact) -> None:
        if self._trusts_equality and _is_equal(sent, got):
            return
        if isinstance(sent, msgspec.Raw):
            arrived = msgspec.json.decode(got) if type(got) is type(sent) else got
            self._check(msgspec.json.decode(sent), arrived, place, exact)
        elif is_record(type(got)):
            self._check_record(sent, got, place, exact)
        elif isinstance(sent, Mapping) and isinstance(got, Mapping):
            self._check_mapping(sent, got, place, exact)
        elif isinstance(sent, _COLLECTIONS) and isinstance(got, _COLLECTIONS):
            self._check_items(sent, got, place, exact)
        elif (
            _is_equal(sent, got) or _is_same_value(sent, got) or (type(sent) not in exact and _is_json_form(sent, got))
        ):
            return
        elif type(sent) is type(got) and (state_of := _state_getter(type(sent))):
            self._check(state_of(sent), state_of(got), place, exact)
        else:
            raise _misfit(sent, got, place)

    def _check_record(self, sent: Any, got: Any, place: str, exact: _Exact) -> None:
        kind: Any = type(got)
        if class_of(type(sent)) is class_of(kind):
            given, arrived = field_values(sent), field_values(got)
            validated = getattr(sent, "__pydantic_fields_set__", ())  # Pydantic does not validate defaults.
            if getattr(kind, "model_config", {}).get("use_enum_values"):
                given |= {name: v.value for name, v in given.items() if isinstance(v, Enum) and name not in validated}
            for name in given | arrived:
                inner = _JSON_SCALARS if name in validated else _exact_in_field(kind, name, exact)
                self._check(given.get(name, _MISSING), arrived.get(name, _MISSING), _inside(place, name), inner)
            for name in _factory_fields(kind):
                if name not in got.model_fields_set:
                    raise Misfit(f"{_inside(place, name)} would not be read, so its factory would make another value")
            self._check_mapping(_extras(sent), _extras(got), place, _JSON_SCALARS)  # An extra may have a field's name.
        elif getattr(got, "__pydantic_root_model__", False) and not is_record(type(sent)):
            self._check(sent, got.root, place, _exact_in_field(kind, "root", exact))
        elif isinstance(sent, Mapping):
            arrived = _by_any_name(got)
            for key, value in sent.items():
                name, found = arrived.get(key, (key, _MISSING))
                self._check(value, found, _inside(place, key), _exact_in_field(kind, name, exact))
        else:
            raise _misfit(sent, got, place)

    def _check_mapping(self, sent: Mapping[Any, Any], got: Mapping[Any, Any], place: str, exact: _Exact) -> None:
        # A key that was given in its JSON form is found by its position.
        keys = list(got) if len(got) == len(sent) else [_MISSING] * len(sent)
        for (key, value), arrived_key in zip(sent.items(), keys, strict=True):
            if key in got or arrived_key is _MISSING:
                self._check(value, got.get(key, _MISSING), _inside(place, key), exact)
            else:
                self._check(key, arrived_key, f"a key of {place or 'the dict'}", exact)
                self._check(value, got[arrived_key], _inside(place, key), exact)
        if len(got) > len(sent):
            raise Misfit(f"{place or 'it'} would arrive with more keys")

    def _check_items(self, sent: Any, got: Any, place: str, exact: _Exact) -> None:
        if len(sent) != len(got):
            raise Misfit(f"{place or 'it'} would arrive with another number of items")
        if isinstance(got, AbstractSet):  # A set has no order, so the items are paired by their JSON.
            sent, got = sorted(sent, key=encode_json), sorted(got, key=encode_json)
        for index, (item, arrived) in enumerate(zip(sent, got, strict=True)):
            self._check(item, arrived, f"{place}[{index}]", exact)


def _in_unions(kind: Any) -> _Exact:
    """Returns the classes of texts and numbers that a union in this type allows beside something other than None."""
    unions = [part for part in parts(kind, of_records=False) if sum(m is not type(None) for m in members(part)) > 1]
    classes = [each for union in unions for each in parts(union, of_records=False) if isinstance(each, type)]
    return _JSON_SCALARS.intersection(classes)


@lru_cache(maxsize=4096)
def _exact_in_field(kind: Any, name: Any, around: _Exact) -> _Exact:
    """The arguments of a generic class are declared in the type around it."""
    hint = field_types(kind).get(name)
    is_generic = any(isinstance(each, TypeVar) for each in parts(hint, of_records=False))
    return _in_unions(hint) | around if is_generic else _in_unions(hint)


def _is_equal(one: Any, other: Any) -> bool:
    """Like `==`, but values that can't be compared, such as NumPy's arrays, are unequal."""
    try:
        return bool(one == other)
    except ValueError, TypeError, ArithmeticError:
        return False


def _compares_all_fields(kind: Any) -> bool:
    """Returns whether `==` sees every field of this record. A class's own `__eq__` may look at its id alone."""
    method = kind.__eq__
    is_generated = not hasattr(method, "__code__") or method.__code__.co_filename.startswith(("<string>", "<attrs"))
    if not (is_generated or method.__module__.startswith("pydantic.")):
        return False
    if dataclasses.is_dataclass(kind):
        # With `eq=False`, a class inherits a method that knows only the fields of its base.
        return "__eq__" in vars(kind) and all(each.compare for each in dataclasses.fields(kind))
    if hasattr(kind, "__attrs_attrs__"):
        return "__eq__" in vars(kind) and all(each.eq and not each.eq_key for each in kind.__attrs_attrs__)
    return True


def _factory_fields(kind: Any) -> list[str]:
    """Returns the fields of a Pydantic model that are written, and whose factory is not an empty collection's."""
    fields = getattr(kind, "model_fields", {}).items()
    return [name for name, each in fields if each.default_factory not in (None, *_EMPTY_FACTORIES) and not each.exclude]


def _extras(record: Any) -> Mapping[str, Any]:
    return getattr(record, "__pydantic_extra__", None) or {}


def _by_any_name(record: Any) -> dict[str, tuple[str, Any]]:
    """Returns the names and values of a record's fields under each key that a dict may have for them."""
    kind, values = type(record), field_values(record)
    written = msgspec.json.decode(encode_json(record))  # It also has the tag of a struct, extras and computed fields.
    found = {key: (key, value) for key, value in written.items()} if isinstance(written, dict) else {}
    fields = kind.__pydantic_fields__ if is_pydantic(kind) else {}
    for name, value in values.items():
        aliases = written_names(kind, name)
        read = getattr(fields.get(name), "validation_alias", None)
        aliases += [each for each in getattr(read, "choices", [read]) if isinstance(each, str)]
        found.update(dict.fromkeys(aliases, (name, value)))
    return {name: (name, value) for name, value in values.items()} | found


def _state_getter(kind: Any) -> Any:
    """For a class whose `==` says nothing about its content, returns the method that gives that content."""
    if kind.__eq__ is object.__eq__ and not issubclass(kind, Enum | type):
        return kind.__getstate__
    return getattr(kind, "tolist", None)


def _is_same_value(sent: Any, got: Any) -> bool:
    """Recognises the equal values that `==` takes for different."""
    if isinstance(sent, datetime) and isinstance(got, datetime) and sent.tzinfo and got.tzinfo:
        return sent.timestamp() == got.timestamp()  # `==` fails across zones in the hour that DST repeats.
    if type(sent) is not type(got):
        return False
    if hasattr(sent, "unicode_string"):  # Equal URLs of Pydantic 2.10 may compare as different.
        return str(sent) == str(got)
    return not _is_equal(sent, sent) and not _is_equal(got, got)  # Only a NaN differs from itself.


def _is_json_form(sent: Any, got: Any) -> bool:
    """Returns whether a text or a number has only been read as its declared type, such as a date or an enum."""
    if type(sent) not in _JSON_SCALARS or got is _MISSING:
        return False
    if type(got) in _JSON_SCALARS:
        return type(got) is int and sent == str(got)  # JSON has this form for the keys of a `dict[int, str]`.
    try:
        if hasattr(got, "unicode_string"):  # Pydantic normalises a URL, for example with a final slash.
            return str(type(got)(sent)) == str(got)
        return encode_json(sent) == encode_json(got) or _is_equal(msgspec.convert(sent, type(got), strict=False), got)
    except TypeError, ValueError, msgspec.ValidationError:
        return False


def _inside(place: str, key: Any) -> str:
    name = key if isinstance(key, str) and key.isidentifier() else repr(key)
    return f"{place}.{name[:_KEY_CHARS_MAX]}".removeprefix(".")


def _misfit(sent: Any, got: Any, place: str) -> Misfit:
    subject = place or "it"
    if got is _MISSING:
        return Misfit(f"{subject} would not arrive; declare it in the type, or leave it out")
    if type(sent) is type(got) or sent is _MISSING or sent is None or got is None:
        return Misfit(f"{subject} would arrive with another value, as when it is excluded or a validator changes it")
    change = f"{subject} has the class {type(sent).__name__}, but would arrive as {type(got).__name__}"
    if is_record(type(sent)) and is_record(type(got)):
        return Misfit(f"{change}; declare a union whose classes each have a tag, such as a Literal field")
    return Misfit(f"{change}; declare its type, or convert it yourself")
