"""Compares a value with what its reader would get, and names the first field that differs.

The comparison walks both values beside their type, and skips each part for which `declared.py` trusts `==`. Its rules:

1. A record arrives with its class and with equal fields. Pydantic's private attributes are no part of a message.
2. A member of a union does not arrive as another member, even if the two are equal.
3. A value may be given in a plainer form than its type declares, as long as all of it arrives: a tuple for a list, a
   dict for a record, or the text of a `UUID`. A text or a number is no plainer form if Pydantic has validated it, or
   if its union allows it as it is, as `Decimal | str` does.
"""

from collections import deque
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from datetime import datetime
from enum import Enum
from typing import Any, NamedTuple

import msgspec

from falconq_cluster.client.typed.aliases import written_names
from falconq_cluster.client.typed.declared import Declared, inherits_equality
from falconq_cluster.client.typed.decoders import Misfit
from falconq_cluster.client.typed.encoding import encode_json
from falconq_cluster.client.typed.records import class_of, factory_fields, field_values, is_record, pydantic_fields

_COLLECTIONS = (list, tuple, deque, AbstractSet)
_JSON_SCALARS = frozenset((str, int, float, bool, type(None)))
_KEY_CHARS_MAX = 40
_MISSING = object()


class _Place(NamedTuple):
    """Where a value is in its message."""

    path: str
    """A text such as `lines[0].price`, which is empty for the whole message."""
    declared: Declared
    is_validated: bool = False
    """Whether Pydantic has validated the value, which then has its declared type already."""

    @property
    def subject(self) -> str:
        return self.path or "it"

    def entry(self, key: Any) -> _Place:
        return _Place(_inside(self.path, key), self.declared.item(key), self.is_validated)

    def item(self, index: int) -> _Place:
        return _Place(f"{self.path}[{index}]", self.declared.item(index), self.is_validated)

    def key(self) -> _Place:
        return _Place(f"a key of {self.path or 'the dict'}", self.declared.keys, self.is_validated)


def check_arrival(sent: Any, got: Any, declared: Declared) -> None:
    """Raises: Misfit, whose text names the place and quotes no value."""
    _check(sent, got, _Place("", declared))


def _check(sent: Any, got: Any, place: _Place) -> None:
    if _is_known_equal(sent, got, place.declared):
        return
    if _is_other_member(sent, got, place):
        raise _misfit(sent, got, place)
    if isinstance(sent, msgspec.Raw):
        arrived = msgspec.json.decode(got) if isinstance(got, msgspec.Raw) else got
        _check(msgspec.json.decode(sent), arrived, place)
    elif is_record(type(got)):
        _check_record(sent, got, place)
    elif isinstance(sent, Mapping) and isinstance(got, Mapping):
        _check_mapping(sent, got, place)
    elif isinstance(sent, _COLLECTIONS) and isinstance(got, _COLLECTIONS):
        _check_items(sent, got, place)
    else:
        _check_single_value(sent, got, place)


def _is_known_equal(sent: Any, got: Any, declared: Declared) -> bool:
    return sent is got or (declared.trusts_equality and _is_equal(sent, got))


def _is_other_member(sent: Any, got: Any, place: _Place) -> bool:
    """Recognises a change of class that `==` would overlook."""
    kind = type(sent)
    return kind is not type(got) and kind in place.declared.union_classes and inherits_equality(kind)


# Records.


def _check_record(sent: Any, got: Any, place: _Place) -> None:
    kind = type(got)
    if class_of(type(sent)) is class_of(kind):
        _check_fields(sent, got, place)
    elif getattr(got, "__pydantic_root_model__", False) and not is_record(type(sent)):
        _check(sent, got.root, _Place(place.path, place.declared.field(kind, "root")))
    elif isinstance(sent, Mapping):
        _check_dict_for_record(sent, got, place)
    else:
        raise _misfit(sent, got, place)


def _check_fields(sent: Any, got: Any, place: _Place) -> None:
    kind: Any = type(got)
    validated = getattr(sent, "__pydantic_fields_set__", ())  # Pydantic does not validate defaults.
    holds_enum_values = getattr(kind, "model_config", {}).get("use_enum_values")
    given = field_values(sent)
    arrived = field_values(got)
    for name in given | arrived:
        value = given.get(name, _MISSING)
        if holds_enum_values and isinstance(value, Enum) and name not in validated:
            value = value.value
        found = arrived.get(name, _MISSING)
        declared = place.declared.field(kind, name)
        if not _is_known_equal(value, found, declared):  # Most fields end here, before their path is built.
            _check(value, found, _Place(_inside(place.path, name), declared, is_validated=name in validated))
    for name in factory_fields(kind):
        if name not in got.model_fields_set:
            raise Misfit(f"{_inside(place.path, name)} would not be read, so its factory would make another value")
    if _extras(sent) or _extras(got):  # They are compared apart from the fields, because one may have a field's name.
        _check_mapping(_extras(sent), _extras(got), _Place(place.path, place.declared.anything, is_validated=True))


