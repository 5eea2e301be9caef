"""`falconq consume`, `pull`, `ack` and `peek` print messages as lines of JSON, and settle them.

`consume` acknowledges the messages that it has printed, and releases the others.
"""

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from falconq_cluster.cli.messages.message_input import NotJsonError, read_argument
from falconq_cluster.cli.shell.connection import Connection, OptionalConsumer, Topic, with_connection
from falconq_cluster.cli.shell.only_names import consumer_and_ids, consumer_of, consumer_to_take_from
from falconq_cluster.cli.shell.options import AsJson, duration_option, to_ms
from falconq_cluster.cli.shell.output import (
    EXIT_NOTHING,
    EXIT_REFUSED,
    EXIT_USAGE,
    counted,
    print_json,
    show,
    stop,
    warn,
)
from falconq_cluster.cli.shell.responses import as_stored
from falconq_cluster.common.text import decode

if TYPE_CHECKING:
    from falconq_cluster.client import Client, Message

PULL_MAX = 100
WAIT_MS = 5_000
PAGE = 1_000
LEASES_MAX = 400

Count = Annotated[int | None, typer.Option("--max", min=1, help="Stop after this many messages.")]
Full = Annotated[bool, typer.Option("--json", help="Print each message with its id, priority and headers.")]
Partition = Annotated[int | None, typer.Option(help="Read this partition, counting from 0.")]


@with_connection
def consume(
    topic: Topic,
    consumer: OptionalConsumer = None,
    *,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep waiting for new messages until Ctrl-C.")] = False,
    count: Count = None,
    is_all: Annotated[bool, typer.Option("--all", help="Take all messages, even into a pipe.")] = False,
    as_json: Full = False,
    connection: Connection,
) -> None:
    """Print a consumer's messages and acknowledge them.

    A message is acknowledged once it is written, even if nothing reads it. So writing into a pipe needs --max or
    --all. Use 'peek' to look without taking any, or 'pull' and 'ack' to acknowledge after processing.
    Without a CONSUMER, it uses the one named default.

    Examples:
        falconq consume orders --max 3
        falconq consume orders billing --follow --json
    """
    if is_all and count is not None:
        raise stop("pass only one of --max and --all", EXIT_USAGE)
    if count is None and not is_all and _writes_to_pipe():
        text = "a message is acknowledged once it is in the pipe, even if nothing reads it"
        raise stop(f"{text}; pass --max or --all, or use 'falconq peek' to look at the messages", EXIT_USAGE)
    printed_count, is_first = 0, True
    with suppress(KeyboardInterrupt), connection.client() as client:
        consumer = consumer_to_take_from(client, topic, consumer)
        while count is None or printed_count < count:
            wanted = PULL_MAX if count is None else min(PULL_MAX, count - printed_count)
            messages = client.pull(topic, consumer, count=wanted, wait_ms=WAIT_MS if follow and not is_first else 0)
            if is_first and not messages:
                _warn_if_missing(connection, client, topic)
            is_first = False
            if not messages and not follow:
                return
            leases = [message.lease.id for message in messages if message.lease]
            done = 0
            try:
                for message in messages:
                    print_message(message, is_full=as_json)
                    done += 1
            except BrokenPipeError:
                total = counted(printed_count + done, "message")
                warn(f"the output was closed after {total}, all acknowledged even if unread; use --max or 'peek'")
                raise
            finally:
                if leases and client.settle(topic, consumer, ack=leases[:done], release=leases[done:]).failed:
                    warn("some leases ended before they were acknowledged, so those messages may be delivered again")
            printed_count += done


def _writes_to_pipe() -> bool:
    """Whether another program reads stdout. Some shells and Node.js make their pipes of sockets."""
    try:
        mode = os.fstat(sys.stdout.fileno()).st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


@with_connection
def pull(
    topic: Topic,
    consumer: OptionalConsumer = None,
    *,
    count: Annotated[int, typer.Option("--max", min=1, max=LEASES_MAX, help="Lease up to this many messages.")] = 1,
    wait_s: Annotated[float, duration_option("--wait", "Wait up to this long for a message.", most=20)] = 0,
    lease_s: Annotated[
        float | None, duration_option("--lease", "Deliver the message again unless it is acknowledged in this time.")
    ] = None,
    _as_json: Annotated[bool, typer.Option("--json", help="Has no effect: the output is always JSON.")] = False,
    connection: Connection,
) -> None:
    """Lease messages, to acknowledge them later with 'ack'.

    Each message is printed with its lease. The exit code is 1 if there are no messages.

    Examples:
        falconq pull jobs builder --wait 10s --lease 5m > job.json
    """
    with connection.client() as client:
        consumer = consumer_to_take_from(client, topic, consumer)
        messages = client.pull(topic, consumer, count=count, wait_ms=to_ms(wait_s) or 0, lease_ms=to_ms(lease_s))
        for message in messages:
            print_message(message, is_full=True)
        if not messages:
            _warn_if_missing(connection, client, topic)
            raise typer.Exit(EXIT_NOTHING)


def print_message(message: Message, *, is_full: bool) -> None:
    stored = as_stored(message)
    print_json(stored if is_full else stored.message)


