"""Judging custom resources by their definitions.

Rules: a field that the definition does not name is a mistake; a kind without a definition here is one too.
"""

import gzip
from functools import cache
from pathlib import Path
from typing import Any

import yaml
from jsonschema import Draft202012Validator

DEFINITIONS = Path(__file__).parent / "schemas"


def mistakes(resource: dict[str, Any], definitions: Path = DEFINITIONS) -> list[str]:
    """Each with its place; empty when the API server would take the resource."""
    key = resource["apiVersion"], resource["kind"]
    known = schemas(definitions)
    if key not in known:
        return [f"there is no definition of {key}"]
    found = Draft202012Validator(known[key]).iter_errors(resource)
    return [f"{'/'.join(map(str, error.absolute_path))}: {error.message[:200]}" for error in found]


def documents(definitions: Path) -> list[str]:
    """Returns the YAML of each definition in the folder."""
    return [gzip.decompress(path.read_bytes()).decode() for path in definitions.glob("*.yaml.gz")]


@cache
def schemas(definitions: Path = DEFINITIONS) -> dict[tuple[str, str], dict[str, Any]]:
    """By apiVersion and kind."""
    found = {}
    for document in documents(definitions):
        spec = yaml.load(document, getattr(yaml, "CSafeLoader", yaml.SafeLoader))["spec"]
        for version in spec["versions"]:
            schema = _strict(version["schema"]["openAPIV3Schema"])
            schema["properties"]["metadata"] = {"type": "object"}
            found[f"{spec['group']}/{version['name']}", spec["names"]["kind"]] = schema
    return found


def _strict(schema: dict[str, Any]) -> dict[str, Any]:
    """As JSON Schema has it: closed where properties are named, and without the extensions of Kubernetes."""
    strict = {name: value for name, value in schema.items() if name not in ("format", "nullable")}
    if strict.pop("x-kubernetes-int-or-string", False):
        strict.pop("anyOf", None)
        strict["type"] = ["integer", "string"]
    if schema.get("nullable") and isinstance(strict.get("type"), str):
        strict["type"] = [strict["type"], "null"]
    if "properties" in strict:
        strict["properties"] = {name: _strict(value) for name, value in strict["properties"].items()}
        if not strict.get("x-kubernetes-preserve-unknown-fields"):
            strict.setdefault("additionalProperties", False)
    for name in ("items", "additionalProperties"):
        if isinstance(strict.get(name), dict):
            strict[name] = _strict(strict[name])
    return strict
