"""`falconq dlq …`: messages that could not be processed."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from falconq_cluster.cli.common import (
    EXIT_REFUSED,
    LOCAL,
    TIMEOUT_S,
    AsJson,
    Timeout,
    Topic,
    Url,
    asking,
    line,
    pairs,
    show,
    stop,
    table,
)

if TYPE_CHECKING:
    from falconq_cluster.client import Client, DeadLetter

app = typer.Typer(help="Dead letters: messages that could not be processed.", no_args_is_help=True)
PAGE = 1_000


@app.command("list")
def list_dead_letters(
    topic: Topic,
    *,
    count: Annotated[int, typer.Option("--max", min=1, help="Most dead letters.")] = 100,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """List a topic's dead letters with their reasons, the oldest first; with --json one a line."""
    with asking(url, timeout) as client:
        found = list(islice(_oldest_first(client, topic, min(PAGE, count)), count))
        if as_json:
            for each in found:
                line(each)
            return
    rows = [
        (each.id, each.died_at, each.consumer, each.delivery_count, each.reason, _json(each.message)) for each in found
    ]
    table(("id", "died at", "consumer", "deliveries", "reason", "message"), rows)


@app.command("show")
def show_dead_letter(
    topic: Topic,
    wanted: Annotated[
        str | None,
        typer.Argument(metavar="[ID]", help="Its id, or that of the message that died; default: the oldest."),
    ] = None,
    *,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Show one dead letter in full: message, headers, reason and origin."""
    with asking(url, timeout) as client:
        letters = _oldest_first(client, topic, PAGE if wanted else 1)
        found = next((each for each in letters if wanted in (None, each.id, each.origin and each.origin.id)), None)
    if found is None:
        missing = f"no dead letter {wanted}; `falconq dlq list {topic}` shows the ids" if wanted else "no dead letters"
        raise stop(f"{topic} has {missing}", EXIT_REFUSED)
    if as_json:
        line(found)
        return
    for name, value in pairs(msgspec.to_builtins(found)):  # A table would cut long messages.
        typer.echo(f"{name:<14} {value}")


@app.command()
def redrive(
    topic: Topic,
    *,
    count: Annotated[int | None, typer.Option("--max", min=0, help="Most messages; 0 ends a redrive.")] = None,
    rate: Annotated[int | None, typer.Option(min=1, help="Messages a second.")] = None,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Move dead letters back to their topic, where every consumer gets them."""
    with asking(url, timeout) as client:
        moved = client.redrive(topic, count=count, rate=rate)
    what = "1 message goes" if moved.count == 1 else f"{moved.count} messages go"
    show(moved, as_json=as_json, text=f"{what} back to {moved.topic}")


def _json(message: object) -> str:
    return msgspec.json.encode(message).decode()


def _oldest_first(client: Client, topic: str, page_count: int) -> Iterator[DeadLetter]:
    after = None
    while True:
        page = client.dead_letters(topic, after=after, count=page_count)
        yield from page.dead_letters
        after = page.following
        if after is None:
            return
