"""`falconq dlq` inspects, redrives and deletes messages that could not be processed."""

from collections.abc import Iterator
from contextlib import suppress
from enum import StrEnum
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from falconq_cluster.cli.jobs.dead_jobs import redrive_by_ids
from falconq_cluster.cli.jobs.job_texts import stop_if_failed
from falconq_cluster.cli.shell.connection import Connection, Topic, with_connection
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.options import AsJson, ErrorFilter, KeyFilter, Yes
from falconq_cluster.cli.shell.output import (
    EXIT_NOTHING,
    EXIT_REFUSED,
    EXIT_USAGE,
    as_text,
    confirm,
    counted,
    print_json,
    show,
    stop,
    warn,
)
from falconq_cluster.cli.shell.responses import Outcome, as_stored, show_outcome, with_outcome
from falconq_cluster.cli.shell.tables import fields, table, table_with_notes, terminal_width

if TYPE_CHECKING:
    from falconq_cluster.client import Client, DeadLetter

app = App(help="Inspect, redrive and delete dead letters.")
PAGE = 1_000
ConsumerFilter = Annotated[
    str | None, typer.Option("--consumer", metavar="NAME", help="Only those that failed for this consumer.")
]


class Receivers(StrEnum):
    """The consumers to which a redrive delivers."""

    FAILED = "failed"
    ALL = "all"


@app.command("list")
@with_connection
def list_dead_letters(
    topic: Topic,
    *,
    consumer: ConsumerFilter = None,
    key: KeyFilter = None,
    error: ErrorFilter = None,
    count: Annotated[int, typer.Option("--max", min=1, help="List up to this many dead letters.")] = 100,
    as_json: Annotated[bool, typer.Option("--json", help="Print each dead letter as a line of JSON.")] = False,
    connection: Connection,
) -> None:
    """List a topic's dead letters with their reasons, oldest first.

    Those of an SQS queue are the messages in its dead-letter queue.

    Examples:
        falconq dlq list jobs
        falconq dlq list jobs --key acme --error Timeout
    """
    with connection.client() as client:
        letters = _oldest_first(client, topic, min(PAGE, count), _filters(consumer, key, error))
        found = list(islice(letters, count))
    if others := sorted({each.origin.topic for each in found if each.origin} - {topic}):
        warn(f"the list includes dead letters of {', '.join(others)}, which are stored in the same place")
    if as_json:
        for each in found:
            print_json(each)
        return
    if (width := terminal_width()) is not None:
        short = [
            (each.id, each.origin and each.job_id, each.died_at, each.consumer, as_text(each.message)) for each in found
        ]
        titles = ("id", "original id", "failed at", "consumer", "message")
        table_with_notes(titles, short, map(_cause, found), width=width, shorten=("consumer", "message"))
        return
    rows = [
        (
            each.id,
            each.died_at,
            each.consumer,
            each.delivery_count,
            each.reason,
            each.origin and each.job_id,
            each.error,
            as_text(each.message),
        )
        for each in found
    ]
    columns = ("id", "failed at", "consumer", "tries", "reason", "original id", "error", "message")
    table(columns, rows)


def _cause(letter: DeadLetter) -> str:
    """Says why the message became a dead letter. For a rejected one, errors of earlier tries are left out."""
    if letter.reason is None:
        return "published here directly"
    if letter.reason != "maxDeliveries":
        return letter.reason if letter.reason == "rejected" else f"rejected: {letter.reason}"
    return f"failed {counted(letter.delivery_count or 1, 'time')}" + (f": {letter.error}" if letter.error else "")


