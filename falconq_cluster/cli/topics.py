"""`falconq topic` manages topics and their settings."""

from __future__ import annotations

from typing import Annotated

import typer

from falconq_cluster.cli.connection import Connection, Topic, with_connection
from falconq_cluster.cli.help import App
from falconq_cluster.cli.options import AsJson, Yes
from falconq_cluster.cli.output import confirm, counted, print_json, show
from falconq_cluster.cli.responses import with_verb
from falconq_cluster.cli.tables import fields, table
from falconq_cluster.cli.values import settings_of_arguments

app = App(help="List, create, change and delete topics.")
PAGE = 1_000

Settings = Annotated[list[str] | None, typer.Argument(metavar="NAME=VALUE", help="A setting and its new value.")]


@app.command("list")
@with_connection
def list_topics(*, as_json: AsJson = False, connection: Connection) -> None:
    """List all topics.

    Examples:
        falconq topic list
    """
    with connection.client() as client:
        found = page = client.topics(count=PAGE, fresh=True)
        while len(page) == PAGE:
            page = client.topics(after=page[-1].name, count=PAGE, fresh=True)
            found += page
    if as_json:
        print_json(found)
        return
    rows = [
        (
            each.name,
            each.settings["partitions"],
            " ".join(each.settings["levels"]),
            each.stored_count,
            each.stored_bytes,
            each.dead_letter_count,
        )
        for each in found
    ]
    table(("topic", "partitions", "levels", "messages", "bytes", "dead letters"), rows, shorten=("topic", "levels"))


@app.command("show")
@with_connection
def show_topic(topic: Topic, *, as_json: AsJson = False, connection: Connection) -> None:
    """Show a topic's settings.

    Examples:
        falconq topic show orders
    """
    with connection.client() as client:
        found = client.topic(topic)
    if as_json:
        print_json(found)
    else:
        fields(found.settings)


@app.command("set")
@with_connection
def set_topic(topic: Topic, settings: Settings = None, *, as_json: AsJson = False, connection: Connection) -> None:
    """Create a topic, or change some of its settings.

    'falconq topic show' lists all settings. Durations and sizes take units, such as 30s, 7d or 10GB. Levels are listed
    from the least to the most urgent. A setting with several parts, such as retention, is replaced as a whole.

    Examples:
        falconq topic create orders partitions=4 levels=low,normal,high
        falconq topic set orders leaseMs=2m maxDeliveries=5 retention=7d,10GB
        falconq topic set orders 'retry={"minMs": "1s", "maxMs": "5m"}'
    """
    from falconq_cluster.client.calls import topics

    with connection.client() as client:
        found, verb = client.ask(with_verb(topics.put_topic(topic, settings_of_arguments(settings or []))))
    show(found, as_json=as_json, text=f"{verb} topic {found.name}")


@app.command("delete")
@with_connection
def delete_topic(topic: Topic, *, yes: Yes = False, as_json: AsJson = False, connection: Connection) -> None:
    """Delete a topic with all its messages and consumers.

    Examples:
        falconq topic delete orders --yes
    """
    with connection.client() as client:
        confirm(f"Delete topic {topic} with all its messages and consumers?", yes=yes)
        client.delete_topic(topic)
    show({"deleted": topic}, as_json=as_json, text=f"deleted topic {topic}")


@app.command("purge")
@with_connection
def purge_topic(
    topic: Topic,
    *,
    delayed: Annotated[bool, typer.Option("--delayed", help="Also delete messages that are not due yet.")] = False,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Delete a topic's messages, for all consumers.

    Delayed messages are kept, and delivered when they are due, unless --delayed is given.

    Examples:
        falconq topic purge orders --delayed --yes
    """
    with connection.client() as client:
        confirm(f"Delete the messages of topic {topic}, {'including' if delayed else 'except'} delayed ones?", yes=yes)
        count = client.purge_topic(topic, delayed=delayed)
    show({"count": count}, as_json=as_json, text=f"purged {counted(count, 'message')} from topic {topic}")
