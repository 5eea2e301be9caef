"""Decodes the JSON text of a message into a type.

Pydantic validates its own types and those that msgspec lacks, and msgspec everything else. Pydantic is imported only
for such types.
A type that would not be checked as its annotations say is refused.
"""

from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from functools import lru_cache
from typing import Any, get_args, get_origin

import msgspec
import msgspec.inspect
from msgspec.structs import force_setattr

from falconq_cluster.client.typed.aliases import renamer_of, written_names
from falconq_cluster.client.typed.records import (
    field_names,
    field_types,
    is_pydantic,
    is_record,
    literals,
    members,
    name_of,
    parts,
)

Decode = Callable[[bytes], Any]
"""Returns the value of a JSON text. Raises: Misfit."""

_ADVICE = "use a model of Pydantic 2, a dataclass or a msgspec.Struct"
_read_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class Misfit(ValueError):
    """The message does not fit the type. The text says why, and does not quote the message."""


def decoder_of(kind: Any) -> Decode:
    """Raises: TypeError if messages can't be decoded into this type."""
    tagged = tag_of(kind)
    if tagged is None:
        return _library_decoder(kind)
    # Each member is read by the library that has written it. msgspec knows no union of dataclasses.
    name, kinds = tagged
    decoders = {tag: _library_decoder(member) for tag, member in kinds.items()}
    try:
        whole = _library_decoder(kind)
    except TypeError:
        whole = None

    def decode(raw: bytes) -> Any:
        try:
            own = decoders.get(bytes(_read_object(raw).get(name, b"")))
        except msgspec.DecodeError:
            own = None
        if (chosen := own or whole) is None:
            raise Misfit(f"it is no object whose {name} is one of {b', '.join(decoders).decode()}")
        return chosen(raw)

    # The metadata around a union may have validators of its own.
    return whole if whole is not None and any(map(_has_validator, getattr(kind, "__metadata__", ()))) else decode


@lru_cache(maxsize=1024)
def own_decoder(kind: type) -> Decode | None:
    """Returns the decoder that a worker with this `message_type` would use, or None if no worker can have it."""
    try:
        return decoder_of(kind)
    except TypeError:
        return None


def tag_of(kind: Any) -> tuple[str, dict[bytes, Any]] | None:
    """For a union of classes that a tag field tells apart, returns that field's name and the class for each tag.

    The tags are JSON texts. For any other type, it returns None.
    """
    choices = members(kind)
    if len(choices) == 1 or not all(map(is_record, choices)):
        return None
    tags = list(map(_tags, choices))
    for name in tags[0]:
        pairs = [(tag, member) for member, own in zip(choices, tags, strict=True) for tag in own.get(name, ())]
        if all(name in own for own in tags) and len(dict(pairs)) == len(pairs):
            return name, dict(pairs)
    return None


def _tags(kind: Any) -> dict[str, list[bytes]]:
    found = {written_names(kind, name)[0]: values for name, values in literals(kind).items()}
    if (config := getattr(kind, "__struct_config__", None)) is not None and config.tag is not None:
        found[config.tag_field] = (config.tag,)
    return {name: list(map(msgspec.json.encode, values)) for name, values in found.items()}


def _has_validator(metadata: object) -> bool:
    return type(metadata).__name__.endswith("Validator")


def _library_decoder(kind: Any) -> Decode:
    for part in filter(is_pydantic, parts(kind)):
        if getattr(part, "model_config", {}).get("table"):
            reason = f"SQLModel does not validate {part.__name__}, because it has table=True"
            raise TypeError(
                f"messages can't be decoded into {name_of(kind)}: {reason}; use a base class without a table"
            )
    try:
        if any(each.__module__.startswith("pydantic.v1") for part in parts(kind) for each in _bases(part)):
            raise TypeError("it is a type of Pydantic 1")
        decode = _pydantic_decoder(kind) if _needs_pydantic(kind) else _plain_decoder(kind)
        rename = renamer_of(kind)
    except (TypeError, NameError, RuntimeError) as error:  # Pydantic's errors about types are among these.
        reason = str(error).partition("\n")[0]
        raise TypeError(f"messages can't be decoded into {name_of(kind)}: {reason}; {_ADVICE}") from error
    return decode if rename is None else lambda raw: decode(rename(raw))


def _plain_decoder(kind: Any) -> Decode:
    """Returns the decoder of a type that has nothing of Pydantic's. msgspec lacks two features of Python's typing."""
    try:
        return _msgspec_decoder(kind)
    except RecursionError:
        feature = "a type alias that contains itself"
    except TypeError as error:
        if "ReadOnly" not in str(error):
            raise
        feature = "a ReadOnly field"
    try:
        return _pydantic_decoder(kind)
    except (ImportError, TypeError, RuntimeError) as error:
        raise TypeError(f"{feature} needs Pydantic to be installed, and to know the rest of the type") from error


def _bases(kind: Any) -> tuple[type, ...]:
    return kind.__mro__ if isinstance(kind, type) else ()