@app.command("show")
@with_connection
def show_dead_letter(
    topic: Topic,
    wanted: Annotated[
        str | None,
        typer.Argument(metavar="ID", help="Id of the dead letter or of the original message. Defaults to the oldest."),
    ] = None,
    *,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Show a dead letter's message, headers, reason and origin.

    Examples:
        falconq dlq show jobs
    """
    with connection.client() as client:
        found = _find(client, topic, wanted)
    if as_json:
        print_json(found)
    else:
        facts = msgspec.json.decode(as_text(msgspec.structs.replace(found, message=None))) | {"message": found.message}
        fields({"tries" if name == "deliveryCount" else name: value for name, value in facts.items()})


@app.command()
@with_connection
def redrive(
    topic: Topic,
    wanted: Annotated[
        str | None,
        typer.Argument(metavar="ID", help="Move only the dead letter with this id, or with this original id."),
    ] = None,
    *,
    to: Annotated[
        Receivers, typer.Option(help="Deliver each only to the consumer for which it failed, or to all consumers.")
    ] = Receivers.FAILED,
    consumer: ConsumerFilter = None,
    key: KeyFilter = None,
    error: ErrorFilter = None,
    count: Annotated[
        int | None, typer.Option("--max", min=0, help="Move up to this many messages. 0 stops a running redrive.")
    ] = None,
    rate: Annotated[int | None, typer.Option(min=1, help="Move up to this many messages per second.")] = None,
    _yes: Annotated[bool, typer.Option("--yes", "-y", hidden=True, help="Has no effect.")] = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Move dead letters back to their topic, for the consumer that failed.

    'falconq job retry' is the usual way to return dead jobs; this moves those of all consumers in the background.
    Each message of an SQS dead-letter queue returns to the queue that it came from.

    Examples:
        falconq dlq redrive jobs --max 100 --rate 50
        falconq dlq redrive jobs --key acme
        falconq dlq redrive jobs 36.0 --to all
    """
    from falconq_cluster.client.calls import dead_letters

    filters = _filters(consumer, key, error)
    if wanted is not None and (count is not None or rate is not None or filters):
        raise stop("--max, --rate and filters can't be used with the id of one dead letter", EXIT_USAGE)
    if filters and (rate is not None or count == 0):
        raise stop("filters move their dead letters at once, so they can't be used with --rate or --max 0", EXIT_USAGE)
    unchanged = None
    with connection.client() as client:
        if filters:
            ids = [each.id for each in islice(_oldest_first(client, topic, PAGE, filters), count)]
            if not ids:
                raise stop(f"no dead letter of topic {topic} matches the filters", EXIT_NOTHING)
            moved = redrive_by_ids(client, topic, ids, to)
        elif wanted is None:
            moved, unchanged = client.ask(with_outcome(dead_letters.redrive(topic, to=to, count=count, rate=rate)))
            for each in moved.withheld:
                warn(each.detail)
            moved = msgspec.structs.replace(moved, count=max(moved.count - sum(e.count for e in moved.withheld), 0))
        else:
            moved = client.ask(dead_letters.redrive_one(topic, _id_of(client, topic, wanted), to=to))
    bound = "" if moved.exact else "up to "
    text = "stopped the redrive" if count == 0 else f"redriving {bound}{counted(moved.count, 'message')}"
    if wanted is not None and not moved.failed:
        text = f"redrove {wanted}"
    show_outcome(Outcome(moved, unchanged), as_json=as_json, text=f"{text} to topic {moved.topic}")
    stop_if_failed(moved.failed, "redriven")


@app.command()
@with_connection
def delete(
    topic: Topic,
    wanted: Annotated[
        list[str] | None, typer.Argument(metavar="ID", help="Id of a dead letter or of its original message.")
    ] = None,
    *,
    is_all: Annotated[bool, typer.Option("--all", help="Delete all dead letters of the topic.")] = False,
    consumer: ConsumerFilter = None,
    key: KeyFilter = None,
    error: ErrorFilter = None,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Delete dead letters for good: those with these ids, those that match the filters, or all.

    'falconq job delete' is the usual way to delete dead jobs.

    Examples:
        falconq dlq delete jobs 36.0
        falconq dlq delete jobs --key acme
    """
    filters = _filters(consumer, key, error)
    if bool(wanted) + bool(filters) + is_all != 1:
        raise stop("pass either ids, or filters such as --key, or --all", EXIT_USAGE)
    with connection.client() as client:
        if is_all:
            confirm(f"Delete all dead letters of topic {topic}?", yes=yes)
            changed = client.purge_dead_letters(topic)
        else:
            ids = _ids_of(client, topic, wanted) if wanted else _own_ids(client, topic, filters)
            if ids:
                confirm(f"Delete {counted(len(ids), 'dead letter')} of topic {topic}?", yes=yes)
            changed = client.delete_dead_letters(topic, ids)
    show(changed, as_json=as_json, text=f"deleted {counted(changed.count, 'dead letter')}")
    stop_if_failed(changed.failed, "deleted")


def _filters(consumer: str | None, key: str | None, error: str | None) -> dict[str, Any]:
    given = {"consumer": consumer, "partition_key": key, "error": error}
    return {name: value for name, value in given.items() if value is not None}


def _own_ids(client: Client, topic: str, filters: dict[str, Any]) -> list[str]:
    """Returns the ids of the matching dead letters, without those of other topics that share the dead-letter topic."""
    letters = _oldest_first(client, topic, PAGE, filters)
    return [each.id for each in letters if each.origin is None or each.origin.topic == topic]


def _ids_of(client: Client, topic: str, wanted: list[str]) -> list[str]:
    """Returns `wanted`, with each id of an original message replaced by the ids of its dead letters.

    Other ids are kept as they are, so that the node reports those that are wrong.
    """
    from falconq_cluster.client.errors import Forbidden

    found: dict[str, list[str]] = {each: [] for each in wanted}
    with suppress(Forbidden):  # A token that only manages the topic must give the ids of dead letters.
        for letter in _oldest_first(client, topic, PAGE):
            for name in found.keys() & {letter.id, letter.job_id, letter.origin and letter.origin.id}:
                found[name].append(letter.id)
        for name, ids in found.items():
            if name not in ids:
                ids.extend(_followed(client, topic, name))
    return list(dict.fromkeys(each for name, ids in found.items() for each in ids or [name]))


def _id_of(client: Client, topic: str, wanted: str) -> str:
    """Returns the id of the oldest dead letter whose own id or original message's id is `wanted`.

    If the token may not read dead letters, `wanted` is returned as it is.
    """
    from falconq_cluster.client.errors import Forbidden

    with suppress(Forbidden):
        return _find(client, topic, wanted).id
    return wanted


def _followed(client: Client, topic: str, job_id: str) -> list[str]:
    """Returns the ids of a job's dead letters, by looking up the job.

    A search of the dead letters misses those of a redriven job, because they no longer name its first id.
    """
    from falconq_cluster.client.errors import BadRequest, MessageNotFound

    with suppress(BadRequest, MessageNotFound):
        return [each.dead_letter.id for each in client.job(topic, job_id).consumers if each.dead_letter]
    return []


def _find(client: Client, topic: str, wanted: str | None) -> DeadLetter:
    """Returns the dead letter with this id or original id, or the oldest one. Ends the command if there is none."""
    letters = _oldest_first(client, topic, PAGE if wanted else 1)
    found = next(
        (each for each in letters if wanted in (None, each.id, each.job_id, each.origin and each.origin.id)), None
    )
    if found is None and wanted and (ids := _followed(client, topic, wanted)):
        found = next((each for each in _oldest_first(client, topic, PAGE) if each.id in ids), None)
    if found is None:
        missing = f"no dead letter {wanted}; 'falconq dlq list {topic}' shows the ids" if wanted else "no dead letters"
        raise stop(f"topic {topic} has {missing}", EXIT_REFUSED)
    return found


def _oldest_first(
    client: Client, topic: str, page_count: int, filters: dict[str, Any] | None = None
) -> Iterator[DeadLetter]:
    after = None
    while True:
        page = client.dead_letters(topic, after=after, count=page_count, **filters or {})
        if after is None and page.redrive_failure:
            warn(f"the last redrive of the dead-letter queue {page.dead_letter_queue} stopped: {page.redrive_failure}")
        yield from map(as_stored, page.dead_letters)
        after = page.following
        if after is None:
            return
