"""`falconq publish` publishes arguments, files or stdin.

Arguments and files are validated completely before anything is published, so a corrected command can be run again
without duplicates. A pipe is published as it arrives. An entry with a refused value is reported and skipped there, and
one that can't be read ends the command with the number published so far.
"""

import io
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import msgspec
import typer

from falconq_cluster.cli.jobs.wait import print_result
from falconq_cluster.cli.messages.message_input import Entry, NotJsonError, read_argument, read_entries
from falconq_cluster.cli.shell.connection import FLAGS, Connection, Topic, with_connection
from falconq_cluster.cli.shell.input_files import existing_or_stdin
from falconq_cluster.cli.shell.options import STANDARD_STREAM, AsJson, duration_option, to_ms
from falconq_cluster.cli.shell.output import EXIT_UNKNOWN, EXIT_USAGE, as_text, counted, echo, show, stop, warn
from falconq_cluster.common.errors import FalconQError, quoted
from falconq_cluster.common.exit_codes import exit_code_of
from falconq_cluster.common.setting_spellings import priority_among

if TYPE_CHECKING:
    from falconq_cluster.client import Client, JobInfo, NewMessage, Published

PROGRESS_S = 0.5
SHOWN_FAILURES_MAX = 10
SHOWN_CHARS_MAX = 80
KEEP_OUTCOME_S = 3600.0
"""How long --wait keeps the outcome, so that `falconq wait` can go on after a timeout."""
_TIMES_OF_EXPORTS = frozenset({"timestamp", "diedAt"})
_IMPORTED = frozenset({"priority", "partitionKey", "headers"})
"""Importing a message that was printed with `--json` keeps these fields. The others describe where it was stored."""


class IfWaiting(StrEnum):
    """What becomes of the waiting job of a unique key."""

    KEEP = "keep"
    REPLACE = "replace"


@dataclass(frozen=True, slots=True)
class Draft:
    """A message with the options of its own entry, and where it was read."""

    where: str
    fields: dict[str, Any]
    """The arguments of a `NewMessage`. They take precedence over the flags."""
    repeated: str | None = None
    """A field or header name that occurs more than once in the entry, if there is one."""


class Progress:
    """Counts published and failed messages, and shows the count on a terminal."""

    def __init__(self, connection: Connection) -> None:
        self.published_count = 0
        self.failed_count = 0
        self.exit_code = 0
        self._connection = connection
        self._explained: tuple[FalconQError | None, str] = (None, "")
        self._shown_at = time.monotonic()
        self._is_shown = sys.stderr.isatty()

    def report(self, new: NewMessage, error: FalconQError | None, explanation: str | None = None) -> None:
        """Records the outcome of one message."""
        if error is None:
            self.published_count += 1
        else:
            self.failed_count += 1
            self.exit_code = max(self.exit_code, code := exit_code_of(error))
            if self.failed_count <= SHOWN_FAILURES_MAX:
                if error is not self._explained[0]:  # A batch shares one error, and explaining it may need the network.
                    self._explained = error, explanation or self._connection.explain(error)
                self.clear()
                warn(f"{as_text(new.message)[:SHOWN_CHARS_MAX]} {_fate(code, 'was')}: {self._explained[1]}")
        if self._is_shown and time.monotonic() - self._shown_at >= PROGRESS_S:
            self._shown_at = time.monotonic()
            typer.echo(f"\r{self.published_count} published ", nl=False, err=True)

    def clear(self) -> None:
        if self._is_shown:
            typer.echo("\r\x1b[K", nl=False, err=True)


