"""Finds what a later surface has removed or narrowed. Additions and changed descriptions are allowed."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

Json = dict[str, Any]
LOWER_BOUNDS = ("minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties")
UPPER_BOUNDS = ("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties")


def breaks(old: Json, new: Json) -> list[str]:
    """Returns one line for each change that can break a program written for `old`."""
    found = list(_OpenApi(old["openapi"], new["openapi"]).breaks())
    found += [f"log event {name} is gone" for name in old["log events"] if name not in new["log events"]]
    for label, section, compare in (
        ("command", "commands", _command),
        ("setting", "settings", _value),
        ("metric", "metrics", _metric),
        ("error", "errors", _same),
        ("module", "python", lambda at, was, now: _each(at, was, now, _python)),
    ):
        found += _each(label, old[section], new[section], compare)
    return sorted(set(found))


def _each(at: str, old: Json, new: Json, compare: Any) -> Iterator[str]:
    for name, was in old.items():
        if name in new:
            yield from compare(f"{at} {name}", was, new[name])
        else:
            yield f"{at} {name} is gone"


def _same(at: str, old: Json, new: Json, *names: str) -> Iterator[str]:
    for name in names or old:
        if name in old and old[name] != new.get(name):
            yield f"{at}: {name} was {old[name]!r} and is {new.get(name)!r}"


def _value(at: str, old: Json, new: Json) -> Iterator[str]:
    """Every value that was accepted still is. A default may become None, which leaves it to be computed."""
    for name in (*LOWER_BOUNDS, *UPPER_BOUNDS):
        sign = 1 if name in LOWER_BOUNDS else -1
        if name in new and (name not in old or sign * new[name] > sign * old[name]):
            yield f"{at}: {name} was {old.get(name)} and is {new[name]}"
    if "enum" in new and not all(value in new["enum"] for value in old.get("enum", ["any other value"])):
        yield f"{at}: the choices were {old.get('enum')} and are {new['enum']}"
    if new.get("required") is True and not old.get("required"):
        yield f"{at} is now required"
    if "default" in new:
        yield from _same(at, old, new, "default")


def _newly_required(at: str, old: Json, new: Json) -> Iterator[str]:
    return (f"{at} {name} is new and required" for name in new if name not in old and new[name].get("required"))


def _command(at: str, old: Json, new: Json) -> Iterator[str]:
    yield from _each(at, old, new, _flag)
    yield from _newly_required(at, old, new)


def _flag(at: str, old: Json, new: Json) -> Iterator[str]:
    yield from _value(at, old, new)
    yield from _same(at, old, new, "takes_value", "variable")
    if old["repeats"] and not new["repeats"]:
        yield f"{at} can no longer be repeated"


def _metric(at: str, old: Json, new: Json) -> Iterator[str]:
    yield from _same(at, old, new, "type")
    yield from (f"{at}: label {label} is gone" for label in old["labels"] if label not in new["labels"])


def _python(at: str, old: Json, new: Json) -> Iterator[str]:
    yield from _same(at, old, new, "value", "is_async")
    yield from (f"{at} is no longer a {base}" for base in old.get("caught_as", ()) if base not in new["caught_as"])
    yield from _each(at, old.get("members", {}), new.get("members", {}), _python)
    if "parameters" not in old:
        return
    was, now = ({each["name"]: each for each in side.get("parameters", ())} for side in (old, new))
    yield from _each(f"{at} parameter", was, now, _value)
    yield from _newly_required(f"{at} parameter", was, now)
    before, after = (
        [name for name, each in side.items() if each["kind"].startswith("POSITIONAL")] for side in (was, now)
    )
    if after[: len(before)] != before:
        yield f"{at}: the positional parameters were {before} and are {after}"


class _OpenApi:
    """Compares two documents. A request may only gain what it accepts, and a response keeps what it promised."""

    def __init__(self, old: Json, new: Json) -> None:
        self._old, self._new = old, new

    def breaks(self) -> Iterator[str]:
        for kind, names in self._old["components"].items():
            yield from _each(kind, names, self._new["components"].get(kind, {}), lambda *_: ())
        yield from _each("route", self._old["paths"], self._new["paths"], self._path)

    def _path(self, at: str, old: Json, new: Json) -> Iterator[str]:
        return _each(at, old, new, self._operation)

    def _operation(self, at: str, old: Json, new: Json) -> Iterator[str]:
        yield from _same(at, old, new, "operationId", *(name for name in old if name.startswith("x-")))
        was, now = _parameters(self._old, old), _parameters(self._new, new)
        yield from _each(at, was, now, lambda *sides: self._part(*sides, is_request=True))
        yield from _newly_required(at, was, now)
        yield from self._part(f"{at} body", old.get("requestBody", {}), new.get("requestBody", {}), is_request=True)
        yield from _each(at, old["responses"], new["responses"], lambda *sides: self._part(*sides, is_request=False))

    def _part(self, at: str, old: Json, new: Json, *, is_request: bool) -> Iterator[str]:
        """Compares a parameter, a body, a response, a header or one media type."""
        old, new = _resolved(self._old, old), _resolved(self._new, new)
        yield from _value(at, old, new)
        for name in ("content", "headers"):
            yield from _each(
                at, old.get(name, {}), new.get(name, {}), lambda *sides: self._part(*sides, is_request=is_request)
            )
        if "schema" in old:
            yield from self._schema(at, old["schema"], new.get("schema", {}), is_request=is_request)

    def _schema(self, at: str, old: Json, new: Json, *, is_request: bool) -> Iterator[str]:
        """Each of the old alternatives needs a new one that is compatible with it."""
        at = f"schema {old['$ref'].rpartition('/')[2]}" if "$ref" in old else at
        before, after = _alternatives(self._old, old), _alternatives(self._new, new)
        for was in before:
            yield from min((list(self._shape(at, was, now, is_request=is_request)) for now in after), key=_distance)
        types = {each.get("type") for each in before}
        if not is_request and None not in types:
            yield from (f"{at} may now be {each.get('type')}" for each in after if each.get("type") not in types)

    def _shape(self, at: str, old: Json, new: Json, *, is_request: bool) -> Iterator[str]:
        if "type" in new and old.get("type") != new["type"] and (old.get("type"), new["type"]) != ("integer", "number"):
            yield f"{at}: type was {old.get('type')} and is {new['type']}"
            return
        was, now = set(old.get("required", ())), set(new.get("required", ()))
        if is_request:
            yield from _value(at, old, new)
            yield from (f"{at} {name} is now required" for name in now - was)
            for name in ("pattern", "const"):
                is_wider = name == "pattern" and new.get(name, "").startswith(f"{old.get(name)}|")
                if name in new and old.get(name) != new[name] and not is_wider:
                    yield f"{at}: {name} has changed"
        else:
            yield from (f"{at} {name} may now be missing" for name in was - now)
            yield from _same(at, old, new, "const", "format")
            if "enum" in old and "enum" in new:
                yield from (f"{at}: value {value} is gone" for value in old["enum"] if value not in new["enum"])

        def compare(at: str, was: Json, now: Json) -> Iterator[str]:
            return self._schema(at, was, now, is_request=is_request)

        yield from _each(at, old.get("properties", {}), new.get("properties", {}), compare)
        for name in ("items", "additionalProperties"):
            if isinstance(old.get(name), dict) and isinstance(new.get(name), dict):
                yield from compare(f"{at} {name}", old[name], new[name])


def _distance(lines: list[str]) -> tuple[bool, int]:
    return any(": type was " in line for line in lines), len(lines)


def _parameters(document: Json, operation: Json) -> Json:
    resolved = (_resolved(document, each) for each in operation.get("parameters", ()))
    return {f"{each['in']} {each['name']}": each for each in resolved}


def _resolved(document: Json, part: Json) -> Json:
    if "$ref" not in part:
        return part
    _, _, kind, name = part["$ref"].split("/")
    return document["components"][kind][name]


def _alternatives(document: Json, schema: Json) -> list[Json]:
    """Flattens unions. The document states the default of a field in its description."""
    schema = _resolved(document, schema)
    if stated := re.search(r"Default: `(.*)`\.$", schema.get("description", "")):
        schema = schema | {"default": json.loads(stated[1])}
    rest = {name: value for name, value in schema.items() if name not in ("anyOf", "oneOf", "description")}
    if union := schema.get("anyOf") or schema.get("oneOf"):
        return [rest | each for part in union for each in _alternatives(document, part)]
    return [rest | {"type": kind} for kind in rest["type"]] if isinstance(rest.get("type"), list) else [rest]
