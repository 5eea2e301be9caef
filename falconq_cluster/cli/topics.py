"""`falconq topic …`: topics and their settings."""

from __future__ import annotations

from typing import Annotated

import typer

from falconq_cluster.cli.common import (
    LOCAL,
    TIMEOUT_S,
    AsJson,
    Timeout,
    Topic,
    Url,
    asking,
    line,
    pairs,
    settings_of,
    show,
    sure,
    table,
)

app = typer.Typer(help="Topics and their settings.", no_args_is_help=True)
PAGE = 1_000

Settings = Annotated[
    list[str] | None, typer.Argument(help="name=value, such as partitions=4; names as in docs/topics.md.")
]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")]


@app.command("list")
def list_topics(*, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """List all topics."""
    with asking(url, timeout) as client:
        found = page = client.topics(count=PAGE, fresh=True)
        while len(page) == PAGE:
            page = client.topics(after=page[-1].name, count=PAGE, fresh=True)
            found += page
    if as_json:
        line(found)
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
    table(("topic", "partitions", "levels", "messages", "bytes", "dead letters"), rows)


@app.command("show")
def show_topic(topic: Topic, *, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """Show a topic's settings."""
    with asking(url, timeout) as client:
        found = client.topic(topic)
    if as_json:
        line(found)
    else:
        table(("setting", "value"), pairs(found.settings))


@app.command("set")
def set_topic(
    topic: Topic,
    settings: Settings = None,
    *,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Create a topic, or change the settings that are named."""
    given = settings_of(settings or [])
    with asking(url, timeout) as client:
        found = client.put_topic(topic, given)
        show(found, as_json=as_json, text=f"topic {found.name} is as you said")


@app.command("delete")
def delete_topic(
    topic: Topic, *, yes: Yes = False, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False
) -> None:
    """Delete a topic with all messages and consumers."""
    sure(f"Delete topic {topic} with all that it holds?", yes=yes)
    with asking(url, timeout) as client:
        client.delete_topic(topic)
        show({"deleted": topic}, as_json=as_json, text=f"topic {topic} is deleted")


@app.command("purge")
def purge_topic(
    topic: Topic, *, yes: Yes = False, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False
) -> None:
    """Drop all messages of a topic, for every consumer."""
    sure(f"Drop all messages of {topic}?", yes=yes)
    with asking(url, timeout) as client:
        count = client.purge_topic(topic)
        show({"count": count}, as_json=as_json, text=f"{count} messages are gone")