@dataclass(frozen=True, slots=True)
class Reader:
    """Turns input into messages, according to the flags."""

    is_text: bool
    is_batch: bool

    def preview(self, path: Path) -> Iterator[Draft]:
        """Yields the messages of input that can be read twice, and rewinds it. Raises ValueError or OSError."""
        with _opened(path) as file:
            start = file.tell()
            yield from filter(None, self._read(file, path))
            file.seek(start)

    def read(self, path: Path) -> Iterator[Draft | None]:
        """Yields each message, and None when a pipe has nothing more for now."""
        with _opened(path) as file:
            yield from self._read(file, path)

    def _read(self, file: io.BufferedIOBase, path: Path) -> Iterator[Draft | None]:
        try:
            for entry in read_entries(file, "stdin" if path == STANDARD_STREAM else str(path), is_text=self.is_text):
                if entry is None:
                    yield None
                elif self.is_batch:
                    yield from _batch_entries(entry)
                else:
                    yield Draft(entry.where, {"message": entry.value})
        except NotJsonError as error:
            if self.is_batch:  # A batch can't be read as text, so that advice would be wrong.
                raise ValueError(error.mistake) from error
            raise


class Composer:
    """Builds messages from the input's entries and the flags, and finds those that the cluster would refuse."""

    def __init__(self, connection: Connection, client: Client, topic: str, flags: Mapping[str, Any]) -> None:
        from falconq_cluster.cli.messages.message_check import MessageCheck
        from falconq_cluster.client import NewMessage

        self._connection, self._flags = connection, flags
        self._check = MessageCheck(client, topic)
        self._new_message = NewMessage
        self._not_overridden = {name: value for name, value in flags.items() if value is not None}
        self._attributes = dict(zip(NewMessage.__struct_encode_fields__, NewMessage.__struct_fields__, strict=True))

    def message(self, draft: Draft) -> NewMessage:
        for field, name in self._attributes.items() if self._not_overridden.keys() & draft.fields.keys() else ():
            if name in self._not_overridden and draft.fields.get(name, self._flags[name]) != self._flags[name]:
                del self._not_overridden[name]
                warn(f"{draft.where} has its own {field}, which replaces {FLAGS[field]}, as in any later entry")
        return self._new_message(**{**self._flags, **draft.fields})

    def refusal(self, draft: Draft) -> tuple[FalconQError, str] | None:
        """Returns the error, and a description that names the input line and the invalid field or flag."""
        error = self._check.refusal(self.message(draft))
        if error is None:
            return None
        is_of_entry = self._attributes.get(str(error.details.get("field"))) in draft.fields
        return error, f"{draft.where}: {error.message if is_of_entry else self._connection.explain(error)}"

    def check_all(self, drafts: Iterable[Draft]) -> None:
        """Ends the command at the first message that can't be read or would be refused."""
        try:
            for draft in drafts:
                if refusal := self.refusal(draft):
                    raise stop(f"{refusal[1]}. Nothing was published", exit_code_of(refusal[0]))
        except (OSError, ValueError) as error:
            raise stop(f"{error}. Nothing was published", EXIT_USAGE) from error

    def messages(self, reader: Reader, paths: Iterable[Path], progress: Progress) -> Iterator[NewMessage | None]:
        """Yields the messages, and None while a pipe has no data. Only a pipe's messages still need validation."""
        for path in paths:
            is_pipe = _is_pipe(path)
            for draft in reader.read(path):
                if draft is not None and draft.repeated is not None:
                    warn(f"{draft.where} has {quoted(draft.repeated)} more than once, and only the last value is used")
                if draft is not None and is_pipe and (refusal := self.refusal(draft)):
                    progress.report(self.message(draft), *refusal)
                else:
                    yield None if draft is None else self.message(draft)


