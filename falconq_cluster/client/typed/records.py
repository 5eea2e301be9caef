"""Looks into records, which are Pydantic models, dataclasses, attrs classes and structs. It needs no Pydantic."""

import dataclasses
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin, get_type_hints

import msgspec

_EMPTY_FACTORIES = (dict, list, tuple, set, frozenset, deque)
_QUALIFIERS = ("Required", "NotRequired", "ReadOnly")


def is_pydantic(kind: Any) -> bool:
    """Returns whether the type is a model or a dataclass of Pydantic."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


def is_record(kind: Any) -> bool:
    if not isinstance(kind, type):
        return False
    is_library_class = issubclass(kind, msgspec.Struct) or is_pydantic(kind) or hasattr(kind, "__attrs_attrs__")
    return is_library_class or dataclasses.is_dataclass(kind)


def pydantic_fields(kind: Any) -> dict[str, Any]:
    """Returns Pydantic's description of each field of a class, and none for any other type.

    A class that names a later one has neither the types nor the aliases of such fields until it is completed.
    """
    if not is_pydantic(kind) or not getattr(kind, "__pydantic_fields__", None):
        return {}
    if not kind.__pydantic_complete__:
        with suppress(TypeError, NameError, RuntimeError):  # Building the decoder reports these errors.
            _complete(kind)
    fields: dict[str, Any] = kind.__pydantic_fields__
    return fields


def _complete(kind: Any) -> None:
    if dataclasses.is_dataclass(kind):
        from pydantic.dataclasses import rebuild_dataclass  # noqa: PLC0415 (only programs that use it have it)

        rebuild_dataclass(kind)  # type: ignore[arg-type]
    else:
        kind.model_rebuild()


@lru_cache(maxsize=1024)
def factory_fields(kind: Any) -> list[str]:
    """Returns the fields of a Pydantic model that are written, and whose factory is not an empty collection's."""
    fields = pydantic_fields(kind).items() if hasattr(kind, "model_fields_set") else ()
    return [name for name, each in fields if each.default_factory not in (None, *_EMPTY_FACTORIES) and not each.exclude]


def field_names(kind: Any) -> list[str]:
    """Returns the attributes in which a record holds its values."""
    if issubclass(kind, msgspec.Struct):
        return list(kind.__struct_fields__)
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(kind.model_fields) if is_pydantic(kind) else [field.name for field in kind.__attrs_attrs__]


def field_values(record: Any) -> dict[str, Any]:
    """Returns the fields that a record has a value for, without the extra ones of a Pydantic model."""
    kind: Any = type(record)
    if hasattr(kind, "__pydantic_fields_set__"):  # Reading the attribute of a deprecated field would give a warning.
        stored = vars(record)
        return {name: stored[name] for name in kind.__pydantic_fields__ if name in stored}
    return {name: getattr(record, name) for name in field_names(kind) if hasattr(record, name)}


def class_of(kind: Any) -> Any:
    """Returns the `Box` of a `Box[int]`, which in Pydantic is a subclass."""
    return get_origin(kind) or getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def field_types(kind: Any) -> dict[str, Any]:
    """Returns the annotations of a record, a `TypedDict` or a `NamedTuple`, and none for any other type."""
    origin = get_origin(kind) or kind
    if is_pydantic(origin):
        hints = {name: field.annotation for name, field in pydantic_fields(origin).items()}
    elif is_record(origin) or hasattr(origin, "__total__") or hasattr(origin, "_fields"):
        try:
            hints = get_type_hints(origin, include_extras=True)
        except NameError:  # The library that decodes the type reports this, unless it can resolve the name.
            return {}
        if is_record(origin):
            hints = {name: hints.get(name, Any) for name in field_names(origin)}
    else:
        return {}
    given = dict(zip(getattr(origin, "__parameters__", ()), get_args(kind), strict=False))
    return {name: _substituted(hint, given) for name, hint in hints.items()} if given else hints


def _substituted(hint: Any, given: dict[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return given.get(hint, hint)
    variables = () if isinstance(hint, type) else getattr(hint, "__parameters__", ())
    return hint[tuple(given.get(each, each) for each in variables)] if variables else hint


def bare(kind: Any) -> Any:
    """Returns the type that an `Annotated`, an alias or a `NewType` stands for."""
    while (inner := _wrapped(kind)) is not None:
        kind = inner
    return kind


def _wrapped(kind: Any) -> Any:
    origin = get_origin(kind)
    if origin is Annotated or getattr(origin, "_name", None) in _QUALIFIERS:
        return get_args(kind)[0]
    alias = origin or kind
    if type(alias).__name__ == "TypeAliasType":
        given = dict(zip(alias.__type_params__, get_args(kind), strict=False))
        return _substituted(alias.__value__, given) if given else alias.__value__
    return getattr(kind, "__supertype__", None)


def members(kind: Any) -> list[Any]:
    """Returns the members of a union, or else the type itself."""
    kind = bare(kind)
    is_union = get_origin(kind) is UnionType
    return [each for member in get_args(kind) for each in members(member)] if is_union else [kind]


def parts(kind: Any, *, of_records: bool = True) -> Iterator[Any]:
    """Yields the type and everything that it is made of, including the metadata of `Annotated`."""
    seen: list[Any] = []
    left = [kind]
    while left:
        part = left.pop()
        if any(part is each or (get_origin(part) and part == each) for each in seen):
            continue
        seen.append(part)
        yield part
        left += filter(None, [_wrapped(part)])
        if get_origin(part) is not Literal:
            left += get_args(part)
        if of_records or not is_record(get_origin(part) or part):
            left += field_types(part).values()


def literals(kind: Any) -> dict[str, tuple[Any, ...]]:
    """Returns the allowed values of each `Literal` field."""
    hints = {name: bare(hint) for name, hint in field_types(kind).items()}
    return {name: get_args(hint) for name, hint in hints.items() if get_origin(hint) is Literal}


def name_of(kind: Any) -> str:
    return kind.__name__ if isinstance(kind, type) else " | ".join(map(_member_name, members(kind)))


def _member_name(kind: Any) -> str:
    return kind.__name__ if isinstance(kind, type) else str(kind)
