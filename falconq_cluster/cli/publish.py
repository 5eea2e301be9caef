"""`falconq publish`: messages from arguments, files or stdin.

Rules:
- A line that is no JSON is refused with its number, unless `--text` is given; what stood before it is published.
- What comes slowly, as from `tail -f`, is published as it comes.
"""

from __future__ import annotations

import os
import select
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from falconq_cluster.cli.common import (
    EXIT_UNKNOWN,
    EXIT_USAGE,
    LOCAL,
    TIMEOUT_S,
    AsJson,
    Timeout,
    Topic,
    Url,
    asking,
    exit_code_of,
    json_or_text,
    line,
    show,
    stop,
)
from falconq_cluster.errors import FalconQError

if TYPE_CHECKING:
    from falconq_cluster.client.calls.messages import Beside, NewMessage

PART_BYTES = 1024 * 1024
QUIET_S = 0.02
"""When nothing comes for so long, what is there is published."""
PROGRESS_S = 0.5
SHOWN_FAILURES_MAX = 10


def lines_of(descriptor: int) -> Iterator[tuple[int, bytes | None]]:
    """Yields number and text of lines that are not empty; the text is None when no more are there yet."""
    rest, first = b"", 1
    while part := os.read(descriptor, PART_BYTES):
        *lines, rest = (rest + part).split(b"\n")
        yield from ((number, each) for number, each in enumerate(lines, first) if each.strip())
        first += len(lines)
        if not select.select([descriptor], [], [], QUIET_S)[0]:
            yield first, None
    if rest.strip():
        yield first, rest


class Progress:
    """Counts deliveries, and shows them on a terminal."""

    def __init__(self) -> None:
        self.published_count = 0
        self.failed_count = 0
        self.exit_code = 0
        self._shown_at = time.monotonic()
        self._is_shown = sys.stderr.isatty()

    def report(self, new: NewMessage, error: FalconQError | None) -> None:
        """Says what became of a message."""
        if error is None:
            self.published_count += 1
        else:
            self.failed_count += 1
            self.exit_code = max(self.exit_code, code := exit_code_of(error))
            if self.failed_count <= SHOWN_FAILURES_MAX:
                message = msgspec.json.encode(new.message).decode()
                typer.echo(f"falconq: {_fate(code)}: {message[:80]}: {error}", err=True)
        if self._is_shown and time.monotonic() - self._shown_at >= PROGRESS_S:
            self._shown_at = time.monotonic()
            typer.echo(f"\r{self.published_count} published ", nl=False, err=True)

    def end(self) -> None:
        if self._is_shown:
            typer.echo("\r", nl=False, err=True)


def publish(
    topic: Topic,
    messages: Annotated[
        list[str] | None, typer.Argument(help="Messages; what is no JSON is text. Without any, lines of stdin.")
    ] = None,
    *,
    file: Annotated[
        list[Path] | None, typer.Option("--file", "-f", exists=True, dir_okay=False, help="Publish the file's lines.")
    ] = None,
    text: Annotated[
        bool, typer.Option("--text", help="Lines and messages are text, also if they look like JSON.")
    ] = False,
    priority: Annotated[str | None, typer.Option(help="Name or number of the priority level.")] = None,
    key: Annotated[str | None, typer.Option(help="Partition key: equal keys keep their order.")] = None,
    header: Annotated[list[str] | None, typer.Option("--header", "-H", help="name=value; can be repeated.")] = None,
    delay_s: Annotated[float | None, typer.Option("--delay", help="Seconds until it can be delivered.")] = None,
    ttl_s: Annotated[float | None, typer.Option("--ttl", help="Seconds for which it can be delivered.")] = None,
    idempotency_key: Annotated[
        str | None, typer.Option(help="Repeating the command with this key stores the message once.")
    ] = None,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Publish messages: arguments, or the lines of files or stdin (NDJSON)."""
    beside: Beside = {
        "priority": None if priority is None else json_or_text(priority),
        "partition_key": key,
        "headers": _headers(header or []),
        "delay_ms": None if delay_s is None else round(delay_s * 1000),
        "ttl_ms": None if ttl_s is None else round(ttl_s * 1000),
    }
    if idempotency_key is not None and len(messages or []) != 1:
        raise stop("--idempotency-key is for one message, given as an argument", EXIT_USAGE)
    if messages and file:
        raise stop("give messages or --file; repeat --file for each file", EXIT_USAGE)
    with asking(url, timeout) as client:
        if messages:
            for message in messages:
                content = message if text else json_or_text(message)
                published = client.publish(topic, content, **beside, idempotency_key=idempotency_key)
                show(published, as_json=as_json, text=f"published {published.id}")
            return
        progress = Progress()
        with client.producer(topic, linger_ms=1000, delivery_s=timeout, on_delivery=progress.report) as producer:
            for name, number, each in _numbered(file or []):
                if each is None:
                    producer.flush()
                    continue
                producer.publish(_read(each, f"{name}:{number}", is_text=text), **beside)
        progress.end()
        counts = {"published": progress.published_count, "failed": progress.failed_count}
        if as_json:
            line(counts)
        else:
            typer.echo(f"published {progress.published_count} messages")
        if progress.failed_count:
            share = f"{progress.failed_count} of {sum(counts.values())} messages"
            raise stop(f"{share} were {_fate(progress.exit_code)}", progress.exit_code)


def _fate(exit_code: int) -> str:
    return "perhaps not published" if exit_code == EXIT_UNKNOWN else "not published"


def _numbered(files: list[Path]) -> Iterator[tuple[str, int, bytes | None]]:
    """Name of the source, number of the line, and the line."""
    if not files:
        for number, each in lines_of(sys.stdin.fileno()):
            yield "stdin", number, each
    for path in files:
        with path.open("rb") as opened:
            for number, each in enumerate(opened, 1):
                if each.strip():
                    yield str(path), number, each


def _read(each: bytes, place: str, *, is_text: bool) -> Any:
    """The line's message. Raises: typer.Exit."""
    try:
        return each.decode().rstrip("\r\n") if is_text else msgspec.Raw(msgspec.json.encode(msgspec.json.decode(each)))
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise stop(f"{place} is no JSON ({error}); use --text if its lines are text", EXIT_USAGE) from error


def _headers(words: list[str]) -> dict[str, str] | None:
    for word in words:
        if "=" not in word:
            raise stop(f"{word!r} is no header; write name=value", EXIT_USAGE)
    return {name: value for name, _, value in (word.partition("=") for word in words)} or None