@with_connection
def publish(
    topic: Topic,
    messages: Annotated[
        list[str] | None,
        typer.Argument(metavar="MESSAGE", help="A JSON value, or any other text. With none or -, stdin is read."),
    ] = None,
    *,
    file: Annotated[
        list[Path] | None,
        typer.Option(
            "--file",
            "-f",
            callback=existing_or_stdin,
            dir_okay=False,
            allow_dash=True,
            help="Publish each JSON value in this file, or - for stdin. Can be repeated.",
        ),
    ] = None,
    text: Annotated[
        bool, typer.Option("--text", help="Publish each line or argument as text. CSV is not parsed.")
    ] = False,
    batch: Annotated[
        bool, typer.Option("--batch", help='Read the entries of an HTTP batch: {"message": …, "priority": …}.')
    ] = False,
    priority: Annotated[
        str | None, typer.Option(metavar="LEVEL", help="Name or number of the priority level. Defaults to the topic's.")
    ] = None,
    key: Annotated[
        str | None,
        typer.Option("--key", "--partition-key", help="Messages with the same key go to the same partition."),
    ] = None,
    header: Annotated[
        list[str] | None, typer.Option("--header", "-H", metavar="NAME=VALUE", help="Add a header. Can be repeated.")
    ] = None,
    delay_s: Annotated[float | None, duration_option("--delay", "Deliver only after this time, such as 5m.")] = None,
    ttl_s: Annotated[float | None, duration_option("--ttl", "Drop the message if it is undelivered by then.")] = None,
    keep_outcome_s: Annotated[
        float | None,
        duration_option("--keep-outcome", "Keep the job's outcome and result for this long after its end."),
    ] = None,
    unique_key: Annotated[
        str | None, typer.Option(help="Create no second job while one with this key waits for its first delivery.")
    ] = None,
    if_waiting: Annotated[
        IfWaiting | None, typer.Option(help="Keep that job as it is, which is the default, or replace its message.")
    ] = None,
    replace_within_s: Annotated[
        float | None, duration_option("--replace-within", "Replace that job only this long after it was first due.")
    ] = None,
    on_failure: Annotated[
        str | None, typer.Option(metavar="TOPIC", help="Publish a copy there if the job or its flow finally fails.")
    ] = None,
    wait: Annotated[
        bool, typer.Option("--wait", help="Print the job's result, as 'falconq wait' does. Implies --keep-outcome 1h.")
    ] = False,
    steps: Annotated[
        bool, typer.Option("--steps", help="With --wait, also wait for the steps that it forwards.")
    ] = False,
    idempotency_key: Annotated[
        str | None, typer.Option(help="Store each message only once, even if the command is run again with this key.")
    ] = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Publish messages from arguments, files or stdin.

    Files and stdin hold one JSON value per line, or indented JSON. A file is checked completely before anything is
    published. Lines from a pipe are published as they arrive.

    Examples:
        falconq publish orders '{"order": 17}' --priority high
        falconq publish exports '{"account": 7}' --wait --timeout 5m
        falconq publish orders -f orders.jsonl --delay 5m
        falconq replay orders --json | falconq publish copies --batch
        tail -f app.log | falconq publish logs --text
    """
    if messages == ["-"] and not file:
        messages = None
    if messages and file:
        raise stop("pass either messages or --file; repeat --file for each file", EXIT_USAGE)
    if batch and (text or messages):
        raise stop("--batch reads JSON from files or stdin, so it can't be used with --text or messages", EXIT_USAGE)
    if wait and len(messages or []) != 1:
        raise stop("--wait needs exactly one message as an argument", EXIT_USAGE)
    if steps and not wait:
        raise stop("--steps needs --wait", EXIT_USAGE)
    if wait and keep_outcome_s is None:
        keep_outcome_s = KEEP_OUTCOME_S
    reader, paths = Reader(is_text=text, is_batch=batch), [] if messages else file or [STANDARD_STREAM]
    if idempotency_key is not None and (len(messages or []) > 1 or any(map(_is_pipe, paths))):
        raise stop("--idempotency-key needs files, or exactly one message as an argument", EXIT_USAGE)
    try:
        values = [read_argument(each, is_text=text) for each in messages or []]
    except ValueError as error:
        raise stop(f"{error}. Nothing was published", EXIT_USAGE) from error
    headers = headers_of(header or [])
    with connection.client() as client:
        shared: dict[str, Any] = {
            "priority": priority_of(client, topic, priority),
            "partition_key": key,
            "headers": headers,
            "delay_ms": to_ms(delay_s),
            "ttl_ms": to_ms(ttl_s),
            "keep_outcome_ms": to_ms(keep_outcome_s),
            "on_failure": on_failure,
            "unique_key": unique_key,
            "if_waiting": if_waiting and if_waiting.value,
            "replace_within_ms": to_ms(replace_within_s),
        }
        if len(values) != 1:  # A single message needs no check, because it can't be published in part.
            composer = Composer(connection, client, topic, shared)
            composer.check_all(Draft(f"message {n}", {"message": value}) for n, value in enumerate(values, 1))
            composer.check_all(draft for path in paths if not _is_pipe(path) for draft in reader.preview(path))
        for value in values:
            published, job = _publish_one(client, topic, value, shared, idempotency_key, looks_up=wait and not steps)
            note = " earlier, with the same idempotency key" if idempotency_key and published.duplicate else ""
            verb = f"{published.unique} the waiting job" if published.unique in ("kept", "replaced") else "published"
            if wait:
                echo(f"{verb} {published.id}{note}", err=True)
                print_result(client, topic, published.id, steps=steps, as_json=as_json, seen=job)
            else:
                show(published, as_json=as_json, text=f"{verb} {published.id}{note}")
        if paths:
            if paths == [STANDARD_STREAM] and sys.stdin.isatty():
                typer.echo("Type one message per line, and finish with Ctrl-D.", err=True)
            progress = Progress(connection)
            news = composer.messages(reader, paths, progress)
            if idempotency_key is None:
                send = partial(_send, client, topic, news, progress, connection.timeout_s)
            else:
                send = partial(_send_with_key, client, topic, news, progress, idempotency_key)
            _send_and_summarize(send, progress, as_json=as_json)


def _publish_one(
    client: Client, topic: str, value: Any, options: Mapping[str, Any], idempotency_key: str | None, *, looks_up: bool
) -> tuple[Published, JobInfo | None]:
    """Publishes a message. With `looks_up`, the same request briefly waits for its job, and returns that too."""
    from falconq_cluster.client.calls.jobs import publish_and_look_up
    from falconq_cluster.client.calls.messages import new_message
    from falconq_cluster.client.calls.waiting import FIRST_WAIT_MS

    if not looks_up:
        return client.publish(topic, value, **options, idempotency_key=idempotency_key), None
    return client.ask(publish_and_look_up(topic, new_message(value, **options), idempotency_key, wait_ms=FIRST_WAIT_MS))


def _send(client: Client, topic: str, news: Iterable[NewMessage | None], progress: Progress, timeout_s: float) -> None:
    with client.producer(topic, linger_ms=1000, delivery_s=timeout_s, on_delivery=progress.report) as producer:
        for new in news:
            if new is None:
                producer.flush()
            else:
                producer.publish(new)


def _send_with_key(client: Client, topic: str, news: Iterable[NewMessage | None], progress: Progress, key: str) -> None:
    """Sends batches whose boundaries depend only on the messages, not on timing.

    Each message therefore has the same idempotency key in every run.
    """
    from falconq_cluster.client.errors import BatchError
    from falconq_cluster.client.producers.accumulator import Collected

    collected, numbers = Collected(), count()

    def send_batch() -> None:
        batch = [new for new, _ in collected.take()]
        try:
            results: list[Any] = client.publish_batch(topic, batch, idempotency_key=f"{key}/{next(numbers)}")
        except BatchError as error:
            results = list(error.results)
        except FalconQError as error:
            results = [error] * len(batch)
        for new, result in zip(batch, results, strict=True):
            progress.report(new, result if isinstance(result, FalconQError) else None)

    for new in filter(None, news):
        collected.add(new)
        while collected.fills_a_batch:
            send_batch()
    while collected:
        send_batch()


def _send_and_summarize(send: Callable[[], None], progress: Progress, *, as_json: bool) -> None:
    mistake: Exception | None = None
    try:
        send()
    except (OSError, ValueError, TypeError) as error:
        mistake = error
    finally:
        progress.clear()
        counts = {"published": progress.published_count, "failed": progress.failed_count}
        show(counts, as_json=as_json, text=f"published {counted(progress.published_count, 'message')}")
    if progress.failed_count:
        fate = _fate(progress.exit_code, "was" if progress.failed_count == 1 else "were")
        warn(f"{progress.failed_count} of {counted(sum(counts.values()), 'message')} {fate}")
    if mistake is not None:
        warn(f"{mistake}. Stopped there, after publishing {counted(progress.published_count, 'message')}")
    if mistake is not None or progress.failed_count:
        raise typer.Exit(progress.exit_code or EXIT_USAGE)


def _fate(exit_code: int, verb: str) -> str:
    return "may not have been published" if exit_code == EXIT_UNKNOWN else f"{verb} not published"


def _is_pipe(path: Path) -> bool:
    """Returns whether the input can be read only once."""
    return not sys.stdin.buffer.seekable() or sys.stdin.isatty() if path == STANDARD_STREAM else not path.is_file()


def _opened(path: Path) -> AbstractContextManager[io.BufferedIOBase]:
    return nullcontext(cast(io.BufferedIOBase, sys.stdin.buffer)) if path == STANDARD_STREAM else path.open("rb")


def _batch_entries(entry: Entry) -> Iterator[Draft]:
    """Yields a batch entry, or each entry in an array."""
    from falconq_cluster.client import NewMessage

    attributes = dict(zip(NewMessage.__struct_encode_fields__, NewMessage.__struct_fields__, strict=True))
    expected = 'is not a batch entry such as {"message": 1, "priority": "high"}'
    is_array = bytes(cast(msgspec.Raw, entry.value)).lstrip().startswith(b"[")
    values = msgspec.json.decode(entry.value, type=list[msgspec.Raw]) if is_array else [cast(msgspec.Raw, entry.value)]
    for number, raw in enumerate(values, 1):
        where = f"{entry.where}, entry {number}" if is_array else entry.where
        fields, repeated = _fields(raw)
        if "message" not in fields:
            raise ValueError(f"{where} {expected}")
        if "id" in fields and fields.keys() & _TIMES_OF_EXPORTS:
            for name in fields.keys() - {"message"}:
                if name not in _IMPORTED or bytes(fields[name]) == b"null":
                    del fields[name]
        if unknown := fields.keys() - attributes.keys():
            raise ValueError(f"{where} has the field {quoted(min(unknown))}; use only {', '.join(attributes)}")
        arguments: dict[str, Any] = {"message": fields.pop("message")}
        for name, value in fields.items():
            try:
                arguments[attributes[name]] = msgspec.json.decode(value)
            except msgspec.ValidationError as error:
                raise ValueError(f"{where}: field '{name}' is invalid: {error}") from error
        if repeated is None and "headers" in fields:
            repeated = _fields(fields["headers"])[1]
        yield Draft(where, arguments, repeated)


def _fields(raw: msgspec.Raw) -> tuple[dict[str, msgspec.Raw], str | None]:
    """Returns a JSON object's fields, and a field name that is repeated, if any. Other values give `{}, None`."""
    from falconq_cluster.server.gateway.parsing.publish import repeated_name

    try:
        fields = msgspec.json.decode(raw, type=dict[str, msgspec.Raw])
    except msgspec.ValidationError:
        return {}, None
    return fields, repeated_name(bytes(raw), {name: bytes(value) for name, value in fields.items()})


def priority_of(client: Client, topic: str, typed: str | None) -> str | int | None:
    """Converts a priority from the command line to the API's form. Only a number needs the topic's levels."""
    from falconq_cluster.client.errors import Forbidden, TopicNotFound

    levels = []
    if typed is not None and typed.isdigit():
        with suppress(TopicNotFound, Forbidden):
            levels = client.topic(topic, fresh=False).settings["levels"]
    return priority_among(levels, typed)


def headers_of(words: list[str]) -> dict[str, str] | None:
    headers: dict[str, str] = {}
    for word in words:
        name, equals, value = word.partition("=")
        if not equals:
            raise stop(f"{quoted(word)} is not a header; write --header name=value", EXIT_USAGE)
        if name in headers:
            raise stop(f"the header {quoted(name)} is given more than once, but takes only one value", EXIT_USAGE)
        headers[name] = value
    return headers or None