def _needs_pydantic(kind: Any) -> bool:
    """Returns whether Pydantic must decode the whole type, instead of msgspec.

    msgspec can hand a nested Pydantic model to a hook, but would build a nested Pydantic dataclass without validation.
    """

    def is_direct(part: Any) -> bool:
        return _is_of_pydantic(part) or any(map(is_direct, get_args(part)))

    has_dataclass = any(is_pydantic(each) and is_dataclass(each) for each in parts(kind))
    return has_dataclass or _has_metadata(kind) or is_direct(kind)


def _has_metadata(kind: Any) -> bool:
    return any(_is_of_pydantic(each) and not isinstance(each, type) for each in parts(kind, of_records=False))


def _is_of_pydantic(part: Any) -> bool:
    """Returns whether only Pydantic knows this type, or this metadata, which msgspec would silently ignore."""
    library = type(part).__module__.partition(".")[0]
    is_own = isinstance(part, type) and (is_pydantic(part) or hasattr(part, "__get_pydantic_core_schema__"))
    return is_own or library in ("pydantic", "annotated_types")


def _pydantic_decoder(kind: Any) -> Decode:
    return _validating(_adapter(kind).validate_json)


def _adapter(kind: Any) -> Any:
    import pydantic  # noqa: PLC0415 (it takes long to import)

    adapter = pydantic.TypeAdapter(kind)
    adapter.rebuild(raise_errors=True)  # An undefined name would otherwise fail every message.
    return adapter


def _validating(validate: Callable[[Any], Any], field: str | None = None) -> Callable[[Any], Any]:
    import pydantic  # noqa: PLC0415

    def validated(value: Any) -> Any:
        try:
            return validate(value)
        except pydantic.ValidationError as error:
            # The error's own text would quote the message.
            places = [(".".join(map(str, filter(_is_given, (field, *e["loc"])))), e["msg"]) for e in error.errors()]
            raise Misfit("; ".join(": ".join(filter(None, each)) for each in places)) from error

    return validated


def _is_given(value: object) -> bool:
    return value is not None


def _msgspec_decoder(kind: Any) -> Decode:
    info = msgspec.inspect.type_info(kind)
    hooks = {each: _hook(each) for each in _custom_types(info, set())}
    for each in _custom_types(info, set(), is_required=True):
        if hooks[each] is None:
            raise TypeError(f"JSON has no {name_of(each)}")

    def convert(custom: Any, value: Any) -> Any:
        if (hook := hooks[get_origin(custom) or custom]) is None:
            raise TypeError(f"JSON has no {name_of(custom)}")
        return hook(value)

    decoder = msgspec.json.Decoder(kind, dec_hook=convert)
    records = [get_origin(each) or each for each in parts(kind)]
    has_constraints = any([_constraints(each) for each in records if _is_read_by_msgspec(each)])  # noqa: C419 (all are built now)

    def decode(raw: bytes) -> Any:
        try:
            value = decoder.decode(raw)
        except msgspec.DecodeError as error:
            raise Misfit(str(error)) from error
        if has_constraints:
            _constrain(value)
        return value

    return decode


def _custom_types(info: Any, seen: set[int], *, is_required: bool = False) -> list[Any]:
    """Returns the classes in a type that msgspec can't decode without a hook. `info` is from `msgspec.inspect`.

    With `is_required`, it leaves out those in a union or in a field with a default, which a message can do without.
    """
    is_optional = isinstance(info, msgspec.inspect.UnionType) or not getattr(info, "required", True)
    if is_required and is_optional:
        return []
    if isinstance(info, msgspec.inspect.CustomType):
        return [get_origin(info.cls) or info.cls]
    if id(info) in seen or not isinstance(info, msgspec.inspect.Type | msgspec.inspect.Field | tuple):
        return []
    seen.add(id(info))
    inner = info if isinstance(info, tuple) else [getattr(info, name) for name in info.__struct_fields__]
    return [found for each in inner for found in _custom_types(each, seen, is_required=is_required)]


def _hook(kind: Any) -> Callable[[Any], Any] | None:
    """Returns the function that builds this class from a JSON value for msgspec, or None if there is none."""
    if kind is object:
        return lambda value: value
    if not _is_of_pydantic(kind):
        return None
    decode = _pydantic_decoder(kind)
    return lambda value: decode(msgspec.json.encode(value))


def _is_read_by_msgspec(kind: Any) -> bool:
    return is_record(kind) and not is_pydantic(kind)


@lru_cache(maxsize=1024)
def _constraints(kind: Any) -> Mapping[str, Callable[[Any], Any]]:
    """Returns a validator for each field of a record whose annotation has Pydantic's metadata, as `PositiveInt` has."""
    hints = field_types(kind).items()
    return {name: _validating(_adapter(hint).validate_python, name) for name, hint in hints if _has_metadata(hint)}


def _constrain(value: Any) -> None:
    kind: type = type(value)
    if _is_read_by_msgspec(kind):
        validators = _constraints(kind)
        assign = force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
        for name in field_names(kind):
            _constrain(field := getattr(value, name, None))
            if name in validators:
                assign(value, name, validators[name](field))
    elif isinstance(value, dict | list | tuple | set | frozenset):
        for each in value.values() if isinstance(value, dict) else value:
            _constrain(each)
