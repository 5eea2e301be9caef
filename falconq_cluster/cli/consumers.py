"""`falconq consumer …`: consumers, their lag and their place."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
import typer

from falconq_cluster.cli.common import (
    LOCAL,
    TIMEOUT_S,
    AsJson,
    Consumer,
    Timeout,
    Topic,
    Url,
    asking,
    json_or_text,
    line,
    pairs,
    settings_of,
    show,
    sure,
    table,
)
from falconq_cluster.cli.topics import PAGE, Yes

app = typer.Typer(help="Consumers: lag, place, settings.", no_args_is_help=True)


@app.command("list")
def list_consumers(topic: Topic, *, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """List a topic's consumers with their lag."""
    with asking(url, timeout) as client:
        found = page = client.consumers(topic, count=PAGE, fresh=True)
        while len(page) == PAGE:
            page = client.consumers(topic, after=page[-1].consumer, count=PAGE, fresh=True)
            found += page
    if as_json:
        line(found)
        return
    rows = [(each.consumer, each.lag_count, each.in_flight, each.returned, each.paused or None) for each in found]
    table(("consumer", "lag", "in flight", "to redeliver", "paused"), rows)


@app.command("show")
def show_consumer(
    topic: Topic, consumer: Consumer, *, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False
) -> None:
    """Show a consumer's settings and lag."""
    with asking(url, timeout) as client:
        found = client.consumer(topic, consumer)
    if as_json:
        line(found)
    else:
        table(("name", "value"), pairs(msgspec.to_builtins(found)))


@app.command("set")
def set_consumer(
    topic: Topic,
    consumer: Consumer,
    settings: Annotated[
        list[str] | None, typer.Argument(help="name=value, such as start=latest; names as in docs/consumers.md.")
    ] = None,
    *,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Create a consumer, or change the settings that are named."""
    given = settings_of(settings or [])
    with asking(url, timeout) as client:
        found = client.put_consumer(topic, consumer, given)
        show(found, as_json=as_json, text=f"consumer {found.consumer} is as you said")


@app.command("delete")
def delete_consumer(
    topic: Topic,
    consumer: Consumer,
    *,
    yes: Yes = False,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Delete a consumer with its place."""
    sure(f"Delete consumer {consumer} of {topic}, with its place?", yes=yes)
    with asking(url, timeout) as client:
        client.delete_consumer(topic, consumer)
        show({"deleted": consumer}, as_json=as_json, text=f"consumer {consumer} is deleted")


@app.command()
def seek(
    topic: Topic,
    consumer: Consumer,
    to: Annotated[str, typer.Argument(help="earliest, latest, offset:17 or time:2026-01-31T12:00:00Z.")],
    *,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Continue elsewhere; leases end."""
    kind, colon, value = to.partition(":")
    place: Any = {kind: json_or_text(value) if kind == "offset" else value} if colon else to
    with asking(url, timeout) as client:
        found = client.seek(topic, consumer, place)
        show(found, as_json=as_json, text=f"{consumer} has {found.lag_count} messages before it")


@app.command()
def pause(
    topic: Topic, consumer: Consumer, *, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False
) -> None:
    """Deliver nothing until `resume`."""
    with asking(url, timeout) as client:
        show(client.pause(topic, consumer), as_json=as_json, text=f"{consumer} is paused")


@app.command()
def resume(
    topic: Topic, consumer: Consumer, *, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False
) -> None:
    """Deliver again."""
    with asking(url, timeout) as client:
        show(client.resume(topic, consumer), as_json=as_json, text=f"{consumer} is not paused")
