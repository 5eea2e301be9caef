"""Describes everything that programs can rely on, as one JSON document.

The script imports the package and the tests of whichever tree is on the path, so it also describes a release.
"""

from __future__ import annotations

import ast
import asyncio
import importlib
import inspect
import json
import re
from enum import EnumType
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

import typer
from prometheus_client import CollectorRegistry

import falconq_cluster
from falconq_cluster.cli.main import app
from falconq_cluster.config.settings import Settings
from falconq_cluster.errors import ERROR_CODES
from falconq_cluster.gateway.routes.openapi import document
from falconq_cluster.telemetry import Metrics
from tests.unit.gateway.rig import running_gateway

PACKAGE = Path(falconq_cluster.__file__).parent
PUBLIC_MODULES = (
    "client",
    "client.errors",
    "celery",
    "celery.schedules",
    "tasks.dramatiq",
    "tasks.taskiq",
    "errors",
    "entry",
    "testing",
    "outbox",
)
PLAIN = str | int | float | bool


async def describe() -> dict[str, Any]:
    async with running_gateway() as rig:
        openapi = document(rig.gateway.router.routes)
    surface = {
        "release": falconq_cluster.__version__,
        "openapi": openapi,
        "commands": commands(typer.main.get_command(app), "falconq"),
        "settings": settings(),
        "metrics": metrics(),
        "errors": {name: {"status": code.status, "retryable": code.is_retryable} for name, code in ERROR_CODES.items()},
        "log events": log_events(),
        "python": {name: module(name) for name in PUBLIC_MODULES} | {"results": results()},
    }
    surface["python"]["tasks.django"] = django_backend(PACKAGE / "tasks/django")
    return json.loads(json.dumps(surface))


def commands(command: Any, name: str) -> dict[str, Any]:
    """The command and all below it. An option is listed under each of its spellings, an argument under its position."""
    parameters = {}
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    for each in command.params:
        kind, declared = _declaration(command.callback, each.name)
        spellings = [f"argument {arguments.index(each) + 1}"] if each in arguments else each.opts + each.secondary_opts
        described = {
            "required": each.required,
            "takes_value": not getattr(each, "is_flag", False),
            "repeats": each.multiple or each.nargs == -1,
            "variable": each.envvar,
            "default": each.default if isinstance(each.default, PLAIN) else None,
            "enum": [str(choice.value) for choice in kind] if isinstance(kind, EnumType) else None,
            "minimum": getattr(declared, "min", None),
            "maximum": getattr(declared, "max", None),
        }
        parameters |= dict.fromkeys(spellings, _without_none(described))
    found = {name: parameters}
    context = typer.Context(command)
    for word in command.list_commands(context) if hasattr(command, "list_commands") else ():
        found |= commands(command.get_command(context, word), f"{name} {word}")
    return found


def _declaration(function: Any, name: str) -> tuple[Any, Any]:
    """Returns the type of a parameter, and the `typer.Option` or `typer.Argument` that its annotation has."""
    annotation = get_type_hints(function, include_extras=True).get(name) if function else None
    kind, declared = get_args(annotation) if get_origin(annotation) is Annotated else (annotation, None)
    return next(iter(get_args(kind)), kind), declared


def settings() -> dict[str, Any]:
    found = {}
    for name, field in Settings.model_fields.items():
        default = field.get_default(call_default_factory=True, validated_data={})
        described = {
            "default": default if isinstance(default, PLAIN | None) else str(default),
            "enum": get_args(field.annotation) if get_origin(field.annotation) is Literal else None,
            "minimum": next((bound.ge for bound in field.metadata if hasattr(bound, "ge")), None),
            "maximum": next((bound.le for bound in field.metadata if hasattr(bound, "le")), None),
        }
        found[name] = _without_none(described)
    return found


class _Collectors(CollectorRegistry):
    """Remembers what is registered, because a metric without samples shows its labels nowhere else."""

    def __init__(self) -> None:
        super().__init__()
        self.registered: list[Any] = []

    def register(self, collector: Any) -> None:
        super().register(collector)
        self.registered += collector._collector_to_names if isinstance(collector, CollectorRegistry) else [collector]