def _extras(record: Any) -> Mapping[str, Any]:
    return getattr(record, "__pydantic_extra__", None) or {}


def _check_dict_for_record(sent: Mapping[Any, Any], got: Any, place: _Place) -> None:
    kind = type(got)
    values = field_values(got)
    names = {alias: name for name in values for alias in _aliases(kind, name)}
    written = msgspec.json.decode(encode_json(got))  # It also has the tag of a struct, extras and computed fields.
    arrived = values | written if isinstance(written, dict) else dict(values)
    arrived |= {alias: values[name] for alias, name in names.items()}
    for key, value in sent.items():
        declared = place.declared.field(kind, names.get(key, key))
        _check(value, arrived.get(key, _MISSING), _Place(_inside(place.path, key), declared))


def _aliases(kind: Any, name: str) -> list[str]:
    """Returns the keys under which a record writes or reads this field."""
    read = getattr(pydantic_fields(kind).get(name), "validation_alias", None)
    choices = getattr(read, "choices", [read])
    return written_names(kind, name) + [each for each in choices if isinstance(each, str)]


# Collections.


def _check_mapping(sent: Mapping[Any, Any], got: Mapping[Any, Any], place: _Place) -> None:
    if len(got) > len(sent):
        raise Misfit(f"{place.subject} would arrive with more keys")
    equal_keys = {key: key for key in got}
    keys_in_order = list(got)
    key_place = place.key()
    for index, (key, value) in enumerate(sent.items()):
        if key in equal_keys:
            arrived_key = equal_keys[key]
        elif len(got) == len(sent):
            arrived_key = keys_in_order[index]  # The key may have been given in its JSON form.
        else:
            raise _misfit(value, _MISSING, place.entry(key))
        _check(key, arrived_key, key_place)
        _check(value, got[arrived_key], place.entry(key))


def _check_items(sent: Any, got: Any, place: _Place) -> None:
    if len(sent) != len(got):
        raise Misfit(f"{place.subject} would arrive with another number of items")
    if isinstance(got, AbstractSet):  # A set has no order, so the items are paired by their JSON.
        sent = sorted(sent, key=encode_json)
        got = sorted(got, key=encode_json)
    for index, (item, arrived) in enumerate(zip(sent, got, strict=True)):
        _check(item, arrived, place.item(index))


# Single values.


def _check_single_value(sent: Any, got: Any, place: _Place) -> None:
    if _is_equal(sent, got) or _is_same_value(sent, got):
        return
    kind: Any = type(sent)
    may_be_json_form = not place.is_validated and kind not in place.declared.union_classes
    if may_be_json_form and _is_json_form(sent, got):
        return
    state_of = _state_getter(kind)
    if state_of is None or kind is not type(got):
        raise _misfit(sent, got, place)
    _check(state_of(sent), state_of(got), place._replace(declared=place.declared.anything))


def _is_equal(one: Any, other: Any) -> bool:
    """Like `==`, but values that can't be compared, such as NumPy's arrays, are unequal."""
    try:
        return bool(one == other)
    except ValueError, TypeError, ArithmeticError:
        return False


def _is_same_value(sent: Any, got: Any) -> bool:
    """Recognises the equal values that `==` takes for different."""
    if _is_instant(sent) and _is_instant(got):
        return bool(sent.timestamp() == got.timestamp())  # `==` fails across zones in the hour that DST repeats.
    if type(sent) is not type(got):
        return False
    if hasattr(sent, "unicode_string"):  # Equal URLs of Pydantic 2.10 may compare as different.
        return str(sent) == str(got)
    return not _is_equal(sent, sent) and not _is_equal(got, got)  # Only a NaN differs from itself.


def _is_instant(value: Any) -> bool:
    return isinstance(value, datetime) and value.tzinfo is not None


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


def _state_getter(kind: Any) -> Any:
    """For a class whose `==` says nothing about its content, returns the method that gives that content."""
    if kind.__eq__ is object.__eq__ and not issubclass(kind, Enum | type):
        return kind.__getstate__
    return getattr(kind, "tolist", None)


# Errors.


def _inside(path: str, key: Any) -> str:
    name = key if isinstance(key, str) and key.isidentifier() else repr(key)
    return f"{path}.{name[:_KEY_CHARS_MAX]}".removeprefix(".")


def _misfit(sent: Any, got: Any, place: _Place) -> Misfit:
    subject = place.subject
    if got is _MISSING:
        return Misfit(f"{subject} would not arrive; declare it in the type, or leave it out")
    if type(sent) is type(got) or sent is _MISSING or sent is None or got is None:
        return Misfit(f"{subject} would arrive with another value, as when it is excluded or a validator changes it")
    change = f"{subject} has the class {type(sent).__name__}, but would arrive as {type(got).__name__}"
    if is_record(type(sent)) and is_record(type(got)):
        return Misfit(f"{change}; declare a union whose classes each have a tag, such as a Literal field")
    if _is_other_member(sent, got, place):
        return Misfit(f"{change}; declare a union whose members differ in JSON, or convert it yourself")
    return Misfit(f"{change}; declare its type, or convert it yourself")
