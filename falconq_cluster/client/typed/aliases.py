"""Turns the JSON that Pydantic writes into the JSON that it reads.

A model is published with its serialization aliases and its computed fields, because readers in other languages expect
those. Its validation reads other aliases, would silently use a default for a field that it does not find, and may
forbid the computed fields. So a worker renames the fields first. The values keep their JSON text.
"""

import dataclasses
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple, get_args, get_origin

import msgspec
from msgspec import Raw

from falconq_cluster.client.typed.records import (
    bare,
    field_types,
    is_pydantic,
    literals,
    members,
    parts,
    pydantic_fields,
)

Rewrite = Callable[[Raw], Any]
Path = list[str | int]

_read_object = msgspec.json.Decoder(dict[str, Raw]).decode
_read_array = msgspec.json.Decoder(list[Raw]).decode


class Renaming(NamedTuple):
    """The names that one Pydantic class writes to JSON, but does not look for when it reads JSON."""

    moved: Mapping[str, list[Path]] = {}
    """For each name that is written but not read, the JSON paths at which the class looks for that field."""
    computed: frozenset[str] = frozenset()
    ignores_extras: bool = True


def renamer_of(kind: Any) -> Callable[[bytes], bytes] | None:
    """Returns a function that rewrites a message of this type, or None if every model in it reads what it writes."""
    if not _needs_rewriting(kind):
        return None
    rewrite = _rewriter(kind)
    return lambda raw: msgspec.json.encode(rewrite(Raw(raw)))


def written_names(kind: Any, name: str) -> list[str]:
    """Returns the names under which a record's field may be published."""
    if is_pydantic(kind):
        alias = pydantic_fields(kind)[name].serialization_alias or name
        # msgspec writes a dataclass, without aliases, unless it is the message or inside a model.
        return [alias, name] if dataclasses.is_dataclass(kind) else [alias]
    names = zip(getattr(kind, "__struct_fields__", ()), getattr(kind, "__struct_encode_fields__", ()), strict=True)
    return [dict(names).get(name, name)]


def _needs_rewriting(kind: Any) -> bool:
    renamings = [_renaming(each) for each in map(_origin, parts(kind)) if is_pydantic(each)]
    return any(each.moved or each.computed for each in renamings)


def _origin(kind: Any) -> Any:
    return get_origin(kind) or kind


@lru_cache(maxsize=1024)
def _renaming(kind: Any) -> Renaming:
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    read = {name: _read_paths(name, field, config) for name, field in pydantic_fields(kind).items()}
    known = {path[0] for paths in read.values() for path in paths}
    moved = {written: read[name] for name in read for written in written_names(kind, name) if written not in known}
    if config.get("extra") in (None, "ignore"):
        return Renaming(moved)
    computed = {each.info.alias or name for name, each in kind.__pydantic_decorators__.computed_fields.items()}
    return Renaming(moved, frozenset(computed - known), ignores_extras=False)


def _read_paths(name: str, field: Any, config: Mapping[str, Any]) -> list[Path]:
    alias = field.validation_alias if config.get("validate_by_alias", True) else None
    choices = [] if alias is None else getattr(alias, "choices", [alias])
    paths: list[Path] = [getattr(each, "path", [each]) for each in choices]
    by_name = config.get("populate_by_name") or config.get("validate_by_name")
    return [[name], *paths] if by_name or not paths else paths


def _rewriter(kind: Any) -> Rewrite:
    """Returns a function that renames the fields in this type's JSON to the names that Pydantic reads.

    The functions for nested types are built on first use, since a type may contain itself.
    """
    if not _needs_rewriting(kind):
        return lambda raw: raw
    build = cache(partial(_build, bare(kind)))

    def rewrite(raw: Raw) -> Any:
        try:
            return build()(raw)
        except msgspec.DecodeError:
            return raw  # It has another shape, which the decoder will report.

    return rewrite


def _build(kind: Any) -> Rewrite:
    if len(choices := members(kind)) > 1:
        rewriters = list(map(_rewriter, choices))
        fits = list(map(_fit, choices))
        return lambda raw: max(zip(fits, rewriters, strict=True), key=lambda pair: pair[0](raw))[1](raw)
    if getattr(kind, "__pydantic_root_model__", False):
        return _rewriter(field_types(kind)["root"])
    if (fields := field_types(kind)) and not _is_array(kind):
        origin = _origin(kind)
        inner = {each: _rewriter(hint) for name, hint in fields.items() for each in written_names(origin, name)}
        return partial(_rewrite_record, _renaming(origin) if is_pydantic(origin) else Renaming(), inner)
    items = [_rewriter(each) for each in fields.values() or get_args(kind) if each is not ...]
    if issubclass(_origin(kind), Mapping):
        return lambda raw: {key: items[-1](value) for key, value in _read_object(raw).items()}
    return lambda raw: [items[min(place, len(items) - 1)](value) for place, value in enumerate(_read_array(raw))]


def _is_array(kind: Any) -> bool:
    return issubclass(_origin(kind), tuple) or getattr(getattr(kind, "__struct_config__", None), "array_like", False)


def _fit(kind: Any) -> Callable[[Raw], tuple[int, int]]:
    """Returns a function that rates how much a value looks as if this member of a union had written it."""
    origin, fields = _origin(kind), field_types(kind)
    names = {written_names(origin, name)[0] for name in fields}
    tags = {
        each: {msgspec.json.encode(value) for value in values}
        for name, values in literals(kind).items()
        for each in written_names(origin, name)
    }
    has_parts, is_object = _needs_rewriting(kind), bool(fields) or origin is dict or origin is Mapping

    def fit(raw: Raw) -> tuple[int, int]:
        with suppress(msgspec.DecodeError):
            found = _read_object(raw)
            if not is_object or any(name in found and bytes(found[name]) not in tags[name] for name in tags):
                return -1, 0
            return len(names & found.keys()), -len(names ^ found.keys())
        return has_parts, not is_object

    return fit


def _rewrite_record(renaming: Renaming, inner: Mapping[str, Rewrite], raw: Raw) -> dict[str, Any]:
    given = _read_object(raw)
    found = {name: inner[name](value) if name in inner else value for name, value in given.items()}
    for name, paths in renaming.moved.items():
        if name in given and not any(path[0] in given for path in paths):
            _put(found, paths[0], found[name] if renaming.ignores_extras else found.pop(name))
    return {name: value for name, value in found.items() if name not in renaming.computed}


def _put(target: Any, path: Path, value: Any) -> None:
    step, *rest = path
    if isinstance(step, int) and isinstance(target, list):
        target += [None] * (max(step + 1, -step) - len(target))
    elif isinstance(step, str) and isinstance(target, dict):
        target.setdefault(step, None)
    else:
        return  # Two aliases disagree about the shape, so the field can't be read.
    if not rest:
        target[step] = value
        return
    if target[step] is None:
        target[step] = [] if isinstance(rest[0], int) else {}
    _put(target[step], rest, value)
