"""`falconq replay` prints a topic's stored messages, and can follow the topic. It moves no consumer."""

import sys
from contextlib import suppress
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from falconq_cluster.cli.messages.consume import PAGE, Count, Full, Partition, print_message
from falconq_cluster.cli.messages.stored_messages import stored_messages
from falconq_cluster.cli.shell.connection import Connection, Topic, with_connection
from falconq_cluster.cli.shell.output import EXIT_USAGE, stop
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.exit_codes import exit_code_of
from falconq_cluster.common.setting_spellings import parse_reader_position

if TYPE_CHECKING:
    from collections.abc import Iterator

    from falconq_cluster.client import Client, StreamPage

type Position = str | dict[str, Any]


@with_connection
def replay(
    topic: Topic,
    *,
    start: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="POSITION",
            help="Start at latest, a time such as 2026-01-31T12:00:00Z, a saved position, or a partition's offset:17.",
        ),
    ] = "earliest",
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep waiting for new messages until Ctrl-C.")] = False,
    position_file: Annotated[
        Path | None,
        typer.Option(
            dir_okay=False, help="Save the position in this file. If it has one, continue from there instead."
        ),
    ] = None,
    count: Count = None,
    partition: Partition = None,
    as_json: Full = False,
    connection: Connection,
) -> None:
    """Print a topic's messages, each partition's in order.

    Consumers are not affected.

    Examples:
        falconq replay orders > orders.jsonl
        falconq replay orders --from latest --follow
        falconq replay orders --position-file orders.position
        falconq replay orders --partition 2 --from offset:17
    """
    with connection.explained():
        position = parse_reader_position(start)
    if partition is not None or "offset" in _fields(position):
        if follow or position_file is not None or position == "latest" or "streamOffset" in _fields(position):
            text = "--follow, --position-file, latest and a saved position are for all partitions"
            raise stop(f"{text}; pass them without --partition or an offset such as offset:17", EXIT_USAGE)
        with connection.client() as client:
            _print_partition(client, topic, partition, position, count=count, is_full=as_json)
        return
    if position_file is not None and (saved := _saved_offset(position_file)):
        position = {"streamOffset": saved}
    with suppress(KeyboardInterrupt), connection.client() as client:
        try:
            for page in _pages(client, topic, position, follow=follow, count=count):
                for message in page.messages:
                    print_message(message, is_full=as_json)
                if position_file is not None:
                    _save(position_file, page.offset)
        except FalconQError as error:
            if error.code.code != "offset_gone":
                raise
            remedy = "pass that offset to --from"
            if position_file is not None:
                remedy = f"write that offset into {position_file}"  # A saved position overrides --from.
            raise stop(f"{error.message}; {remedy}", exit_code_of(error)) from error


def _fields(position: Position) -> dict[str, Any]:
    return {} if isinstance(position, str) else position


def _print_partition(
    client: Client, topic: str, partition: int | None, position: Position, *, count: int | None, is_full: bool
) -> None:
    start = "".join(f"{kind}:{value}" for kind, value in _fields(position).items()) or None
    found = stored_messages(client, topic, partition, page_count=min(PAGE, count or PAGE), start=start)
    for message in islice(found, count):
        print_message(message, is_full=is_full)


def _pages(client: Client, topic: str, position: Position, *, follow: bool, count: int | None) -> Iterator[StreamPage]:
    """Yields pages with up to `count` messages in all. None is cut short, so each page's offset can be saved."""
    from falconq_cluster.client.calls.topic_stream import StreamReading

    reading = StreamReading(topic, _start_of(position), follow=follow, count=PAGE, header=None)
    left_count = count or sys.maxsize
    while left_count and not reading.is_over:
        reading.count = min(PAGE, left_count)
        page = client.ask(reading.next_call())
        if reading.take(page):
            left_count -= len(page.messages)
            yield page


def _start_of(position: Position) -> str | datetime:
    if isinstance(position, str):
        return position
    return datetime.fromisoformat(position["time"]) if "time" in position else str(position["streamOffset"])


def _saved_offset(file: Path) -> str:
    """Returns "" if nothing is saved yet. It creates a missing file, so that a wrong path fails before any output."""
    try:
        file.touch()
        return file.read_text().strip()
    except OSError as error:
        raise stop(f"can't use the --position-file {file}: {error.strerror}", EXIT_USAGE) from error


def _save(file: Path, offset: str) -> None:
    """Saves the position after the messages before it have been written. An interruption leaves the old position."""
    sys.stdout.flush()
    draft = file.with_name(f"{file.name}.new")
    draft.write_text(f"{offset}\n")
    draft.replace(file)
