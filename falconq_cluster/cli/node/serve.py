"""`falconq serve` runs a node. It starts without importing the other commands.

Every setting is a flag, generated from its declaration. Secrets are not, because other users can read command lines. A
failed start is reported as a log line, unless a person is watching.
"""

import inspect
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, get_args

import typer
from pydantic.fields import FieldInfo
from typer.core import TyperOption

from falconq_cluster.cli.node.node_support import require_node
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.output import EXIT_USAGE, stop
from falconq_cluster.common import environment
from falconq_cluster.common.errors import EXIT_CONFIGURATION, ConfigurationError
from falconq_cluster.server.config.problems import SECRETS
from falconq_cluster.server.config.settings import Settings, load_settings
from falconq_cluster.server.config.sources import unit_of
from falconq_cluster.server.config.tuning import Tuning

LAST_BASIC_SETTING = "log_format"
"""The settings after this one are limits, which only `--help-all` lists. No help lists the tuning values."""


def _refuse_start(reason: str, *, node: str, code: int = EXIT_CONFIGURATION) -> typer.Exit:
    """Writes the reason as a log line."""
    from falconq_cluster.server.telemetry import json_log

    json_log(sys.stderr).error("start_refused", reason=reason, node=node)
    return typer.Exit(code)


def _raw_setting(name: str, flag: object) -> str | None:
    """Returns a setting's value before the settings are validated."""
    return str(flag) if flag else os.environ.get(f"{environment.PREFIX}{name.upper()}")


def _is_read_by_programs(log_format: object = None) -> bool:
    """Returns whether a failed start is reported as JSON, rather than as text for a person at a terminal."""
    chosen = (_raw_setting("log_format", log_format) or "auto").strip().lower()
    return chosen == "json" or (chosen == "auto" and not sys.stderr.isatty())


def application() -> App:
    """Returns a `falconq` command that has only `serve`."""
    app = App(name="falconq", callback=lambda: None, add_completion=False)
    app.command()(serve)
    return app


def main() -> None:
    """Runs `falconq serve …`. An unknown flag is reported like other start errors."""
    app = application()
    if not _is_read_by_programs():
        app()
    try:
        sys.exit(app(standalone_mode=False) or 0)
    except typer.TyperException as error:
        exited = _refuse_start(error.format_message(), node=_raw_setting("node_id", None) or "n1", code=EXIT_USAGE)
        sys.exit(exited.exit_code)


def _flag(name: str, field: FieldInfo, *, is_limit: bool) -> inspect.Parameter:
    """Returns the parameter for a setting. It takes any text, so that `Settings` validates all sources alike."""
    flag = "--" + name.replace("_", "-")
    default = field.get_default(call_default_factory=True, validated_data={})
    notes = [] if default in (None, "", {}, ()) else [f"default: {default}"]
    notes += [f"at most {bound.le}" for bound in field.metadata if hasattr(bound, "le")]
    is_switch = field.annotation is bool
    option = typer.Option(
        f"{flag}/--no-{flag[2:]}" if is_switch else flag,
        help=f"{field.description} ({', '.join(notes)})" if notes else field.description,
        metavar=_placeholder(name, field),
        hidden=is_limit,
    )
    kind: Any = bool | None if is_switch else str | None
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=Annotated[kind, option])


def _placeholder(name: str, field: FieldInfo) -> str:
    if field.annotation in (int, float):
        return (unit_of(name) or "n").upper()
    if Path in (field.annotation, *get_args(field.annotation)):
        return "DIR" if name.endswith("_dir") else "FILE"
    return "HOST:PORT" if name.endswith(("_address", "_advertise")) else "TEXT"


def _show_all(ctx: typer.Context, is_wanted: bool) -> None:  # noqa: FBT001 (Typer passes it by position)
    if is_wanted:
        for option in ctx.command.params:
            if isinstance(option, TyperOption):
                option.hidden = option.name in Tuning.model_fields
        typer.echo(ctx.get_help())
        raise typer.Exit


def _with_settings_as_flags(command: Callable[..., None]) -> Callable[..., None]:
    """Gives the command a flag for each setting."""
    is_limit, parameters = False, []
    for name, field in Settings.model_fields.items():
        if name not in SECRETS:
            parameters.append(_flag(name, field, is_limit=is_limit or name in Tuning.model_fields))
        is_limit = is_limit or name == LAST_BASIC_SETTING
    option = typer.Option("--help-all", callback=_show_all, is_eager=True, help="Also list all limits and timeouts.")
    parameters.append(
        inspect.Parameter("help_all", inspect.Parameter.KEYWORD_ONLY, default=False, annotation=Annotated[bool, option])
    )
    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    command.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return command


@_with_settings_as_flags
def serve(**flags: object) -> None:
    """Run a node.

    Each flag, such as --data-dir, can also be set as a variable (FALCONQ_DATA_DIR) or in the --config file (data_dir).
    Durations and sizes take units, such as 30s or 64MiB.

    Examples:
        falconq serve
        falconq serve --config /etc/falconq/falconq.toml --log-level debug
    """
    del flags["help_all"]
    require_node()
    try:
        settings = load_settings(flags)
    except ConfigurationError as error:
        if _is_read_by_programs(flags["log_format"]):
            node = _raw_setting("node_id", flags["node_id"]) or "n1"
            raise _refuse_start(str(error), node=node) from error
        raise stop(str(error), EXIT_CONFIGURATION) from error
    from falconq_cluster.server.process import run

    raise typer.Exit(run(settings))
