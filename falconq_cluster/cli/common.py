"""What all commands that ask a cluster share: its address, how results are printed, and exit codes.

Rules:
- Results go to stdout, everything else to stderr.
- With `--json` a result is JSON that has all fields; messages are always one JSON text a line.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from falconq_cluster.cli import targets
from falconq_cluster.cli.targets import Target
from falconq_cluster.errors import FalconQError

if TYPE_CHECKING:
    from falconq_cluster.client import Client

EXIT_NOTHING = 1
"""There was nothing to deliver, or something is to be changed."""
EXIT_USAGE = 2
EXIT_REFUSED = os.EX_DATAERR
"""65: the cluster refused; the same command will be refused again."""
EXIT_UNAVAILABLE = os.EX_UNAVAILABLE
"""69: no node did it in time, and nothing was done; try again."""
EXIT_UNKNOWN = os.EX_TEMPFAIL
"""75: it may have been done, or be done yet; look before trying again."""
REFUSALS = range(400, 429)

Timeout = Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds until the command gives up.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Topic = Annotated[str, typer.Argument(help="Name of the topic.")]
Consumer = Annotated[str, typer.Argument(help="Name of the consumer.")]
TIMEOUT_S = 30.0


def stop(reason: str, code: int) -> typer.Exit:
    """Prints why the command ends."""
    Console(stderr=True, soft_wrap=True).print(f"[red]falconq:[/] {escape(reason)}", highlight=False)
    return typer.Exit(code)


def _chosen(ctx: typer.Context, value: Target) -> Target:
    """What the options name; else what the variables name; else the context in use."""
    top = ctx.find_root()
    name = top.params.get("context")
    url_by, name_by = (
        getattr(source, "name", "DEFAULT")
        for source in (ctx.get_parameter_source("url"), top.get_parameter_source("context"))
    )
    if url_by == name_by == "COMMANDLINE":
        raise stop("give --url or --context: a context has its own nodes", EXIT_USAGE)
    is_url_given = url_by == "COMMANDLINE" or (url_by == "ENVIRONMENT" and name_by != "COMMANDLINE")
    try:
        context = None if is_url_given else targets.of_context(name)
    except ValueError as error:
        raise stop(str(error), EXIT_USAGE) from error
    if context is None and os.environ.get(targets.TOKEN) and os.environ.get(targets.TOKEN_FILE):
        raise stop(f"{targets.TOKEN} and {targets.TOKEN_FILE} both name a token: unset one of them", EXIT_USAGE)
    return context or value


Url = Annotated[
    Target,
    typer.Option(
        "--url",
        envvar=targets.URL,
        parser=targets.of_environment,
        callback=_chosen,
        metavar="TEXT",
        show_default="the context in use, or http://localhost:8080",
        help="Nodes of the cluster, with commas; one that works is used.",
    ),
]
LOCAL = Target("http://localhost:8080")
"""Where `falconq serve` listens."""


@contextmanager
def asking(url: Target, timeout_s: float = TIMEOUT_S) -> Iterator[Client]:
    """A client whose errors end the command with a sentence and an exit code."""
    from falconq_cluster.client import Client  # noqa: PLC0415 (only commands that ask need it)

    with explained(url), Client(url.url, token=url.token, ca_file=url.ca_file, timeout_s=timeout_s) as client:
        yield client


@contextmanager
def explained(url: Target) -> Iterator[None]:
    """Errors of any client end the command with a sentence and an exit code."""
    from falconq_cluster.client import Unreachable  # noqa: PLC0415 (as above)

    try:
        yield
    except ValueError as error:
        raise stop(str(error), EXIT_USAGE) from error
    except Unreachable as error:
        raise stop(f"{error}; {url.why}, now {url}", EXIT_UNAVAILABLE) from error
    except FalconQError as error:
        raise stop(str(error), exit_code_of(error)) from error


def exit_code_of(error: FalconQError) -> int:
    """For an error of a client; the less is known of the outcome, the higher."""
    from falconq_cluster.client import UnknownOutcome  # noqa: PLC0415 (as above)

    if isinstance(error, UnknownOutcome):
        return EXIT_UNKNOWN
    return EXIT_REFUSED if error.code.status in REFUSALS else EXIT_UNAVAILABLE


def line(value: object) -> None:
    """Prints JSON in one line, at once: who reads may be another program."""
    sys.stdout.buffer.write(msgspec.json.encode(value) + b"\n")
    sys.stdout.buffer.flush()


def show(value: object, *, as_json: bool, text: str) -> None:
    """Prints a result for a program or a person."""
    if as_json:
        line(value)
    else:
        typer.echo(text)


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Prints rows under their names; without colours and frames where a program reads."""
    shown = Table(*columns, box=None, pad_edge=False, header_style="bold")
    for row in rows:
        shown.add_row(*(escape("" if cell is None else str(cell)) for cell in row))
    console = Console(soft_wrap=True)
    console.print(shown)


def settings_of(words: Sequence[str]) -> dict[str, Any]:
    """Reads `name=value`; a value is JSON, or else text. Raises: typer.Exit."""
    settings: dict[str, Any] = {}
    for word in words:
        name, equals, value = word.partition("=")
        if not (name and equals):
            raise stop(f"{word!r} is no setting; write name=value, such as partitions=4", EXIT_USAGE)
        settings[name] = json_or_text(value)
    return settings


def json_or_text(text: str) -> Any:
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:
        return text


def pairs(values: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Names and values as people write them."""
    return [
        (name, value if isinstance(value, str) else msgspec.json.encode(value).decode())
        for name, value in values.items()
    ]


def sure(question: str, *, yes: bool) -> None:
    """Goes on only if the user agrees. Raises: typer.Exit."""
    if not (yes or typer.confirm(question, err=True)):
        raise stop("nothing was changed", EXIT_NOTHING)
