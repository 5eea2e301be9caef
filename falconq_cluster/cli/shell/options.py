"""Options that several commands share."""

from pathlib import Path
from typing import Annotated, Any

import typer

from falconq_cluster.common.units import SECOND_MS, parse_duration_ms, parse_size

STANDARD_STREAM = Path("-")
"""This file name stands for stdin or stdout."""
CLUSTER_OPTIONS = ("url", "context")
"""These may also stand before the command's name."""


def is_typed(ctx: Any, name: str) -> bool:
    """Returns whether the parameter's value comes from the command line, and not from a variable or its default."""
    return getattr(ctx.get_parameter_source(name), "name", None) == "COMMANDLINE"


def _not_empty(text: str | None) -> str | None:
    if text == "":
        raise typer.BadParameter("it is empty, and would match everything")
    return text


AsJson = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
KeyFilter = Annotated[str | None, typer.Option("--key", "--partition-key", help="Only those with this partition key.")]
KeyOwner = Annotated[str | None, typer.Option("--key", "--partition-key", help="The partition key of the job.")]
ErrorFilter = Annotated[
    str | None,
    typer.Option(
        "--error", metavar="TEXT", callback=_not_empty, help="Only those whose error or reason contains this text."
    ),
]
ShardName = Annotated[
    str | None, typer.Option("--shard", metavar="NAME", help="The shard, if the cluster has several.")
]
FamilyDots = Annotated[
    int | None,
    typer.Option(min=0, metavar="COUNT", help="Dots within a family's name. Only the second shard can set this."),
]


def duration_option(flag: str, text: str, *, least: float = 0, most: float | None = None, **options: Any) -> Any:
    """Returns an option that takes a duration such as `5m`. Its value is in seconds, as are `least` and `most`."""

    def parse(value: object) -> float:
        try:
            seconds = parse_duration_ms(str(value), unit_ms=SECOND_MS) / SECOND_MS
        except ValueError as error:
            raise typer.BadParameter(str(error)) from error
        return _within(seconds, least, most, "s")

    return typer.Option(flag, help=text, parser=parse, metavar="DURATION", **options)


def size_option(flag: str, text: str, *, least: int, most: int | None = None, **options: Any) -> Any:
    """Returns an option that takes a size such as `64MiB`. Its value is in bytes."""

    def parse(value: object) -> int:
        try:
            size = parse_size(str(value))
        except ValueError as error:
            raise typer.BadParameter(str(error)) from error
        return int(_within(size, least, most, " bytes"))

    return typer.Option(flag, help=text, parser=parse, metavar="SIZE", **options)


def to_ms(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * SECOND_MS)


def _within(value: float, least: float, most: float | None, unit: str) -> float:
    if value < least:
        raise typer.BadParameter(f"it must be at least {least}{unit}")
    if most is not None and value > most:
        raise typer.BadParameter(f"it must be at most {most}{unit}")
    return value