def _warn_if_missing(connection: Connection, client: Client, topic: str) -> None:
    """Warns if the topic does not exist, because a mistyped name would otherwise look like an empty topic.

    A pull from a missing topic succeeds, so that workers can start before it is created.
    """
    from falconq_cluster.client.errors import Forbidden, TopicNotFound

    try:
        with suppress(Forbidden):
            client.topic(topic)
    except TopicNotFound as error:
        warn(connection.explain(error))


@with_connection
def ack(
    topic: Topic,
    consumer: OptionalConsumer = None,
    leases: Annotated[
        list[str] | None,
        typer.Argument(metavar="LEASE", help="A lease id. With none or -, the output of 'pull' is read from stdin."),
    ] = None,
    *,
    result: Annotated[
        str | None, typer.Option(metavar="VALUE", help="The result of a job whose outcome is kept: JSON, or any text.")
    ] = None,
    nack: Annotated[bool, typer.Option("--nack", help="Report a failure, so that the messages are retried.")] = False,
    delay_s: Annotated[float | None, duration_option("--delay", "Retry after this time. Implies --nack.")] = None,
    reject: Annotated[
        str | None, typer.Option("--reject", metavar="REASON", help="Move the messages to the dead letters.")
    ] = None,
    release: Annotated[bool, typer.Option("--release", help="Return the messages without counting a failure.")] = False,
    extend_s: Annotated[float | None, duration_option("--extend", "Keep the leases for this long from now.")] = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Acknowledge, retry or reject pulled messages.

    The exit code is 65 if a lease has already ended.

    Examples:
        falconq ack jobs builder < job.json
        falconq pull jobs builder | falconq ack jobs builder --reject 'no such branch'
    """
    from falconq_cluster.client import Completion, Extend, Nack, Reject

    nack = nack or delay_s is not None
    if nack + (reject is not None) + release + (extend_s is not None) + (result is not None) > 1:
        raise stop("pass only one of --nack, --reject, --release, --extend and --result", EXIT_USAGE)
    if consumer == "-" and not leases:
        consumer = None
    with connection.client() as client:
        consumer, leases = consumer_and_ids(client, topic, consumer, leases)
        ids = leases if leases and leases != ["-"] else list(_leases_of_stdin())
        value = None if result is None else _read_result(result)
    items: list[Any]
    if result is not None:
        verb, group, items = "acknowledged", "complete", [Completion(each, value) for each in ids]
    elif nack:
        verb, group, items = "nacked", "nack", [Nack(each, to_ms(delay_s)) for each in ids]
    elif reject is not None:
        verb, group, items = "rejected", "reject", [Reject(each, reject) for each in ids]
    elif extend_s is not None:
        verb, group, items = "extended", "extend", [Extend(each, round(extend_s * 1000)) for each in ids]
    else:
        verb, group, items = ("released", "release", ids) if release else ("acknowledged", "ack", ids)
    ok, failed = 0, []
    with connection.client() as client:
        consumer = consumer_of(client, topic, consumer, prefers_default=True)  # As `falconq pull` does without a name.
        for start in range(0, len(items), LEASES_MAX):
            part: dict[str, Any] = {group: items[start : start + LEASES_MAX]}
            settled = client.settle(topic, consumer, **part)
            ok += settled.ok
            failed += settled.failed
    show({"ok": ok, "failed": failed}, as_json=as_json, text=f"{verb} {counted(ok, 'message')}")
    if failed:
        share = f"{len(failed)} of {counted(len(ids), 'lease')}"
        raise stop(f"{share} could not be {verb}: {failed[0].detail}", EXIT_REFUSED)


def _read_result(argument: str) -> object:
    """Parses --result, and warns if the cluster is likely to drop it, since the ack's response would not say so."""
    from falconq_cluster.client.calls.results import check_storable, encode_result

    try:
        value = read_argument(argument, is_text=False)
    except NotJsonError as error:
        raise ValueError(f"{error.mistake}; write it as a JSON string to store it as text") from error
    try:
        check_storable(bytes(encode_result(value)))
    except ValueError as error:
        warn(f"unless the cluster's limits were raised, no result is stored: {error}")
    return value


class _Lease(msgspec.Struct):
    id: str


class _Pulled(msgspec.Struct):
    lease: _Lease


def _leases_of_stdin() -> Iterator[str]:
    """Yields the lease ids from lines that are ids or the output of `pull`. Raises ValueError."""
    for number, line in enumerate(decode(sys.stdin.buffer.read(), "stdin").split("\n"), 1):
        try:
            if word := line.strip():
                yield msgspec.json.decode(word, type=_Pulled).lease.id if word.startswith("{") else word
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"stdin:{number} has no lease; pass the lines that 'falconq pull' printed") from error


@with_connection
def peek(
    topic: Topic,
    *,
    count: Annotated[int, typer.Option("--max", min=1, max=PAGE, help="Print up to this many messages.")] = 10,
    offset: Annotated[int | None, typer.Option(help="Start at this offset instead of the oldest message.")] = None,
    partition: Partition = None,
    as_json: Full = False,
    connection: Connection,
) -> None:
    """Print a few messages without consuming them.

    Examples:
        falconq peek orders --max 3
    """
    with connection.client() as client:
        page = client.peek(topic, count=count, offset=offset, partition=partition)
    for message in page.messages:
        print_message(message, is_full=as_json)
    for missing in page.missing:
        warn(str(missing))
