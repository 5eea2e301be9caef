"""`falconq apply` makes topics and consumers match a file.

The whole file is validated, and the changes are shown, before anything is changed. Only the settings that the file
names are compared, and nothing is ever deleted.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from falconq_cluster.cli.connection import Connection, with_connection
from falconq_cluster.cli.options import STANDARD_STREAM, AsJson, Yes
from falconq_cluster.cli.output import EXIT_NOTHING, EXIT_USAGE, as_text, confirm, counted, echo, print_json, stop, warn
from falconq_cluster.cli.responses import as_dictionary
from falconq_cluster.errors import FalconQError
from falconq_cluster.text import decode

if TYPE_CHECKING:
    from falconq_cluster.cli.topic_file import Wanted
    from falconq_cluster.client import Client


@dataclass(frozen=True, slots=True)
class Change:
    """A topic or consumer that differs from the file."""

    wanted: Wanted
    before: dict[str, Any] | None
    """The current settings, or None if it does not exist yet."""
    settings: dict[str, Any]
    """The settings that differ."""

    def lines(self) -> Iterator[str]:
        yield f"{'+' if self.before is None else '~'} {self.wanted.name}"
        for name, value in self.settings.items():
            old = "" if self.before is None else f"{as_text(self.before.get(name))} -> "
            yield f"    {name}: {old}{as_text(value)}"

    def as_json(self) -> dict[str, Any]:
        names = {"topic": self.wanted.topic, "consumer": self.wanted.consumer}
        return {**names, "new": self.before is None, "settings": self.settings}


@with_connection
def apply(
    file: Annotated[
        Path,
        typer.Option("--file", "-f", exists=True, dir_okay=False, allow_dash=True, help="YAML file, or - for stdin."),
    ],
    *,
    yes: Yes = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show the changes, and exit with 1 if there are any.")
    ] = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Create and update topics and consumers from a YAML file.

    The file maps each name under 'topics' to its settings, and each name under a topic's 'consumers' to its settings.
    Settings that the file leaves out stay as they are, and nothing is deleted.

    Examples:
        falconq apply -f topics.yaml
        echo 'topics: {jobs: {retention: 7d, consumers: {builder: {leaseMs: 2m}}}}' | falconq apply -f - --yes
    """
    from falconq_cluster.cli.topic_file import read_topic_file

    is_stdin = file == STANDARD_STREAM
    if is_stdin and not (yes or dry_run):
        raise stop("pass --yes or --dry-run with '-f -', because stdin can't also answer the question", EXIT_USAGE)
    source = "stdin" if is_stdin else str(file)
    try:
        wanted = read_topic_file(decode(sys.stdin.buffer.read() if is_stdin else file.read_bytes(), source), source)
    except (OSError, ValueError) as error:
        raise stop(str(error), EXIT_USAGE) from error
    with connection.client() as client:
        changes = list(_changes(client, wanted))
        if as_json:
            print_json([each.as_json() for each in changes])
        else:
            echo(*[line for each in changes for line in each.lines()] or ["no changes"])
        if dry_run or not changes:
            raise typer.Exit(EXIT_NOTHING if changes else 0)
        confirm("Apply these changes?", yes=yes)
        _make(client, changes)
    if not as_json:
        echo(f"applied {counted(len(changes), 'change')}")


def _make(client: Client, changes: list[Change]) -> None:
    """Makes the changes in order. If one fails, it reports how many were made."""
    for made_count, each in enumerate(changes):
        try:
            if each.wanted.consumer is None:
                client.put_topic(each.wanted.topic, each.settings)
            else:
                client.put_consumer(each.wanted.topic, each.wanted.consumer, each.settings)
        except FalconQError:
            warn(f"applied {made_count} of {counted(len(changes), 'change')}, and stopped at {each.wanted.name}")
            raise


def _changes(client: Client, wanted: list[Wanted]) -> Iterator[Change]:
    from falconq_cluster.client.calls import consumers
    from falconq_cluster.client.errors import ConsumerNotFound, TopicNotFound

    new_topics = set()
    for each in wanted:
        before: dict[str, Any] | None = None
        with contextlib.suppress(TopicNotFound, ConsumerNotFound):
            if each.consumer is None:
                before = client.topic(each.topic).settings
            elif each.topic not in new_topics:
                before = client.ask(as_dictionary(consumers.consumer(each.topic, each.consumer)))
        if before is None:
            new_topics.update([] if each.consumer else [each.topic])
            yield Change(each, None, each.settings)
        elif other := {name: new for name, new in each.settings.items() if not _is_same(each, name, before.get(name))}:
            yield Change(each, before, other)


def _is_same(wanted: Wanted, name: str, old: object) -> bool:
    """Compares values as a node reads them, since the file may leave out the defaults that a node reports."""
    from falconq_cluster.gateway.parsing.topic_settings import mean_the_same

    new = wanted.settings[name]
    if name == "deadLetterTopic" and new == "":
        new = f"{wanted.topic}.dead"
    return old == new or (isinstance(new, dict) and mean_the_same(name, old or {}, new))
