"""`falconq serve`, which starts without the other commands.

Rules:
- Every setting is a flag, generated from its declaration. Secrets are not: other users can read command lines.
- An error is a log line unless a person is watching.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from typing import Annotated, Any

import typer
from pydantic.fields import FieldInfo

from falconq_cluster.config.problems import SECRETS, expected_value
from falconq_cluster.config.settings import Settings, load_settings
from falconq_cluster.config.sources import ENVIRONMENT_PREFIX
from falconq_cluster.errors import EXIT_CONFIGURATION, ConfigurationError

EXIT_USAGE = 2
NODE_PANEL_END = "log_format"
"""Last setting of the "Node" help panel; those after it are limits."""


def refuse(error: Exception) -> typer.Exit:
    """Prints the reason on stderr."""
    from rich.console import Console  # noqa: PLC0415 (a node starts faster without it)
    from rich.markup import escape  # noqa: PLC0415

    Console(stderr=True, soft_wrap=True).print(f"[red]falconq:[/] {escape(str(error))}", highlight=False)
    return typer.Exit(EXIT_CONFIGURATION)


def _refuse_start(reason: str, *, node: str, code: int = EXIT_CONFIGURATION) -> typer.Exit:
    """Writes the reason as a log line."""
    from falconq_cluster.telemetry import json_log  # noqa: PLC0415 (the other commands start faster without it)

    json_log(sys.stderr).error("start_refused", reason=reason, node=node)
    return typer.Exit(code)


def _raw_setting(name: str, flag: object) -> str | None:
    """One setting's value, before all settings are validated."""
    return str(flag) if flag else os.environ.get(f"{ENVIRONMENT_PREFIX}{name.upper()}")


def _is_read_by_programs(log_format: object = None) -> bool:
    """Whether a failed start reports as JSON, for programs, or as text for a person at a terminal."""
    chosen = _raw_setting("log_format", log_format) or "auto"
    return chosen == "json" or (chosen == "auto" and not sys.stderr.isatty())


def main() -> None:
    """Runs `falconq serve …`; an unknown flag is reported like other start errors."""
    app = typer.Typer(name="falconq", callback=lambda: None, add_completion=False)
    app.command()(serve)
    if not _is_read_by_programs():
        app()
    usage_error = typer.BadParameter.__mro__[1]
    assert issubclass(usage_error, Exception)
    try:
        sys.exit(app(standalone_mode=False) or 0)
    except usage_error as error:
        exited = _refuse_start(str(error), node=_raw_setting("node_id", None) or "n1", code=EXIT_USAGE)
        sys.exit(exited.exit_code)


def _flag(name: str, field: FieldInfo, *, panel: str) -> inspect.Parameter:
    """A setting as a parameter of `serve`; Settings validates the values, alike for all sources."""
    flag = "--" + name.replace("_", "-")
    default = field.get_default(call_default_factory=True, validated_data={})
    shown = "" if default in (None, {}, ()) else f" (default: {default})"
    expected = expected_value(field) if field.annotation is int else ""
    text = f"{field.description}{f' Write {expected}.' if expected else ''}{shown}"
    option = typer.Option(help=text, rich_help_panel=panel, show_default=False)
    kind: Any = str | None
    if field.annotation is bool:
        option = typer.Option(f"{flag}/--no-{flag[2:]}", help=text, rich_help_panel=panel, show_default=False)
        kind = bool | None
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=Annotated[kind, option])


def _with_settings_as_flags(command: Callable[..., None]) -> Callable[..., None]:
    """The command with a flag for each setting."""
    panel, parameters = "Node", []
    for name, field in Settings.model_fields.items():
        if name not in SECRETS:
            parameters.append(_flag(name, field, panel=panel))
        if name == NODE_PANEL_END:
            panel = "Limits and times"
    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    command.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return command


@_with_settings_as_flags
def serve(**flags: object) -> None:
    """Run a node. Each flag is also FALCONQ_… in the environment and a key of the --config file."""
    try:
        settings = load_settings(flags)
    except ConfigurationError as error:
        if _is_read_by_programs(flags["log_format"]):
            node = _raw_setting("node_id", flags["node_id"]) or "n1"
            raise _refuse_start(str(error), node=node) from error
        raise refuse(error) from error
    from falconq_cluster.app import run  # noqa: PLC0415 (the other commands start faster without the whole node)

    raise typer.Exit(run(settings))