def metrics() -> dict[str, Any]:
    registry = _Collectors()
    Metrics(registry)
    return {
        metric.name: {
            "type": metric.type,
            "labels": sorted({*getattr(collector, "_labelnames", ()), *getattr(metric, "_labelnames", ())}),
        }
        for collector in registry.registered
        for metric in collector.collect()
        if metric.name.startswith("falconq_")
    }


def log_events() -> list[str]:
    """The documented events that the source still names."""
    sources = "".join(path.read_text() for path in PACKAGE.rglob("*.py"))
    page = PACKAGE.parent / "docs/reference/log-events.md"
    documented = re.findall(r"^\| `(\w+)` \|", page.read_text(), re.MULTILINE)
    return sorted(event for event in documented if f'"{event}"' in sources)


def module(name: str) -> dict[str, Any]:
    """Every public name. `own` is false for what is only imported or inherited, which a release does not promise."""
    found = importlib.import_module(f"falconq_cluster.{name}")
    assigned = re.findall(r"^(\w+)(?::.*)? = ", inspect.getsource(found), re.MULTILINE)
    own = {*getattr(found, "__all__", ()), *assigned}
    return {
        word: _thing(value) | {"own": word in own or getattr(value, "__module__", "") == found.__name__}
        for word, value in vars(found).items()
        if not word.startswith("_") and word != "log"
    }


def django_backend(folder: Path) -> dict[str, Any]:
    """The names that a project's settings and commands have. They are read, since an import needs Django's Tasks."""
    backend = {each.name: each for each in ast.parse((folder / "backend.py").read_text()).body if hasattr(each, "name")}
    options = [each.target.id for each in backend["Options"].body if isinstance(each, ast.AnnAssign)]
    command = (folder / "management/commands/falconq_worker.py").read_text()
    arguments = re.findall(r'(?:add_argument|^ +)\("-*(\w+)"', command, re.MULTILINE)
    names = [backend["Backend"].name, *(f"OPTIONS {each}" for each in options)]
    return {name: {"own": True} for name in (*names, *(f"falconq_worker {each}" for each in arguments))}


def results() -> dict[str, Any]:
    """The fields of what the client's methods return, including the classes that the client does not export."""
    home = inspect.getmodule(importlib.import_module("falconq_cluster.client").Message)
    return {
        word: _thing(value) | {"own": value.__module__.startswith("falconq_cluster.client")}
        for word, value in vars(home).items()
        if getattr(value, "__struct_fields__", ()) and not word.startswith("_")
    }


def _thing(value: Any) -> dict[str, Any]:
    if inspect.isfunction(value):
        return _signature(value)
    if not inspect.isclass(value) or not value.__module__.startswith("falconq_cluster"):
        return {"value": value} if isinstance(value, PLAIN) else {}
    members = {}
    for owner in reversed(value.__mro__):
        for word in [*getattr(owner, "__annotations__", ()), *vars(owner)]:
            if not word.startswith("_") or word in ("__enter__", "__aenter__", "__iter__", "__aiter__"):
                member = getattr(value, word, None)
                described = _signature(member) if inspect.isfunction(member) or inspect.ismethod(member) else {}
                members[word] = described | {"own": owner.__module__.startswith("falconq_cluster")}
    bases = [base.__name__ for base in value.__mro__[1:] if issubclass(base, BaseException)]
    return _signature(value) | {"members": members, "caught_as": bases}


def _signature(value: Any) -> dict[str, Any]:
    try:
        parameters = inspect.signature(value).parameters.values()
    except ValueError:  # An exception without a constructor of its own has no signature.
        return {}
    described = [
        _without_none(
            {
                "name": each.name,
                "kind": each.kind.name,
                "required": each.default is each.empty and not each.kind.name.startswith("VAR_"),
                "default": each.default if isinstance(each.default, PLAIN) else None,
            }
        )
        for each in parameters
        if each.name != "self"
    ]
    return {"parameters": described, "is_async": inspect.iscoroutinefunction(value)}


def _without_none(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(describe())))
