"""Says what a type declares for each place in its values, so that a comparison knows where it must look closely.

`==` is far faster than a walk over the fields, but it overlooks three things:

1. The fields that a record's own `__eq__` leaves out.
2. The class of a value that inherits its `==`. Members of two `StrEnum`s are equal if their texts are, and so are two
   `NamedTuple`s. That matters only in a union, because elsewhere the type leaves the reader no choice of class.
3. A field that an alias hides from its reader, if a factory such as `date.today` makes an equal value by chance.

So `==` is trusted only for the places that have none of these inside them.
"""

import dataclasses
from collections import defaultdict
from collections.abc import Iterable
from enum import Enum
from functools import cached_property
from types import NoneType
from typing import Any, Literal, get_args, get_origin

from falconq_cluster.client.typed.aliases import renamer_of
from falconq_cluster.client.typed.records import class_of, factory_fields, field_types, is_record, members, parts

_BUILT_IN = (str, int, float, bool, tuple)


class Declared:
    """The types that are allowed in one place, such as a field or the items of a list.

    The places inside it are built on first use and then shared, since a type may contain itself.
    """

    def __init__(self, kinds: list[Any], known: list[Declared] | None = None) -> None:
        self._kinds = kinds
        self._members = [member for kind in kinds for member in members(kind)]
        self._known = [] if known is None else known
        self._fields: dict[type, dict[str, Declared]] = {}

    @cached_property
    def union_classes(self) -> set[Any]:
        """The classes between which the reader chooses. There are none if the only other choice is None."""
        return set(map(class_of, _choices(self._members))) if _is_union(self._members) else set()

    @cached_property
    def trusts_equality(self) -> bool:
        """Whether two values that are equal here have also the same fields and classes."""
        inside = [part for kind in self._kinds for part in parts(kind)]
        records = list(filter(is_record, map(class_of, inside)))
        if not all(map(_compares_all_fields, records)):
            return False
        if any(map(_may_confuse_classes, [self._members, *map(members, inside)])):
            return False
        has_factories = any(map(factory_fields, records))
        return not (has_factories and any(map(renamer_of, self._kinds)))

    def field(self, record_class: type, name: str) -> Declared:
        """Returns the place of a field of the record that has arrived here."""
        if record_class not in self._fields:
            # Only the member has the arguments of a generic dataclass.
            matching = [each for each in self._members if class_of(each) is class_of(record_class)]
            self._fields[record_class] = self._merged(map(field_types, matching or [record_class]))
        return self._fields[record_class].get(name) or self.anything

    def item(self, key: Any) -> Declared:
        """Returns the place of the value that a collection has at this key or index."""
        return self._fixed_items.get(key) or self._other_items

    @cached_property
    def keys(self) -> Declared:
        """The place of a mapping's keys."""
        return self._shared([get_args(each)[0] for each in self._members if get_args(each)])

    @cached_property
    def anything(self) -> Declared:
        """A place for which nothing is declared."""
        return self._shared([])

    @cached_property
    def _fixed_items(self) -> dict[Any, Declared]:
        return self._merged(map(_fixed_item_types, self._members), beside=self._other_item_types)

    @cached_property
    def _other_items(self) -> Declared:
        return self._shared(self._other_item_types)

    @cached_property
    def _other_item_types(self) -> list[Any]:
        """The `T` of each `list[T]`, `tuple[T, ...]` or `dict[str, T]`."""
        found = []
        for member in self._members:
            arguments = [each for each in get_args(member) if each is not ...]
            is_collection = isinstance(get_origin(member), type) and not is_record(get_origin(member))
            if arguments and is_collection and not _fixed_item_types(member):
                found.append(arguments[-1])
        return found

    def _merged(self, tables: Iterable[dict[Any, Any]], beside: Iterable[Any] = ()) -> dict[Any, Declared]:
        """Returns a place for each key of these tables of types, which allows what any of them does."""
        kinds = defaultdict(list)
        for table in tables:
            for key, kind in table.items():
                kinds[key].append(kind)
        return {key: self._shared([*own, *beside]) for key, own in kinds.items()}

    def _shared(self, kinds: list[Any]) -> Declared:
        for each in self._known:  # The metadata of `Annotated` may have no hash.
            if each._kinds == kinds:  # noqa: SLF001
                return each
        made = Declared(kinds, self._known)
        self._known.append(made)
        return made


def inherits_equality(kind: Any) -> bool:
    """Returns whether this class, like a `StrEnum` or a `NamedTuple`, has values that equal those of a built-in one."""
    return isinstance(kind, type) and issubclass(kind, _BUILT_IN) and kind not in _BUILT_IN


def _fixed_item_types(kind: Any) -> dict[Any, Any]:
    """Returns the types of a `TypedDict` by key, and those of a `NamedTuple` or a `tuple[A, B]` by index."""
    origin = class_of(kind)
    if origin is tuple and ... not in get_args(kind):
        return dict(enumerate(get_args(kind)))
    if hasattr(origin, "_fields"):
        return dict(enumerate(field_types(kind).values()))
    return {} if is_record(origin) else field_types(kind)


def _choices(kinds: Iterable[Any]) -> list[Any]:
    """Returns the distinct types without None. In a `Literal`, each member of an enum stands for its class."""
    found: list[Any] = []
    for kind in kinds:
        if get_origin(kind) is Literal:
            found += [type(value) if isinstance(value, Enum) else Literal for value in get_args(kind)]
        elif kind is not NoneType:
            found.append(kind)
    return [each for index, each in enumerate(found) if each not in found[:index]]


def _is_union(kinds: list[Any]) -> bool:
    return len(_choices(kinds)) > 1


def _may_confuse_classes(kinds: list[Any]) -> bool:
    if not _is_union(kinds):
        return False
    inside = [part for kind in kinds for part in parts(kind, of_records=False)]
    return any(inherits_equality(class_of(each)) for each in _choices(inside))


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
