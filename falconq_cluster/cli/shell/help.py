"""Sets up all commands with Typer's plain help, and lets them refuse a repeated option.

A command's docstring is its help. The first line appears in the list of commands, and the lines after `Examples:` are
printed as they are. Typer's other format, with boxes, cuts long flags off and breaks an error into several lines.
tests/unit/cli/test_help.py lists the names of Typer that may be used.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from falconq_cluster.cli.shell.options import CLUSTER_OPTIONS, is_typed
from falconq_cluster.cli.shell.output import warn
from falconq_cluster.common.single_options import REPEATED


class Command(TyperCommand):
    """A command that warns if it can't use a `--url` or `--context` before its name."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _refuse_repeats(self, ctx, args)
        rest = super().parse_args(ctx, args)
        uses_cluster = set(CLUSTER_OPTIONS) <= ctx.params.keys()
        if ctx.parent and not uses_cluster and not ctx.resilient_parsing:  # A warning would garble a completion.
            for name in CLUSTER_OPTIONS:
                if is_typed(ctx.find_root(), name):
                    warn(f"--{name} before the command's name has no effect on '{ctx.command_path}'")
        return rest

    def format_help_text(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002 (it overrides a method)
        _write_description(self.help, formatter)


class Group(TyperGroup):
    """A group whose help lists its commands under their headings."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _refuse_repeats(self, ctx, args)
        return super().parse_args(ctx, args)

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002 (it overrides a method)
        sections: dict[str, list[tuple[str, str]]] = {}
        for name, command in self.commands.items():
            panel = getattr(command, "rich_help_panel", None)
            heading = panel if isinstance(panel, str) else "Commands"
            if not command.hidden:
                sections.setdefault(heading, []).append((name, (command.help or "").partition("\n")[0]))
        for heading, rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl(rows)

    def format_help_text(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002 (it overrides a method)
        _write_description(self.help, formatter)


class App(typer.Typer):
    """A Typer application whose commands accept `-h`."""

    def __init__(self, *, cls: type[Group] = Group, **options: Any) -> None:
        super().__init__(
            cls=cls,
            no_args_is_help=True,
            rich_markup_mode=None,
            pretty_exceptions_enable=False,  # A plain traceback never shows local variables, which may hold a token.
            context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
            **options,
        )

    def command[F: Callable[..., Any]](self, name: str | None = None, **options: Any) -> Callable[[F], F]:
        options.setdefault("cls", Command)
        return super().command(name, **options)


def _refuse_repeats(command: Any, ctx: Any, args: list[str]) -> None:
    """Raises BadParameter if an option would lose one of its values, also one from before the command's name."""
    if ctx.resilient_parsing:
        return
    _, _, given = command.make_parser(ctx).parse_args(list(args))
    for option, count in Counter(given).items():
        is_also_before = option.name in CLUSTER_OPTIONS and is_typed(ctx.find_root(), option.name)
        if (count > 1 or is_also_before) and _has_one_value(option):
            raise typer.BadParameter(REPEATED, ctx=ctx, param=option)


def _has_one_value(option: Any) -> bool:
    """A plain switch loses nothing if it is repeated, but one with a `--no-` form can contradict itself."""
    return not option.multiple and (not option.is_flag or bool(option.secondary_opts))


def _write_description(docstring: str | None, formatter: Any) -> None:
    formatter.write_paragraph()
    with formatter.indentation():  # The formatter does not wrap a paragraph that starts with a backspace.
        formatter.write_text((docstring or "").replace("Examples:", "\b\nExamples:"))
