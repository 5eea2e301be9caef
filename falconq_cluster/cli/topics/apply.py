"""`falconq apply` makes topics, consumers, schedules and SQS queues match a file, and asks for confirmation."""

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from falconq_cluster.cli.shell.connection import Connection, with_connection
from falconq_cluster.cli.shell.input_files import existing_or_stdin
from falconq_cluster.cli.shell.options import STANDARD_STREAM, AsJson, Yes
from falconq_cluster.cli.shell.output import EXIT_NOTHING, EXIT_USAGE, confirm, counted, echo, print_json, stop, warn
from falconq_cluster.common.text import decode

if TYPE_CHECKING:
    from falconq_cluster.client.calls.declarations import Declaration


@with_connection
def apply(
    files: Annotated[
        list[Path],
        typer.Option(
            "--file",
            "-f",
            callback=existing_or_stdin,
            dir_okay=False,
            allow_dash=True,
            help="YAML file, or - for stdin. Repeat it to apply several files as one.",
        ),
    ],
    *,
    defaults_from: Annotated[
        Path | None,
        typer.Option(
            exists=True,
            dir_okay=False,
            metavar="FILE",
            help="The nodes' TOML file. New topics get its topic_defaults, even if the nodes still run with others.",
        ),
    ] = None,
    yes: Yes = False,
    allow_drop: Annotated[
        bool, typer.Option("--allow-drop", help="Also lower limits that could drop unfinished messages now.")
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show the changes, and exit with 1 if there are any.")
    ] = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Create and update topics, consumers, schedules and SQS queues from a YAML file.

    The file maps each name under 'topics' to its settings, and likewise each name under a topic's 'schedules'. A
    topic's 'consumer' has the settings of the consumer default, and 'consumers' maps others by name. The file maps each
    name under 'queues' to its SQS attributes and 'tags'. Settings that it leaves out stay as they are, except in a
    schedule. Nothing is deleted, except the schedules that a file with a 'scheduleSet' no longer has. A change of
    limits that could drop unfinished messages is left out with a warning, even with --yes. A consumer in the file never
    expires, unless the file gives it an expireAfterMs.

    Examples:
        falconq apply -f topics.yaml
        falconq apply -f topics.yaml -f schedules.yaml --dry-run
        echo 'topics: {jobs: {workQueue: true, consumer: {rate: 5/s}}}' | falconq apply -f - --yes
        echo 'queues: {uploads: {VisibilityTimeout: 2m}}' | falconq apply -f - --yes
    """
    if STANDARD_STREAM in files and not (yes or dry_run):
        raise stop("pass --yes or --dry-run with '-f -', because stdin can't also answer the question", EXIT_USAGE)
    wanted = read_wanted(files, defaults_from)
    apply_wanted(connection, wanted, yes=yes, allow_drop=allow_drop, dry_run=dry_run, as_json=as_json)


def read_wanted(files: Sequence[Path], defaults_from: Path | None = None) -> Declaration:
    """Reads the files, or exits with an error."""
    from falconq_cluster.client.calls.declarations import Declaration, Document
    from falconq_cluster.client.declarations.topic_files import read_topic_file

    documents = []
    try:
        for file in dict.fromkeys(files):
            is_stdin = file == STANDARD_STREAM
            source = "stdin" if is_stdin else str(file)
            data = sys.stdin.buffer.read() if is_stdin else file.read_bytes()
            documents += read_topic_file(decode(data, source), source, warn)
        defaults = None if defaults_from is None else Document(_read_defaults(defaults_from), str(defaults_from))
    except (OSError, ValueError) as error:
        raise stop(str(error), EXIT_USAGE) from error
    return Declaration(documents, defaults)


def _read_defaults(file: Path) -> str:
    """Returns the setting `topic_defaults` of a node's TOML file. Raises: OSError, ValueError."""
    import tomllib

    try:
        value = tomllib.loads(decode(file.read_bytes(), str(file))).get("topic_defaults", "")
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from error
    return value if isinstance(value, str) else json.dumps(value, default=str)


def apply_wanted(
    connection: Connection,
    wanted: Declaration,
    *,
    yes: bool,
    allow_drop: bool = False,
    dry_run: bool = False,
    as_json: bool = False,
) -> None:
    """Shows the changes and applies them, or exits with an error."""
    from falconq_cluster.client.declarations.declaring import Applier, names_to_make

    with connection.client() as client:
        applier = Applier(client.ask, wanted, warn, allow_drop=allow_drop)
        with exiting_at_mistakes():
            changes = applier.plan(dry_run=dry_run)
        if as_json:
            print_json([msgspec.Raw(each.as_json()) for each in changes])
        else:
            echo(*[line for each in changes for line in each.lines] or ["no changes"])
        if changes and dry_run:
            raise typer.Exit(EXIT_NOTHING)
        names = names_to_make(changes)
        if not names:
            return
        confirm("Apply these changes?", yes=yes)
        with exiting_at_mistakes():
            made_count = applier.make(names)
    if not as_json:
        echo(f"applied {counted(made_count, 'change')}")


@contextmanager
def exiting_at_mistakes() -> Iterator[None]:
    """Prints each line of a declaration's ValueError, and exits."""
    try:
        yield
    except ValueError as error:
        *reasons, last = str(error).split("\n")
        for reason in reasons:
            warn(reason)
        raise stop(last, EXIT_USAGE) from error
